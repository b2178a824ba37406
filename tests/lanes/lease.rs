//! A replica that cannot know whether it still owns: paused, cut off, or with beats that fail.

use std::time::Duration;

use bson::doc;
use libtest_mimic::Trial;

use crate::{
    fixture::{Fixture, TIMEOUT, assert_one_owner, was_covered},
    process::Instance,
    scale,
    support::{Proxy, ReplicaSet, eventually, servers},
    timeline, trial,
};

/// Rows in flight of a replica that is going to be paused.
const MAX_IN_FLIGHT: usize = 50;

pub fn tests() -> Vec<Trial> {
    vec![
        trial!(paused_instance_loses_its_lanes, exclusive),
        trial!(lease_length_pauses_keep_one_owner),
        trial!(partitioned_instance_stops_before_takeover),
        trial!(failed_heartbeats_release_lanes_but_allow_writes),
        trial!(mongodb_outage_expires_all_leases),
    ]
}

/// Three leases, in the middle of a batch.
async fn paused_instance_loses_its_lanes() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consume().await;
    // A slow link, so that it is in the middle of its rows.
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    proxy.delay(Duration::from_millis(100));
    let slow = fixture
        .instance()
        .env(
            "TOA_OUTBOX_AMQP",
            format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port()),
        )
        .env("TOA_OUTBOX_MAX_IN_FLIGHT", MAX_IN_FLIGHT);
    let mut cluster = vec![
        slow.start(),
        fixture.instance().start(),
        fixture.instance().start(),
    ];
    fixture.wait_balanced(&cluster).await;
    for _ in 0..scale(2, 10) {
        let before = consumer.distinct();
        fixture.seed(5_000).await;
        // More than the share of the other two.
        consumer.wait_for(before + 3_500, TIMEOUT).await;
        cluster[0].pause();
        let paused_at = timeline::now();
        // Time is the subject.
        tokio::time::sleep(fixture.heartbeat * 9).await;
        let deadline = paused_at + timeline::nanos(fixture.heartbeat * 6);
        assert!(
            was_covered(&cluster[1..], paused_at, deadline),
            "an owner within two leases"
        );
        // The others send all of it, so whatever comes from now on comes from the paused one.
        let duplicates = fixture.wait_delivered(&consumer).await.len();
        let sent = consumer.count();
        cluster[0].resume();
        fixture.wait_balanced(&cluster).await;
        let sent_late = consumer.count() - sent;
        println!("paused: {duplicates} repeated by the others, {sent_late} sent after the pause");
        // What the client had taken already may leave with the next breath; nothing is started.
        assert!(sent_late <= MAX_IN_FLIGHT, "{sent_late}");
    }
    cluster[0].stop().await;
    assert_one_owner(&cluster);
}

async fn lease_length_pauses_keep_one_owner() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consume().await;
    let mut cluster = fixture.start(3);
    fixture.wait_balanced(&cluster).await;
    for instance in &mut cluster {
        instance.set_write_rate(20).await;
    }
    for round in 0..scale(10, 100) {
        let index = rand::random_range(0..cluster.len());
        cluster[index].pause();
        // Time is the subject.
        let duration = fixture.heartbeat.mul_f64(rand::random_range(1.8..3.8));
        tokio::time::sleep(duration).await;
        cluster[index].resume();
        if round % 3 == 0 {
            fixture.seed(500).await;
        }
        // A pause of the others' too: time is the subject.
        tokio::time::sleep(fixture.heartbeat).await;
    }
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    fixture.wait_balanced(&cluster).await;
    println!(
        "short pauses: {} repeated",
        fixture.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}

async fn partitioned_instance_stops_before_takeover() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consume().await;
    let mongo = servers().await.mongo;
    let proxy = Proxy::start(mongo.port(mongo.primary_index().await)).await;
    let isolated = fixture
        .instance()
        .env("TOA_OUTBOX_MONGODB", fixture.mongo_uri(proxy.port()));
    let cluster = vec![isolated.start(), fixture.instance().start()];
    fixture.wait_balanced(&cluster).await;
    let faults: [fn(&Proxy); 3] = [Proxy::disconnect, Proxy::blackhole, Proxy::hold_responses];
    for fault in faults {
        fixture.seed(3_000).await;
        fault(&proxy);
        fixture.wait_owners(&cluster, 1).await;
        fixture.wait_published().await;
        proxy.restore();
        fixture.wait_owners(&cluster, 2).await;
    }
    println!(
        "cut off: {} repeated",
        fixture.wait_delivered(&consumer).await.len()
    );
    assert!(cluster[0].count_logs("no sign of life was acknowledged") >= 3);
    assert_one_owner(&cluster);
}

/// The server refuses the beats of one application by its name.
async fn failed_heartbeats_release_lanes_but_allow_writes() {
    let set = ReplicaSet::start_with(1, &["--setParameter", "enableTestCommands=1"]).await;
    let fixture = Fixture::on_replica_set(&set).await;
    let consumer = fixture.consume().await;
    let start_named = |name: &str| {
        let uri = format!("{}&appName={name}", fixture.mongo_uri(set.port(0)));
        fixture.instance().env("TOA_OUTBOX_MONGODB", uri).start()
    };
    let mut cluster = vec![start_named("poor"), start_named("rich")];
    fixture.wait_balanced(&cluster).await;
    cluster[0].set_write_rate(20).await;
    let failures = [
        doc! { "errorCode": 91 },
        doc! { "writeConcernError": { "code": 64, "errmsg": "waiting for replication timed out" } },
        doc! { "closeConnection": true },
    ];
    for failure in failures {
        let mut data = doc! { "failCommands": ["findAndModify"], "appName": "poor" };
        data.extend(failure);
        set.fail_command(doc! { "mode": "alwaysOn", "data": data })
            .await;
        fixture.wait_owners(&cluster, 1).await;
        fixture.seed(1_000).await;
        // It writes and publishes on meanwhile.
        fixture.wait_published().await;
        set.clear_fail_point().await;
        fixture.wait_owners(&cluster, 2).await;
    }
    cluster[0].stop_writes().await;
    let mut failed_writes = cluster[0].logs();
    failed_writes.retain(|line| line["message"] == "not written");
    assert!(failed_writes.is_empty(), "{failed_writes:#?}");
    println!(
        "failing beats: {} repeated",
        fixture.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}

async fn mongodb_outage_expires_all_leases() {
    let set = ReplicaSet::start(1).await;
    let fixture = Fixture::on_replica_set(&set).await;
    let consumer = fixture.consume().await;
    let mut cluster = fixture.start(3);
    fixture.wait_balanced(&cluster).await;
    for instance in &mut cluster {
        instance.set_write_rate(20).await;
    }
    set.kill(0).await;
    eventually(TIMEOUT, "all know that they own nothing", async || {
        let has_expired =
            |instance: &Instance| instance.count_logs("no sign of life was acknowledged") >= 1;
        // The log line may come from a lease that lapsed before MongoDB was killed.
        let now = timeline::now();
        cluster.iter().all(has_expired)
            && cluster.iter().all(|instance| instance.lane_count(now) == 0)
    })
    .await;
    let now = timeline::now();
    assert!(cluster.iter().all(|instance| instance.lane_count(now) == 0));
    set.restart(0).await;
    let elapsed = fixture.wait_balanced(&cluster).await;
    println!("owned again {elapsed:.2?} after MongoDB was back");
    for instance in &mut cluster {
        instance.stop_writes().await;
    }
    println!(
        "MongoDB killed: {} repeated",
        fixture.wait_delivered(&consumer).await.len()
    );
    assert_one_owner(&cluster);
}
