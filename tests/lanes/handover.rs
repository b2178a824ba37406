//! Lane handover while rows are in flight.

use std::time::Duration;

use libtest_mimic::Trial;

use crate::{
    fixture::{Fixture, TIMEOUT, assert_one_owner},
    support::{Proxy, eventually, servers},
    timeline, trial,
};

pub fn tests() -> Vec<Trial> {
    vec![
        trial!(in_flight_rows_block_takeover_until_aborted),
        trial!(handover_drains_without_duplicates),
        trial!(broker_outage_moves_lanes_to_healthy_instance),
    ]
}

const BACKLOG: i32 = 150;

fn amqp_uri(proxy: &Proxy) -> String {
    format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())
}

/// Confirms never arrive. The owner aborts the connection after 10 s, and only then releases the
/// lanes.
async fn in_flight_rows_block_takeover_until_aborted() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consume().await;
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let stuck = fixture.instance().env("TOA_OUTBOX_AMQP", amqp_uri(&proxy));
    let mut cluster = vec![stuck.start()];
    fixture.wait_balanced(&cluster).await;
    // Warm up, so that the exchange is declared and the channel is open.
    fixture.seed(128).await;
    fixture.wait_delivered(&consumer).await;
    proxy.hold_responses();
    fixture.seed(BACKLOG).await;
    // How many are published without a confirm depends on how the batches form.
    consumer.wait_for(128 + 1, TIMEOUT).await;
    let (start_nanos, start) = (timeline::now(), tokio::time::Instant::now());
    cluster.push(fixture.instance().start());
    eventually(TIMEOUT, "the lanes are released", async || {
        cluster[0].count_logs("released lanes") > 0
    })
    .await;
    let logs = cluster[0].logs();
    let release = logs
        .iter()
        .find(|line| line["message"] == "released lanes")
        .unwrap();
    let delay = Duration::from_nanos(release["now"].as_u64().unwrap() - start_nanos);
    assert!(
        delay > Duration::from_secs(9) && delay < Duration::from_secs(14),
        "{delay:?}"
    );
    assert!(cluster[1].count_logs("without lanes for longer than a lease") > 0);
    proxy.restore();
    let duplicates = fixture.wait_delivered(&consumer).await;
    println!(
        "released after {delay:.2?}, {} of {BACKLOG} rows resent",
        duplicates.len()
    );
    assert!(!duplicates.is_empty(), "unconfirmed rows must be resent");
    for delivery in &duplicates {
        assert!(
            delivery.received_at >= start + delay - Duration::from_millis(50),
            "resent while the previous owner still had the row in flight"
        );
    }
    fixture.wait_balanced(&cluster).await;
    assert_one_owner(&cluster);
}

/// Members join while confirms are slow.
async fn handover_drains_without_duplicates() {
    let mut fixture = Fixture::shared().await.slow_heartbeat();
    fixture.interval = Duration::from_secs(2);
    let consumer = fixture.consume().await;
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    proxy.delay(Duration::from_millis(150));
    let slow = fixture
        .instance()
        .env("TOA_OUTBOX_AMQP", amqp_uri(&proxy))
        .env("TOA_OUTBOX_MAX_IN_FLIGHT", 100);
    let mut cluster = vec![slow.start()];
    fixture.wait_balanced(&cluster).await;
    fixture.seed(5_000).await;
    consumer.wait_for(500, TIMEOUT).await;
    for _ in 0..3 {
        cluster.push(slow.start());
        fixture.wait_balanced(&cluster).await;
    }
    assert_eq!(fixture.wait_delivered(&consumer).await.len(), 0);
    assert_one_owner(&cluster);
}

/// The disconnected instance stays a member and keeps writing, but loses its lanes.
async fn broker_outage_moves_lanes_to_healthy_instance() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consume().await;
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let isolated = fixture.instance().env("TOA_OUTBOX_AMQP", amqp_uri(&proxy));
    let mut cluster = vec![isolated.start(), fixture.instance().start()];
    fixture.wait_balanced(&cluster).await;
    cluster[0].set_write_rate(20).await;
    proxy.disconnect();
    fixture.wait_owners(&cluster, 1).await;
    fixture.seed(1_000).await;
    // The healthy instance delivers the disconnected instance's writes.
    cluster[0].stop_writes().await;
    fixture.wait_delivered(&consumer).await;
    assert_eq!(fixture.member_count().await, 2);
    proxy.restore();
    fixture.wait_owners(&cluster, 2).await;
    fixture.seed(1_000).await;
    fixture.wait_delivered(&consumer).await;
    assert_one_owner(&cluster);
}
