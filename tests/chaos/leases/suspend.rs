//! Host suspension in the middle of a batch. Timers stop during a suspension, but leases expire.

use std::time::Duration;

use bson::doc;
use rustix::time::ClockId;
use test_support::{ClockOffset, Proxy, TIMEOUT, TestConsumer, eventually, ids, store_test};
use tokio::time::Instant;

use crate::leases::{
    process::Instance,
    scale,
    service::{Service, assert_one_owner, broker_proxy},
    timeline,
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

    fn suspend(&mut self, instance: &mut Instance, duration: Duration) {
        self.total += duration;
        let total = timeline::nanos(self.total) as i64;
        self.clock.set_nanos(total);
        instance.record_suspend(timeline::now(), duration);
    }
}

/// A cluster whose first instance can be suspended, and sends slowly so that it has a backlog.
struct Scenario {
    service: Service,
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
        let service = Service::new().await.slow_heartbeat();
        let (mongo_proxy, clock) = (service.store_proxy().await, BootClock::new());
        let (amqp_proxy, amqp) = broker_proxy().await;
        amqp_proxy.delay(Duration::from_millis(100));
        let builder = service
            .instance()
            .with_clock(&clock.clock)
            .store(service.url_via(mongo_proxy.port()))
            .env("TOA_OUTBOX_AMQP", amqp)
            .env("TOA_OUTBOX_MAX_IN_FLIGHT", MAX_IN_FLIGHT);
        let consumer = service.consume().await;
        let cluster = vec![builder.start(), service.instance().start()];
        service.wait_balanced(&cluster).await;
        Self {
            consumer,
            cluster,
            service,
            clock,
            mongo_proxy,
            _amqp_proxy: amqp_proxy,
        }
    }

    /// Seeds a backlog and waits until only the slow instance's rows remain.
    async fn start_backlog(&self) {
        let before = self.consumer.distinct();
        self.service.seed(ROWS).await;
        eventually(
            TIMEOUT,
            "the fast instance delivers its share",
            async || {
                let now = timeline::now();
                let spans = self.cluster[1].spans();
                let is_owned = |lane: &i32| spans.iter().any(|span| span.owns(*lane as u8, now));
                let lanes: Vec<i32> = (0..128).filter(is_owned).collect();
                let filter = doc! { "published": false, "lane": { "$in": &lanes } };
                lanes.len() == 64
                    && self
                        .service
                        .collection()
                        .count_documents(filter)
                        .await
                        .unwrap()
                        == 0
            },
        )
        .await;
        // Otherwise these messages would count as sent after the suspension.
        let published = ids(&self.service.collection(), doc! { "published": true }).await;
        self.consumer.wait_for(published.len(), TIMEOUT).await;
        let remaining = before + ROWS as usize - self.consumer.distinct();
        assert!(
            remaining > 5 * MAX_IN_FLIGHT,
            "backlog is too small: {remaining}"
        );
    }

    fn suspend(&mut self) {
        let duration = self.service.heartbeat * 9;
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
#[store_test(mongodb, nightly, workers = 2)]
async fn suspended_instance_starts_no_sends() {
    let mut test = Scenario::new().await;
    for _ in 0..scale(1, 10) {
        test.start_backlog().await;
        let before = test.expiries();
        test.mongo_proxy.disconnect();
        test.suspend();
        let (resumed_at, start) = (timeline::now(), Instant::now());
        test.wait_expired(before).await;
        test.service.wait_owners(&test.cluster, 1).await;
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
        test.service.wait_balanced(&test.cluster).await;
        test.service.wait_delivered(&test.consumer).await;
    }
    test.cluster[0].stop().await;
    assert_one_owner(&test.cluster);
}

/// The other instance sees no missed heartbeat, because the suspension is only simulated.
#[store_test(mongodb, nightly, workers = 2)]
async fn resumed_instance_reacquires_lanes() {
    let mut test = Scenario::new().await;
    for _ in 0..scale(1, 10) {
        test.start_backlog().await;
        let before = test.expiries();
        test.suspend();
        test.wait_expired(before).await;
        let elapsed = test.service.wait_balanced(&test.cluster).await;
        let duplicates = test.service.wait_delivered(&test.consumer).await.len();
        println!("suspended: lanes reacquired after {elapsed:.2?}, {duplicates} duplicates so far");
    }
    test.cluster[0].stop().await;
    assert_one_owner(&test.cluster);
}
