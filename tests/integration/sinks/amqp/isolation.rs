//! A failing exchange or message must not delay other exchanges and messages.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use bson::doc;
use lapin::ExchangeKind::Topic;
use test_support::{
    BrokerAdmin, EVENT, Proxy, Rabbit, TIMEOUT, TestConsumer, eventually, ids, shared_rabbit,
    store_test,
};
use toa_outbox::{Amqp, ExchangeType, Label, Template};

use super::{
    commit, count, insert, on_broker, on_shared_broker, open_with, proxy_uri, route_labels,
    state_for, wait_published_to,
};
use crate::{
    common::{Library, LogCapture, Service},
    sinks::{count_logs, emit, wait_log},
};

/// Publishes the label `created` to a topic exchange, with the state's `to` field as routing key.
async fn open_topic(fixture: &mut Library) -> Service {
    fixture.component = fixture.bare_component().labels([Label::created()]);
    fixture.settings.mandatory = Some(true);
    let amqp = Amqp::start(&fixture.settings)
        .unwrap()
        .exchange_type(ExchangeType::Topic)
        .routing_key("{state.to}".parse().unwrap());
    open_with(fixture, &amqp).await
}

/// Waits until a warning names one of the rows, together with `reason`.
async fn wait_until_named(log: &LogCapture, ids: &HashSet<String>, reason: &str) {
    eventually(TIMEOUT, "the log names the row", async || {
        let mut lines = ids.iter().flat_map(|id| log.crate_lines(id));
        lines.any(|line| line.starts_with("WARN") && line.contains(reason))
    })
    .await;
}

