//! Sinks of a service's own that are away, or hang.

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::PermissionsExt,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::{Document, doc};
use mongodb::Client;
use toa_outbox::{
    BoxError, Builder, Error, Label, Message, Outbox, Policy, Sink, SinkOptions, Verdict,
};
use tokio::sync::Notify;

use crate::{
    rig::{PATIENCE, Rig, soak},
    support::{ReplicaSet, eventually, state},
};

const DAY: Duration = Duration::from_secs(86_400);

/// How many cycles are looked at.
const PASSES: usize = 5;

/// Asks to be left alone for a day.
struct Away(Arc<Notify>);

impl Sink for Away {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        self.0.notify_one();
        let closed = Verdict::Busy {
            reason: "closed".into(),
            after: Some(DAY),
        };
        Ok(vec![closed; batch.len()])
    }
}

/// Never answers.
struct Hung(Arc<Notify>);

impl Sink for Hung {
    async fn deliver(&self, _: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        self.0.notify_one();
        std::future::pending().await
    }
}

/// Is busy until the other sink hangs, and a moment longer.
struct BackSoon {
    hung: Arc<Notify>,
    taken: Arc<AtomicUsize>,
}

impl Sink for BackSoon {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        if self.taken.load(Relaxed) == 0 {
            self.taken.store(1, Relaxed);
            self.hung.notified().await;
            let busy = Verdict::Busy {
                reason: "starting".into(),
                after: Some(Duration::from_secs(1)),
            };
            return Ok(vec![busy; batch.len()]);
        }
        self.taken.fetch_add(batch.len(), Relaxed);
        Ok(vec![Verdict::Accepted; batch.len()])
    }
}

/// Accepts and counts every message.
struct Counter(Arc<AtomicUsize>);

impl Sink for Counter {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        self.0.fetch_add(batch.len(), Relaxed);
        Ok(vec![Verdict::Accepted; batch.len()])
    }
}

/// Takes messages one by one, and never answers for those of the label `sync`.
struct HalfHung;

impl Sink for HalfHung {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        match batch[0].label() {
            "sync" => std::future::pending().await,
            _ => Ok(vec![Verdict::Accepted; batch.len()]),
        }
    }

    fn at_once(&self, _: &[Message]) -> usize {
        1
    }
}

/// Hangs with the pot 0, and panics when that is ended.
#[derive(Default)]
struct Touchy(Arc<Mutex<HashSet<i64>>>);

struct Bomb;

impl Drop for Bomb {
    fn drop(&mut self) {
        panic!("a defect of the sink");
    }
}

impl Sink for Touchy {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        let pots = batch.iter().filter_map(|message| message.entity().as_i64());
        let pots: Vec<i64> = pots.collect();
        if pots.contains(&0) {
            let _bomb = Bomb;
            std::future::pending().await
        }
        self.0.lock().unwrap().extend(pots);
        Ok(vec![Verdict::Accepted; batch.len()])
    }
}

fn flat() -> SinkOptions {
    SinkOptions::new().policy(Policy::flat())
}

async fn told(notify: &Notify) {
    let told = tokio::time::timeout(PATIENCE, notify.notified()).await;
    told.expect("a delivery is tried");
}

/// What each cycle of the others would otherwise read, every few seconds, for as long as the sink is away.
#[tokio::test]
async fn what_a_sink_that_is_away_is_owed_is_read_for_no_other() {
    let rig = Rig::shared().await;
    let asked = Arc::new(Notify::new());
    let away = |builder: Builder| builder.sink_with("away", ["*"], Away(asked.clone()), flat());
    // Makes the indexes.
    rig.quiet(away).await.shutdown().await;
    let owed = if soak() { 1_000_000 } else { 20_000 };
    // As they are when the others have them.
    rig.seed(owed, |row, _| {
        row.extend(state::owing(["away/created"]));
    })
    .await;
    let pots = rig.quiet(away).await;
    told(&asked).await;
    // Waits for the end of the cycle that it was asked in.
    pots.run_once().await.unwrap();
    let queries = rig.profiled(&pots, PASSES).await;
    // Two a cycle for the broker, whose loop's own first cycle may fall among them, and none for the other.
    let expected = 2 * PASSES..=2 * (PASSES + 1);
    assert!(expected.contains(&queries.len()), "{queries:?}");
    for query in &queries {
        assert_eq!(query.get_i32("docsExamined").unwrap(), 0, "{query}");
        assert!(query.get_i32("keysExamined").unwrap() <= 2 * 128, "{query}");
    }
    pots.shutdown().await;
}

