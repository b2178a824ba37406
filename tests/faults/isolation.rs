//! A failing exchange or message must not delay other exchanges and messages.

use std::time::Instant;

use bson::{Document, doc};
use toa_outbox::{Amqp, Component, Label, Outbox};

use crate::{
    fixture::{Fixture, TIMEOUT},
    load::{commit, padded, proxy_uri, seed},
    log::LogCapture,
    support::{BrokerAdmin, Proxy, Rabbit, eventually, servers},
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_exchange_does_not_block_others() {
    let mut fixture = Fixture::shared().await;
    let direct_uri = fixture.settings.amqp[0].clone();
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    fixture.settings.amqp = vec![format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())];
    // Keep messages outstanding until a queue is bound again.
    fixture.component = routed_component(&fixture).mandatory(true);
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
    // Allow one closure per second each for the main channel and the isolation channel.
    let allowed = 2 + 2 * started.elapsed().as_secs() as usize;
    assert!(
        closed <= allowed,
        "{closed} channels closed in {:?}",
        started.elapsed()
    );
    let lines = log.crate_lines(&proxy.port().to_string());
    assert!(lines.is_empty(), "{lines:#?}");
    println!("channels closed: {closed} in {:?}", started.elapsed());
    outbox.shutdown().await;
}

/// With a long send queue, the client acknowledges the channel close before it has written all
/// frames for that channel. The broker then closes the whole connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_message_does_not_block_others() {
    let rabbit = Rabbit::start_with(&["max_message_size = 300000"]).await;
    let mut fixture = Fixture::shared().await;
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
    let rejections = log.all_lines("is larger than configured max size").len();
    fixture.drained_to(oversized as u64).await;
    // Once this message arrives, all earlier duplicates have arrived too.
    commit(&outbox, 1, |_| state_for("good", 10)).await;
    good.wait_for(2 + rows - oversized, TIMEOUT).await;
    let before = good.duplicates().len();
    commit(&outbox, 1000, |_| state_for("good", 10)).await;
    good.wait_for(1002 + rows - oversized, TIMEOUT).await;
    fixture.drained_to(oversized as u64).await;
    assert_eq!(good.duplicates().len(), before);
    println!(
        "{rejections}, {:?}",
        log.all_lines("is larger than configured max size").len()
    );
    assert_eq!(bad.count(), 1);
    outbox.shutdown().await;
}

/// RabbitMQ closes the connection when a message is routed to a corrupt stream, which also
/// interrupts the messages in flight to other exchanges.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_killing_exchange_does_not_block_others() {
    let rabbit = Rabbit::start().await;
    let mut fixture = Fixture::shared().await;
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

    // After failing two connections, the exchange is blocked for a minute, even for new messages.
    let port = rabbit.port().to_string();
    let count_lines = |needle: &str| {
        let lines = log.crate_lines(&port);
        lines.iter().filter(|line| line.contains(needle)).count()
    };
    let disconnects = || count_lines("lost the connection");
    eventually(TIMEOUT, "the relay has reconnected", async || {
        disconnects() > 1 && count_lines("connected to the broker") > disconnects()
    })
    .await;
    let before = disconnects();
    for round in 1..=10 {
        commit(&outbox, 20, alternating).await;
        good.wait_for(10 + round * 10, TIMEOUT).await;
    }
    assert_eq!(disconnects(), before);
    assert!(before <= 4, "{before} disconnects");
    fixture.drained_to(110).await;
    outbox.shutdown().await;
}

/// The headers of a message must fit in a single frame of the negotiated maximum size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_headers_do_not_close_connection() {
    let proxy = Proxy::start(servers().await.rabbit.port()).await;
    let (mut fixture, mut other) = (Fixture::shared().await, Fixture::shared().await);
    fixture.settings.amqp = vec![proxy_uri(&proxy)];
    fixture.component = fixture.component.clone().header("x", "y".repeat(200_000));
    other.component = other.component.clone().header("x", "y".repeat(128_000));
    let consumer = other.consume("created").await;
    let log = LogCapture::start();
    let sink = Amqp::start(&fixture.settings).unwrap();
    let open = async |fixture: &Fixture| {
        let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
        let outbox = Outbox::builder(&fixture.database, component, settings)
            .amqp(&sink)
            .open();
        outbox.await.unwrap()
    };
    let (outbox, other_outbox) = (open(&fixture).await, open(&other).await);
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
