//! Host suspension in the middle of a batch. Timers stop during a suspension, but leases expire.

use std::time::Duration;

use bson::doc;
use rustix::time::ClockId;
use test_support::{ClockOffset, Proxy, TestConsumer, eventually, ids, servers};
use tokio::time::Instant;

use crate::leases::{
    fixture::{Fixture, TIMEOUT, assert_one_owner},
    process::{Instance, InstanceBuilder},
    scale, timeline,
};

/// The in-flight limit of the suspended instance.
const MAX_IN_FLIGHT: usize = 20;

const ROWS: i32 = 1_280;

/// Simulates a suspension by advancing only one process's `CLOCK_BOOTTIME`.
struct BootClock {
    clock: ClockOffset,
    total: Duration,
}

impl BootClock {
    fn new() -> Self {
        Self {
            clock: ClockOffset::new(ClockId::Boottime),
            total: Duration::ZERO,
        }
    }

    fn apply(&self, builder: InstanceBuilder) -> InstanceBuilder {
        builder.with_clock(&self.clock)
    }

    fn suspend(&mut self, instance: &mut Instance, duration: Duration) {
        self.total += duration;
        let total = timeline::nanos(self.total) as i64;
        self.clock.set_nanos(total);
        instance.record_suspend(timeline::now(), duration);
    }
}

/// A cluster whose first instance can be suspended, and sends slowly so that it has a backlog.
struct Scenario {
    fixture: Fixture,
    consumer: TestConsumer,
    cluster: Vec<Instance>,
    clock: BootClock,
    /// Sits between the first instance and MongoDB.
    mongo_proxy: Proxy,
    _amqp_proxy: Proxy,
}

impl Scenario {
    async fn new() -> Self {
        // After an eviction, the fast instance would deliver the whole backlog.
        let fixture = Fixture::shared().await.slow_heartbeat();
        fixture.create_group().await;
        let (mongo, clock) = (servers().await.mongo, BootClock::new());
        let mongo_proxy = Proxy::start(mongo.port(mongo.primary_index().await)).await;
        let amqp_proxy = Proxy::start(servers().await.rabbit.port()).await;
        amqp_proxy.delay(Duration::from_millis(100));
        let amqp = format!("amqp://guest:guest@127.0.0.1:{}/%2f", amqp_proxy.port());
        let builder = clock
            .apply(fixture.instance())
            .env("TOA_OUTBOX_MONGODB", fixture.mongo_uri(mongo_proxy.port()))
            .env("TOA_OUTBOX_AMQP", amqp)
            .env("TOA_OUTBOX_MAX_IN_FLIGHT", MAX_IN_FLIGHT);
        let consumer = fixture.consume().await;
        let cluster = vec![builder.start(), fixture.instance().start()];
        fixture.wait_balanced(&cluster).await;
        Self {
            consumer,
            cluster,
            fixture,
            clock,
            mongo_proxy,
            _amqp_proxy: amqp_proxy,
        }
    }

    /// Seeds a backlog and waits until only the slow instance's rows remain.
    async fn start_backlog(&self) {
        let before = self.consumer.distinct();
        self.fixture.seed(ROWS).await;
        eventually(
            TIMEOUT,
            "the fast instance delivers its share",
            async || {
                let now = timeline::now();
                let spans = self.cluster[1].spans();
                let is_owned = |lane: &i32| spans.iter().any(|span| span.owns(*lane as u8, now));
                let lanes: Vec<i32> = (0..128).filter(is_owned).collect();
                let filter = doc! { "published": false, "lane": { "$in": &lanes } };
                lanes.len() == 64 && self.fixture.rows().count_documents(filter).await.unwrap() == 0
            },
        )
        .await;
        // Otherwise these messages would count as sent after the suspension.
        let published = ids(&self.fixture.rows(), doc! { "published": true }).await;
        self.consumer.wait_for(published.len(), TIMEOUT).await;
        let remaining = before + ROWS as usize - self.consumer.distinct();
        assert!(
            remaining > 5 * MAX_IN_FLIGHT,
            "backlog is too small: {remaining}"
        );
    }

    fn suspend(&mut self) {
        let duration = self.fixture.heartbeat * 9;
        self.clock.suspend(&mut self.cluster[0], duration);
    }

    fn expiries(&self) -> usize {
        self.cluster[0].count_logs("no lanes: lease expired")
    }

    async fn wait_expired(&self, before: usize) {
        eventually(TIMEOUT, "the lease expires", async || {
            self.expiries() > before
        })
        .await;
        // The expiry must come from the boot clock, not from wall clock jump detection.
        assert_eq!(self.cluster[0].count_logs("wall clock jumped ahead"), 0);
    }
}

/// The instance also loses MongoDB, so the other one takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_instance_starts_no_sends() {
    let mut test = Scenario::new().await;
    for _ in 0..scale(1, 10) {
        test.start_backlog().await;
        let before = test.expiries();
        test.mongo_proxy.disconnect();
        test.suspend();
        let (resumed_at, start) = (timeline::now(), Instant::now());
        test.wait_expired(before).await;
        test.fixture.wait_owners(&test.cluster, 1).await;
        let spans = test.cluster[1].spans();
        let takeover_at = spans
            .iter()
            .map(|span| span.start)
            .find(|&at| at > resumed_at);
        let until = start + Duration::from_nanos(takeover_at.unwrap() - resumed_at);
        let deliveries = test.consumer.received();
        let late = deliveries
            .iter()
            .filter(|delivery| start < delivery.received_at && delivery.received_at < until);
        let late = late.count();
        println!("suspended: {late} messages sent after resuming");
        // No new send starts. Messages already in the AMQP client, or on their way to the consumer,
        // may still arrive.
        assert!(late <= 2 * MAX_IN_FLIGHT, "{late}");
        test.mongo_proxy.restore();
        test.fixture.wait_balanced(&test.cluster).await;
        test.fixture.wait_delivered(&test.consumer).await;
    }
    test.cluster[0].stop().await;
    assert_one_owner(&test.cluster);
}

/// The other instance sees no missed heartbeat, because the suspension is only simulated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_instance_reacquires_lanes() {
    let mut test = Scenario::new().await;
    for _ in 0..scale(1, 10) {
        test.start_backlog().await;
        let before = test.expiries();
        test.suspend();
        test.wait_expired(before).await;
        let elapsed = test.fixture.wait_balanced(&test.cluster).await;
        let duplicates = test.fixture.wait_delivered(&test.consumer).await.len();
        println!("suspended: lanes reacquired after {elapsed:.2?}, {duplicates} duplicates so far");
    }
    test.cluster[0].stop().await;
    assert_one_owner(&test.cluster);
}
