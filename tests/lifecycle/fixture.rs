//! Executes a schedule, heals the system, and fails with everything that the oracle found.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Database, IndexModel, error::ErrorKind};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::{
    cli::{Cli, text},
    config::{Config, Name, collection},
    instance::{Instance, TIMEOUT},
    oracle::{self, Lifetime, Oracle},
    receiver::Receiver,
    registry::Removal,
    schedule::Step,
    service::Launch,
    support::{ReplicaSet, eventually, state},
    writers::Writers,
};

/// On a slow machine, the steps after the first audit past this time are left out.
const MAX_SCHEDULE_TIME: Duration = Duration::from_secs(75);

/// How long the system may take to react to a step. Missing it is a violation.
const REACTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps a slow step from piling up rows, which would slow down all later steps.
const MAX_WRITES_PER_STEP: usize = 20;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often healing replays dead letters and clears backoffs.
const REPLAY_INTERVAL: Duration = Duration::from_secs(3);

/// The number of warnings that a failure prints from each process log.
const LOG_LINES: usize = 5;

const FOREIGN_COLLECTION: &str = "mail_outbox";
const FOREIGN_INDEX: &str = "event.key_1";

const NAMESPACE_EXISTS: i32 = 48;

pub struct Fixture {
    title: String,
    is_batched: bool,
    started: Instant,
    running: BTreeMap<Name, Instance>,
    /// The latest configuration of each instance.
    configs: BTreeMap<Name, Config>,
    history: Vec<String>,
    logs: Vec<PathBuf>,
    oracle: Oracle,
    writers: Writers,
    receiver: Receiver,
    cli: Cli,
    database: Database,
    mongodb: ReplicaSet,
    dir: TempDir,
}

impl Fixture {
    pub async fn new(title: String, seed: u64) -> Self {
        println!("starting {title}");
        // A service that is killed in a transaction holds its locks for this long.
        let args = ["--setParameter", "transactionLifetimeLimitSeconds=3"];
        let mongodb = ReplicaSet::start_with(1, &args).await;
        let database = mongodb.client().await.database("tea");
        let (writers, started) = (Writers::start(&database, seed), Instant::now());
        Self {
            title,
            is_batched: seed % 3 == 2,
            started,
            running: BTreeMap::new(),
            configs: BTreeMap::new(),
            history: Vec::new(),
            logs: Vec::new(),
            oracle: Oracle::new(&writers, started),
            writers,
            receiver: Receiver::start().await,
            cli: Cli {
                mongodb: mongodb.uri().replace("/?", "/tea?"),
            },
            database,
            mongodb,
            dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        }
    }

    pub async fn run(mut self, steps: Vec<Step>, min_expected: usize) {
        self.create_foreign_data().await;
        let foreign = self.foreign_data().await;
        let (total, mut done) = (steps.len(), 0);
        for step in steps {
            let is_audit = matches!(step, Step::Audit);
            self.writers.state().budget = MAX_WRITES_PER_STEP;
            self.execute(step).await;
            done += 1;
            if is_audit && self.started.elapsed() > MAX_SCHEDULE_TIME {
                break;
            }
        }
        self.heal().await;
        let actual = self.foreign_data().await;
        if actual != foreign {
            let details = format!("expected {foreign}, found {actual}");
            self.oracle
                .report(oracle::FOREIGN, "foreign data".into(), &details);
        }

        let (title, elapsed) = (&self.title, self.started.elapsed());
        let (coverage, failures) = (self.oracle.coverage(), self.oracle.failures());
        println!("{title}: {done} of {total} steps in {elapsed:.0?}; {coverage}");
        assert!(failures.is_empty(), "{title} failed:\n{failures}");
        for (what, min) in [("expected", min_expected), ("rows expired", 1)] {
            let is_enough = self.oracle.count(what) >= min;
            assert!(is_enough, "{title} is vacuous: fewer than {min} {what}");
        }
    }

