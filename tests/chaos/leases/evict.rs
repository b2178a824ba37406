//! A heartbeat races the eviction of its member.

use std::{collections::BTreeMap, time::Duration};

use bson::doc;
use futures::TryStreamExt;
use mongodb::Client;
use test_support::{Proxy, ReplicaSet, TIMEOUT, eventually, store_test};

use crate::leases::{
    process::Instance,
    scale,
    service::{Service, assert_one_owner},
};

/// Attempts at winning the race, which a busy machine can lose.
const MAX_ATTEMPTS: usize = 5;

/// A fail point delays the eviction until the heartbeat has been written.
#[store_test(mongodb, nightly, workers = 2)]
async fn late_heartbeat_prevents_eviction() {
    let set = ReplicaSet::start(1).await;
    let mut service = Service::on_replica_set(&set).await.slow_heartbeat();
    // The request timeout, which depends on the heartbeat, must exceed the fail point's delay.
    service.heartbeat = Duration::from_secs(3);
    let (consumer, client) = (service.consume().await, set.client().await);
    let proxy = Proxy::start(set.port(0)).await;
    let start = |uri: String| service.instance().store(uri).start();
    let mut cluster = vec![
        start(service.url_via(proxy.port())),
        start(format!("{}&appName=other", service.url_via(set.port(0)))),
    ];
    service.wait_balanced(&cluster).await;
    let mut attempts = 0;
    for _ in 0..scale(1, 5) {
        loop {
            service.seed(1_000).await;
            // Drain first, so that the heartbeat does not compete for a connection.
            service.wait_delivered(&consumer).await;
            let members = heartbeats(&service).await;
            let in_time = race_eviction(&set, &service, &proxy, &client, &cluster[0]).await;
            let current = heartbeats(&service).await;
            set.clear_fail_point().await;
            proxy.restore();
            service.wait_balanced(&cluster).await;
            if in_time {
                assert!(
                    current.keys().eq(members.keys()),
                    "members changed from {members:?} to {current:?}"
                );
                let current = heartbeats(&service).await;
                assert!(
                    current.keys().eq(members.keys()),
                    "members changed from {members:?} to {current:?}"
                );
                break;
            }
            attempts += 1;
            assert!(attempts < MAX_ATTEMPTS, "the eviction won every race");
        }
    }
    println!(
        "late heartbeat: {} duplicates, {attempts} races lost",
        service.wait_delivered(&consumer).await.len()
    );
    cluster[0].stop().await;
    assert_one_owner(&cluster);
}

/// Returns `true` if the heartbeat was written while the eviction was pending.
async fn race_eviction(
    set: &ReplicaSet,
    service: &Service,
    proxy: &Proxy,
    client: &Client,
    instance: &Instance,
) -> bool {
    let id = member_id(instance);
    instance.pause();
    service.seed(1_000).await;
    set.fail_command(doc! { "mode": "alwaysOn", "data": {
        "failCommands": ["findAndModify"], "appName": "other", "blockConnection": true, "blockTimeMS": 1_500,
    } })
    .await;
    eventually(TIMEOUT, "the eviction starts", async || {
        // Polling can miss the whole eviction, in which case this attempt is lost.
        is_evicting(client).await || !heartbeats(service).await.contains_key(&id)
    })
    .await;
    // Hold the heartbeat's response. Otherwise the member would renew the epoch, and the eviction
    // would fail on the epoch instead of on the heartbeat.
    proxy.hold_responses();
    let before = heartbeats(service).await;
    instance.resume();
    let mut in_time = false;
    eventually(TIMEOUT, "the eviction finishes", async || {
        // An evicted member's counter cannot increase.
        in_time |= heartbeats(service).await.get(&id) > before.get(&id);
        !is_evicting(client).await
    })
    .await;
    in_time
}

fn member_id(instance: &Instance) -> String {
    let logs = instance.logs();
    let id = logs
        .iter()
        .rev()
        .find_map(|line| line["member_id"].as_str());
    id.unwrap().to_owned()
}

/// Returns `true` while the server runs an eviction, the only request that filters on `members`.
async fn is_evicting(client: &Client) -> bool {
    let pipeline = [
        doc! { "$currentOp": {} },
        doc! { "$match": { "command.query.members": { "$exists": true } } },
    ];
    let cursor = client.database("admin").aggregate(pipeline).await.unwrap();
    let ops: Vec<_> = cursor.try_collect().await.unwrap();
    !ops.is_empty()
}

/// Returns each member's heartbeat counter.
async fn heartbeats(service: &Service) -> BTreeMap<String, i64> {
    let group = service.group_document().await.unwrap();
    let members = group.get_array("members").unwrap().iter();
    let entry = |member: &bson::Bson| {
        let member = member.as_document().unwrap();
        let id = member.get_str("id").unwrap();
        (id.to_owned(), member.get_i64("heartbeat").unwrap())
    };
    members.map(entry).collect()
}
