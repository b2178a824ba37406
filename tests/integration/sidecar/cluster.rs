//! Several sidecars sharing one database.

use std::time::Duration;

use bson::doc;
use test_support::{Rabbit, ReplicaSet, TIMEOUT, TestConsumer, eventually};
use tokio::time::Instant;

use crate::sidecar::fixture::Fixture;

async fn wait_for_distinct(consumer: &TestConsumer, count: usize) {
    eventually(
        TIMEOUT,
        &format!("{count} distinct messages arrive"),
        async || consumer.distinct() >= count,
    )
    .await;
}

#[tokio::test]
async fn three_sidecars_send_no_duplicates() {
    let fixture = Fixture::shared().await.with_slow_timers();
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let sidecars = [fixture.sidecar(), fixture.sidecar(), fixture.sidecar()];
    for sidecar in &sidecars {
        fixture.wait_for_lanes(sidecar).await;
    }
    for _ in 0..100 {
        fixture.write(100).await;
    }
    wait_for_distinct(&consumer, 10_001).await;
    fixture.wait_published().await;
    assert_eq!(consumer.count(), 10_001, "duplicate messages");
    for sidecar in sidecars {
        assert!(sidecar.stop().await.success());
    }
    let members = fixture
        .database
        .collection::<bson::Document>("outbox_members");
    let group = members.find_one(doc! { "_id": "amqp" }).await.unwrap();
    assert!(group.unwrap().get_array("members").unwrap().is_empty());
}

/// One sidecar is killed, one stops and one joins.
#[tokio::test]
async fn membership_changes_cause_bounded_duplicates() {
    let fixture = Fixture::shared().await.with_slow_timers();
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let mut sidecars = vec![fixture.sidecar(), fixture.sidecar(), fixture.sidecar()];
    for sidecar in &sidecars {
        fixture.wait_for_lanes(sidecar).await;
    }
    for round in 0..100 {
        fixture.write(100).await;
        match round {
            20 => sidecars.remove(0).kill(),
            40 => assert!(sidecars.remove(0).stop().await.success()),
            60 => sidecars.push(fixture.sidecar()),
            _ => {}
        }
    }
    wait_for_distinct(&consumer, 10_001).await;
    fixture.wait_published().await;
    let duplicates = consumer.count() - 10_001;
    println!("{duplicates} duplicates after a kill");
    // Bounded by the rows in flight plus up to 500 ms of unrecorded deliveries.
    assert!(duplicates <= 2_000, "{duplicates}");
}

/// One sidecar is killed, one stops and one joins. Then the primary fails and the broker restarts.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn combined_failures_lose_nothing() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(3), Rabbit::start());
    let fixture = Fixture::with_servers(&mongo, &rabbit.uri())
        .await
        .with_slow_timers();
    fixture.write(1).await;
    // A durable queue, which survives the broker restart and is read at the end.
    let queue = TestConsumer::queue(&fixture.amqp, &fixture.exchange("created")).await;
    let mut sidecars = vec![fixture.sidecar(), fixture.sidecar(), fixture.sidecar()];
    for sidecar in &sidecars {
        fixture.wait_for_lanes(sidecar).await;
    }
    for round in 0..100 {
        fixture.write_with_retry(100).await;
        match round {
            15 => sidecars.remove(0).kill(),
            30 => assert!(sidecars.remove(0).stop().await.success()),
            45 => sidecars.push(fixture.sidecar()),
            60 => mongo.kill(mongo.primary_index().await).await,
            75 => rabbit.stop().await,
            85 => rabbit.restart().await,
            _ => {}
        }
    }
    fixture.wait_published().await;
    queue.drain(&fixture.amqp).await;
    let written = fixture.rows().count_documents(doc! {}).await.unwrap();
    assert_eq!(queue.distinct() as u64, written);
    println!(
        "{} duplicates for {written} rows",
        queue.count() - queue.distinct()
    );
}

/// Rows are committed while a change stream opens, at startup and during a rebalance.
#[tokio::test]
async fn rows_written_during_rebalance_arrive_once() {
    let fixture = Fixture::shared().await.with_slow_timers();
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let stable = fixture.sidecar();
    fixture.wait_for_lanes(&stable).await;
    let rounds = match std::env::var_os("SOAK") {
        Some(_) => 200,
        None => 10,
    };
    let mut written = 1;
    for _ in 0..rounds {
        let joining = fixture.sidecar();
        // Keep writing for a random time, so that the stream opens at a different point each round.
        let jitter = Duration::from_millis(rand::random_range(0..800));
        let mut ticks = tokio::time::interval(Duration::from_millis(5));
        let deadline = Instant::now() + jitter + Duration::from_millis(200);
        while Instant::now() < deadline {
            ticks.tick().await;
            fixture.write(1).await;
            written += 1;
        }
        wait_for_distinct(&consumer, written).await;
        // An instance that stops while joining can hold up the next round until its lease expires.
        fixture.wait_for_lanes(&joining).await;
        assert!(joining.stop().await.success());
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), written, "duplicate messages");
    assert!(stable.stop().await.success());
}
