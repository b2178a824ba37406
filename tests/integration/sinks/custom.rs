//! Custom sinks that are throttled, paused or hanging.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::Client;
use test_support::{
    EVENT, Fixture, TIMEOUT, eventually, exclusive_mongo,
    features::{
        auth_mongo::{PASSWORD, start_auth_mongo},
        timeouts::DAY,
    },
    is_soak, row, state, store_test,
};
use toa_outbox::{BatchError, Error, Event, Label, Limits, Message, Outcome, Sink};
use tokio::sync::Notify;

use super::{
    emit,
    harness::{MockSink, SinkHarness, message_id},
    retry_forever, seed,
};
use crate::common::{Library, Service};

/// Number of polls to profile.
const POLLS: usize = 5;

/// Throttles every batch for a day.
struct ThrottledSink(Arc<Notify>);

impl Sink for ThrottledSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.notify_one();
        Err(BatchError::throttled("closed", Some(DAY)))
    }
}

/// Never returns from `send`.
struct HangingSink(Arc<Notify>);

impl Sink for HangingSink {
    async fn send(&self, _: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.notify_one();
        std::future::pending().await
    }
}

/// Holds its first batch until the other sink hangs, throttles it for a second, then recovers.
struct RecoveringSink {
    hung: Arc<Notify>,
    delivered: Arc<AtomicUsize>,
}

impl Sink for RecoveringSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        if self.delivered.load(Relaxed) == 0 {
            self.delivered.store(1, Relaxed);
            self.hung.notified().await;
            return Err(BatchError::throttled(
                "starting",
                Some(Duration::from_secs(1)),
            ));
        }
        self.delivered.fetch_add(batch.len(), Relaxed);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

/// Accepts one message per batch, and hangs on the label `sync`.
struct SyncHangingSink;

impl Sink for SyncHangingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        match batch[0].label() {
            "sync" => std::future::pending().await,
            _ => Ok(vec![Outcome::Delivered; batch.len()]),
        }
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.batch_size = 1;
        limits
    }
}

/// Hangs on the message with the number 0, and panics when that call is aborted.
#[derive(Default)]
struct PanicOnAbortSink(Arc<Mutex<HashSet<usize>>>);

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("injected panic");
    }
}

impl Sink for PanicOnAbortSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let ids = Vec::from_iter(batch.iter().map(message_id));
        if ids.contains(&0) {
            let _guard = PanicOnDrop;
            std::future::pending().await
        }
        self.0.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

async fn wait_notified(notify: &Notify) {
    let result = tokio::time::timeout(TIMEOUT, notify.notified()).await;
    result.expect("the sink is called");
}

/// Returns the queries of [`POLLS`] polls, except those of the gauges, which have a projection.
async fn profile_polls(fixture: &Library, outbox: &Service) -> Vec<Document> {
    let database = fixture.mongo();
    let profile = database.collection("system.profile");
    profile.drop().await.unwrap();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    for _ in 0..POLLS {
        outbox.run_once().await.unwrap();
    }
    database.run_command(doc! { "profile": 0 }).await.unwrap();
    let cursor = profile.find(doc! {
        "ns": fixture.collection().namespace().to_string(),
        "op": "query",
        "command.projection": { "$exists": false },
    });
    cursor.await.unwrap().try_collect().await.unwrap()
}

