//! Lane handover while rows are in flight.

use std::time::Duration;

use test_support::{TIMEOUT, eventually, store_test};

use crate::leases::{
    process::Instance,
    service::{Service, assert_one_owner, broker_proxy},
    timeline,
};

const BACKLOG: i32 = 150;

/// Returns the boot clock times at which `instance` logged `message`.
fn log_times(instance: &Instance, message: &str) -> impl Iterator<Item = u64> {
    let mut logs = instance.logs();
    logs.retain(|line| line["message"] == message);
    logs.into_iter().filter_map(|line| line["now"].as_u64())
}

/// Confirms never arrive. The owner aborts the connection after 10 s, and only then releases the
/// lanes.
#[store_test(mongodb, nightly, workers = 2)]
async fn in_flight_rows_block_takeover_until_aborted() {
    // An expired lease would end the drain early.
    let service = Service::new().await.slow_heartbeat();
    let consumer = service.consume().await;
    let (proxy, uri) = broker_proxy().await;
    // Missed AMQP heartbeats must not end the drain either.
    let uri = uri + "?heartbeat=60";
    let stuck = service.instance().env("TOA_OUTBOX_AMQP", uri);
    let mut cluster = vec![stuck.start()];
    service.wait_balanced(&cluster).await;
    // Warm up, so that the exchange is declared and the channel is open.
    service.seed(128).await;
    service.wait_delivered(&consumer).await;
    proxy.hold_responses();
    service.seed(BACKLOG).await;
    // How many are published without a confirm depends on how the batches form.
    consumer.wait_for(128 + 1, TIMEOUT).await;
    let (start_nanos, start) = (timeline::now(), tokio::time::Instant::now());
    cluster.push(service.instance().start());
    let released_at = eventually(TIMEOUT, "the lanes are released", async || {
        log_times(&cluster[0], "released lanes").find(|&at| at > start_nanos)
    })
    .await;
    // The drain starts when the joiner is admitted, which can take a heartbeat.
    let revoked_at = log_times(&cluster[0], "lane assignment changed").find(|&at| at > start_nanos);
    let drain = Duration::from_nanos(released_at - revoked_at.unwrap());
    // The next timer that could end the drain is the confirm timeout of 60 s.
    assert!(
        drain > Duration::from_secs(9) && drain < Duration::from_secs(30),
        "{drain:?}"
    );
    let delay = Duration::from_nanos(released_at - start_nanos);
    assert!(cluster[1].count_logs("without lanes for longer than a lease") > 0);
    proxy.restore();
    let duplicates = service.wait_resent(&consumer).await;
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
    service.wait_balanced(&cluster).await;
    assert_one_owner(&cluster);
}

/// Members join while confirms are slow.
#[store_test(mongodb, nightly, workers = 2)]
async fn handover_drains_without_duplicates() {
    let mut service = Service::new().await.slow_heartbeat();
    service.interval = Duration::from_secs(2);
    let consumer = service.consume().await;
    let (proxy, uri) = broker_proxy().await;
    proxy.delay(Duration::from_millis(150));
    let slow = service
        .instance()
        .env("TOA_OUTBOX_AMQP", uri)
        .env("TOA_OUTBOX_MAX_IN_FLIGHT", 100);
    let mut cluster = vec![slow.start()];
    service.wait_balanced(&cluster).await;
    service.seed(5_000).await;
    consumer.wait_for(500, TIMEOUT).await;
    for _ in 0..3 {
        cluster.push(slow.start());
        service.wait_balanced(&cluster).await;
    }
    assert_eq!(service.wait_delivered(&consumer).await.len(), 0);
    assert_one_owner(&cluster);
}

/// The disconnected instance stays a member and keeps writing, but loses its lanes.
#[store_test(mongodb, nightly, workers = 2)]
async fn broker_outage_moves_lanes_to_healthy_instance() {
    let service = Service::new().await;
    let consumer = service.consume().await;
    let (proxy, uri) = broker_proxy().await;
    let isolated = service.instance().env("TOA_OUTBOX_AMQP", uri);
    let mut cluster = vec![isolated.start(), service.instance().start()];
    service.wait_balanced(&cluster).await;
    cluster[0].set_write_rate(20).await;
    proxy.disconnect();
    service.wait_owners(&cluster, 1).await;
    service.seed(1_000).await;
    // The healthy instance delivers the disconnected instance's writes.
    cluster[0].stop_writes().await;
    service.wait_delivered(&consumer).await;
    // A member that is evicted after a late heartbeat joins again.
    eventually(TIMEOUT, "both instances are members", async || {
        service.member_count().await == 2
    })
    .await;
    proxy.restore();
    service.wait_owners(&cluster, 2).await;
    service.seed(1_000).await;
    service.wait_delivered(&consumer).await;
    assert_one_owner(&cluster);
}
