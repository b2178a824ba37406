//! A failing exchange or message must not delay other exchanges and messages.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use bson::{Document, doc};
use lapin::ExchangeKind;
use test_support::{BrokerAdmin, Proxy, Rabbit, TestConsumer, eventually, servers};
use toa_outbox::{Amqp, Component, ExchangeType, Label, Outbox, Template};

use crate::{
    library::{
        fixture::{Fixture, TIMEOUT},
        load::{commit, padded, proxy_uri, seed},
    },
    log::LogCapture,
};

/// Returns a component that selects the label `good` or `bad` by the state's `to` field.
fn routed_component(fixture: &Fixture) -> Component {
    let label = |name: &'static str| {
        Label::new(name).when(move |event| Ok(event.state.get_str("to")? == name))
    };
    fixture
        .bare_component()
        .labels([label("good"), label("bad")])
}

fn state_for(label: &str, size: usize) -> Document {
    let mut state = padded(size);
    state.insert("to", label);
    state
}

/// Publishes the label `created` to a topic exchange, with the state's `to` field as routing key.
async fn open_topic(fixture: &mut Fixture) -> Outbox {
    fixture.component = fixture.bare_component().labels([Label::created()]);
    let amqp = Amqp::start(&fixture.settings)
        .unwrap()
        .exchange_type(ExchangeType::Topic)
        .routing_key("{state.to}".parse().unwrap());
    fixture.open_with(&amqp).await
}

/// Waits until a warning names one of the rows, together with `reason`.
async fn wait_until_named(log: &LogCapture, ids: &HashSet<String>, reason: &str) {
    eventually(TIMEOUT, "the log names the row", async || {
        let mut lines = ids.iter().flat_map(|id| log.crate_lines(id));
        lines.any(|line| line.starts_with("WARN") && line.contains(reason))
    })
    .await;
}

/// Waits until exactly `count` rows for the routing key `to` are published.
async fn wait_published(fixture: &Fixture, to: &str, count: u64) {
    eventually(TIMEOUT, "the rows are marked published", async || {
        let filter = doc! { "published": true, "event.state.to": to };
        fixture.count(filter).await == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_exchange_does_not_block_others() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    let direct_uri = fixture.settings.amqp[0].clone();
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    fixture.settings.amqp = vec![format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())];
    // Keep messages outstanding until a queue is bound again.
    fixture.component = routed_component(&fixture);
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(&direct_uri).await;
    let (good, bad) = (fixture.consume("good").await, fixture.consume("bad").await);
    let outbox = fixture.open().await;
    commit(&outbox, 2, |index| state_for(["good", "bad"][index], 10)).await;
    fixture.drained().await;
    drop(bad);
    admin.delete_exchange(&fixture.exchange("bad")).await;

    let log = LogCapture::start();
    let started = Instant::now();
    let rows = 600;
    seed(&fixture, rows, |index| {
        state_for(["good", "bad"][index % 2], 100)
    })
    .await;
    commit(&outbox, rows, |index| {
        state_for(["good", "bad"][index % 2], 100)
    })
    .await;
    // Healthy messages are repeated at most once, and arrive while the others are still failing.
    good.wait_for(1 + rows, TIMEOUT).await;
    assert!(
        good.max_deliveries() <= 2,
        "{} times",
        good.max_deliveries()
    );
    println!(
        "healthy messages delivered twice: {} of {rows}",
        good.duplicates().len()
    );
    let filter = doc! { "published": false, "event.state.to": "bad" };
    assert_eq!(fixture.count(filter).await, rows as u64);

    let bad = fixture.consume("bad").await;
    bad.wait_for(rows, TIMEOUT).await;
    fixture.drained().await;
    assert!(bad.duplicates().is_empty());
    let closed = servers()
        .await
        .rabbit
        .missing_exchange_errors(&fixture.exchange("bad"));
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
    let lines = log.crate_lines(&format!("127.0.0.1:{}/", proxy.port()));
    assert!(lines.is_empty(), "{lines:#?}");
    println!("channels closed: {closed} in {:?}", started.elapsed());
    outbox.shutdown().await;
}

/// Declaring the exchange again would bring it back without bindings, and drop its messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_exchange_keeps_messages_across_reconnects() {
    let mut fixture = Fixture::shared().await;
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let rabbit = &servers().await.rabbit;
    let proxy = Proxy::start(rabbit.port()).await;
    fixture.component = routed_component(&fixture);
    let bad = fixture.consume("bad").await;
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| state_for("bad", 10)).await;
    fixture.drained().await;
    drop(bad);
    let exchange = fixture.exchange("bad");
    admin.delete_exchange(&exchange).await;

    let refusals = || rabbit.missing_exchange_errors(&exchange);
    let wait_for_refusals = async |count: usize| {
        eventually(TIMEOUT, "the broker refuses the message", async || {
            let outstanding = fixture.count(doc! { "published": false }).await;
            assert_eq!(outstanding, 1, "the message was dropped");
            refusals() >= count
        })
        .await;
    };
    commit(&outbox, 1, |_| state_for("bad", 10)).await;
    wait_for_refusals(1).await;
    tokio::task::block_in_place(|| proxy.disconnect());
    // The broker may have yet to log one refusal from the old connection.
    let count = refusals() + 2;
    proxy.restore();
    wait_for_refusals(count).await;

    // Hold the retries, because the exchange drops messages until its queue is bound.
    proxy.blackhole();
    let bad = TestConsumer::bind(&rabbit.uri(), &exchange).await;
    proxy.restore();
    bad.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    outbox.shutdown().await;
}