#[store_test(mongodb, workers = 2)]
async fn deleted_exchange_does_not_block_others() {
    let mut fixture = on_shared_broker().await.with_long_lease();
    let rabbit = shared_rabbit().await;
    let proxy = Proxy::start(rabbit.port()).await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    route_labels(&mut fixture, &["good", "bad"]);
    // Keep messages outstanding until a queue is bound again.
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let (good, bad) = (
        fixture.consumer("good").await,
        fixture.consumer("bad").await,
    );
    let outbox = fixture.open().await;
    commit(&outbox, 2, |index| state_for(["good", "bad"][index], 10)).await;
    fixture.wait_published().await;
    drop(bad);
    admin.delete_exchange(&fixture.exchange("bad")).await;

    let log = LogCapture::start();
    let started = Instant::now();
    let rows = 600;
    let alternating = |index: usize| state_for(["good", "bad"][index % 2], 100);
    insert(&fixture, rows, alternating).await;
    commit(&outbox, rows, alternating).await;
    // Healthy messages are repeated at most once, and arrive while the others are still failing.
    good.wait_for(1 + rows, TIMEOUT).await;
    let repeats = good.max_deliveries();
    assert!(repeats <= 2, "{repeats} times");
    let filter = doc! { "published": false, "event.state.to": "bad" };
    assert_eq!(count(&fixture, filter).await, rows as u64);

    let bad = fixture.consumer("bad").await;
    bad.wait_for(rows, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(bad.duplicates().is_empty());
    let closed = rabbit.missing_exchange_errors(&fixture.exchange("bad"));
    // The first eight batches close a channel each. After that, only the probes do.
    let allowed = 8 + started
        .elapsed()
        .div_duration_f64(fixture.settings.interval) as usize;
    assert!(
        closed <= allowed,
        "{closed} channels closed in {:?}",
        started.elapsed()
    );
    // The bare port number could also occur in a row id or a duration.
    let lines = log.crate_lines(&format!("127.0.0.1:{}", proxy.port()));
    assert!(lines.is_empty(), "{lines:#?}");
    outbox.shutdown().await;
}

/// Creating the exchange again could conflict with the declaration of its consumer.
#[store_test(mongodb, sql, workers = 2)]
async fn deleted_exchange_keeps_messages_across_reconnects() {
    let mut fixture = on_shared_broker().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let rabbit = shared_rabbit().await;
    let proxy = Proxy::start(rabbit.port()).await;
    let consumer = fixture.consumer(EVENT).await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    let outbox = fixture.open().await;
    emit(&outbox, 0..1).await;
    fixture.wait_published().await;
    drop(consumer);
    let exchange = fixture.exchange(EVENT);
    admin.delete_exchange(&exchange).await;

    let refusals = || rabbit.missing_exchange_errors(&exchange);
    let wait_for_refusals = async |count: usize| {
        eventually(TIMEOUT, "the broker refuses the message", async || {
            let outstanding = fixture.unpublished().await;
            assert_eq!(outstanding, 1, "the message was dropped");
            refusals() >= count
        })
        .await;
    };
    emit(&outbox, 0..1).await;
    wait_for_refusals(1).await;
    tokio::task::block_in_place(|| proxy.disconnect());
    // The broker may have yet to log one refusal from the old connection.
    let count = refusals() + 2;
    proxy.restore();
    wait_for_refusals(count).await;

    let consumer = TestConsumer::bind(&rabbit.uri(), &exchange).await;
    consumer.wait_for(1, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
}

/// With a long send queue, the client acknowledges the channel close before it has written all
/// frames for that channel. The broker then closes the whole connection.
#[store_test(mongodb, nightly, workers = 2)]
async fn oversized_message_does_not_block_others() {
    let rabbit = Rabbit::start_with(&["max_message_size = 300000"]).await;
    let mut fixture = on_broker(&rabbit.uri()).await.with_long_lease();
    route_labels(&mut fixture, &["good", "bad"]);
    let (good, bad) = (
        fixture.consumer("good").await,
        fixture.consumer("bad").await,
    );
    let outbox = fixture.open().await;
    commit(&outbox, 2, |index| state_for(["good", "bad"][index], 10)).await;
    fixture.wait_published().await;

    let log = LogCapture::start();
    rabbit.pause();
    let (rows, oversized) = (300, 3);
    commit(&outbox, rows, |index| match index {
        5 | 10 | 15 => state_for("bad", 400_000),
        _ => state_for("good", 100_000),
    })
    .await;
    rabbit.resume();
    good.wait_for(1 + rows - oversized, TIMEOUT).await;
    let repeats = good.max_deliveries();
    assert!(repeats <= 1 + oversized, "{repeats} times");

    // Retries of the oversized messages must not cause duplicates of new messages.
    fixture.wait_unpublished(oversized as u64).await;
    let ids = ids(&fixture.collection(), doc! { "published": false }).await;
    wait_until_named(&log, &ids, "is larger than configured max size").await;
    // Once this message arrives, all earlier duplicates have arrived too.
    commit(&outbox, 1, |_| state_for("good", 10)).await;
    good.wait_for(2 + rows - oversized, TIMEOUT).await;
    let before = good.duplicates().len();
    commit(&outbox, 1000, |_| state_for("good", 10)).await;
    good.wait_for(1002 + rows - oversized, TIMEOUT).await;
    fixture.wait_unpublished(oversized as u64).await;
    assert_eq!(good.duplicates().len(), before);
    assert_eq!(bad.count(), 1);
    outbox.shutdown().await;
}

/// RabbitMQ closes the connection when a message is routed to a corrupt stream, which also
/// interrupts the messages in flight to other exchanges.
#[store_test(mongodb, nightly, workers = 2)]
async fn connection_killing_exchange_does_not_block_others() {
    let rabbit = Rabbit::start().await;
    let mut fixture = on_broker(&rabbit.uri()).await.with_long_lease();
    route_labels(&mut fixture, &["good", "bad"]);
    let good = fixture.consumer("good").await;
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let stream = admin.stream(&fixture.exchange("bad")).await;
    rabbit.corrupt_stream(&stream).await;

    let log = LogCapture::start();
    let outbox = fixture.open().await;
    let alternating = |index: usize| state_for(["good", "bad"][index % 2], 10);
    commit(&outbox, 20, alternating).await;
    wait_log(&log, &fixture.exchange("bad"), "Stream not found").await;
    good.wait_for(10, TIMEOUT).await;

    // After the first error, the exchange fails only connections of its own.
    let port = rabbit.port().to_string();
    let count_lines = |text| count_logs(&log, &port, text);
    let disconnects = || count_lines("lost the connection");
    eventually(TIMEOUT, "the relay has reconnected", async || {
        disconnects() > 0 && count_lines("connected to the broker") > disconnects()
    })
    .await;
    let before = disconnects();
    for round in 1..=10 {
        commit(&outbox, 20, alternating).await;
        good.wait_for(10 + round * 10, TIMEOUT).await;
    }
    assert_eq!(disconnects(), before);
    assert_eq!(before, 1);
    fixture.wait_unpublished(110).await;
    outbox.shutdown().await;
}

/// One routing key leads to a corrupt stream, so only that message closes the connection.
#[store_test(mongodb, nightly, workers = 2)]
async fn connection_killing_message_is_isolated_and_named() {
    let rabbit = Rabbit::start().await;
    let mut fixture = on_broker(&rabbit.uri()).await.with_long_lease();
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let exchange = fixture.exchange("created");
    let good = admin.bind_queue(&exchange, Topic, "good").await;
    let stream = admin.bind_stream(&exchange, Topic, "bad").await;
    rabbit.corrupt_stream(&stream).await;
    let state = |index| state_for(if index == 70 { "bad" } else { "good" }, 10);
    insert(&fixture, 201, state).await;

    let log = LogCapture::start();
    let outbox = open_topic(&mut fixture).await;
    wait_published_to(&fixture, "good", 200).await;
    let ids = ids(&fixture.collection(), doc! { "published": false }).await;
    wait_until_named(&log, &ids, "Stream not found").await;

    // Its retries cause no duplicates and leave the shared connection alone.
    let depth = admin.depth(&good).await;
    let mut added = 0;
    let is_retried = doc! { "deliveries.attempts": { "$gte": 3 } };
    let deadline = Instant::now() + TIMEOUT;
    while count(&fixture, is_retried.clone()).await == 0 {
        assert!(Instant::now() < deadline, "the message is not retried");
        commit(&outbox, 5, |_| state_for("good", 10)).await;
        added += 5;
        wait_published_to(&fixture, "good", (200 + added).into()).await;
    }
    assert_eq!(admin.depth(&good).await, depth + added);
    assert_eq!(count_logs(&log, &rabbit.port().to_string(), "lost the"), 1);
    outbox.shutdown().await;
}

/// The default window of 400 messages would exhaust the credit of a single channel.
#[store_test(mongodb, workers = 2)]
async fn suspended_queue_with_a_full_window_does_not_block_others() {
    let rabbit = shared_rabbit().await;
    let mut fixture = on_shared_broker().await;
    // A confirm timeout or an expired lease would repeat the unconfirmed messages, and would also
    // free a blocked connection.
    fixture.settings.confirm_timeout = Duration::from_secs(3600);
    fixture.settings.heartbeat = Duration::from_secs(60);
    route_labels(&mut fixture, &["good", "bad"]);
    let (good, sibling) = (
        fixture.consumer("good").await,
        fixture.consumer("bad").await,
    );
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let stuck = admin.queue(&fixture.exchange("bad")).await;
    rabbit.suspend_queue(&stuck).await;
    insert(&fixture, 1000, |_| state_for("bad", 1000)).await;
    let outbox = fixture.open().await;
    sibling.wait_for(8, TIMEOUT).await;

    insert(&fixture, 1000, |_| state_for("good", 1000)).await;
    wait_published_to(&fixture, "good", 1000).await;
    assert!(sibling.count() <= 400, "{}", sibling.count());
    rabbit.resume_queue(&stuck).await;
    fixture.wait_published().await;
    assert_eq!(
        (good.duplicates().len(), sibling.duplicates().len()),
        (0, 0)
    );
    outbox.shutdown().await;
}

/// One batch holds routed, returned and unconfirmed messages.
#[store_test(mongodb, workers = 2)]
async fn confirm_timeout_keeps_the_other_outcomes() {
    let rabbit = shared_rabbit().await;
    let mut fixture = on_shared_broker().await;
    fixture.settings.confirm_timeout = Duration::from_secs(3);
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let exchange = fixture.exchange("created");
    let good = admin.bind_queue(&exchange, Topic, "good").await;
    let stuck = admin.bind_queue(&exchange, Topic, "stuck").await;
    rabbit.suspend_queue(&stuck).await;
    insert(&fixture, 30, |index| {
        state_for(["good", "stuck", "unbound"][index % 3], 10)
    })
    .await;
    let outbox = open_topic(&mut fixture).await;
    wait_published_to(&fixture, "good", 10).await;
    assert_eq!(count(&fixture, doc! { "published": true }).await, 10);
    // A confirm that arrives with another message's return proves nothing once the batch has timed
    // out, so its message is repeated.
    let mut received = HashSet::new();
    while let Some(message) = admin.get(&good).await {
        let id = message.properties.message_id().as_ref().unwrap();
        received.insert(id.to_string());
    }
    assert_eq!(
        received,
        ids(&fixture.collection(), doc! { "published": true }).await
    );
    rabbit.resume_queue(&stuck).await;
    wait_published_to(&fixture, "stuck", 10).await;
    assert_eq!(count(&fixture, doc! { "published": false }).await, 10);
    outbox.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn unbound_routing_key_does_not_block_others() {
    let mut fixture = on_shared_broker().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let exchange = fixture.exchange("created");
    let good = admin.bind_queue(&exchange, Topic, "good").await;
    insert(&fixture, 300, |_| state_for("unbound", 10)).await;
    let log = LogCapture::start();
    let outbox = open_topic(&mut fixture).await;
    let ids = ids(&fixture.collection(), doc! {}).await;
    wait_until_named(&log, &ids, "no queue is bound").await;
    for round in 1..=5 {
        commit(&outbox, 1, |_| state_for("good", 10)).await;
        wait_published_to(&fixture, "good", round).await;
    }
    assert_eq!(admin.depth(&good).await, 5);
    assert_eq!(count(&fixture, doc! { "published": false }).await, 300);
    outbox.shutdown().await;
}

/// The headers of a message must fit in a single frame of the negotiated maximum size.
#[store_test(mongodb, workers = 2)]
async fn oversized_headers_do_not_close_connection() {
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    let fixture = on_broker(&proxy_uri(&proxy)).await;
    let other = on_shared_broker().await;
    let consumer = other.consumer("created").await;
    let log = LogCapture::start();
    let sink = Amqp::start(&fixture.settings).unwrap();
    let with_header = |size| {
        sink.clone()
            .header("x", Template::literal("y".repeat(size)))
    };
    let outbox = open_with(&fixture, &with_header(200_000)).await;
    let other_outbox = open_with(&other, &with_header(128_000)).await;
    sink.connected().await;
    commit(&outbox, 3, |_| doc! {}).await;
    commit(&other_outbox, 20, |_| doc! {}).await;
    consumer.wait_for(20, TIMEOUT).await;
    other.wait_published().await;
    wait_log(&log, "headers are 200007 bytes", "").await;
    assert!(consumer.duplicates().is_empty());
    let port = proxy.port().to_string();
    assert_eq!(count_logs(&log, &port, "lost the connection"), 0);
    assert_eq!(fixture.unpublished().await, 3);
    tokio::join!(outbox.shutdown(), other_outbox.shutdown());
}
