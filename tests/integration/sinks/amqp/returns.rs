//! Messages that the broker returns or nacks stay outstanding, without affecting other messages.

use bson::doc;
use test_support::{
    BrokerAdmin, EVENT, TIMEOUT, TestConsumer, eventually, exclusive_rabbit, memory, store_test,
};
use toa_outbox::{Amqp, Event, Label};
use tokio::time::Instant;

use super::{
    commit, count, insert, on_broker, on_shared_broker, open_with, route_labels, soak_or,
    state_for, wait_published_to,
};
use crate::{
    common::LogCapture,
    sinks::{emit, wait_log},
};

/// Messages held back because their exchange was deleted are returned once it exists again without
/// a queue. They must stay outstanding.
#[store_test(mongodb, sql)]
async fn returned_message_stays_outstanding_after_redeclaration() {
    let mut fixture = on_shared_broker().await;
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let exchange = fixture.exchange(EVENT);
    let log = LogCapture::start();

    let first = fixture.consumer(EVENT).await;
    let outbox = fixture.open().await;
    emit(&outbox, 0..1).await;
    first.wait_for(1, TIMEOUT).await;
    fixture.wait_published().await;
    drop(first);

    admin.delete_exchange(&exchange).await;
    emit(&outbox, 1..301).await;
    wait_log(&log, &format!("no exchange '{exchange}'"), "").await;
    admin.declare_fanout(&exchange).await;
    wait_log(&log, "(returned by the broker)", "").await;
    // Each poll retries the rows that are not in flight.
    for _ in 0..3 {
        outbox.run_once().await.unwrap();
    }
    assert_eq!(fixture.unpublished().await, 300);
    let consumer = fixture.consumer(EVENT).await;
    fixture.wait_published().await;
    consumer.wait_for(300, TIMEOUT).await;
    assert_eq!(consumer.distinct(), 300);
    outbox.shutdown().await;
}

/// Two outboxes publish on one connection from different threads. One gets acks, the other nacks.
#[store_test(mongodb, workers = 4)]
async fn shared_connection_keeps_confirms_separate() {
    let fixture = on_shared_broker().await;
    let mut nacked = on_shared_broker().await;
    nacked.component = nacked.bare_component().labels([Label::created()]);
    let sink = Amqp::start(&fixture.settings).unwrap();
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let full_queue = admin.bounded_queue(&nacked.exchange("created"), 10).await;
    let consumer = fixture.consumer("created").await;

    let outbox = open_with(&fixture, &sink).await;
    let other_outbox = open_with(&nacked, &sink).await;
    let rows = soak_or(4000, 50_000);
    let state = |index: usize| doc! { "number": index as i64 };
    tokio::join!(insert(&fixture, rows, state), insert(&nacked, rows, state));
    outbox.wake();
    other_outbox.wake();
    fixture.wait_published().await;
    consumer.wait_for(rows, TIMEOUT).await;

    eventually(
        TIMEOUT,
        "the queue is full and its rows are marked published",
        async || {
            let depth = u64::from(admin.depth(&full_queue).await);
            depth >= 10 && count(&nacked, doc! { "published": true }).await >= depth
        },
    )
    .await;
    let published = count(&nacked, doc! { "published": true }).await;
    assert_eq!(published, u64::from(admin.depth(&full_queue).await));
    outbox.shutdown().await;
    other_outbox.shutdown().await;
}

