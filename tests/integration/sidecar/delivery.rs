//! Delivery to the broker of rows that other services insert.

use std::time::Duration;

use bson::doc;
use test_support::{BrokerAdmin, TIMEOUT, eventually, state};
use tokio::time::Instant;

use crate::sidecar::fixture::{Fixture, row};

#[tokio::test]
async fn foreign_rows_are_published_immediately() {
    let mut fixture = Fixture::shared().await.with_slow_timers();
    // No poll happens during the test, so only the change stream can deliver.
    fixture.interval = Duration::from_secs(3600);
    fixture.write(1).await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    let consumer = fixture.consumer().await;
    // The first delivery proves that the change stream is open.
    let first = fixture.commit_change().await;
    let received_ids = |consumer: &test_support::TestConsumer| {
        consumer
            .received()
            .iter()
            .map(|d| d.message_id.clone())
            .collect::<Vec<_>>()
    };
    eventually(TIMEOUT, "the first message arrives", async || {
        received_ids(&consumer).contains(&first)
    })
    .await;
    for _ in 0..20 {
        let id = fixture.commit_change().await;
        eventually(TIMEOUT, "the message arrives", async || {
            received_ids(&consumer).contains(&id)
        })
        .await;
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), 21, "duplicate messages");
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn scheduled_rows_are_published_when_due() {
    let mut fixture = Fixture::shared().await.with_slow_timers();
    fixture.interval = Duration::from_secs(60);
    fixture.write(1).await;
    let consumer = fixture.consumer().await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;
    // Only the change stream schedules a wakeup, so wait for a delivery that shows it is open.
    fixture.write(1).await;
    fixture.wait_published().await;
    let row_due_in = |millis: i64| {
        let (id, mut row) = row(doc! {});
        let pending = bson::DateTime::now().timestamp_millis() + millis;
        row.insert("pending", pending);
        (id, row)
    };
    let start = Instant::now();
    let (soon, soon_row) = row_due_in(700);
    let (late, late_row) = row_due_in(3_600_000);
    fixture
        .rows()
        .insert_many([soon_row, late_row])
        .await
        .unwrap();
    eventually(TIMEOUT, "the row due in 700 ms arrives", async || {
        consumer
            .received()
            .iter()
            .any(|delivery| delivery.message_id == soon)
    })
    .await;
    assert!(
        start.elapsed() > Duration::from_millis(500),
        "the row arrived before it was due"
    );
    eventually(
        TIMEOUT,
        "only the row due in an hour is unpublished",
        async || fixture.unpublished().await == 1,
    )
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
    let fixture = Fixture::shared().await;
    let consumer = fixture.consumer().await;
    let (id, mut row) = row(doc! {});
    let headers = doc! { "nan": f64::NAN, "max": f64::INFINITY, "min": f64::NEG_INFINITY };
    row.insert("headers", headers);
    fixture.rows().insert_one(row).await.unwrap();
    fixture.write(100).await;
    let _sidecar = fixture.sidecar();
    consumer.wait_for(101, TIMEOUT).await;

    let received = consumer.received();
    let message = received.iter().find(|message| message.message_id == id);
    let headers = message.unwrap().properties.headers().as_ref().unwrap();
    for (name, text) in [("nan", "NaN"), ("max", "Infinity"), ("min", "-Infinity")] {
        assert_eq!(headers.inner()[name].as_long_string(), Some(&text.into()));
    }
}

#[tokio::test]
async fn reserved_headers_do_not_block_stream_queues() {
    let fixture = Fixture::shared().await;
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    admin.stream(&fixture.exchange("created")).await;
    let consumer = fixture.consumer().await;
    for headers in [
        doc! { "x-stream-filter-value": 5 },
        doc! { "x-stream-filter-value": true },
        doc! { "x-amqp-1.0-properties": "abc" },
        doc! { "x-amqp-1.0-app-properties": "abc" },
        doc! { "x-amqp-1.0-message-annotations": "abc" },
    ] {
        let (_, mut row) = row(doc! {});
        row.insert("headers", headers);
        fixture.rows().insert_one(row).await.unwrap();
    }
    let _sidecar = fixture.sidecar();
    fixture.wait_published().await;
    consumer.wait_for(5, TIMEOUT).await;
}

#[tokio::test]
async fn invalid_stream_filter_values_are_reported_and_block_nothing() {
    let fixture = Fixture::shared().await;
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    admin.stream(&fixture.exchange("created")).await;
    let consumer = fixture.consumer().await;
    for value in ["a\0".into(), "a".repeat(4097), "a".repeat(4096)] {
        let (_, mut row) = row(doc! {});
        row.insert("headers", doc! { "x-stream-filter-value": value });
        fixture.rows().insert_one(row).await.unwrap();
    }
    fixture.write(10).await;
    let _sidecar = fixture.sidecar();
    consumer.wait_for(11, TIMEOUT).await;
    eventually(TIMEOUT, "both rows name the header", async || {
        let failed = state::failed(&fixture.rows()).await;
        let errors = failed.iter().map(|delivery| &delivery.error);
        errors
            .filter(|error| error.contains("x-stream-filter-value"))
            .count()
            == 2
    })
    .await;
}
