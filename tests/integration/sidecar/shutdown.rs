//! Shutdown with 1000 rows in flight, with healthy and failing servers.

use std::time::Duration;

use rustix::process::Signal;
use test_support::{
    Proxy, Rabbit, ReplicaSet, Sidecar, TIMEOUT, TestConsumer, eventually, servers,
};
use tokio::time::Instant;

use crate::sidecar::fixture::Fixture;

/// Draining takes 10 s and leaving the group 1 s. A shutdown that waits for a server instead takes
/// at least 30 s, the timeout of a MongoDB request.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

const ROWS: usize = 1000;

/// A sidecar with a private MongoDB and a proxy in front of the broker.
struct ShutdownFixture {
    mongo: ReplicaSet,
    proxy: Proxy,
    base: Fixture,
    consumer: TestConsumer,
    sidecar: Sidecar,
}

impl ShutdownFixture {
    /// Starts a sidecar and writes [`ROWS`] rows while the proxy holds back all publisher confirms.
    async fn in_flight(rabbit: &Rabbit) -> Self {
        let mongo = ReplicaSet::start(1).await;
        let proxy = Proxy::start(rabbit.port()).await;
        let mut base = Fixture::with_servers(&mongo, &rabbit.uri())
            .await
            .with_slow_timers();
        base.write(1).await;
        let consumer = base.consumer().await;
        base.amqp = base
            .amqp
            .replace(&rabbit.port().to_string(), &proxy.port().to_string());
        // Missed AMQP heartbeats must not end the drain.
        base.amqp.push_str("?heartbeat=60");
        let sidecar = base.sidecar();
        base.wait_published().await;
        proxy.hold_responses();
        base.write(ROWS).await;
        // How many fit in the confirm window depends on how the batches form. The rest are queued.
        eventually(TIMEOUT, "messages are in flight", async || {
            consumer.distinct() > 1
        })
        .await;
        Self {
            mongo,
            proxy,
            base,
            consumer,
            sidecar,
        }
    }

    /// Sends SIGTERM and asserts that the sidecar exits within [`SHUTDOWN_TIMEOUT`].
    async fn assert_stops(&mut self) {
        let start = Instant::now();
        self.sidecar.signal(Signal::TERM);
        self.sidecar.wait().await;
        assert!(start.elapsed() < SHUTDOWN_TIMEOUT, "{:?}", start.elapsed());
        assert!(self.sidecar.logs("panicked").is_empty());
    }

    /// Starts a new sidecar, waits for the remaining rows, and returns the number of duplicates.
    async fn restart_and_drain(&mut self) -> usize {
        self.proxy.disconnect();
        self.proxy.restore();
        self.sidecar = self.base.sidecar();
        self.base.wait_published().await;
        eventually(TIMEOUT, "every message arrives", async || {
            self.consumer.distinct() == ROWS + 1
        })
        .await;
        self.consumer.count() - self.consumer.distinct()
    }
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn graceful_shutdown_sends_no_duplicates() {
    let mut fixture = ShutdownFixture::in_flight(&servers().await.rabbit).await;
    fixture.sidecar.signal(Signal::TERM);
    // The confirms arrive while the sidecar drains.
    fixture.proxy.release_responses();
    fixture.sidecar.wait().await;
    assert_eq!(fixture.restart_and_drain().await, 0);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn stops_while_broker_is_down() {
    let rabbit = Rabbit::start().await;
    let mut fixture = ShutdownFixture::in_flight(&rabbit).await;
    rabbit.kill().await;
    fixture.assert_stops().await;
    rabbit.restart().await;
    fixture.consumer = fixture.base.consumer_at(&rabbit.uri()).await;
    fixture.proxy.disconnect();
    fixture.proxy.restore();
    fixture.sidecar = fixture.base.sidecar();
    fixture.base.wait_published().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn stops_while_broker_is_blocked() {
    let rabbit = Rabbit::start().await;
    let mut fixture = ShutdownFixture::in_flight(&rabbit).await;
    rabbit.block().await;
    fixture.base.write(10).await;
    fixture.assert_stops().await;
    rabbit.unblock().await;
    fixture.proxy.disconnect();
    fixture.proxy.restore();
    fixture.sidecar = fixture.base.sidecar();
    fixture.base.wait_published().await;
    eventually(TIMEOUT, "every message arrives", async || {
        fixture.consumer.distinct() == ROWS + 11
    })
    .await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn stops_while_mongodb_is_down() {
    let mut fixture = ShutdownFixture::in_flight(&servers().await.rabbit).await;
    fixture.mongo.kill(0).await;
    fixture.assert_stops().await;
    fixture.mongo.restart(0).await;
    fixture.restart_and_drain().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn second_signal_exits_immediately() {
    let mut fixture = ShutdownFixture::in_flight(&servers().await.rabbit).await;
    fixture.mongo.pause(0);
    fixture.sidecar.signal(Signal::TERM);
    fixture
        .sidecar
        .wait_for_log("shutting down; send a second signal")
        .await;
    // Signals in quick succession count as one, because `npx` delivers a single Ctrl-C twice.
    tokio::time::sleep(Duration::from_secs(2)).await;
    fixture.sidecar.signal(Signal::TERM);
    assert_eq!(fixture.sidecar.wait().await.code(), Some(1));
    let logs = |text: &str| fixture.sidecar.logs(text);
    assert!(!logs("shutdown aborted by a second signal").is_empty());
    assert!(
        logs("relay stopped").is_empty(),
        "the drain was not cut short"
    );
    fixture.mongo.resume(0);
    fixture.restart_and_drain().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn stops_while_mongodb_is_paused() {
    let mut fixture = ShutdownFixture::in_flight(&servers().await.rabbit).await;
    fixture.mongo.pause(0);
    fixture.assert_stops().await;
    fixture.mongo.resume(0);
    fixture.restart_and_drain().await;
}

#[tokio::test]
async fn sighup_reloads_sinks_and_keeps_running() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    sidecar.wait_for_log("starting toa-outbox").await;
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("received SIGHUP").await;
    fixture.write(10).await;
    consumer.wait_for(10, TIMEOUT).await;
    assert!(sidecar.stop().await.success());
}
