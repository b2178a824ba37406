//! Headers of foreign rows that RabbitMQ would refuse.

use bson::{Document, doc};
use test_support::{
    BrokerAdmin, EVENT, Fixture, TIMEOUT, event, eventually, features::delivery::with_broker,
    store_test, with,
};

fn with_headers(headers: Document) -> Document {
    with(event(EVENT, 1), doc! { "headers": headers })
}

/// The JSON of a SQL store has no such numbers.
#[store_test(mongodb)]
async fn non_finite_headers_are_sent_as_text() {
    let fixture = with_broker(Fixture::new().await).await;
    let consumer = fixture.consumer(EVENT).await;
    let headers = doc! { "nan": f64::NAN, "max": f64::INFINITY, "min": f64::NEG_INFINITY };
    let id = fixture.insert(with_headers(headers)).await;
    fixture.write(100).await;
    let _sidecar = fixture.start();
    consumer.wait_for(101, TIMEOUT).await;

    let received = consumer.received();
    let message = received.iter().find(|message| message.message_id == id);
    let headers = message.unwrap().properties.headers().as_ref().unwrap();
    for (name, text) in [("nan", "NaN"), ("max", "Infinity"), ("min", "-Infinity")] {
        assert_eq!(headers.inner()[name].as_long_string(), Some(&text.into()));
    }
}

#[store_test(mongodb, sql)]
async fn reserved_headers_do_not_block_stream_queues() {
    let fixture = with_broker(Fixture::new().await).await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    admin.stream(&fixture.exchange(EVENT)).await;
    let consumer = fixture.consumer(EVENT).await;
    for headers in [
        doc! { "x-stream-filter-value": 5 },
        doc! { "x-stream-filter-value": true },
        doc! { "x-amqp-1.0-properties": "abc" },
        doc! { "x-amqp-1.0-app-properties": "abc" },
        doc! { "x-amqp-1.0-message-annotations": "abc" },
    ] {
        fixture.insert(with_headers(headers)).await;
    }
    let _sidecar = fixture.start();
    fixture.wait_published().await;
    consumer.wait_for(5, TIMEOUT).await;
}

#[store_test(mongodb, sql)]
async fn invalid_stream_filter_values_are_reported_and_block_nothing() {
    let fixture = with_broker(Fixture::new().await).await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    admin.stream(&fixture.exchange(EVENT)).await;
    let consumer = fixture.consumer(EVENT).await;
    for value in ["a\0".into(), "a".repeat(4097), "a".repeat(4096)] {
        let headers = doc! { "x-stream-filter-value": value };
        fixture.insert(with_headers(headers)).await;
    }
    fixture.write(10).await;
    let _sidecar = fixture.start();
    consumer.wait_for(11, TIMEOUT).await;
    eventually(TIMEOUT, "both rows name the header", async || {
        let failed = fixture.failed().await;
        let errors = failed.iter().map(|delivery| &delivery.error);
        errors
            .filter(|error| error.contains("x-stream-filter-value"))
            .count()
            == 2
    })
    .await;
}
