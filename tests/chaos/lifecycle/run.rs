//! Executes a schedule, heals the system, and fails with everything that the oracle found.

mod data;
mod heal;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use test_support::{eventually, sql::Engine};
use tokio::time::sleep;

use crate::lifecycle::{
    cli::{Cli, entries, text},
    config::{ABANDONED, Config, Name, RETAINED, collection},
    database::Database,
    instance::{Instance, TIMEOUT},
    oracle::{self, Lifetime, Missing, Oracle},
    receiver::Receiver,
    registry::Removal,
    schedule::Step,
    service::Launch,
    writers::Writers,
};

/// How long the system may take to react to a step. Missing it is a violation.
const REACTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps a slow step from piling up rows, which would slow down all later steps.
const MAX_WRITES_PER_STEP: usize = 20;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The number of warnings that a failure prints from each process log.
const LOG_LINES: usize = 5;

pub struct Run {
    title: String,
    is_batched: bool,
    started: Instant,
    running: BTreeMap<Name, Instance>,
    /// The latest configuration of each instance.
    configs: BTreeMap<Name, Config>,
    /// The instances whose access to the database the schedule denies at some point.
    denied: BTreeSet<Name>,
    /// The number of events that had been written when the backup was taken.
    backed_up: usize,
    /// The rows that had a dead letter for the last absent sink when its absence began.
    dead_before_absence: Vec<String>,
    /// The row ids of each copy of an outbox.
    copies: BTreeMap<&'static str, HashSet<String>>,
    history: Vec<String>,
    logs: Vec<PathBuf>,
    oracle: Oracle,
    writers: Writers,
    receiver: Receiver,
    cli: Cli,
    database: Database,
    dir: TempDir,
}

impl Run {
    /// Starts a private server of the store under test.
    pub async fn new(seed: u64) -> Self {
        let engine = Engine::current();
        let title = format!("SEED={seed} on {}", engine.map_or("mongodb", Engine::name));
        println!("starting {title}");
        let (database, writers) = Database::start(engine, seed).await;
        let started = Instant::now();
        Self {
            title,
            is_batched: seed % 3 == 2,
            started,
            running: BTreeMap::new(),
            configs: BTreeMap::new(),
            denied: BTreeSet::new(),
            backed_up: 0,
            dead_before_absence: Vec::new(),
            copies: BTreeMap::new(),
            history: Vec::new(),
            logs: Vec::new(),
            oracle: Oracle::new(&writers, started),
            writers,
            receiver: Receiver::start().await,
            cli: Cli {
                store: database.url(),
            },
            database,
            dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        }
    }

    pub async fn execute(mut self, steps: Vec<Step>, min_expected: usize) {
        self.database.create_foreign_data().await;
        let foreign = self.database.foreign_data().await;
        let mut required = vec![("expected", min_expected), ("rows expired", 1)];
        for step in &steps {
            match step {
                Step::DenyDatabase(name) => self.denied.extend([name]),
                Step::AwaitOvertaken => required.push((oracle::OVERTAKEN, 1)),
                Step::Restore { .. } | Step::Truncate(_) => required.push((oracle::REUSED_IDS, 1)),
                _ => {}
            }
        }
        let total = steps.len();
        for step in steps {
            self.writers.state().budget = MAX_WRITES_PER_STEP;
            self.perform(step).await;
        }
        self.heal().await;
        let actual = self.database.foreign_data().await;
        if actual != foreign {
            let details = format!("expected {foreign}, found {actual}");
            self.oracle
                .report(oracle::FOREIGN, "foreign data".into(), &details);
        }

        let (title, elapsed) = (&self.title, self.started.elapsed());
        let (coverage, failures) = (self.oracle.coverage(), self.oracle.failures());
        println!("{title}: {total} steps in {elapsed:.0?}; {coverage}");
        assert!(failures.is_empty(), "{title} failed:\n{failures}");
        for (what, min) in required {
            let is_enough = self.oracle.count(what) >= min;
            assert!(is_enough, "{title} is vacuous: fewer than {min} {what}");
        }
    }

