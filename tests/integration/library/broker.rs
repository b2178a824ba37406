//! Broker outages, restarts and failover.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bson::doc;
use test_support::{Proxy, TestConsumer, eventually, memory, run_isolated};
use toa_outbox::{Event, ShutdownReport};

use crate::{
    library::{
        fixture::{Fixture, TIMEOUT},
        load::{StallMonitor, commit, exclusive_broker, padded, proxy_uri, seed, soak_or},
    },
    log::LogCapture,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn every_publish_resolves_under_faults() {
    let rabbit = exclusive_broker().await;
    let proxy = Proxy::start(rabbit.port()).await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    fixture.settings.confirm_timeout = Duration::from_secs(1);
    let admin_uri = rabbit.uri();
    let consumer = TestConsumer::queue(&admin_uri, &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    let monitor = StallMonitor::start();
    let rounds = soak_or(5, 100);
    let (min_rows, max_rows) = (60, 150);
    let mut rows = 0;
    let port = proxy.port().to_string();
    let wait_published = async || {
        eventually(3 * TIMEOUT, "every row is marked published", async || {
            fixture.count(doc! { "published": false }).await == 0
        })
        .await;
    };
    for round in 0..rounds {
        // Wait for a working connection, so that the previous fault does not overlap with this one.
        rows += commit(&outbox, 1, |_| doc! {}).await.len();
        wait_published().await;
        let log = LogCapture::start();
        let fault_done = AtomicBool::new(false);
        let writer = async {
            let mut count = 0;
            while count < min_rows || (count < max_rows && !fault_done.load(Relaxed)) {
                count += commit(&outbox, 10, |_| padded(100_000)).await.len();
            }
            count
        };
        let fault = async {
            match round % 5 {
                0 | 1 => rabbit.close_all_connections().await,
                2 => {
                    proxy.hold_responses();
                    let is_timeout = |line: &String| line.contains("confirm timed out");
                    eventually(TIMEOUT, "a confirm timeout is logged", async || {
                        log.crate_lines(&port).iter().any(is_timeout)
                    })
                    .await;
                    proxy.release_responses();
                }
                3 => {
                    tokio::task::block_in_place(|| proxy.disconnect());
                    proxy.restore();
                }
                _ => {
                    rabbit.stop().await;
                    rabbit.restart().await;
                }
            }
        };
        let fault = async {
            fault.await;
            fault_done.store(true, Relaxed);
        };
        rows += tokio::join!(writer, fault).0;
        wait_published().await;
    }
    let (runtime, thread) = monitor.max_stalls();
    println!("{rows} rows, longest stall: runtime {runtime:?}, OS thread {thread:?}");
    // Broker I/O must never block the runtime. The extra second allows for debug builds.
    assert!(runtime < thread + Duration::from_secs(1), "{runtime:?}");
    assert_eq!(outbox.shutdown().await, ShutdownReport::default());
    consumer.drain(&admin_uri).await;
    assert_eq!(consumer.distinct(), rows);
    println!("duplicates: {}", consumer.duplicates().len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn backlog_drains_after_outage() {
    if !run_isolated() {
        return;
    }
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 500, |_| padded(8000)).await;
    fixture.drained().await;

    let log = LogCapture::start();
    rabbit.stop().await;
    let before = memory(std::process::id());
    let outage_end = Instant::now() + Duration::from_secs(soak_or(20, 300));
    seed(&fixture, 1000, |_| doc! {}).await;
    let mut written = 0;
    // Write up to 500 rows per second during the outage.
    let mut ticker = tokio::time::interval(Duration::from_millis(400));
    while Instant::now() < outage_end {
        ticker.tick().await;
        written += commit(&outbox, 200, |_| padded(8000)).await.len();
    }
    let growth = memory(std::process::id()).saturating_sub(before) / 1024;
    let lines = log.crate_lines(&rabbit.port().to_string()).len()
        + log.crate_lines(fixture.namespace()).len();
    rabbit.restart().await;
    let started = Instant::now();
    // Allow a minute to recover, plus 1 ms per row written during the outage.
    let limit = Duration::from_secs(60) + Duration::from_millis(written as u64);
    eventually(limit, "every row is marked published", async || {
        fixture.count(doc! { "published": false }).await == 0
    })
    .await;
    println!(
        "{written} rows written; memory grew by {growth} MiB; {lines} log lines; drained in {:?}",
        started.elapsed()
    );
    assert!(growth < 60, "memory grew by {growth} MiB");
    assert!(lines < 20, "{lines} log lines");
    outbox.shutdown().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!(consumer.distinct(), 1500 + written);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn fails_over_to_next_node() {
    let first = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    let second = fixture.settings.amqp[0].clone();
    fixture.settings.amqp = vec![first.uri(), second.clone()];
    let (on_first, on_second) = (
        fixture.consume("created").await,
        TestConsumer::bind(&second, &fixture.exchange("created")).await,
    );
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    on_first.wait_for(10, TIMEOUT).await;
    fixture.drained().await;
    first.stop().await;
    seed(&fixture, 1000, |_| doc! {}).await;
    commit(&outbox, 1000, |_| doc! {}).await;
    on_second.wait_for(2000, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
    first.restart().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn confirmed_messages_survive_broker_crash() {
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 100, |_| doc! {}).await;
    fixture.drained().await;
    assert_eq!(outbox.shutdown().await, ShutdownReport::default());
    rabbit.kill().await;
    rabbit.restart().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!((consumer.distinct(), consumer.count()), (100, 100));
}

/// RabbitMQ reserves the `CC` and `BCC` headers for routing, but an event may use these names.
#[tokio::test]
async fn reserved_header_names_are_accepted() {
    let fixture = Fixture::shared().await;
    let placed = fixture.consume("placed").await;
    let outbox = fixture.open().await;
    let event = Event::named("placed", 1)
        .header("CC", "de")
        .header("BCC", "fr")
        .header("country", "de");
    let transaction = outbox.transaction(async move |tx| tx.emit(event.clone()).await);
    transaction.await.unwrap();
    placed.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
}