    async fn execute(&mut self, step: Step) {
        self.note(&format!("{step:?}"));
        match step {
            Step::Deploy(name, config) => {
                self.end(name, Signal::TERM).await;
                self.configs.insert(name, config);
                self.start(name).await;
            }
            Step::Start(name) => self.start(name).await,
            Step::Stop(name) => self.end(name, Signal::TERM).await,
            Step::Kill(name) => self.end(name, Signal::KILL).await,
            Step::CrashLoop(name, lifetimes_ms) => {
                for millis in lifetimes_ms {
                    self.end(name, Signal::KILL).await;
                    self.spawn(name);
                    // The process dies at an arbitrary point of its startup.
                    sleep(Duration::from_millis(millis)).await;
                }
                self.end(name, Signal::KILL).await;
                self.start(name).await;
            }
            Step::Freeze(name) => {
                self.running[name].signal(Signal::STOP);
                self.end_lifetime(name);
            }
            Step::Thaw(name) => {
                self.begin_lifetime(name);
                self.running[name].signal(Signal::CONT);
            }
            Step::DenyDatabase(name) => self.deny_database(name).await,
            Step::CreateOutbox(component) => {
                self.create_outbox(component).await;
                self.writers.state().components.push(component);
            }
            Step::SkewClock(secs) => self.writers.state().skew_secs = secs,
            Step::Fail(sink, fault) => self.receiver.fail(sink, fault),
            Step::Recover => self.receiver.recover(),
            Step::Remove(sink, removal) => self.remove(sink, removal).await,
            Step::DeleteRegistration { sink, frozen } => {
                self.delete_registration(sink, frozen).await;
            }
            Step::Replay => self.replay().await,
            Step::Discard(sink) => self.discard(sink).await,
            Step::Write(count) => self.wait_for_writes(count).await,
            Step::AwaitDead(sink) => {
                eventually(TIMEOUT, &format!("{sink} has dead letters"), async || {
                    self.wait_for_writes(10).await;
                    self.dead_rows(sink).await.len() >= 2
                })
                .await;
            }
            Step::Audit => self.oracle.audit(&self.cli, &self.receiver).await,
        }
    }

    fn note(&mut self, text: &str) {
        let elapsed = self.started.elapsed().as_secs_f64();
        self.history.push(format!("{elapsed:6.2}s {text}"));
    }

    fn spawn(&mut self, name: Name) {
        let launch = Launch {
            config: self.configs[name].clone(),
            mongodb: format!("{}&appName=instance-{name}", self.cli.mongodb),
            receiver: self.receiver.url(),
            is_batched: self.is_batched,
        };
        let elapsed = self.started.elapsed().as_millis();
        let log = self.dir.path().join(format!("{name}-{elapsed}ms.log"));
        self.logs.push(log.clone());
        self.begin_lifetime(name);
        let instance = Instance::spawn(name, launch, log, &self.writers);
        self.running.insert(name, instance);
    }

    /// Starts an instance unless it is running, and waits until its sinks are active.
    async fn start(&mut self, name: Name) {
        if self.running.contains_key(name) {
            return;
        }
        let config = &self.configs[name];
        let attached = if config.is_service {
            self.oracle.attached(&self.receiver)
        } else {
            BTreeSet::new()
        };
        self.spawn(name);
        let instance = self.running.get_mut(name).unwrap();
        instance.wait_ready().await;
        self.oracle.registry.register(&instance.config, &attached);
    }

    async fn end(&mut self, name: Name, signal: Signal) {
        if let Some(instance) = self.running.remove(name) {
            instance.end(signal).await;
            self.end_lifetime(name);
        }
    }

    fn begin_lifetime(&mut self, name: Name) {
        self.oracle.lifetimes.push(Lifetime {
            name,
            config: self.configs[name].clone(),
            ended: None,
        });
    }

    fn end_lifetime(&mut self, name: Name) {
        let mut lifetimes = self.oracle.lifetimes.iter_mut();
        let lifetime = lifetimes.rfind(|lifetime| lifetime.name == name).unwrap();
        lifetime.ended.get_or_insert_with(Instant::now);
    }

    async fn wait_for_writes(&self, count: usize) {
        let committed = || {
            let state = self.writers.state();
            state.log.iter().filter(|write| write.is_committed).count()
        };
        let target = committed() + count;
        eventually(TIMEOUT, "the writers commit", async || {
            self.writers.state().budget = MAX_WRITES_PER_STEP;
            committed() >= target
        })
        .await;
    }