/// With a long send queue, the client acknowledges the channel close before it has written all
/// frames for that channel. The broker then closes the whole connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn oversized_message_does_not_block_others() {
    let rabbit = Rabbit::start_with(&["max_message_size = 300000"]).await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.amqp = vec![rabbit.uri()];
    fixture.component = routed_component(&fixture);
    let (good, bad) = (fixture.consume("good").await, fixture.consume("bad").await);
    let outbox = fixture.open().await;
    commit(&outbox, 2, |index| state_for(["good", "bad"][index], 10)).await;
    fixture.drained().await;

    let log = LogCapture::start();
    let port = rabbit.port().to_string();
    rabbit.pause();
    let (rows, oversized) = (300, 3);
    commit(&outbox, rows, |index| match index {
        5 | 10 | 15 => state_for("bad", 400_000),
        _ => state_for("good", 100_000),
    })
    .await;
    rabbit.resume();
    let started = Instant::now();
    good.wait_for(1 + rows - oversized, TIMEOUT).await;
    println!(
        "healthy messages took {:?}, {} duplicates, at most {} deliveries each, log: {:#?}",
        started.elapsed(),
        good.duplicates().len(),
        good.max_deliveries(),
        log.crate_lines(&port),
    );
    assert!(
        good.max_deliveries() <= 1 + oversized,
        "{} times",
        good.max_deliveries()
    );

    // Retries of the oversized messages must not cause duplicates of new messages.
    fixture.drained_to(oversized as u64).await;
    let ids = fixture.ids(doc! { "published": false }).await;
    wait_until_named(&log, &ids, "is larger than configured max size").await;
    // Once this message arrives, all earlier duplicates have arrived too.
    commit(&outbox, 1, |_| state_for("good", 10)).await;
    good.wait_for(2 + rows - oversized, TIMEOUT).await;
    let before = good.duplicates().len();
    commit(&outbox, 1000, |_| state_for("good", 10)).await;
    good.wait_for(1002 + rows - oversized, TIMEOUT).await;
    fixture.drained_to(oversized as u64).await;
    assert_eq!(good.duplicates().len(), before);
    assert_eq!(bad.count(), 1);
    outbox.shutdown().await;
}

