//! Broker outages, restarts and failover.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::doc;
use test_support::{
    Proxy, TIMEOUT, TestConsumer, eventually, exclusive_rabbit, memory, run_isolated, store_test,
};
use toa_outbox::ShutdownReport;
use tokio::task::JoinHandle;

use super::{commit, insert, on_broker, on_shared_broker, padded, proxy_uri, soak_or};
use crate::{common::LogCapture, sinks::wait_log};

/// Measures the longest timer delay on the test's runtime. An OS thread measures the same as a
/// baseline, to tell a blocked runtime from a busy machine.
struct StallMonitor {
    runtime: Arc<AtomicU64>,
    thread: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

const TICK: Duration = Duration::from_millis(10);

impl StallMonitor {
    fn start() -> Self {
        let (runtime, thread) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let max_stall = Arc::downgrade(&thread);
        std::thread::spawn(move || {
            while let Some(max_stall) = max_stall.upgrade() {
                let started = Instant::now();
                std::thread::sleep(TICK);
                max_stall.fetch_max(lag_millis(started), Relaxed);
            }
        });
        let max_stall = runtime.clone();
        let task = tokio::spawn(async move {
            loop {
                let started = Instant::now();
                tokio::time::sleep(TICK).await;
                max_stall.fetch_max(lag_millis(started), Relaxed);
            }
        });
        Self {
            runtime,
            thread,
            task,
        }
    }

    /// Returns the longest stalls of the runtime and of the baseline thread.
    fn max_stalls(&self) -> (Duration, Duration) {
        let millis = |stall: &AtomicU64| Duration::from_millis(stall.load(Relaxed));
        (millis(&self.runtime), millis(&self.thread))
    }
}

fn lag_millis(started: Instant) -> u64 {
    started.elapsed().saturating_sub(TICK).as_millis() as u64
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[store_test(mongodb, nightly, workers = 2)]
async fn every_publish_resolves_under_faults() {
    let rabbit = exclusive_rabbit().await;
    let proxy = Proxy::start(rabbit.port()).await;
    let mut fixture = on_broker(&proxy_uri(&proxy)).await;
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
        eventually(
            TIMEOUT * 3 / 2,
            "every row is marked published",
            async || fixture.unpublished().await == 0,
        )
        .await;
    };
    for round in 0..rounds {
        // Wait for a working connection, so that the previous fault does not overlap with this one.
        commit(&outbox, 1, |_| doc! {}).await;
        rows += 1;
        wait_published().await;
        let log = LogCapture::start();
        let fault_done = AtomicBool::new(false);
        let writer = async {
            let mut count = 0;
            while count < min_rows || (count < max_rows && !fault_done.load(Relaxed)) {
                commit(&outbox, 10, |_| padded(100_000)).await;
                count += 10;
            }
            count
        };
        let fault = async {
            match round % 5 {
                0 | 1 => rabbit.close_all_connections().await,
                2 => {
                    proxy.hold_responses();
                    wait_log(&log, &port, "confirm timed out").await;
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

#[store_test(mongodb, nightly, workers = 2)]
async fn backlog_drains_after_outage() {
    if !run_isolated() {
        return;
    }
    let rabbit = exclusive_rabbit().await;
    let fixture = on_broker(&rabbit.uri()).await;
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 500, |_| padded(8000)).await;
    fixture.wait_published().await;

    let log = LogCapture::start();
    rabbit.stop().await;
    let before = memory(std::process::id());
    let outage_end = Instant::now() + Duration::from_secs(soak_or(20, 300));
    insert(&fixture, 1000, |_| doc! {}).await;
    let mut written = 0;
    // Write up to 500 rows per second during the outage.
    let mut ticker = tokio::time::interval(Duration::from_millis(400));
    while Instant::now() < outage_end {
        ticker.tick().await;
        commit(&outbox, 200, |_| padded(8000)).await;
        written += 200;
    }
    let growth = memory(std::process::id()).saturating_sub(before) / 1024;
    let lines =
        log.crate_lines(&rabbit.port().to_string()).len() + log.crate_lines(&fixture.name).len();
    rabbit.restart().await;
    let started = Instant::now();
    // Allow a minute to recover, plus 1 ms per row written during the outage.
    let limit = Duration::from_secs(60) + Duration::from_millis(written as u64);
    eventually(limit, "every row is marked published", async || {
        fixture.unpublished().await == 0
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

#[store_test(mongodb, nightly)]
async fn fails_over_to_next_node() {
    let first = exclusive_rabbit().await;
    let mut fixture = on_shared_broker().await;
    let second = fixture.settings.amqp[0].clone();
    fixture.settings.amqp = vec![first.uri(), second.clone()];
    let (on_first, on_second) = (
        fixture.consumer("created").await,
        TestConsumer::bind(&second, &fixture.exchange("created")).await,
    );
    let outbox = fixture.open().await;
    commit(&outbox, 10, |_| doc! {}).await;
    on_first.wait_for(10, TIMEOUT).await;
    fixture.wait_published().await;
    first.stop().await;
    insert(&fixture, 1000, |_| doc! {}).await;
    commit(&outbox, 1000, |_| doc! {}).await;
    on_second.wait_for(2000, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    first.restart().await;
}

#[store_test(mongodb, nightly)]
async fn confirmed_messages_survive_broker_crash() {
    let rabbit = exclusive_rabbit().await;
    let fixture = on_broker(&rabbit.uri()).await;
    let consumer = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("created")).await;
    let outbox = fixture.open().await;
    commit(&outbox, 100, |_| doc! {}).await;
    fixture.wait_published().await;
    assert_eq!(outbox.shutdown().await, ShutdownReport::default());
    rabbit.kill().await;
    rabbit.restart().await;
    consumer.drain(&rabbit.uri()).await;
    assert_eq!((consumer.distinct(), consumer.count()), (100, 100));
}
