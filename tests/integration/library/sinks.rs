//! Custom sinks that are throttled, paused or hanging.

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::PermissionsExt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use mongodb::Client;
use test_support::{ReplicaSet, eventually, state};
use toa_outbox::{
    BatchError, Builder, Error, Label, Limits, Message, Outbox, Outcome, RetryPolicy, Sink,
    SinkOptions,
};
use tokio::sync::Notify;

use crate::library::fixture::{DAY, Fixture, TIMEOUT, is_soak, shut_down};

/// Number of polls to profile.
const POLLS: usize = 5;

/// Throttles every batch for a day.
struct ThrottledSink(Arc<Notify>);

impl Sink for ThrottledSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.notify_one();
        let throttled = Outcome::Throttled {
            reason: "closed".into(),
            retry_after: Some(DAY),
        };
        Ok(vec![throttled; batch.len()])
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
            let throttled = Outcome::Throttled {
                reason: "starting".into(),
                retry_after: Some(Duration::from_secs(1)),
            };
            return Ok(vec![throttled; batch.len()]);
        }
        self.delivered.fetch_add(batch.len(), Relaxed);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

/// Accepts and counts every message.
struct CountingSink(Arc<AtomicUsize>);

impl Sink for CountingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.fetch_add(batch.len(), Relaxed);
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
        Limits {
            batch_size: 1,
            ..Limits::default()
        }
    }
}

/// Hangs on the entity with id 0, and panics when that call is aborted.
#[derive(Default)]
struct PanicOnAbortSink(Arc<Mutex<HashSet<i64>>>);

struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        panic!("injected panic");
    }
}

impl Sink for PanicOnAbortSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let ids = batch
            .iter()
            .filter_map(|message| message.entity_id().as_i64());
        let ids: Vec<i64> = ids.collect();
        if ids.contains(&0) {
            let _guard = PanicOnDrop;
            std::future::pending().await
        }
        self.0.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

fn retry_forever() -> SinkOptions {
    SinkOptions::new().retry(RetryPolicy::forever())
}

async fn wait_notified(notify: &Notify) {
    let result = tokio::time::timeout(TIMEOUT, notify.notified()).await;
    result.expect("the sink is called");
}

/// Otherwise every poll would read the throttled sink's whole backlog for the entire outage.
#[tokio::test]
async fn poll_skips_backlog_of_throttled_sink() {
    let fixture = Fixture::shared().await;
    let called = Arc::new(Notify::new());
    let add_sink = |builder: Builder<mongodb::Database>| {
        builder.sink_with(
            "throttled",
            ["*"],
            ThrottledSink(called.clone()),
            retry_forever(),
        )
    };
    // Create the indexes.
    fixture.open_manual(add_sink).await.shutdown().await;
    let backlog = if is_soak() { 1_000_000 } else { 20_000 };
    // Rows already delivered to the broker, outstanding only for the throttled sink.
    fixture
        .seed(backlog, |row, _| {
            row.extend(state::outstanding_fields(["throttled/created"]));
        })
        .await;
    let outbox = fixture.open_manual(add_sink).await;
    wait_notified(&called).await;
    // Wait for the poll that called the sink to finish.
    outbox.run_once().await.unwrap();
    // Two queries per poll for the broker and none for the sink. The startup poll may count too.
    let expected = 2 * POLLS..=2 * (POLLS + 1);
    // The throttled rows wake the pumps several more times while they are being released.
    eventually(TIMEOUT, "the background polls have ended", async || {
        let queries = fixture.profile_polls(&outbox, POLLS).await;
        assert!(queries.len() >= 2 * POLLS, "{queries:?}");
        for query in &queries {
            assert_eq!(query.get_i32("docsExamined").unwrap(), 0, "{query}");
            assert!(query.get_i32("keysExamined").unwrap() <= 2 * 128, "{query}");
        }
        let is_idle = expected.contains(&queries.len());
        if !is_idle {
            let profile = fixture.database.collection::<Document>("system.profile");
            profile.drop().await.unwrap();
        }
        is_idle
    })
    .await;
    outbox.shutdown().await;
}

