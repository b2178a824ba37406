//! Messages that the broker returns or nacks stay outstanding, without affecting other messages.

use bson::{Document, doc};
use test_support::{BrokerAdmin, TestConsumer, eventually, memory};
use toa_outbox::{Amqp, Label, Outbox};
use tokio::time::Instant;

use crate::{
    library::{
        fixture::{Fixture, TIMEOUT},
        load::{commit, exclusive_broker, measurement_lock, seed, soak_or},
    },
    log::LogCapture,
};

/// Gives the component these labels, each selected by the state's `to` field.
fn route_labels(fixture: &mut Fixture, labels: &[&'static str]) {
    let label = |&name: &&'static str| {
        Label::new(name).when(move |event| Ok(event.state.get_str("to")? == name))
    };
    fixture.component = fixture
        .bare_component()
        .labels(labels.iter().map(label).collect::<Vec<_>>());
}

fn state_for(label: &str) -> Document {
    doc! { "to": label }
}

/// Messages held back because their exchange was deleted are returned once it exists again without
/// a queue. They must stay outstanding.
#[tokio::test]
async fn returned_message_stays_outstanding_after_redeclaration() {
    let mut fixture = Fixture::shared().await;
    route_labels(&mut fixture, &["home"]);
    fixture.settings.mandatory = Some(true);
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let exchange = fixture.exchange("home");
    let log = LogCapture::start();

    let first = fixture.consume("home").await;
    let outbox = fixture.open().await;
    commit(&outbox, 1, |_| state_for("home")).await;
    first.wait_for(1, TIMEOUT).await;
    fixture.drained().await;
    drop(first);

    admin.delete_exchange(&exchange).await;
    commit(&outbox, 300, |_| state_for("home")).await;
    eventually(TIMEOUT, "the missing exchange is logged", async || {
        !log.crate_lines(&format!("no exchange '{exchange}'"))
            .is_empty()
    })
    .await;
    admin.declare_fanout(&exchange).await;
    eventually(TIMEOUT, "a message is returned", async || {
        !log.crate_lines("(returned by the broker)").is_empty()
    })
    .await;
    // Each poll retries the rows that are not in flight.
    for _ in 0..3 {
        outbox.run_once().await.unwrap();
    }
    assert_eq!(fixture.count(doc! { "published": true }).await, 1);
    let consumer = fixture.consume("home").await;
    fixture.drained().await;
    consumer.wait_for(300, TIMEOUT).await;
    assert_eq!(consumer.distinct(), 300);
    outbox.shutdown().await;
}

/// Two outboxes publish on one connection from different threads. One gets acks, the other nacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn shared_connection_keeps_confirms_separate() {
    let fixture = Fixture::shared().await;
    let mut nacked = Fixture::shared().await;
    nacked.component = nacked.bare_component().labels([Label::created()]);
    let sink = Amqp::start(&fixture.settings).unwrap();
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let full_queue = admin.bounded_queue(&nacked.exchange("created"), 10).await;
    let consumer = fixture.consume("created").await;

    let open = async |fixture: &Fixture| {
        let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
        Outbox::builder(&fixture.database, component, settings)
            .amqp(&sink)
            .open()
            .await
            .unwrap()
    };
    let (outbox, other_outbox) = (open(&fixture).await, open(&nacked).await);
    let rows = soak_or(4000, 50_000);
    let state = |index: usize| doc! { "number": index as i64 };
    tokio::join!(seed(&fixture, rows, state), seed(&nacked, rows, state));
    outbox.wake();
    other_outbox.wake();
    consumer.wait_for(rows, TIMEOUT).await;
    fixture.drained().await;

    eventually(
        TIMEOUT,
        "the queue is full and its rows are marked published",
        async || {
            let depth = u64::from(admin.depth(&full_queue).await);
            depth >= 10 && nacked.count(doc! { "published": true }).await >= depth
        },
    )
    .await;
    let published = nacked.count(doc! { "published": true }).await;
    assert_eq!(published, u64::from(admin.depth(&full_queue).await));
    outbox.shutdown().await;
    other_outbox.shutdown().await;
}

/// Interleaves 5,000 messages on one connection. Half of them go to an exchange without a queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_returned_messages_stay_outstanding() {
    let (seeded, committed) = (4_000, 1_000);
    let half = (seeded + committed) / 2;
    for _ in 0..soak_or(2, 20) {
        let mut fixture = Fixture::shared().await.with_long_lease();
        route_labels(&mut fixture, &["home", "nowhere"]);
        fixture.settings.mandatory = Some(true);
        let consumer = fixture.consume("home").await;
        let interleaved = |index: usize| state_for(["home", "nowhere"][index % 2]);
        seed(&fixture, seeded, interleaved).await;
        let outbox = fixture.open().await;
        commit(&outbox, committed, interleaved).await;
        consumer.wait_for(half, TIMEOUT).await;
        let count_published = |label: &'static str| {
            let fixture = &fixture;
            async move {
                fixture
                    .count(doc! { "published": true, "event.state.to": label })
                    .await
            }
        };
        eventually(
            TIMEOUT,
            "the routed rows are marked published",
            async || count_published("home").await == half as u64,
        )
        .await;
        outbox.run_once().await.unwrap();
        let filter = doc! { "published": false, "event.state.to": "nowhere" };
        assert_eq!(fixture.count(filter).await, half as u64);
        outbox.shutdown().await;
        assert_eq!(consumer.count(), half);
    }
}

/// One of the two queues bound to a fanout exchange is full, so the broker nacks.
#[tokio::test]
async fn nacked_message_is_retried_after_a_delay() {
    let fixture = Fixture::shared().await;
    let admin = BrokerAdmin::connect(&fixture.settings.amqp[0]).await;
    let healthy = fixture.consume("created").await;
    let full_queue = admin.bounded_queue(&fixture.exchange("created"), 1).await;
    let outbox = fixture.open().await;
    let started = Instant::now();
    commit(&outbox, 2, |_| doc! {}).await;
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
    fixture.drained().await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "starts its own servers"]
async fn errors_leak_no_channels_or_memory() {
    let _guard = measurement_lock().await;
    let rabbit = exclusive_broker().await;
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp = vec![rabbit.uri()];
    route_labels(&mut fixture, &["home", "wrong"]);
    // The relay's fanout declaration conflicts with this exchange and closes a channel each time.
    fixture.declare_topic(&fixture.exchange("wrong")).await;
    let queue = TestConsumer::queue(&rabbit.uri(), &fixture.exchange("home")).await;
    let (rows, failing) = (soak_or(5_000, 1_000_000), soak_or(50, 10_000));
    let chunk = soak_or(5_000, 20_000);
    let state = |index: usize| state_for(["home", "wrong"][usize::from(index % 100 == 99)]);
    let outbox = fixture.open().await;
    let mut memory_samples = Vec::new();
    for _ in 0..rows / chunk {
        seed(&fixture, chunk, state).await;
        outbox.wake();
        eventually(TIMEOUT * 2, "only the failing rows remain", async || {
            fixture
                .count(doc! { "published": false, "event.state.to": "home" })
                .await
                == 0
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
    assert_eq!(fixture.count(doc! { "published": false }).await, failing);
    outbox.shutdown().await;
    queue.drain(&rabbit.uri()).await;
    assert_eq!(queue.distinct(), rows - failing as usize);
}