    async fn perform(&mut self, step: Step) {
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
                self.database.create_outbox(component).await;
                self.writers.state().components.push(component);
            }
            Step::SkewClock(secs) => self.writers.state().skew_secs = secs,
            Step::BackUp => self.back_up().await,
            Step::Restore { is_online } => self.restore(is_online).await,
            Step::RestoreAs(name) => self.restore_as(name).await,
            Step::CopyOutbox => self.copy().await,
            Step::Truncate(component) => self.truncate(component).await,
            Step::Rotate => self.rotate().await,
            Step::LoseMetadata(loss) => self.lose_metadata(loss).await,
            Step::SlowDown => self.receiver.slow_down(),
            Step::Fail(sink, fault) => self.receiver.fail(sink, fault),
            Step::Recover => self.receiver.recover(),
            Step::Remove(sink, removal) => self.remove(sink, removal).await,
            Step::Narrow(sink) => self.narrow(sink).await,
            Step::Backdate(sink) => self.backdate(sink).await,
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
            Step::AwaitReceived(sink) => self.await_received(sink, &[]).await,
            Step::AwaitCaughtUp(sink) => self.await_caught_up(sink).await,
            Step::AwaitAbandoned => self.await_abandoned().await,
            Step::ReplayAbandoned => self.replay_abandoned().await,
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
            Step::AwaitProgress => self.await_progress().await,
        }
    }

    async fn audit(&mut self) {
        if let Database::Sql(store) = &self.database {
            // The order matters: an event is committed before it is received.
            let accepted = self.receiver.accepted();
            self.oracle.resolve(&accepted, &store.committed().await);
        }
        self.oracle.audit(&self.cli, &self.receiver).await;
        self.check_copies().await;
    }

    async fn await_progress(&mut self) {
        // Finds the messages that are lost, for which waiting is futile.
        self.audit().await;
        self.oracle.check_progress(&self.cli, &self.receiver).await;
    }

    /// Waits for the messages that a running instance selects, except those of the `dead` rows.
    async fn await_received(&mut self, sink: Name, dead: &[String]) {
        self.pause_writers().await;
        let stranded = || {
            let mut missing = self.oracle.missing(&self.receiver, |it| it.sink == sink);
            missing.retain(|Missing { event, key, .. }| {
                let is_sender = |Instance { config, .. }: &Instance| {
                    let registry = &self.oracle.registry;
                    registry.is_relayed_by(event.component, sink, config)
                        && config.selects(event, sink, &key.2)
                };
                !dead.contains(&event.id) && self.running.values().any(is_sender)
            });
            missing
        };
        holds_within(TIMEOUT, async || stranded().is_empty()).await;
        for Missing { key, details, .. } in stranded() {
            self.oracle
                .report(oracle::STRANDED, oracle::subject(&key), &details);
        }
    }

    async fn backdate(&mut self, sink: Name) {
        self.dead_before_absence = self.dead_rows(sink).await;
        self.database.backdate_registrations(sink).await;
    }

    async fn await_caught_up(&mut self, sink: Name) {
        let dead_before = self.dead_before_absence.clone();
        self.await_received(sink, &dead_before).await;

        for id in self.dead_rows(sink).await {
            if !dead_before.contains(&id) {
                let subject = format!("{sink} of row {id}");
                self.oracle
                    .report(oracle::GAVE_UP, subject, "its receiver has not failed");
            }
        }
    }

    async fn await_abandoned(&mut self) {
        let filter = format!("--state all --outbox {}", collection(RETAINED));
        let is_skipped = |row: &Value| {
            let mut skipped = entries(row, "skipped");
            !row["publishedAt"].is_null()
                && skipped.any(|entry| entry["sink"] == ABANDONED && entry["reason"] == "abandoned")
        };

        // The grace period starts over if the other instance fails to read the groups.
        eventually(TIMEOUT * 3, "a row is skipped as abandoned", async || {
            self.wait_for_writes(5).await;
            self.cli.rows(&filter).await.iter().any(is_skipped)
        })
        .await;
    }

    async fn replay_abandoned(&mut self) {
        let remedy = async || {
            let mut issues = self.cli.issues().await.into_iter();
            let issue = issues.find(|it| it["sink"] == ABANDONED && it["kind"] == "abandoned")?;
            let (_, command) = text(&issue, "remedy").split_once("`toa-outbox ")?;
            Some(command.split('`').next()?.to_owned())
        };
        let is_reported = holds_within(REACTION_TIMEOUT, async || remedy().await.is_some()).await;
        // The other instance may still be skipping a last batch, so it may take several runs.
        let is_cleared = holds_within(REACTION_TIMEOUT, async || match remedy().await {
            Some(command) => {
                self.cli.run(&command).await;
                false
            }
            None => true,
        });
        if !is_cleared.await {
            let details = "the suggested replay does not clear the issue";
            self.oracle
                .report(oracle::COMMAND_FAILED, ABANDONED.into(), details);
        }
        if !is_reported {
            let details = "the handler has returned after it was abandoned";
            self.oracle
                .report(oracle::UNREPORTED, ABANDONED.into(), details);
        }
    }

    fn note(&mut self, text: &str) {
        let elapsed = self.started.elapsed().as_secs_f64();
        self.history.push(format!("{elapsed:6.2}s {text}"));
    }

    fn spawn(&mut self, name: Name) {
        let launch = Launch {
            config: self.configs[name].clone(),
            store: self.database.instance_url(name, self.denied.contains(name)),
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

    /// Ends all running instances at once, and returns their names.
    async fn end_all(&mut self, signal: Signal) -> Vec<Name> {
        let (names, instances): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.running).into_iter().unzip();
        join_all(instances.into_iter().map(|it| it.end(signal))).await;
        names.iter().for_each(|name| self.end_lifetime(name));
        names
    }

    /// Starts instances at once, whose configurations must have been registered before.
    async fn start_all(&mut self, names: Vec<Name>) {
        names.into_iter().for_each(|name| self.spawn(name));
        for instance in self.running.values_mut() {
            instance.wait_ready().await;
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

    /// Waits until no transaction is open. The next step resumes the writers.
    async fn pause_writers(&self) {
        self.writers.state().budget = 0;
        eventually(TIMEOUT, "the open transactions end", async || {
            self.writers.state().log.iter().all(|it| it.is_finished)
        })
        .await;
    }

    /// Fails a sidecar's queries until it reports that it is not ready.
    async fn deny_database(&mut self, name: Name) {
        self.database.deny(name).await;
        let instance = &self.running[name];
        if !holds_within(REACTION_TIMEOUT, async || !instance.is_ready().await).await {
            let details = "/readyz kept responding with 200 while its queries failed";
            self.oracle
                .report(oracle::FALSE_READY, name.into(), details);
        }
        self.database.allow().await;
        self.running.get_mut(name).unwrap().wait_ready().await;
    }

    async fn kill_database(&mut self) {
        if self.database.has_single_relay() {
            let names = self.end_all(Signal::KILL).await;
            assert!(!names.is_empty(), "there is no process to kill");
            self.start_all(names).await;
        } else {
            let Database::Sql(store) = &self.database else {
                panic!("only SQL schedules kill the database");
            };
            store.kill_and_restart(&self.writers).await;
            for instance in self.running.values_mut() {
                instance.wait_ready().await;
            }
        }
    }

    async fn remove(&mut self, sink: Name, removal: Removal) {
        let scope = match removal {
            Removal::Sink => String::new(),
            Removal::Component(component) => format!(" --outbox {}", collection(component)),
        };
        // The command refuses until the lease of a killed instance has expired.
        let args = format!("sinks remove {sink} --yes{scope}");
        self.run_until_accepted(args, &["served"]).await;
        self.oracle.registry.remove(sink, removal);
    }

    async fn narrow(&mut self, sink: Name) {
        // The command refuses until the new instances have reported, and the lease of a killed one
        // has expired.
        let refusals = ["no instance runs it", "is not ready", "finish the rollout"];
        self.run_until_accepted(format!("sinks narrow {sink} --yes"), &refusals)
            .await;

        // All of them are running, unless relays take turns.
        let instances: Vec<_> = self
            .configs
            .values()
            .filter(|config| config.sinks.contains_key(sink))
            .collect();
        self.oracle.registry.narrow(sink, &instances);
    }

    /// Runs a command, again while its error contains one of `refusals`.
    async fn run_until_accepted(&mut self, args: String, refusals: &[&str]) {
        let mut result = Ok(Vec::new());
        holds_within(REACTION_TIMEOUT, async || {
            result = self.cli.try_run(&args).await;
            !matches!(&result, Err(error) if refusals.iter().any(|it| error.contains(it)))
        })
        .await;

        if let Err(error) = result {
            self.oracle.report(oracle::COMMAND_FAILED, args, &error);
        }
    }

    /// Deletes a stopped sink's registration, and waits until a running instance has restored it.
    async fn delete_registration(&mut self, sink: Name, frozen: Option<Name>) {
        let before = self.registrations().await;
        if let Some(name) = frozen {
            self.running[name].signal(Signal::STOP);
        }
        self.database.delete_registrations(sink).await;
        self.wait_for_writes(15).await;
        if let Some(name) = frozen {
            self.running[name].signal(Signal::CONT);
        }
        self.expect_restored(&before).await;
    }

    /// Returns the sinks of each outbox that `status` lists.
    async fn registrations(&self) -> BTreeSet<String> {
        let lines = self.cli.sinks().await;
        let describe = |line| format!("{} of {}", text(line, "sink"), text(line, "outbox"));
        lines.iter().map(describe).collect()
    }

    async fn expect_restored(&mut self, before: &BTreeSet<String>) {
        let mut lost = BTreeSet::new();
        holds_within(REACTION_TIMEOUT, async || {
            lost = before - &self.registrations().await;
            lost.is_empty()
        })
        .await;
        for subject in lost {
            let details = "`status` listed it before the deletion";
            self.oracle.report(oracle::NOT_RESTORED, subject, details);
        }
    }

    async fn replay(&self) {
        for state in ["dead", "retrying"] {
            let args = format!("replay --state {state} --limit 0 --approval TEST-1");
            self.cli.run(&args).await;
        }
    }

    async fn dead_rows(&self, sink: Name) -> Vec<String> {
        let rows = self.cli.rows(&format!("--state dead --sink {sink}")).await;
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

impl Drop for Run {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        self.dir.disable_cleanup(true);
        let mut report = format!("steps of {}:\n{}\n", self.title, self.history.join("\n"));
        for path in &self.logs {
            let log = fs::read_to_string(path).unwrap_or_default();
            let is_relevant = |line: &&str| {
                // The schedule causes these warnings, which would crowd out the rest.
                let expected = ["HTTP 400", "HTTP 50", "no [[component]]"];
                let is_expected = expected.iter().any(|it| line.contains(it));
                !is_expected && (!line.contains(" INFO ") || line.contains("skipped"))
            };
            for line in log.lines().filter(is_relevant).take(LOG_LINES) {
                report += &format!("{}: {line:.300}\n", path.file_name().unwrap().display());
            }
        }
        let dir = self.dir.path().display();
        println!("{report}the full logs and configurations are in {dir}");
    }
}