/// Otherwise every poll would read the throttled sink's whole backlog for the entire outage.
#[store_test(mongodb)]
async fn poll_skips_backlog_of_throttled_sink() {
    let mut fixture = Library::new().await.with_broker().await;
    let called = Arc::new(Notify::new());
    let open = async |fixture: &mut Library| {
        let (builder, sink) = (
            fixture.builder_without_polls().await,
            ThrottledSink(called.clone()),
        );
        let builder = builder.sink_with("throttled", &["*"], sink, retry_forever());
        builder.open().await.unwrap()
    };
    // Create the indexes.
    open(&mut fixture).await.shutdown().await;
    let backlog = if is_soak() { 1_000_000 } else { 20_000 };
    let rows = (0..backlog).map(|_| row(doc! { "material": "clay" }));
    // Rows already delivered to the broker, outstanding only for the throttled sink.
    let fields = state::outstanding_fields(["throttled/created"]);
    fixture.insert_with(rows.collect(), fields).await;
    let outbox = open(&mut fixture).await;
    wait_notified(&called).await;
    // Wait for the poll that called the sink to finish.
    outbox.run_once().await.unwrap();
    // Two queries per poll for the broker and none for the sink. The startup poll may count too.
    let expected = 2 * POLLS..=2 * (POLLS + 1);
    // The throttled rows wake the pumps several more times while they are being released.
    eventually(TIMEOUT, "the background polls have ended", async || {
        let queries = profile_polls(&fixture, &outbox).await;
        assert!(queries.len() >= 2 * POLLS, "{queries:?}");
        for query in &queries {
            assert_eq!(query.get_i32("docsExamined").unwrap(), 0, "{query}");
            assert!(query.get_i32("keysExamined").unwrap() <= 2 * 128, "{query}");
        }
        expected.contains(&queries.len())
    })
    .await;
    outbox.shutdown().await;
}

/// A poll waits for a hanging sink only while no other sink is available.
#[store_test(mongodb, sql)]
async fn hanging_sink_does_not_block_recovering_sink() {
    let mut fixture = Library::new().await;
    fixture.settings.max_in_flight = Some(4);
    fixture.settings.interval = Duration::from_secs(3600);
    seed(&fixture, [0; 50]).await;
    let (hung, delivered) = (Arc::<Notify>::default(), Arc::<AtomicUsize>::default());
    let recovering = RecoveringSink {
        hung: hung.clone(),
        delivered: delivered.clone(),
    };
    let builder = fixture.builder();
    let builder = builder.sink_with("hung", &["*"], HangingSink(hung), retry_forever());
    let builder = builder.sink_with("back", &["*"], recovering, retry_forever());
    let outbox = builder.open().await.unwrap();
    let limit = fixture.settings.sink_timeout;
    eventually(limit, "all rows are delivered", async || {
        delivered.load(Relaxed) > 50
    })
    .await;
    outbox.shutdown().await;
}

/// Without registry access, the relay could complete rows without delivering them to every sink.
#[store_test(mongodb)]
async fn open_fails_without_registry_privileges() {
    let dir = tempfile::tempdir().unwrap();
    let set = start_auth_mongo(dir.path()).await;
    let uri = |name: &str| {
        let port = set.port(0);
        format!("mongodb://{name}:{PASSWORD}@127.0.0.1:{port}/?replicaSet=rs0&authSource=admin")
    };
    let admin = Client::with_uri_str(uri("admin")).await.unwrap();
    let fixture = Library::on(&Fixture::on_mongo(&uri("limited")).await);
    let privilege = doc! {
        "resource": { "db": &fixture.name, "collection": "" },
        "actions": ["find", "insert", "update", "createCollection", "createIndex"],
    };
    let role = doc! { "createRole": "limited", "roles": [], "privileges": [privilege] };
    admin.database("admin").run_command(role).await.unwrap();
    let user = doc! { "createUser": "limited", "pwd": PASSWORD, "roles": ["limited"] };
    admin.database("admin").run_command(user).await.unwrap();

    let builder = fixture.builder().sink("hook", &["*"], MockSink::default());
    let message = match builder.open().await.err() {
        Some(error @ Error::Store { .. }) => error.to_string(),
        other => panic!("expected a store error, got {other:?}"),
    };
    for part in ["find, remove on", "outbox_sinks", "grantPrivilegesToRole"] {
        assert!(message.contains(part), "{part}: {message}");
    }
}

#[store_test(mongodb, sql)]
async fn sink_continues_after_panic_on_abort() {
    let mut fixture = Library::new().await;
    fixture.settings.sink_timeout = Duration::from_millis(300);
    let sink = PanicOnAbortSink::default();
    let delivered = sink.0.clone();
    let builder = fixture.builder().sink("panicking", &["*"], sink);
    let outbox = builder.open().await.unwrap();
    emit(&outbox, 0..10).await;
    eventually(TIMEOUT, "all other rows are delivered", async || {
        *delivered.lock().unwrap() == HashSet::from_iter(1..10)
    })
    .await;
    outbox.shutdown().await;
}

