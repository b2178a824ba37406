//! Shutdown with 1000 rows in flight, with healthy and failing servers.

use std::time::Duration;

use rustix::process::Signal;
use test_support::{
    Fixture, Proxy, Rabbit, ReplicaSet, Sidecar, TIMEOUT, TestConsumer, exclusive_rabbit,
    features::delivery::{seed, webhook_fixture},
    shared_rabbit, store_test,
};
use tokio::time::Instant;

/// Draining takes 10 s and leaving the group 1 s. A shutdown that waits for a server instead takes
/// at least 30 s, the timeout of a MongoDB request.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);

const ROWS: usize = 1000;

/// A sidecar with [`ROWS`] rows in flight, whose publisher confirms a proxy holds back.
struct InFlight {
    fixture: Fixture,
    proxy: Proxy,
    consumer: TestConsumer,
    sidecar: Sidecar,
}

impl InFlight {
    async fn start(fixture: Fixture, rabbit: &Rabbit) -> Self {
        let proxy = Proxy::start(rabbit.port()).await;
        // Missed AMQP heartbeats must not end the drain.
        let amqp = format!("amqp://127.0.0.1:{}/%2f?heartbeat=60", proxy.port());
        let fixture = fixture.with("AMQP", amqp).with_timers(2000, 2000);
        seed(&fixture, 1).await;
        let consumer = TestConsumer::bind(&rabbit.uri(), &fixture.exchange("created")).await;
        let sidecar = fixture.start();
        fixture.wait_published().await;
        proxy.hold_responses();
        seed(&fixture, ROWS).await;
        // How many fit in the confirm window depends on how the batches form. The rest are queued.
        consumer.wait_for(2, TIMEOUT).await;
        Self {
            fixture,
            proxy,
            consumer,
            sidecar,
        }
    }

    async fn on_mongo(mongo: &ReplicaSet) -> Self {
        Self::start(Fixture::on_mongo(&mongo.uri()).await, shared_rabbit().await).await
    }

    /// Sends SIGTERM and asserts that the sidecar exits within [`SHUTDOWN_TIMEOUT`].
    async fn assert_stops(&mut self) {
        let start = Instant::now();
        self.sidecar.signal(Signal::TERM);
        self.sidecar.wait().await;
        assert!(start.elapsed() < SHUTDOWN_TIMEOUT, "{:?}", start.elapsed());
        assert!(self.sidecar.logs("panicked").is_empty());
    }

    /// Starts a new sidecar, and waits until it has published the remaining rows.
    async fn restart(&mut self) {
        self.proxy.disconnect();
        self.proxy.restore();
        self.sidecar = self.fixture.start();
        self.fixture.wait_published().await;
    }

    async fn restart_and_drain(&mut self) {
        self.restart().await;
        self.consumer.wait_for(ROWS + 1, TIMEOUT).await;
    }
}

#[store_test(mongodb, sql)]
async fn graceful_shutdown_sends_no_duplicates() {
    let mut relay = InFlight::start(Fixture::new().await, shared_rabbit().await).await;
    relay.sidecar.signal(Signal::TERM);
    // The confirms arrive while the sidecar drains.
    relay.proxy.release_responses();
    relay.sidecar.wait().await;
    relay.restart_and_drain().await;
    assert_eq!(relay.consumer.count(), ROWS + 1);
}

#[store_test(mongodb, sql, nightly)]
async fn stops_while_broker_is_down() {
    let rabbit = exclusive_rabbit().await;
    let mut relay = InFlight::start(Fixture::new().await, &rabbit).await;
    rabbit.kill().await;
    relay.assert_stops().await;
    rabbit.restart().await;
    relay.consumer = TestConsumer::bind(&rabbit.uri(), &relay.fixture.exchange("created")).await;
    relay.restart().await;
}

#[store_test(mongodb, sql, nightly)]
async fn stops_while_broker_is_blocked() {
    let rabbit = exclusive_rabbit().await;
    let mut relay = InFlight::start(Fixture::new().await, &rabbit).await;
    rabbit.block().await;
    seed(&relay.fixture, 10).await;
    relay.assert_stops().await;
    rabbit.unblock().await;
    relay.restart().await;
    relay.consumer.wait_for(ROWS + 11, TIMEOUT).await;
}

#[store_test(mongodb, nightly)]
async fn stops_while_mongodb_is_down() {
    let mongo = ReplicaSet::start(1).await;
    let mut relay = InFlight::on_mongo(&mongo).await;
    mongo.kill(0).await;
    relay.assert_stops().await;
    mongo.restart(0).await;
    relay.restart_and_drain().await;
}

#[store_test(mongodb, nightly)]
async fn second_signal_exits_immediately() {
    let mongo = ReplicaSet::start(1).await;
    let mut relay = InFlight::on_mongo(&mongo).await;
    mongo.pause(0);
    relay.sidecar.signal(Signal::TERM);
    relay
        .sidecar
        .wait_for_log("shutting down; send a second signal")
        .await;
    // Signals in quick succession count as one, because `npx` delivers a single Ctrl-C twice.
    tokio::time::sleep(Duration::from_secs(2)).await;
    relay.sidecar.signal(Signal::TERM);
    assert_eq!(relay.sidecar.wait().await.code(), Some(1));
    let logs = |text: &str| relay.sidecar.logs(text);
    assert!(!logs("shutdown aborted by a second signal").is_empty());
    assert!(
        logs("relay stopped").is_empty(),
        "the drain was not cut short"
    );
    mongo.resume(0);
    relay.restart_and_drain().await;
}

#[store_test(mongodb, nightly)]
async fn stops_while_mongodb_is_paused() {
    let mongo = ReplicaSet::start(1).await;
    let mut relay = InFlight::on_mongo(&mongo).await;
    mongo.pause(0);
    relay.assert_stops().await;
    mongo.resume(0);
    relay.restart_and_drain().await;
}

#[store_test(mongodb, sql)]
async fn sighup_reloads_sinks_and_keeps_running() {
    let fixture = webhook_fixture(&["hook"]).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("starting toa-outbox").await;
    sidecar.signal(Signal::HUP);
    sidecar.wait_for_log("received SIGHUP").await;
    fixture.write(10).await;
    fixture.wait_distinct("hook", 10).await;
    assert!(sidecar.stop().await.success());
}