/// RabbitMQ closes the connection when a message is routed to a corrupt stream, which also
/// interrupts the messages in flight to other exchanges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn connection_killing_exchange_does_not_block_others() {
    let rabbit = Rabbit::start().await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.amqp = vec![rabbit.uri()];
    fixture.component = routed_component(&fixture);
    let good = fixture.consume("good").await;
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let stream = admin.stream(&fixture.exchange("bad")).await;
    rabbit.corrupt_stream(&stream).await;

    let log = LogCapture::start();
    let outbox = fixture.open().await;
    let alternating = |index: usize| state_for(["good", "bad"][index % 2], 10);
    commit(&outbox, 20, alternating).await;
    eventually(TIMEOUT, "the failing exchange is logged", async || {
        let lines = log.crate_lines(&fixture.exchange("bad"));
        lines.iter().any(|line| line.contains("Stream not found"))
    })
    .await;
    good.wait_for(10, TIMEOUT).await;

    // After the first error, the exchange fails only connections of its own.
    let port = rabbit.port().to_string();
    let count_lines = |needle: &str| {
        let lines = log.crate_lines(&port);
        lines.iter().filter(|line| line.contains(needle)).count()
    };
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
    fixture.drained_to(110).await;
    outbox.shutdown().await;
}

/// One routing key leads to a corrupt stream, so only that message closes the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn connection_killing_message_is_isolated_and_named() {
    let rabbit = Rabbit::start().await;
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.amqp = vec![rabbit.uri()];
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let exchange = fixture.exchange("created");
    let good = admin
        .bind_queue(&exchange, ExchangeKind::Topic, "good")
        .await;
    let stream = admin
        .bind_stream(&exchange, ExchangeKind::Topic, "bad")
        .await;
    rabbit.corrupt_stream(&stream).await;
    let state = |index| state_for(if index == 70 { "bad" } else { "good" }, 10);
    seed(&fixture, 201, state).await;

    let log = LogCapture::start();
    let outbox = open_topic(&mut fixture).await;
    wait_published(&fixture, "good", 200).await;
    let ids = fixture.ids(doc! { "published": false }).await;
    wait_until_named(&log, &ids, "Stream not found").await;

    // Its retries cause no duplicates and leave the shared connection alone.
    let depth = admin.depth(&good).await;
    let mut count = 0;
    let is_retried = doc! { "deliveries.attempts": { "$gte": 3 } };
    let deadline = Instant::now() + TIMEOUT;
    while fixture.count(is_retried.clone()).await == 0 {
        assert!(Instant::now() < deadline, "the message is not retried");
        count += commit(&outbox, 5, |_| state_for("good", 10)).await.len() as u32;
        wait_published(&fixture, "good", (200 + count).into()).await;
    }
    assert_eq!(admin.depth(&good).await, depth + count);
    let lines = log.crate_lines(&rabbit.port().to_string());
    let disconnects = lines.iter().filter(|line| line.contains("lost the"));
    assert_eq!(disconnects.count(), 1, "{lines:#?}");
    outbox.shutdown().await;
}

/// The default window of 400 messages would exhaust the credit of a single channel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suspended_queue_with_a_full_window_does_not_block_others() {
    let rabbit = &servers().await.rabbit;
    let mut fixture = Fixture::shared().await;
    // A confirm timeout or an expired lease would repeat the unconfirmed messages, and would also
    // free a blocked connection.
    fixture.settings.confirm_timeout = Duration::from_secs(3600);
    fixture.settings.heartbeat = Duration::from_secs(60);
    fixture.component = routed_component(&fixture);
    let (good, sibling) = (fixture.consume("good").await, fixture.consume("bad").await);
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let stuck = admin.queue(&fixture.exchange("bad")).await;
    rabbit.suspend_queue(&stuck).await;
    seed(&fixture, 1000, |_| state_for("bad", 1000)).await;
    let outbox = fixture.open().await;
    sibling.wait_for(8, TIMEOUT).await;

    seed(&fixture, 1000, |_| state_for("good", 1000)).await;
    wait_published(&fixture, "good", 1000).await;
    println!("{} messages are unconfirmed", sibling.count());
    assert!(sibling.count() <= 400, "{}", sibling.count());
    rabbit.resume_queue(&stuck).await;
    fixture.drained().await;
    assert_eq!(
        (good.duplicates().len(), sibling.duplicates().len()),
        (0, 0)
    );
    outbox.shutdown().await;
}

