//! A member beats in the moment in which another evicts it.

use std::{collections::BTreeMap, time::Duration};

use bson::doc;
use futures::TryStreamExt;
use libtest_mimic::Trial;
use mongodb::Client;

use crate::{
    fixture::{Fixture, TIMEOUT, assert_one_owner},
    process::Instance,
    scale,
    support::{Proxy, ReplicaSet, eventually},
    trial,
};

pub fn tests() -> Vec<Trial> {
    vec![trial!(late_heartbeat_prevents_eviction)]
}

/// How often a machine that is busy may be too late with it.
const MAX_ATTEMPTS: usize = 5;

/// The server holds the eviction back until the beat is there.
async fn late_heartbeat_prevents_eviction() {
    let set = ReplicaSet::start_with(1, &["--setParameter", "enableTestCommands=1"]).await;
    let mut fixture = Fixture::on_replica_set(&set).await.slow_heartbeat();
    // A request has to outlast being held back.
    fixture.heartbeat = Duration::from_secs(3);
    let (consumer, client) = (fixture.consume().await, set.client().await);
    let proxy = Proxy::start(set.port(0)).await;
    let start = |uri: String| fixture.instance().env("TOA_OUTBOX_MONGODB", uri).start();
    let mut cluster = vec![
        start(fixture.mongo_uri(proxy.port())),
        start(format!("{}&appName=other", fixture.mongo_uri(set.port(0)))),
    ];
    fixture.wait_balanced(&cluster).await;
    let mut attempts = 0;
    for _ in 0..scale(1, 5) {
        loop {
            fixture.seed(1_000).await;
            // So that nothing but its beat waits for a connection.
            fixture.wait_delivered(&consumer).await;
            let members = heartbeats(&fixture).await;
            let in_time = race_eviction(&set, &fixture, &proxy, &client, &cluster[0]).await;
            let current = heartbeats(&fixture).await;
            set.clear_fail_point().await;
            proxy.restore();
            fixture.wait_balanced(&cluster).await;
            if in_time {
                assert!(
                    current.keys().eq(members.keys()),
                    "{current:?} were {members:?}"
                );
                let current = heartbeats(&fixture).await;
                assert!(
                    current.keys().eq(members.keys()),
                    "{current:?} were {members:?}"
                );
                break;
            }
            attempts += 1;
            assert!(
                attempts < MAX_ATTEMPTS,
                "the eviction came first, every time"
            );
        }
    }
    println!(
        "the last beat: {} repeated, {attempts} times too late",
        fixture.wait_delivered(&consumer).await.len()
    );
    cluster[0].stop().await;
    assert_one_owner(&cluster);
}

/// Whether it came before the eviction that was on its way by then.
async fn race_eviction(
    set: &ReplicaSet,
    fixture: &Fixture,
    proxy: &Proxy,
    client: &Client,
    instance: &Instance,
) -> bool {
    let id = member_id(instance);
    instance.pause();
    fixture.seed(1_000).await;
    set.fail_command(doc! { "mode": "alwaysOn", "data": {
        "failCommands": ["findAndModify"], "appName": "other", "blockConnection": true, "blockTimeMS": 1_500,
    } })
    .await;
    eventually(TIMEOUT, "it is about to be evicted", async || {
        is_evicting(client).await
    })
    .await;
    // It would renew the epoch next, and the eviction find another one. So it does not learn of its beat.
    proxy.hold_responses();
    let before = heartbeats(fixture).await;
    instance.resume();
    let mut in_time = false;
    eventually(TIMEOUT, "the eviction is over", async || {
        // Whoever was evicted cannot beat.
        in_time |= heartbeats(fixture).await.get(&id) > before.get(&id);
        !is_evicting(client).await
    })
    .await;
    in_time
}

/// The id it has in the group.
fn member_id(instance: &Instance) -> String {
    let logs = instance.logs();
    let id = logs.iter().rev().find_map(|line| line["me"].as_str());
    id.unwrap().to_owned()
}

/// Whether an eviction is on its way in the server: no other request looks for a member by its beat.
async fn is_evicting(client: &Client) -> bool {
    let pipeline = [
        doc! { "$currentOp": {} },
        doc! { "$match": { "command.query.members": { "$exists": true } } },
    ];
    let cursor = client.database("admin").aggregate(pipeline).await.unwrap();
    let ops: Vec<_> = cursor.try_collect().await.unwrap();
    !ops.is_empty()
}

/// The members' beats.
async fn heartbeats(fixture: &Fixture) -> BTreeMap<String, i64> {
    let group = fixture.group_document().await.unwrap();
    let members = group.get_array("members").unwrap().iter();
    let entry = |member: &bson::Bson| {
        let member = member.as_document().unwrap();
        let id = member.get_str("id").unwrap();
        (id.to_owned(), member.get_i64("beat").unwrap())
    };
    members.map(entry).collect()
}
