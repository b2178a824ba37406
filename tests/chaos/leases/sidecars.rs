//! Several sidecars sharing one database.

use std::time::Duration;

use bson::doc;
use test_support::{
    EVENT, Fixture, Rabbit, ReplicaSet, Sidecar, TIMEOUT, TestConsumer, event, eventually,
    store_test,
};
use tokio::time::Instant;

use crate::leases::scale;

/// Slows the timers, so that leases survive a busy machine, and writes the first row.
async fn prepare(fixture: Fixture) -> Fixture {
    fixture.write(1).await;
    fixture.with_timers(2000, 2000)
}

/// Starts sidecars, and waits until each owns lanes.
async fn start(fixture: &Fixture, count: usize) -> Vec<Sidecar> {
    let sidecars = Vec::from_iter((0..count).map(|_| fixture.start()));
    for sidecar in &sidecars {
        sidecar.wait_for_log("acquired lanes").await;
    }
    sidecars
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn three_sidecars_send_no_duplicates() {
    let fixture = prepare(Fixture::new().await.with_broker().await).await;
    let consumer = fixture.consumer(EVENT).await;
    let sidecars = start(&fixture, 3).await;
    for _ in 0..100 {
        fixture.write(100).await;
    }
    fixture.wait_published().await;
    consumer.wait_for(10_001, TIMEOUT).await;
    assert_eq!(consumer.count(), 10_001, "duplicate messages");
    for sidecar in sidecars {
        assert!(sidecar.stop().await.success());
    }
    let group = fixture.store.groups().await.pop();
    assert!(group.unwrap().get_array("members").unwrap().is_empty());
}

/// One sidecar is killed, one stops and one joins.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn membership_changes_cause_bounded_duplicates() {
    let fixture = prepare(Fixture::new().await.with_broker().await).await;
    let consumer = fixture.consumer(EVENT).await;
    let mut sidecars = start(&fixture, 3).await;
    for round in 0..100 {
        fixture.write(100).await;
        match round {
            20 => sidecars.remove(0).kill(),
            40 => assert!(sidecars.remove(0).stop().await.success()),
            60 => sidecars.push(fixture.start()),
            _ => {}
        }
    }
    fixture.wait_published().await;
    consumer.wait_for(10_001, TIMEOUT).await;
    let duplicates = consumer.count() - 10_001;
    println!("{duplicates} duplicates after a kill");
    // Bounded by the rows in flight plus up to 500 ms of unrecorded deliveries.
    assert!(duplicates <= 2_000, "{duplicates}");
}

/// One sidecar is killed, one stops and one joins. Then the primary fails and the broker restarts.
#[store_test(mongodb, nightly)]
async fn combined_failures_lose_nothing() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(3), Rabbit::start());
    let fixture = Fixture::on_mongo(&mongo.uri()).await.init().await;
    let fixture = prepare(fixture.with("AMQP", rabbit.uri())).await;
    // A durable queue, which survives the broker restart and is read at the end.
    let queue = TestConsumer::queue(fixture.amqp(), &fixture.exchange(EVENT)).await;
    let mut sidecars = start(&fixture, 3).await;
    for round in 0..100 {
        // Each attempt uses new ids.
        eventually(TIMEOUT, "the rows are written", async || {
            let rows = (0..100).map(|_| event(EVENT, doc! {}));
            fixture.collection().insert_many(rows).await.is_ok()
        })
        .await;
        match round {
            15 => sidecars.remove(0).kill(),
            30 => assert!(sidecars.remove(0).stop().await.success()),
            45 => sidecars.push(fixture.start()),
            60 => mongo.kill(mongo.primary_index().await).await,
            75 => rabbit.stop().await,
            85 => rabbit.restart().await,
            _ => {}
        }
    }
    fixture.wait_published().await;
    queue.drain(fixture.amqp()).await;
    let written = fixture.rows().await.len();
    assert_eq!(queue.distinct(), written);
    println!(
        "{} duplicates for {written} rows",
        queue.count() - queue.distinct()
    );
}

/// Rows are committed while a change stream or the first poll starts, and during a rebalance.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn rows_written_during_rebalance_arrive_once() {
    let fixture = prepare(Fixture::new().await.with_broker().await).await;
    let consumer = fixture.consumer(EVENT).await;
    let stable = start(&fixture, 1).await.remove(0);
    let rounds = scale(10, 200);
    let mut written = 1;
    for _ in 0..rounds {
        let joining = fixture.start();
        // Keep writing for a random time, so that the stream opens at a different point each round.
        let jitter = Duration::from_millis(rand::random_range(0..800));
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        let deadline = Instant::now() + jitter + Duration::from_millis(200);
        while Instant::now() < deadline {
            ticks.tick().await;
            fixture.write(1).await;
            written += 1;
        }
        consumer.wait_for(written, TIMEOUT).await;
        // An instance that stops while joining can hold up the next round until its lease expires.
        joining.wait_for_log("acquired lanes").await;
        assert!(joining.stop().await.success());
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), written, "duplicate messages");
    assert!(stable.stop().await.success());
}