/// Returns a library in which a sink can hang for the whole test, but not delay its end.
async fn with_hanging() -> Library {
    let mut fixture = Library::new().await;
    fixture.settings.sink_timeout = DAY;
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    fixture
}

#[store_test(mongodb, sql)]
async fn hanging_sink_does_not_extend_shutdown() {
    let fixture = with_hanging().await.with_long_lease().with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let called = Arc::new(Notify::new());
    let sink = HangingSink(called.clone());
    let builder = fixture
        .builder()
        .sink_with("hung", &["*"], sink, retry_forever());
    let outbox = builder.open().await.unwrap();
    emit(&outbox, 0..10).await;
    wait_notified(&called).await;
    consumer.wait_for(10, TIMEOUT).await;
    // The shutdown timeout is too short to rely on for the broker's confirms and the row updates.
    let is_recorded = async || fixture.count_outstanding(&["hung/*"]).await == 10;
    eventually(TIMEOUT, "only the hanging sink is outstanding", is_recorded).await;
    let report = outbox.shutdown().await;
    // Only rows already passed to the sink count as in flight. Queued rows were withdrawn.
    assert!(
        (1..=10).contains(&report.in_flight) && report.unwritten == 0,
        "{report:?}"
    );
    assert!(is_recorded().await);
}

/// Otherwise a restart or a new lane owner would repeat the labels that were already delivered.
#[store_test(mongodb)]
async fn partial_delivery_is_recorded_while_sink_hangs() {
    let mut fixture = with_hanging().await.with_broker().await;
    fixture.component = fixture
        .bare_component()
        .labels([Label::created(), Label::sync()]);
    let builder = fixture.builder_without_polls().await;
    let outbox = builder
        .sink("half", &["*"], SyncHangingSink)
        .open()
        .await
        .unwrap();
    outbox.mongo().create(doc! {}, doc! {}).await.unwrap();
    eventually(TIMEOUT, "only `sync` is outstanding", async || {
        fixture.count_outstanding(&["half/sync"]).await == 1
    })
    .await;
    outbox.shutdown().await;
}

/// The two messages are labels of one row on MongoDB, and named events elsewhere.
#[store_test(mongodb, sql, every_store)]
async fn hanging_handler_does_not_block_same_name_handler() {
    let mut fixture = with_hanging().await;
    fixture.component = fixture.bare_component();
    if fixture.store.is_mongo() {
        fixture.component = fixture.component.labels([Label::created(), Label::sync()]);
    }
    let handled = Arc::<AtomicUsize>::default();
    let counter = handled.clone();
    let builder = fixture
        .builder()
        .consume("both", &fixture.exchange("sync"), |_| {
            std::future::pending()
        })
        .consume("both", &fixture.exchange("created"), move |_| {
            counter.fetch_add(1, Relaxed);
            async { Ok(()) }
        });
    let outbox = builder.open().await.unwrap();
    for count in 1..=10 {
        if let Service::Mongo(outbox) = &outbox {
            outbox.create(doc! {}, doc! {}).await.unwrap();
        } else {
            let events = ["sync", "created"].map(|name| Event::named(name, 1));
            outbox.commit(events.into()).await.unwrap();
        }
        let is_handled = async || handled.load(Relaxed) == count;
        eventually(TIMEOUT, "the message is handled", is_handled).await;
    }
    outbox.shutdown().await;
}

#[store_test(mongodb)]
async fn paused_sink_receives_nothing_during_startup() {
    let mongo = exclusive_mongo().await;
    let fixture = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    seed(&fixture, [0; 5]).await;
    fixture.pause("hook").await;
    // Slow registry reads let the first poll finish before the first refresh.
    let data = doc! {
        "failCommands": ["find"], "namespace": format!("{}.outbox_sinks", fixture.name),
        "blockConnection": true, "blockTimeMS": 500,
    };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    let sink = MockSink::default();
    let builder = fixture.builder().sink("hook", &["*"], sink.clone());
    let outbox = builder.open().await.unwrap();
    outbox.run_once().await.unwrap();
    assert_eq!(sink.received_ids().len(), 0);

    mongo.clear_fail_point().await;
    fixture.resume("hook").await;
    fixture.wait_published().await;
    assert_eq!(sink.received_ids().len(), 5);
    outbox.shutdown().await;
}