/// A sweep that finds a hanging sink alone waits for it, but not longer than another takes messages again.
#[tokio::test]
async fn a_sink_that_hangs_keeps_no_backlog_from_one_that_comes_back() {
    let mut rig = Rig::shared().await;
    rig.settings.max_in_flight = 4;
    rig.seed(50, |_, _| {}).await;
    let (hung, taken) = (Arc::<Notify>::default(), Arc::<AtomicUsize>::default());
    let back = BackSoon {
        hung: hung.clone(),
        taken: taken.clone(),
    };
    // Without the broker, whose worker always has a place.
    rig.settings.amqp.clear();
    rig.settings.interval = Duration::from_secs(3600);
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink_with("hung", ["*"], Hung(hung), flat());
    let builder = builder.sink_with("back", ["*"], back, flat().safety(None));
    let pots = builder.open().await.unwrap();
    eventually(PATIENCE, "it has all", async || taken.load(Relaxed) > 50).await;
    pots.shutdown().await;
}

/// Where it could not be known what rows owe, they would be published without some of their sinks.
#[tokio::test]
async fn a_service_that_cannot_keep_what_fails_does_not_start() {
    let key = tempfile::NamedTempFile::new().unwrap();
    fs::write(&key, "of this test alone").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let set =
        ReplicaSet::start_with(1, &["--auth", "--keyFile", key.path().to_str().unwrap()]).await;
    let uri = |name: &str| {
        let port = set.port(0);
        format!("mongodb://{name}:secret@127.0.0.1:{port}/?replicaSet=rs0")
    };
    let create = async |client: Client, name: &str, role: Document| {
        let user = doc! { "createUser": name, "pwd": "secret", "roles": [role] };
        client.database("admin").run_command(user).await.unwrap();
    };
    create(
        set.client().await,
        "admin",
        doc! { "role": "root", "db": "admin" },
    )
    .await;
    let admin = Client::with_uri_str(uri("admin")).await.unwrap();
    let mut rig = Rig::new(&uri("admin"), "amqp://127.0.0.1:1").await;
    let refused = async |rig: &Rig| {
        let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
        let opened = builder
            .sink("away", ["*"], Away(Arc::default()))
            .open()
            .await;
        match opened.err() {
            Some(error @ Error::Store { .. }) => error.to_string(),
            other => panic!("it is refused for what is missing: {other:?}"),
        }
    };

    let all = doc! { "db": rig.database.name(), "collection": "" };
    let actions = [
        "find",
        "insert",
        "update",
        "createCollection",
        "createIndex",
    ];
    let privilege = doc! { "resource": all, "actions": actions.to_vec() };
    let role = doc! { "createRole": "poor", "roles": [], "privileges": [privilege] };
    admin.database("admin").run_command(role).await.unwrap();
    create(admin, "poor", doc! { "role": "poor", "db": "admin" }).await;
    let poor = Client::with_uri_str(uri("poor")).await.unwrap();
    rig.database = poor.database(rig.database.name());
    let lacking = refused(&rig).await;
    for part in ["find, remove on", "outbox_sinks", "grantPrivilegesToRole"] {
        assert!(lacking.contains(part), "{part}: {lacking}");
    }
}

#[tokio::test]
async fn a_sink_that_panics_when_it_is_ended_goes_on_with_the_next_message() {
    let mut rig = Rig::shared().await;
    rig.settings.sink_timeout = Duration::from_millis(300);
    let touchy = Touchy::default();
    let taken = touchy.0.clone();
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let pots = builder.sink("touchy", ["*.created"], touchy).open();
    let pots = pots.await.unwrap();
    for pot in 0..10_i64 {
        pots.create(doc! { "_id": pot }, Document::new())
            .await
            .unwrap();
    }
    eventually(PATIENCE, "it has all others", async || {
        *taken.lock().unwrap() == HashSet::from_iter(1..10)
    })
    .await;
    pots.shutdown().await;
}

