//! Executes a schedule, heals the system, and fails with everything that the oracle found.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tempfile::TempDir;
use test_support::{eventually, sql::Engine};
use tokio::time::sleep;

use crate::lifecycle::{
    cli::{Cli, text},
    config::{Config, Name, Route, collection},
    instance::{Instance, TIMEOUT},
    oracle::{self, Lifetime, Oracle},
    receiver::Receiver,
    registry::Removal,
    schedule::Step,
    service::Launch,
    store::Store,
    writers::Writers,
};

/// On a slow machine, the steps after the first audit past this time are left out, unless they
/// kill the database.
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

const KILLS: &str = "database kills";

pub struct Fixture {
    title: String,
    is_batched: bool,
    started: Instant,
    running: BTreeMap<Name, Instance>,
    /// The latest configuration of each instance.
    configs: BTreeMap<Name, Config>,
    /// The instances whose access to the database the schedule denies at some point.
    denied: BTreeSet<Name>,
    history: Vec<String>,
    logs: Vec<PathBuf>,
    oracle: Oracle,
    writers: Writers,
    receiver: Receiver,
    cli: Cli,
    store: Store,
    dir: TempDir,
}

impl Fixture {
    /// Starts a private database, which is MongoDB if there is no `engine`.
    pub async fn new(seed: u64, engine: Option<Engine>) -> Self {
        let title = format!("SEED={seed}");
        println!("starting {title}");
        let (store, writers) = Store::start(engine, seed).await;
        let started = Instant::now();
        Self {
            title,
            is_batched: seed % 3 == 2,
            started,
            running: BTreeMap::new(),
            configs: BTreeMap::new(),
            denied: BTreeSet::new(),
            history: Vec::new(),
            logs: Vec::new(),
            oracle: Oracle::new(&writers, started),
            writers,
            receiver: Receiver::start().await,
            cli: Cli { store: store.url() },
            store,
            dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        }
    }

