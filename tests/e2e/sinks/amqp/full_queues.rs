//! Queues that reject publishes, with default settings.

use futures::StreamExt;
use lapin::{ExchangeKind::Topic, types::AMQPValue};
use test_support::{
    EVENT, Progress, TIMEOUT, eventually,
    features::{
        amqp::{table, wait_depth, with_sink},
        sinks::wait_status,
    },
    store_test,
};

#[store_test(mongodb, sql)]
async fn full_queue_delays_no_other_routing_key() {
    let (fixture, admin) = with_sink("routing_key = '{label}'\n").await;
    let (mut fixture, exchange) = (fixture.with_default_timers(), test_support::unique("topic"));
    fixture.config += &format!("exchange = '{exchange}'");
    let mut rejects_all = table(&[("x-overflow", "reject-publish")]);
    rejects_all.insert("x-max-length".into(), AMQPValue::LongInt(0));
    admin
        .queue_with(&exchange, Topic, "full", rejects_all)
        .await;
    let healthy = admin.bind_queue(&exchange, Topic, "good").await;

    fixture.emit("full", 500).await;
    let sidecar = fixture.start();
    wait_status(&fixture, &[&format!("{exchange}/full"), "nack"]).await;
    for round in 1..=10 {
        fixture.emit("full", 1).await;
        fixture.emit("good", 9).await;
        wait_depth(&admin, &healthy, round * 9).await;
    }

    let gauge = format!("circuit_open{{sink=\"amqp\",partition=\"{exchange}/full\"}} 1");
    let metrics = sidecar.wait_page("/metrics", 200, &gauge).await;
    let mut failures = metrics
        .lines()
        .filter(|line| line.contains("failed_total{"));
    assert!(!failures.any(|line| line.contains("good") && !line.ends_with(" 0")));
}

#[store_test(mongodb)]
async fn rows_that_wait_for_a_full_queue_are_not_rewritten() {
    const ROWS: usize = 1000;
    let (fixture, admin) = with_sink("").await;
    let fixture = fixture.with_default_timers();
    let queue = admin.bounded_queue(&fixture.exchange(EVENT), 100).await;
    fixture.write(ROWS).await;
    let rows = fixture.collection();
    let changes = rows.watch().await.unwrap();
    let _sidecar = fixture.start();

    // The consumer empties the queue whenever it is full, so that the rows wait for ten rounds.
    for _ in 0..ROWS / 100 {
        wait_depth(&admin, &queue, 100).await;
        for _ in 0..100 {
            admin.get(&queue).await.unwrap();
        }
    }
    eventually(TIMEOUT, "all rows are published", async || {
        Progress::count(ROWS as u64 - fixture.unpublished().await, ROWS as u64)
    })
    .await;

    // Dropping the collection ends the stream, after a `drop` and an `invalidate` event.
    rows.drop().await.unwrap();
    let updates = changes.count().await - 2;
    // Each row is postponed and published. Some are also sent in vain, in each round.
    assert!(updates <= 3 * ROWS + ROWS / 2, "{updates} updates");
}
