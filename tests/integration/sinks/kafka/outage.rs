//! The whole cluster is unavailable.

use std::time::{Duration, Instant};

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{
    TIMEOUT, eventually,
    kafka::Kafka as Cluster,
    state::{self, Outstanding},
};

use super::{Fixture, event, events, sorted_numbers};

#[tokio::test]
#[ignore = "needs Kafka"]
async fn outage_rewrites_no_rows_and_bounds_memory() {
    let kafka = Cluster::start().await;
    let fixture = Fixture::new(&kafka.brokers(), "").await;
    let topic = fixture.topic("placed");
    kafka.create_topic(&topic, 3).await;
    let sidecar = fixture.start().await;
    fixture.write(events("placed", 0..10)).await;
    kafka.wait_for(&topic, 10).await;

    // The first of these rows are in flight when the sink notices the outage.
    kafka.node().pause();
    for chunk in 0..15 {
        let numbers = 10 + chunk * 100..110 + chunk * 100;
        fixture
            .write(numbers.map(|n| event("placed", "k", n, 100_000)))
            .await;
    }
    fixture.wait_status(&["not connected to Kafka"]).await;
    kafka.node().kill().await;
    fixture
        .wait_status(&["not connected to Kafka", "refused"])
        .await;
    let rows = fixture.rows().find(doc! {}).projection(doc! { "event": 0 });
    let rows: Vec<_> = rows.await.unwrap().try_collect().await.unwrap();
    let is_untouched = |row: &&Document| state::outstanding(row) == Outstanding::All;
    assert_eq!(rows.iter().filter(is_untouched).count(), 1500);
    println!("peak memory: {} KiB", sidecar.peak_memory());
    assert!(sidecar.peak_memory() < 128 * 1024);
    assert!(sidecar.logs("Kafka client error").len() < 10);

    // Nothing is in flight, so the shutdown does not wait.
    let started_at = Instant::now();
    assert!(sidecar.stop().await.success());
    assert!(started_at.elapsed() < Duration::from_secs(5));

    let _sidecar = fixture.start().await;
    kafka.node().restart().await;
    eventually(TIMEOUT * 2, "the backlog drains", async || {
        let outstanding = fixture.rows().count_documents(doc! { "published": false });
        outstanding.await.unwrap() == 0
    })
    .await;
    assert_eq!(kafka.count(&topic).await, 1510);
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn topic_that_the_broker_creates_is_no_failure() {
    let kafka = Cluster::start_with(1, &["auto.create.topics.enable=true"]).await;
    let mut fixture = Fixture::new(&kafka.brokers(), "").await;
    let template = format!("topic = '{}'", fixture.topic("{label}"));
    fixture.store.config = fixture.store.config.replace(&template, "");
    let output = fixture.store.run("check").await;
    assert!(output.line("topic shop.orders").contains("will be created"));
    // The first check has not created it.
    let output = fixture.store.run("check").await;
    assert!(output.line("topic shop.orders").contains("will be created"));

    let _sidecar = fixture.start().await;
    fixture.write(events("placed", 0..10)).await;
    let records = kafka.wait_for("shop.orders", 10).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..10));
}

#[tokio::test]
async fn unreachable_cluster_is_explained() {
    for (address, cause) in [
        ("127.0.0.1:1", "refused"),
        ("kafka.invalid:9092", "resolve"),
    ] {
        let sqlite = Some(test_support::sql::Engine::Sqlite);
        let fixture = Fixture::with_store(sqlite, &[address.into()], "").await;
        let sidecar = fixture.store.start();
        fixture.store.write("e", 10).await;
        fixture
            .wait_status(&["not connected to Kafka", cause])
            .await;
        let output = fixture.store.run("check").await;
        assert!(
            output.code != Some(0) && output.stdout.contains(cause),
            "{output:?}"
        );
        assert!(sidecar.stop().await.success());
    }
}