#[tokio::test]
async fn a_sink_that_hangs_keeps_no_shutdown_waiting_beyond_the_grace() {
    let mut rig = Rig::shared().await;
    rig.settings.grace = Duration::from_secs(1);
    let created = rig.consume("created").await;
    let tried = Arc::new(Notify::new());
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let pots = builder
        .sink_with("hung", ["*.created"], Hung(tried.clone()), flat())
        .open()
        .await
        .unwrap();
    for _ in 0..10 {
        pots.create(Document::new(), Document::new()).await.unwrap();
    }
    told(&tried).await;
    created.wait_for(10, PATIENCE).await;
    let began = Instant::now();
    let left = pots.shutdown().await;
    assert!(began.elapsed() < PATIENCE / 2);
    // Whatever was given to it at once; the others were called back.
    assert!(
        (1..=10).contains(&left.in_flight) && left.unwritten == 0,
        "{left:?}"
    );
    let owing = state::count_owing(&rig.rows(), &["hung/created"]).await;
    assert_eq!(owing, 10);
}

/// Else it would get them again after a restart, or from the next owner of the lane.
#[tokio::test]
async fn what_a_sink_has_of_a_row_is_written_while_it_hangs_with_the_rest() {
    let mut rig = Rig::shared().await;
    rig.component = rig.bare().labels([Label::created(), Label::sync()]);
    rig.settings.sink_timeout = DAY;
    rig.settings.grace = Duration::from_secs(1);
    let pots = rig.quiet(|builder| builder.sink("half", ["*"], HalfHung));
    let pots = pots.await;
    pots.create(Document::new(), Document::new()).await.unwrap();
    eventually(PATIENCE, "the row owes the rest alone", async || {
        state::count_owing(&rig.rows(), &["half/sync"]).await == 1
    })
    .await;
    pots.shutdown().await;
}

#[tokio::test]
async fn a_handler_that_hangs_holds_up_no_other_of_its_name() {
    let mut rig = Rig::shared().await;
    rig.component = rig.bare().labels([Label::created(), Label::sync()]);
    rig.settings.sink_timeout = DAY;
    rig.settings.grace = Duration::from_secs(1);
    let handled = Arc::new(Mutex::new(0));
    let counts = handled.clone();
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone())
        .consume("both", rig.exchange("sync"), async |_| {
            std::future::pending().await
        })
        .consume("both", rig.exchange("created"), move |_| {
            *counts.lock().unwrap() += 1;
            async { Ok(()) }
        });
    let pots = builder.open().await.unwrap();
    for count in 1..=10 {
        pots.create(Document::new(), Document::new()).await.unwrap();
        eventually(PATIENCE, "it is handled", async || {
            *handled.lock().unwrap() == count
        })
        .await;
    }
    pots.shutdown().await;
}

#[tokio::test]
async fn paused_sink_receives_nothing_during_startup() {
    let set = ReplicaSet::start(1).await;
    let mut rig = Rig::new(&set.uri(), "").await;
    rig.settings.amqp.clear();
    rig.seed(5, |_, _| {}).await;
    state::pause(&rig.database, "hook").await;
    // Slow registry reads let the first poll finish before the first refresh.
    let registry = format!("{}.outbox_sinks", rig.namespace());
    let data = doc! {
        "failCommands": ["find"], "namespace": registry,
        "blockConnection": true, "blockTimeMS": 500,
    };
    set.fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    let delivered = Arc::<AtomicUsize>::default();
    let pots = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone())
        .sink("hook", ["*"], Counter(delivered.clone()))
        .open()
        .await
        .unwrap();
    pots.run_once().await.unwrap();
    assert_eq!(delivered.load(Relaxed), 0);

    set.fail_off().await;
    state::resume(&rig.database, "hook").await;
    rig.settled().await;
    assert_eq!(delivered.load(Relaxed), 5);
    pots.shutdown().await;
}