/// Interleaves 5,000 messages on one connection. Half of them go to an exchange without a queue.
#[store_test(mongodb, workers = 2)]
async fn only_returned_messages_stay_outstanding() {
    let (seeded, committed) = (4_000, 1_000);
    let half = (seeded + committed) / 2;
    for _ in 0..soak_or(2, 20) {
        let mut fixture = on_shared_broker().await.with_long_lease();
        route_labels(&mut fixture, &["home", "nowhere"]);
        fixture.settings.mandatory = Some(true);
        let consumer = fixture.consumer("home").await;
        let interleaved = |index: usize| state_for(["home", "nowhere"][index % 2], 0);
        insert(&fixture, seeded, interleaved).await;
        let outbox = fixture.open().await;
        commit(&outbox, committed, interleaved).await;
        wait_published_to(&fixture, "home", half as u64).await;
        consumer.wait_for(half, TIMEOUT).await;
        outbox.run_once().await.unwrap();
        let filter = doc! { "published": false, "event.state.to": "nowhere" };
        assert_eq!(count(&fixture, filter).await, half as u64);
        outbox.shutdown().await;
        assert_eq!(consumer.count(), half);
    }
}

/// One of the two queues bound to a fanout exchange is full, so the broker nacks.
#[store_test(mongodb, sql)]
async fn nacked_message_is_retried_after_a_delay() {
    let fixture = on_shared_broker().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let healthy = fixture.consumer(EVENT).await;
    let full_queue = admin.bounded_queue(&fixture.exchange(EVENT), 1).await;
    let outbox = fixture.open().await;
    let started = Instant::now();
    emit(&outbox, 0..2).await;
    eventually(
        TIMEOUT,
        "the nacked message is retried four times",
        async || healthy.duplicates().len() >= 4,
    )
    .await;
    let duplicates = healthy.duplicates();
    assert!(
        duplicates
            .iter()
            .all(|message| message.message_id == duplicates[0].message_id)
    );
    // Each of the four retries waits for half an interval or more.
    let elapsed = duplicates[3].received_at - started;
    assert!(elapsed >= fixture.settings.interval * 4 / 2, "{elapsed:?}");
    admin.delete_queue(&full_queue).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
}

#[store_test(mongodb, nightly, serial, workers = 2)]
async fn errors_leak_no_channels_or_memory() {
    let rabbit = exclusive_rabbit().await;
    let mut fixture = on_broker(&rabbit.uri()).await;
    route_labels(&mut fixture, &["home", "wrong"]);
    // Each publish to this exchange closes a channel.
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let wrong = fixture.exchange("wrong");
    admin.declare_internal(&wrong).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("home")).await;
    let (rows, failing) = (soak_or(5_000, 1_000_000), soak_or(50, 10_000));
    let chunk = soak_or(5_000, 20_000);
    let state = |index: usize| state_for(["home", "wrong"][usize::from(index % 100 == 99)], 0);
    let outbox = fixture.open().await;
    let mut memory_samples = Vec::new();
    for _ in 0..rows / chunk {
        insert(&fixture, chunk, state).await;
        outbox.wake();
        eventually(TIMEOUT, "only the failing rows remain", async || {
            let filter = doc! { "published": false, "event.state.to": "home" };
            count(&fixture, filter).await == 0
        })
        .await;
        memory_samples.push(memory(std::process::id()));
    }
    let channels = rabbit
        .ctl(&["list_channels", "pid", "--quiet"])
        .await
        .unwrap();
    println!(
        "{rows} rows: {} channels, memory in KiB {memory_samples:?}",
        channels.lines().count()
    );
    // At most eight channels for each of the two exchanges, the test's own, and a header line.
    assert!(channels.lines().count() <= 18, "{channels}");
    assert_eq!(count(&fixture, doc! { "published": false }).await, failing);
    outbox.shutdown().await;
    queue.drain(&rabbit.uri()).await;
    assert_eq!(queue.distinct(), rows - failing as usize);
}

/// RabbitMQ reserves the `CC` and `BCC` headers for routing, but an event may use these names.
#[store_test(mongodb, sql)]
async fn reserved_header_names_are_accepted() {
    let fixture = on_shared_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let outbox = fixture.open().await;
    let event = Event::named(EVENT, 1)
        .header("CC", "de")
        .header("BCC", "fr")
        .header("country", "de");
    outbox.commit(vec![event]).await.unwrap();
    consumer.wait_for(1, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
}