    /// Fails a sidecar's queries, but not its pings, until it reports that it is not ready.
    async fn deny_database(&mut self, name: Name) {
        let commands = ["find", "aggregate", "update", "findAndModify"].to_vec();
        let app_name = format!("instance-{name}");
        let data = doc! { "failCommands": commands, "errorCode": 8, "appName": app_name };
        let settings = doc! { "mode": "alwaysOn", "data": data };
        self.mongodb.fail_command(settings).await;
        let instance = &self.running[name];
        if !holds_within(REACTION_TIMEOUT, async || !instance.is_ready().await).await {
            let details = "/readyz kept responding with 200 while its queries failed";
            self.oracle
                .report(oracle::FALSE_READY, name.into(), details);
        }
        self.mongodb.clear_fail_point().await;
        self.running.get_mut(name).unwrap().wait_ready().await;
    }

    async fn create_outbox(&self, component: Name) {
        let result = self.database.create_collection(collection(component)).await;
        if let Err(error) = result {
            let exists =
                matches!(&*error.kind, ErrorKind::Command(it) if it.code == NAMESPACE_EXISTS);
            assert!(exists, "{error}");
        }
    }

    async fn remove(&mut self, sink: Name, removal: Removal) {
        let scope = match removal {
            Removal::Sink => String::new(),
            Removal::Component(component) => format!(" --collection {}", collection(component)),
            Removal::Label(label) => format!(" --label {label}"),
            Removal::Pattern(pattern) => format!(" --events {pattern}"),
        };
        let args = format!("sinks remove {sink} --yes{scope}");
        let mut result = Ok(Vec::new());
        // The command refuses until the lease of a killed instance has expired.
        holds_within(REACTION_TIMEOUT, async || {
            result = self.cli.try_run(&args).await;
            !matches!(&result, Err(error) if error.contains("served"))
        })
        .await;
        if let Err(error) = result {
            self.oracle.report(oracle::COMMAND_FAILED, args, &error);
        }
        self.oracle.registry.remove(sink, removal);
    }

    /// Deletes a stopped sink's registration, and waits until a running instance has restored it.
    async fn delete_registration(&mut self, sink: Name, frozen: Option<Name>) {
        let outboxes = async |cli: &Cli| -> BTreeSet<String> {
            let lines = cli.sinks().await;
            let lines = lines.iter().filter(|line| line["sink"] == sink);
            lines.map(|line| text(line, "collection").into()).collect()
        };
        let before = outboxes(&self.cli).await;
        if let Some(name) = frozen {
            self.running[name].signal(Signal::STOP);
        }
        state::delete_registrations(&self.database, sink).await;
        self.wait_for_writes(15).await;
        if let Some(name) = frozen {
            self.running[name].signal(Signal::CONT);
        }
        let is_restored = async || outboxes(&self.cli).await.is_superset(&before);
        if !holds_within(REACTION_TIMEOUT, is_restored).await {
            let details = format!("`status` listed it for {before:?} before the deletion");
            self.oracle
                .report(oracle::NOT_RESTORED, sink.into(), &details);
        }
    }

    async fn replay(&self) {
        for state in ["dead", "retrying"] {
            let args = format!("replay --state {state} --limit 0 --approval TEST-1");
            self.cli.run(&args).await;
        }
    }

    async fn dead_rows(&self, sink: Name) -> Vec<String> {
        let args = format!("list --state dead --sink {sink}");
        let rows = self.cli.run(&args).await;
        rows.iter().map(|row| text(row, "id").into()).collect()
    }

    /// Discards the sink's dead letters in every other row that has any.
    async fn discard(&mut self, sink: Name) {
        let ids = Vec::from_iter(self.dead_rows(sink).await.into_iter().step_by(2));
        if ids.is_empty() {
            return;
        }
        let args = format!("discard --sink {sink} {}", ids.join(" "));
        self.note(&args);
        if let Err(error) = self.cli.try_run(&args).await {
            self.oracle.report(oracle::COMMAND_FAILED, args, &error);
        }
        let discarded = ids.into_iter().map(|id| (sink.to_owned(), id));
        self.oracle.discarded.extend(discarded);
    }