/// A poll waits for a hanging sink only while no other sink is available.
#[tokio::test]
async fn hanging_sink_does_not_block_recovering_sink() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.max_in_flight = 4;
    fixture.seed(50, |_, _| {}).await;
    let (hung, delivered) = (Arc::<Notify>::default(), Arc::<AtomicUsize>::default());
    let recovering = RecoveringSink {
        hung: hung.clone(),
        delivered: delivered.clone(),
    };
    // Remove the broker, which would always have capacity.
    fixture.settings.amqp.clear();
    fixture.settings.interval = Duration::from_secs(3600);
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink_with("hung", ["*"], HangingSink(hung), retry_forever());
    let builder = builder.sink_with("back", ["*"], recovering, retry_forever());
    let outbox = builder.open().await.unwrap();
    eventually(TIMEOUT, "all rows are delivered", async || {
        delivered.load(Relaxed) > 50
    })
    .await;
    outbox.shutdown().await;
}

/// Without registry access, the relay could complete rows without delivering them to every sink.
#[tokio::test]
async fn open_fails_without_registry_privileges() {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "test replica set key").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let set =
        ReplicaSet::start_with(1, &["--auth", "--keyFile", key.path().to_str().unwrap()]).await;
    let uri = |name: &str| {
        let port = set.port(0);
        format!("mongodb://{name}:secret@127.0.0.1:{port}/?replicaSet=rs0")
    };
    let create_user = async |client: Client, name: &str, role: Document| {
        let user = doc! { "createUser": name, "pwd": "secret", "roles": [role] };
        client.database("admin").run_command(user).await.unwrap();
    };
    create_user(
        set.client().await,
        "admin",
        doc! { "role": "root", "db": "admin" },
    )
    .await;
    let admin = Client::with_uri_str(uri("admin")).await.unwrap();
    let mut fixture = Fixture::new(&uri("admin"), "amqp://127.0.0.1:1").await;
    let open_error = async |fixture: &Fixture| {
        let builder = Outbox::builder(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        );
        let result = builder
            .sink("throttled", ["*"], ThrottledSink(Arc::default()))
            .open()
            .await;
        match result.err() {
            Some(error @ Error::Store { .. }) => error.to_string(),
            other => panic!("expected a store error, got {other:?}"),
        }
    };

    let resource = doc! { "db": fixture.database.name(), "collection": "" };
    let actions = [
        "find",
        "insert",
        "update",
        "createCollection",
        "createIndex",
    ];
    let privilege = doc! { "resource": resource, "actions": actions.to_vec() };
    let role = doc! { "createRole": "limited", "roles": [], "privileges": [privilege] };
    admin.database("admin").run_command(role).await.unwrap();
    create_user(admin, "limited", doc! { "role": "limited", "db": "admin" }).await;
    let restricted = Client::with_uri_str(uri("limited")).await.unwrap();
    fixture.database = restricted.database(fixture.database.name());
    let message = open_error(&fixture).await;
    for part in ["find, remove on", "outbox_sinks", "grantPrivilegesToRole"] {
        assert!(message.contains(part), "{part}: {message}");
    }
}

#[tokio::test]
async fn sink_continues_after_panic_on_abort() {
    let mut fixture = Fixture::shared().await;
    fixture.settings.sink_timeout = Duration::from_millis(300);
    let sink = PanicOnAbortSink::default();
    let delivered = sink.0.clone();
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder.sink("panicking", ["*.created"], sink).open();
    let outbox = outbox.await.unwrap();
    for id in 0..10_i64 {
        outbox
            .create(doc! { "_id": id }, Document::new())
            .await
            .unwrap();
    }
    eventually(TIMEOUT, "all other rows are delivered", async || {
        *delivered.lock().unwrap() == HashSet::from_iter(1..10)
    })
    .await;
    outbox.shutdown().await;
}

