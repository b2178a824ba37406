//! Rows of others reach the broker at once.

use std::time::Duration;

use bson::doc;
use tokio::time::Instant;

use crate::{
    process::PATIENCE,
    support::{Admin, eventually, state},
    town::{Town, row},
};

#[tokio::test]
async fn what_a_foreign_service_commits_is_published_at_once_and_marked() {
    let mut town = Town::shared().await.unhurried();
    // So long that the pump has no part in it.
    town.interval = Duration::from_secs(60);
    town.write(1).await;
    let sidecar = town.sidecar();
    town.settled().await;
    let consumer = town.consumer().await;
    // The first shows that the tail is open.
    let first = town.change().await;
    let ids = |consumer: &crate::support::Checker| {
        consumer
            .received()
            .iter()
            .map(|d| d.message_id.clone())
            .collect::<Vec<_>>()
    };
    eventually(PATIENCE, "the first arrives", async || {
        ids(&consumer).contains(&first)
    })
    .await;
    let begun = Instant::now();
    for _ in 0..20 {
        let id = town.change().await;
        eventually(PATIENCE, "it arrives", async || {
            ids(&consumer).contains(&id)
        })
        .await;
    }
    assert!(
        begun.elapsed() < Duration::from_secs(20),
        "{:?}",
        begun.elapsed()
    );
    town.settled().await;
    assert_eq!(consumer.count(), 21, "none twice");
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn collections_are_followed_as_they_appear() {
    let town = Town::shared().await;
    let consumer = town.consumer().await;
    let sidecar = town.sidecar();
    sidecar.says("no outbox collection yet").await;
    town.change().await;
    town.settled().await;
    consumer.wait_for(1, PATIENCE).await;
    assert_eq!(consumer.count(), 1);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn rows_of_later_are_sent_later_and_those_of_a_clock_that_is_ahead_a_little_in_time() {
    let mut town = Town::shared().await;
    town.interval = Duration::from_secs(60);
    town.write(1).await;
    let consumer = town.consumer().await;
    let sidecar = town.sidecar();
    town.settled().await;
    let later = |millis: i64| {
        let (id, mut row) = row(doc! {});
        let pending = bson::DateTime::now().timestamp_millis() + millis;
        row.insert("pending", pending);
        (id, row)
    };
    let (soon, soon_row) = later(700);
    let (late, late_row) = later(3_600_000);
    let written = Instant::now();
    town.rows().insert_many([soon_row, late_row]).await.unwrap();
    eventually(PATIENCE, "the one that is soon due arrives", async || {
        consumer
            .received()
            .iter()
            .any(|delivery| delivery.message_id == soon)
    })
    .await;
    assert!(
        written.elapsed() > Duration::from_millis(500),
        "not before it is due"
    );
    eventually(PATIENCE, "all but the late one are marked", async || {
        town.unpublished().await == 1
    })
    .await;
    assert!(
        consumer
            .received()
            .iter()
            .all(|delivery| delivery.message_id != late)
    );
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn non_finite_headers_are_sent_as_text() {
    let town = Town::shared().await;
    let consumer = town.consumer().await;
    let (id, mut row) = row(doc! {});
    let headers = doc! { "nan": f64::NAN, "max": f64::INFINITY, "min": f64::NEG_INFINITY };
    row.insert("headers", headers);
    town.rows().insert_one(row).await.unwrap();
    town.write(100).await;
    let _sidecar = town.sidecar();
    consumer.wait_for(101, PATIENCE).await;

    let received = consumer.received();
    let message = received.iter().find(|message| message.message_id == id);
    let headers = message.unwrap().properties.headers().as_ref().unwrap();
    for (name, text) in [("nan", "NaN"), ("max", "Infinity"), ("min", "-Infinity")] {
        assert_eq!(headers.inner()[name].as_long_string(), Some(&text.into()));
    }
}

#[tokio::test]
async fn reserved_headers_do_not_block_stream_queues() {
    let town = Town::shared().await;
    let admin = Admin::of(&town.amqp).await;
    admin.stream(&town.exchange("created")).await;
    let consumer = town.consumer().await;
    for headers in [
        doc! { "x-stream-filter-value": 5 },
        doc! { "x-stream-filter-value": true },
        doc! { "x-amqp-1.0-properties": "abc" },
        doc! { "x-amqp-1.0-app-properties": "abc" },
        doc! { "x-amqp-1.0-message-annotations": "abc" },
    ] {
        let (_, mut row) = row(doc! {});
        row.insert("headers", headers);
        town.rows().insert_one(row).await.unwrap();
    }
    let _sidecar = town.sidecar();
    town.settled().await;
    consumer.wait_for(5, PATIENCE).await;
}

#[tokio::test]
async fn invalid_stream_filter_values_are_reported_and_block_nothing() {
    let town = Town::shared().await;
    let admin = Admin::of(&town.amqp).await;
    admin.stream(&town.exchange("created")).await;
    let consumer = town.consumer().await;
    for value in ["a\0".into(), "a".repeat(4097), "a".repeat(4096)] {
        let (_, mut row) = row(doc! {});
        row.insert("headers", doc! { "x-stream-filter-value": value });
        town.rows().insert_one(row).await.unwrap();
    }
    town.write(10).await;
    let _sidecar = town.sidecar();
    consumer.wait_for(11, PATIENCE).await;
    eventually(PATIENCE, "both rows name the header", async || {
        let failed = state::failed(&town.rows()).await;
        let errors = failed.iter().map(|delivery| &delivery.error);
        errors
            .filter(|error| error.contains("x-stream-filter-value"))
            .count()
            == 2
    })
    .await;
}