    /// Serves every active route again, replays dead letters, and waits for all expected messages.
    async fn heal(&mut self) {
        self.note("healing");
        self.receiver.recover();
        self.writers.state().budget = 0;
        self.execute(Step::Audit).await;
        while let Some(config) = self.config_for_orphan() {
            let name = format!("healer{}", self.logs.len()).leak();
            self.execute(Step::Deploy(name, config)).await;
        }
        let deadline = Instant::now() + TIMEOUT;
        let mut is_done = false;
        while !is_done && Instant::now() < deadline {
            self.replay().await;
            let is_drained = async || self.oracle.missing(&self.receiver).is_empty();
            is_done = holds_within(REPLAY_INTERVAL, is_drained).await;
            // Finds the messages that are lost, for which waiting is futile.
            self.oracle.audit(&self.cli, &self.receiver).await;
        }
        let rows = self.cli.run("list --state all --limit 0").await;
        for (id, subject, details) in self.oracle.missing(&self.receiver) {
            let row = rows.iter().find(|row| row["id"] == id);
            let row = row.map_or("no row".into(), ToString::to_string);
            let details = format!("{details}; `list` shows {row}");
            self.oracle.report(oracle::STUCK, subject, &details);
        }
        let deadline = Instant::now() + REACTION_TIMEOUT;
        while self.oracle.count("rows expired") == 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            self.oracle.audit(&self.cli, &self.receiver).await;
        }
        self.running.values_mut().for_each(Instance::assert_running);
    }

    /// Returns the latest configuration that serves an active route that no instance serves.
    fn config_for_orphan(&self) -> Option<Config> {
        let registry = &self.oracle.registry;
        let orphans = registry.active().keys().filter(|route| {
            let mut running = self.running.values();
            !running.any(|instance| registry.is_served_by(route, &instance.config))
        });
        let orphans: Vec<_> = orphans.collect();
        let mut configs = self.oracle.lifetimes.iter().map(|it| &it.config);
        let is_useful = |config: &&Config| {
            let mut orphans = orphans.iter();
            orphans.any(|route| registry.is_served_by(route, config))
        };
        configs.rfind(is_useful).cloned()
    }

    /// Creates a collection that a TTL index would empty, and an index on a real outbox.
    async fn create_foreign_data(&self) {
        let mail = [true, false].map(|published| {
            doc! { "to": "ann", "published": published, "publishedAt": DateTime::from_millis(0) }
        });
        let foreign = self.database.collection::<Document>(FOREIGN_COLLECTION);
        foreign.insert_many(mail).await.unwrap();
        let index = IndexModel::builder().keys(doc! { "event.key": 1 }).build();
        let pots = self.database.collection::<Document>(&collection("pots"));
        pots.create_index(index).await.unwrap();
    }

    async fn foreign_data(&self) -> Document {
        let foreign = self.database.collection::<Document>(FOREIGN_COLLECTION);
        let cursor = foreign.find(doc! {}).await.unwrap();
        let documents: Vec<Document> = cursor.try_collect().await.unwrap();
        let pots = self.database.collection::<Document>(&collection("pots"));
        let outbox_indexes = pots.list_index_names().await.unwrap();
        doc! {
            "documents": documents,
            "indexes": foreign.list_index_names().await.unwrap(),
            FOREIGN_INDEX: outbox_indexes.iter().any(|name| name == FOREIGN_INDEX),
        }
    }
}

/// Like [`eventually`], but returns `false` instead of panicking.
async fn holds_within(timeout: Duration, mut check: impl AsyncFnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !check().await {
        if Instant::now() > deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        self.dir.disable_cleanup(true);
        let mut report = format!("steps of {}:\n{}\n", self.title, self.history.join("\n"));
        for path in &self.logs {
            let log = fs::read_to_string(path).unwrap_or_default();
            let is_relevant = |line: &&str| {
                // The receiver's faults are injected, and would crowd out the rest.
                let is_injected = ["HTTP 400", "HTTP 50"].iter().any(|it| line.contains(it));
                !is_injected && (!line.contains(" INFO ") || line.contains("skipped"))
            };
            for line in log.lines().filter(is_relevant).take(LOG_LINES) {
                report += &format!("{}: {line:.300}\n", path.file_name().unwrap().display());
            }
        }
        let dir = self.dir.path().display();
        println!("{report}the full logs and configurations are in {dir}");
    }
}