#[tokio::test]
async fn hanging_sink_does_not_extend_shutdown() {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.settings.sink_timeout = DAY;
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let created = fixture.consume("created").await;
    let called = Arc::new(Notify::new());
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let outbox = builder
        .sink_with(
            "hung",
            ["*.created"],
            HangingSink(called.clone()),
            retry_forever(),
        )
        .open()
        .await
        .unwrap();
    for _ in 0..10 {
        outbox
            .create(Document::new(), Document::new())
            .await
            .unwrap();
    }
    wait_notified(&called).await;
    created.wait_for(10, TIMEOUT).await;
    // The shutdown timeout is too short to rely on for the broker's confirms and the row updates.
    eventually(
        TIMEOUT,
        "only the hanging sink is outstanding",
        async || state::count_outstanding(&fixture.rows(), &["hung/created"]).await == 10,
    )
    .await;
    let report = shut_down(&outbox).await;
    // Only rows already passed to the sink count as in flight. Queued rows were withdrawn.
    assert!(
        (1..=10).contains(&report.in_flight) && report.unwritten == 0,
        "{report:?}"
    );
    let outstanding = state::count_outstanding(&fixture.rows(), &["hung/created"]).await;
    assert_eq!(outstanding, 10);
}

/// Otherwise a restart or a new lane owner would repeat the labels that were already delivered.
#[tokio::test]
async fn partial_delivery_is_recorded_while_sink_hangs() {
    let mut fixture = Fixture::shared().await;
    fixture.component = fixture
        .bare_component()
        .labels([Label::created(), Label::sync()]);
    fixture.settings.sink_timeout = DAY;
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let outbox = fixture.open_manual(|builder| builder.sink("half", ["*"], SyncHangingSink));
    let outbox = outbox.await;
    outbox
        .create(Document::new(), Document::new())
        .await
        .unwrap();
    eventually(TIMEOUT, "only `sync` is outstanding", async || {
        state::count_outstanding(&fixture.rows(), &["half/sync"]).await == 1
    })
    .await;
    outbox.shutdown().await;
}

#[tokio::test]
async fn hanging_handler_does_not_block_same_name_handler() {
    let mut fixture = Fixture::shared().await;
    fixture.component = fixture
        .bare_component()
        .labels([Label::created(), Label::sync()]);
    fixture.settings.sink_timeout = DAY;
    fixture.settings.shutdown_timeout = Duration::from_secs(1);
    let handled = Arc::new(Mutex::new(0));
    let counts = handled.clone();
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    )
    .consume("both", fixture.exchange("sync"), async |_| {
        std::future::pending().await
    })
    .consume("both", fixture.exchange("created"), move |_| {
        *counts.lock().unwrap() += 1;
        async { Ok(()) }
    });
    let outbox = builder.open().await.unwrap();
    for count in 1..=10 {
        outbox
            .create(Document::new(), Document::new())
            .await
            .unwrap();
        eventually(TIMEOUT, "the message is handled", async || {
            *handled.lock().unwrap() == count
        })
        .await;
    }
    outbox.shutdown().await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn paused_sink_receives_nothing_during_startup() {
    let set = ReplicaSet::start(1).await;
    let mut fixture = Fixture::new(&set.uri(), "").await;
    fixture.settings.amqp.clear();
    fixture.seed(5, |_, _| {}).await;
    state::pause(&fixture.database, "hook").await;
    // Slow registry reads let the first poll finish before the first refresh.
    let registry = format!("{}.outbox_sinks", fixture.namespace());
    let data = doc! {
        "failCommands": ["find"], "namespace": registry,
        "blockConnection": true, "blockTimeMS": 500,
    };
    set.fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    let delivered = Arc::<AtomicUsize>::default();
    let outbox = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    )
    .sink("hook", ["*"], CountingSink(delivered.clone()))
    .open()
    .await
    .unwrap();
    outbox.run_once().await.unwrap();
    assert_eq!(delivered.load(Relaxed), 0);

    set.clear_fail_point().await;
    state::resume(&fixture.database, "hook").await;
    fixture.drained().await;
    assert_eq!(delivered.load(Relaxed), 5);
    outbox.shutdown().await;
}