    pub async fn run(mut self, steps: Vec<Step>, min_expected: usize) {
        self.store.create_foreign_data().await;
        let foreign = self.store.foreign_data().await;
        let (total, mut done) = (steps.len(), 0);
        let mut min_steps = 0;
        for (index, step) in steps.iter().enumerate() {
            match step {
                Step::DenyDatabase(name) => self.denied.extend([name]),
                Step::KillDatabase => min_steps = index + 1,
                _ => {}
            }
        }
        for step in steps {
            let is_audit = matches!(step, Step::Audit);
            self.writers.state().budget = MAX_WRITES_PER_STEP;
            self.execute(step).await;
            done += 1;
            if is_audit && done >= min_steps && self.started.elapsed() > MAX_SCHEDULE_TIME {
                break;
            }
        }
        self.heal().await;
        let actual = self.store.foreign_data().await;
        if actual != foreign {
            let details = format!("expected {foreign}, found {actual}");
            self.oracle
                .report(oracle::FOREIGN, "foreign data".into(), &details);
        }

        let (title, elapsed) = (&self.title, self.started.elapsed());
        let (coverage, failures) = (self.oracle.coverage(), self.oracle.failures());
        println!("{title}: {done} of {total} steps in {elapsed:.0?}; {coverage}");
        assert!(failures.is_empty(), "{title} failed:\n{failures}");
        let mut required = vec![("expected", min_expected), ("rows expired", 1)];
        match self.store.engine() {
            None => {}
            // SQLite runs one write transaction at a time, so ids are in commit order.
            Some(Engine::Sqlite) => required.push((KILLS, 1)),
            Some(_) => required.extend([(KILLS, 1), (oracle::OVERTAKEN, 1)]),
        }
        for (what, min) in required {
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
            Step::KillDatabase => self.kill_database().await,
            Step::CreateOutbox(component) => {
                self.store.create_outbox(component).await;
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
            Step::AwaitOvertaken => {
                let first = self.writers.state().log.len();
                eventually(TIMEOUT, "a relay passes an uncommitted row", async || {
                    let mut state = self.writers.state();
                    state.budget = MAX_WRITES_PER_STEP;
                    let mut writes = state.log[first..].iter();
                    writes.any(|write| write.is_overtaken && write.is_committed)
                })
                .await;
            }
            Step::Audit => self.audit().await,
        }
    }

    async fn audit(&mut self) {
        if let Store::Sql(store) = &self.store {
            // The order matters: an event is committed before it is received.
            let accepted = self.receiver.accepted();
            self.oracle.resolve(&accepted, &store.committed().await);
        }
        self.oracle.audit(&self.cli, &self.receiver).await;
    }

    fn note(&mut self, text: &str) {
        let elapsed = self.started.elapsed().as_secs_f64();
        self.history.push(format!("{elapsed:6.2}s {text}"));
    }

    fn spawn(&mut self, name: Name) {
        let launch = Launch {
            config: self.configs[name].clone(),
            store: self.store.instance_url(name, self.denied.contains(name)),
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

    /// Fails a sidecar's queries until it reports that it is not ready.
    async fn deny_database(&mut self, name: Name) {
        self.store.deny(name).await;
        let instance = &self.running[name];
        if !holds_within(REACTION_TIMEOUT, async || !instance.is_ready().await).await {
            let details = "/readyz kept responding with 200 while its queries failed";
            self.oracle
                .report(oracle::FALSE_READY, name.into(), details);
        }
        self.store.allow().await;
        self.running.get_mut(name).unwrap().wait_ready().await;
    }

    async fn kill_database(&mut self) {
        if self.store.has_single_relay() {
            let names = Vec::from_iter(self.running.keys().copied());
            assert!(!names.is_empty(), "there is no process to kill");
            for name in &names {
                self.end(name, Signal::KILL).await;
            }
            for name in names {
                self.start(name).await;
            }
        } else {
            let Store::Sql(store) = &self.store else {
                panic!("only SQL schedules kill the database");
            };
            store.kill_and_restart(&self.writers).await;
            for instance in self.running.values_mut() {
                instance.wait_ready().await;
            }
        }
        self.oracle
            .cover(KILLS, format!("step {}", self.history.len()));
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
        self.store.delete_registrations(sink).await;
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
        if self.store.engine().is_some() {
            eventually(TIMEOUT, "the open transactions end", async || {
                self.writers.state().log.iter().all(|it| it.is_finished)
            })
            .await;
        }
        self.execute(Step::Audit).await;
        let mut healers = Vec::from_iter(self.running.values().map(|it| it.config.clone()));
        while let Some(config) = self.config_for_orphan(&healers) {
            if self.store.has_single_relay() {
                self.drain().await;
                for name in Vec::from_iter(self.running.keys().copied()) {
                    self.execute(Step::Stop(name)).await;
                }
            }
            healers.push(config.clone());
            let name = format!("healer{}", self.logs.len()).leak();
            self.execute(Step::Deploy(name, config)).await;
        }
        self.drain().await;
        let rows = self.cli.run("list --state all --limit 0").await;
        for (id, subject, details) in self.oracle.missing(&self.receiver, |_| true) {
            let row = rows.iter().find(|row| row["id"] == id);
            let row = row.map_or("no row".into(), ToString::to_string);
            let details = format!("{details}; `list` shows {row}");
            self.oracle.report(oracle::STUCK, subject, &details);
        }
        let deadline = Instant::now() + REACTION_TIMEOUT;
        while self.oracle.count("rows expired") == 0 && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            self.audit().await;
        }
        self.running.values_mut().for_each(Instance::assert_running);
    }

    /// Replays dead letters and waits for the expected messages. Relays that take turns can only
    /// deliver those of their own routes.
    async fn drain(&mut self) {
        let deadline = Instant::now() + TIMEOUT;
        let mut is_done = false;
        while !is_done && Instant::now() < deadline {
            self.replay().await;
            let is_awaited = |route: &Route| {
                let mut running = self.running.values();
                !self.store.has_single_relay()
                    || running.any(|it| self.oracle.registry.is_served_by(route, &it.config))
            };
            let is_drained = async || self.oracle.missing(&self.receiver, is_awaited).is_empty();
            is_done = holds_within(REPLAY_INTERVAL, is_drained).await;
            // Finds the messages that are lost, for which waiting is futile.
            self.audit().await;
        }
    }

    /// Returns the latest configuration that serves an active route that none of `healers` serves.
    fn config_for_orphan(&self, healers: &[Config]) -> Option<Config> {
        let registry = &self.oracle.registry;
        let orphans = registry.active().keys().filter(|route| {
            let mut healers = healers.iter();
            !healers.any(|config| registry.is_served_by(route, config))
        });
        let orphans: Vec<_> = orphans.collect();
        let mut configs = self.oracle.lifetimes.iter().map(|it| &it.config);
        let is_useful = |config: &&Config| {
            let mut orphans = orphans.iter();
            orphans.any(|route| registry.is_served_by(route, config))
        };
        configs.rfind(is_useful).cloned()
    }
}

/// Like [`eventually`], but returns `false` instead of panicking.
pub async fn holds_within(timeout: Duration, mut check: impl AsyncFnMut() -> bool) -> bool {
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