/// One batch holds routed, returned and unconfirmed messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn confirm_timeout_keeps_the_other_outcomes() {
    let rabbit = &servers().await.rabbit;
    let mut fixture = Fixture::shared().await;
    fixture.settings.confirm_timeout = Duration::from_secs(3);
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let exchange = fixture.exchange("created");
    let good = admin
        .bind_queue(&exchange, ExchangeKind::Topic, "good")
        .await;
    let stuck = admin
        .bind_queue(&exchange, ExchangeKind::Topic, "stuck")
        .await;
    rabbit.suspend_queue(&stuck).await;
    seed(&fixture, 30, |index| {
        state_for(["good", "stuck", "unbound"][index % 3], 10)
    })
    .await;
    let outbox = open_topic(&mut fixture).await;
    wait_published(&fixture, "good", 10).await;
    assert_eq!(fixture.count(doc! { "published": true }).await, 10);
    // A confirm that arrives with another message's return proves nothing once the batch has timed
    // out, so its message is repeated.
    let mut received = HashSet::new();
    while let Some(message) = admin.get(&good).await {
        let id = message.properties.message_id().as_ref().unwrap();
        received.insert(id.to_string());
    }
    assert_eq!(received, fixture.ids(doc! { "published": true }).await);
    rabbit.resume_queue(&stuck).await;
    wait_published(&fixture, "stuck", 10).await;
    assert_eq!(fixture.count(doc! { "published": false }).await, 10);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unbound_routing_key_does_not_block_others() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let exchange = fixture.exchange("created");
    let good = admin
        .bind_queue(&exchange, ExchangeKind::Topic, "good")
        .await;
    seed(&fixture, 300, |_| state_for("unbound", 10)).await;
    let log = LogCapture::start();
    let outbox = open_topic(&mut fixture).await;
    let ids = fixture.ids(doc! {}).await;
    wait_until_named(&log, &ids, "no queue is bound").await;
    for round in 1..=5 {
        commit(&outbox, 1, |_| state_for("good", 10)).await;
        wait_published(&fixture, "good", round).await;
    }
    assert_eq!(admin.depth(&good).await, 5);
    assert_eq!(fixture.count(doc! { "published": false }).await, 300);
    outbox.shutdown().await;
}

/// The headers of a message must fit in a single frame of the negotiated maximum size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_headers_do_not_close_connection() {
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let (mut fixture, other) = (Fixture::shared().await, Fixture::shared().await);
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    let consumer = other.consume("created").await;
    let log = LogCapture::start();
    let sink = Amqp::start(&fixture.settings).unwrap();
    let with_header = |size| {
        sink.clone()
            .header("x", Template::literal("y".repeat(size)))
    };
    let outbox = fixture.open_with(&with_header(200_000)).await;
    let other_outbox = other.open_with(&with_header(128_000)).await;
    sink.connected().await;
    commit(&outbox, 3, |_| doc! {}).await;
    commit(&other_outbox, 20, |_| doc! {}).await;
    consumer.wait_for(20, TIMEOUT).await;
    other.drained().await;
    eventually(TIMEOUT, "the header size error is logged", async || {
        !log.crate_lines("headers are 200007 bytes").is_empty()
    })
    .await;
    assert!(consumer.duplicates().is_empty());
    let lines = log.crate_lines(&proxy.port().to_string());
    assert!(
        !lines
            .iter()
            .any(|line| line.contains("lost the connection")),
        "{lines:#?}"
    );
    assert_eq!(fixture.count(doc! { "published": false }).await, 3);
    tokio::join!(outbox.shutdown(), other_outbox.shutdown());
}
