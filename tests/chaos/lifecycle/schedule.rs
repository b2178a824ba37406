//! The steps of a schedule, and the generator of random schedules.

use std::collections::{BTreeMap, BTreeSet};

use rand::{
    Rng, SeedableRng,
    rngs::StdRng,
    seq::{IteratorRandom, SliceRandom},
};
use test_support::sql::Engine;

use crate::lifecycle::{
    config::{
        ABANDONED, Config, HANDLER, LARGE, NARROWED, Name, ORDERED, RETAINED, STARTS_NOW,
        UNQUALIFIED,
    },
    database::Loss,
    receiver::Fault,
    registry::Removal,
};

/// Steps run one after another, while the writers keep writing.
#[derive(Debug)]
pub enum Step {
    /// Stops an instance if it is running, and starts it with a new configuration.
    Deploy(Name, Config),
    /// Starts an instance with its latest configuration, unless it is running.
    Start(Name),
    Stop(Name),
    Kill(Name),
    /// Starts and kills an instance after each of these times in milliseconds, then starts it.
    CrashLoop(Name, [u64; 3]),
    /// Sends SIGSTOP.
    Freeze(Name),
    Thaw(Name),
    /// Fails a sidecar's queries until it is not ready.
    DenyDatabase(Name),
    /// Sends SIGKILL to a SQL server and restarts it. On SQLite, does so to every running instance.
    KillDatabase,
    /// Creates a component's outbox if it is missing, and lets the external writer use it.
    CreateOutbox(Name),
    /// Sets the offset of the writers' clock, in seconds.
    SkewClock(i64),
    BackUp,
    /// Restores the backup in place, either under the running instances or between killing and
    /// restarting them. No step since [`Self::BackUp`] may have changed the registry or discarded.
    Restore {
        is_online: bool,
    },
    /// Stops all instances, and moves them and the writers to a restored database of this name.
    RestoreAs(&'static str),
    /// Copies the outbox of [`UNQUALIFIED`], whose rows must be getting finished.
    CopyOutbox,
    Truncate(Name),
    /// Renames the outbox of [`UNQUALIFIED`], and creates a new one. Once `status` has reported the
    /// rows that were left behind, moves them to the new outbox.
    Rotate,
    /// Deletes all metadata. The running relays must have loaded the registry.
    LoseMetadata(Loss),
    /// Delays the responses to all sinks.
    SlowDown,
    Fail(Name, Fault),
    /// Ends all receiver faults.
    Recover,
    /// Runs `sinks remove`. No instance may serve the sink.
    Remove(Name, Removal),
    /// Runs `sinks narrow`. All instances of the sink must select the same events.
    Narrow(Name),
    /// Moves all times in a stopped sink's registration 30 days into the past.
    Backdate(Name),
    /// Deletes a stopped sink's registration, optionally while an instance is frozen. A running
    /// instance must have loaded it.
    DeleteRegistration {
        sink: Name,
        frozen: Option<Name>,
    },
    /// Replays all dead letters and clears all backoffs.
    Replay,
    /// Discards half of a sink's dead letters.
    Discard(Name),
    /// Waits until this many more events are committed.
    Write(usize),
    AwaitDead(Name),
    /// Waits until a sink has received what its running instances select, with no operator step.
    AwaitReceived(Name),
    /// Like [`Self::AwaitReceived`], but the sink may keep the dead letters that it had at
    /// [`Self::Backdate`]. It may have no others.
    AwaitCaughtUp(Name),
    /// Waits until a row is skipped for [`ABANDONED`], which must be stopped.
    AwaitAbandoned,
    /// Runs the replay that `status` suggests for the rows that were skipped for [`ABANDONED`].
    ReplayAbandoned,
    /// Waits until a new transaction commits after a relay has processed a row with a higher id.
    AwaitOvertaken,
    /// Runs the oracle.
    Audit,
    /// Runs the oracle, and waits until the healthy sinks have received their backlog.
    AwaitProgress,
}

/// The instances: two discovering sidecars, two that declare components, and two services.
const FIRST: Name = "first";
const SECOND: Name = "second";
const DECLARED: Name = "declared";
const REPLICA: Name = "replica";
const SERVICE: Name = "service";
const SINKLESS: Name = "sinkless";

/// Two services that run only while [`ABANDONED`] is registered. Only the first has it.
const WORKER: Name = "worker";
const WRITER: Name = "writer";

/// A discovering sink that is also declared at some point.
const SHARED: Name = "shared";
/// A sink that only discovers.
const PARTNER: Name = "partner";
/// A sink that is only declared.
const BILLING: Name = "billing";

/// The patterns within a set do not overlap, which handlers require.
const PATTERNS: [&[Name]; 4] = [
    &["*"],
    &["*.created"],
    &["*.created", "*.placed"],
    &["*.updated", "*.placed"],
];

/// Writing this many events takes longer than the retention.
pub const ABSENCE_WRITES: usize = 100;

/// Appends the steps of one operation, or returns `None` if it does not apply at this point.
type Action = fn(&mut Generator) -> Option<()>;

/// These may register a new discovering sink.
const REGISTERING: [Action; 5] = [
    |it| it.add_sink(STARTS_NOW),
    |it| it.add_sink(ORDERED),
    Generator::change_patterns,
    Generator::narrow_with_backlog,
    Generator::remove_pattern,
];

const OTHERS: [Action; 24] = [
    |it| it.interrupt(Step::Stop),
    |it| it.interrupt(Step::Kill),
    Generator::crash_loop,
    Generator::freeze,
    Generator::deny_database,
    Generator::change_labels,
    Generator::add_component,
    Generator::declare_shared,
    Generator::roll_back,
    Generator::remove_sink,
    Generator::remove_label,
    Generator::remove_component,
    Generator::create_outbox,
    Generator::create_unattended_outbox,
    Generator::delete_registration,
    Generator::restore_in_place,
    Generator::restore_elsewhere,
    Generator::truncate,
    Generator::rotate,
    Generator::abandon_and_return,
    Generator::lose_metadata,
    |it| it.fail(Fault::Outage),
    |it| it.fail(Fault::Errors),
    |it| it.fail(Fault::Rejects),
];

/// Returns a schedule that performs every action once in random order, up to `max_actions`.
///
/// It always copies an outbox, and has a sink return after a long absence. With a SQL `engine`, it
/// also kills the database. On SQLite, the relays take turns.
pub fn random(seed: u64, max_actions: usize, engine: Option<Engine>) -> Vec<Step> {
    let mut generator = Generator {
        rng: StdRng::seed_from_u64(seed),
        engine,
        steps: Vec::new(),
        versions: BTreeMap::new(),
        running: BTreeSet::new(),
        removed: BTreeSet::new(),
        unused: vec!["mugs", "jugs"],
    };
    let registering = REGISTERING.map(|action| (action, true)).into_iter();
    let mut actions = Vec::from_iter(registering.chain(OTHERS.map(|action| (action, false))));
    actions.shuffle(&mut generator.rng);
    actions.truncate(max_actions);
    // A service without sinks makes each new discovering sink take 10 s to become active, so at
    // most one of those follows it, and none in a short schedule.
    let last = actions.iter().rposition(|&(_, registers)| registers);
    let is_before = max_actions > actions.len() && generator.rng.random_ratio(1, 3);
    let index = last.map_or(0, |last| last + usize::from(!is_before));
    actions.insert(index, (Generator::start_sinkless, false));
    let index = generator.rng.random_range(0..=actions.len());
    actions.insert(index, (Generator::return_after_absence, false));
    if engine.is_some() {
        let index = generator.rng.random_range(0..actions.len());
        actions.insert(index, (Generator::kill_database, false));
    }

    generator.set_up();
    for (index, (action, _)) in actions.into_iter().enumerate() {
        action(&mut generator);
        generator.steps.push(Step::Write(8));
        if index % 3 == 2 {
            generator.steps.push(Step::Audit);
        }
        generator.vary();
    }
    generator.steps
}

/// Returns the steps in which a handler is abandoned while a service keeps writing, and returns.
///
/// The audits come after the replay, because the skipped rows are finished until then.
pub fn abandon_and_return(engine: Option<Engine>) -> Vec<Step> {
    // On SQL, only a service with a sink runs a relay, which abandons handlers.
    let other_sink = engine.map(|_| "witness");
    let writer = Config::service(RETAINED);
    let writer = other_sink
        .iter()
        .fold(writer, |it, sink| it.sink(sink, &["*"]));
    let mut steps = vec![
        Step::Deploy(WORKER, Config::service(RETAINED).sink(ABANDONED, &["*"])),
        Step::Deploy(WRITER, writer),
        Step::Write(10),
        Step::Stop(WORKER),
        Step::AwaitAbandoned,
        Step::Start(WORKER),
        Step::Write(10),
        Step::ReplayAbandoned,
        // What was outstanding when the handler was abandoned has become dead letters.
        Step::Replay,
        Step::AwaitReceived(ABANDONED),
        Step::Audit,
        Step::Stop(WRITER),
        Step::Stop(WORKER),
        Step::Remove(ABANDONED, Removal::Sink),
    ];
    steps.extend(other_sink.map(|sink| Step::Remove(sink, Removal::Sink)));
    steps
}

struct Generator {
    rng: StdRng,
    engine: Option<Engine>,
    steps: Vec<Step>,
    /// The configurations of each instance, oldest first.
    versions: BTreeMap<Name, Vec<Config>>,
    running: BTreeSet<Name>,
    /// The sinks that `sinks remove` or `sinks narrow` was run for.
    removed: BTreeSet<Name>,
    /// The components whose outbox has yet to be created.
    unused: Vec<Name>,
}

impl Generator {
    fn is_sqlite(&self) -> bool {
        self.engine == Some(Engine::Sqlite)
    }

    fn choose<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        items.into_iter().choose(&mut self.rng)
    }

    fn config(&self, name: Name) -> Config {
        self.versions[name].last().unwrap().clone()
    }

    /// Returns the instances whose latest configuration satisfies `filter`.
    fn instances(&self, filter: impl Fn(&Config) -> bool) -> Vec<Name> {
        let names = self.versions.keys().copied();
        names.filter(|name| filter(&self.config(name))).collect()
    }

    fn sinks(&self) -> BTreeSet<Name> {
        let configs = self.versions.keys().map(|name| self.config(name));
        configs.flat_map(|it| it.sinks.into_keys()).collect()
    }

    /// Returns a random instance that satisfies `filter`, and starts it if necessary.
    fn any_instance(&mut self, filter: impl Fn(&Config) -> bool) -> Option<Name> {
        let name = self.choose(self.instances(filter))?;
        self.start(name);
        Some(name)
    }

    /// Marks an instance as running, and returns `true` if it was not. On SQLite, first ends the
    /// previous relay. The service without sinks is only a writer there.
    fn admit(&mut self, name: Name) -> bool {
        if self.is_sqlite() && name != SINKLESS {
            for other in &self.running - &[name, SINKLESS].into() {
                self.end(other);
            }
        }
        self.running.insert(name)
    }

    /// Stops or kills an instance if it is running.
    fn end(&mut self, name: Name) {
        if self.running.remove(name) {
            let is_killed = self.rng.random_ratio(1, 5);
            let step = if is_killed { Step::Kill } else { Step::Stop };
            self.steps.push(step(name));
        }
    }

    fn start(&mut self, name: Name) {
        if self.admit(name) {
            self.steps.push(Step::Start(name));
        }
    }

    fn deploy(&mut self, name: Name, config: Config) {
        self.versions.entry(name).or_default().push(config.clone());
        self.admit(name);
        self.steps.push(Step::Deploy(name, config));
    }

    /// Stops or kills every instance of a sink, and returns them.
    fn stop_sink(&mut self, sink: Name) -> Vec<Name> {
        let names = self.instances(|config| config.sinks.contains_key(sink));
        for &name in &names {
            self.end(name);
        }
        names
    }

    fn set_up(&mut self) {
        self.steps.push(Step::CreateOutbox("pots"));
        self.deploy(FIRST, Config::discovering().sink(SHARED, &["*"]));
        if self.engine.is_some() && !self.is_sqlite() {
            self.steps.push(Step::AwaitOvertaken);
        }
        // Later on, an orphaned route can keep all rows unfinished.
        self.steps
            .extend([Step::CreateOutbox(UNQUALIFIED), Step::CopyOutbox]);
        let patterns = [
            "tea.pots.*",
            "tea.cups.created",
            "tea.cups.placed",
            "tea.jugs.*",
        ];
        self.deploy(SECOND, Config::discovering().sink(PARTNER, &patterns));
        let mut declared = Config::declaring("pots").sink(BILLING, &["*"]);
        declared.labels.insert(LARGE);
        self.deploy(DECLARED, declared.clone());
        self.deploy(REPLICA, declared);
        self.steps.extend([Step::Write(10), Step::Audit]);
        // The service either has its own outbox, or takes over one that sidecars already relay.
        let component = self.choose(["bills", "cups"]).unwrap();
        let mut service = Config::service(component).sink(HANDLER, &["*"]);
        service.skew_secs = self.choose([0, -30, 2]).unwrap();
        self.deploy(SERVICE, service);
    }

    /// Sometimes replays, skews the clock or starts a stopped instance.
    fn vary(&mut self) {
        if self.rng.random_ratio(1, 10) {
            self.steps.push(Step::Replay);
        }
        if self.rng.random_ratio(1, 3) {
            let secs = self.choose([-3600, -30, 0, 30, 3600]);
            self.steps.extend(secs.map(Step::SkewClock));
        }
        let mut stopped = self.instances(|_| true);
        stopped.retain(|name| !self.running.contains(name));
        if let Some(name) = self.choose(stopped)
            && self.rng.random_ratio(1, 3)
        {
            self.start(name);
        }
    }

    fn start_sinkless(&mut self) -> Option<()> {
        self.deploy(SINKLESS, Config::service("notes"));
        Some(())
    }

    fn interrupt(&mut self, step: fn(Name) -> Step) -> Option<()> {
        let name = self.choose(self.running.clone())?;
        self.running.remove(name);
        self.steps.push(step(name));
        Some(())
    }

    fn crash_loop(&mut self) -> Option<()> {
        let name = self.choose(self.instances(|_| true))?;
        let lifetimes_ms = [200, 500, 1000].map(|max| self.rng.random_range(20..max));
        self.admit(name);
        self.steps.push(Step::CrashLoop(name, lifetimes_ms));
        Some(())
    }

    /// Freezes an instance for longer than its lease.
    fn freeze(&mut self) -> Option<()> {
        // A process that is frozen in a transaction would block all of SQLite's writers.
        if self.is_sqlite() {
            return None;
        }
        let name = self.any_instance(|_| true)?;
        let steps = [Step::Freeze(name), Step::Write(65), Step::Thaw(name)];
        self.steps.extend(steps);
        Some(())
    }

    /// Makes sure that an instance with a sink is running. The first sidecar always has one.
    fn start_relay(&mut self) {
        self.any_instance(|config| !config.sinks.is_empty())
            .unwrap();
    }

    fn kill_database(&mut self) -> Option<()> {
        self.start_relay();
        self.steps.extend([Step::Write(5), Step::KillDatabase]);
        Some(())
    }

    fn deny_database(&mut self) -> Option<()> {
        // SQLite has no connection to break.
        if self.is_sqlite() {
            return None;
        }
        let name = self.any_instance(|config| !config.is_service)?;
        self.steps.push(Step::DenyDatabase(name));
        Some(())
    }

    fn add_sink(&mut self, sink: Name) -> Option<()> {
        let name = self.choose([FIRST, SECOND, DECLARED, SERVICE])?;
        let patterns = self.choose([PATTERNS[0], PATTERNS[2]])?;
        self.deploy(name, self.config(name).sink(sink, patterns));
        Some(())
    }

    fn change_patterns(&mut self) -> Option<()> {
        let name = self.choose(self.instances(|config| !config.sinks.is_empty()))?;
        let config = self.config(name);
        let (sink, old) = self.choose(config.sinks.clone())?;
        let patterns = self.choose(PATTERNS.into_iter().filter(|new| *new != old))?;
        self.deploy(name, config.sink(sink, patterns));
        Some(())
    }

    /// Changes the `events` of a failing sink to patterns that still select a part of its backlog.
    fn narrow_with_backlog(&mut self) -> Option<()> {
        let (name, sink) = (self.choose([FIRST, DECLARED])?, self.choose(NARROWED)?);
        self.deploy(name, self.config(name).sink(sink, &["*"]));
        self.steps
            .extend([Step::Fail(sink, Fault::Outage), Step::Write(30)]);
        let patterns = self.choose([PATTERNS[2], PATTERNS[3]])?;
        self.deploy(name, self.config(name).sink(sink, patterns));
        self.steps
            .extend([Step::Write(8), Step::Recover, Step::AwaitReceived(sink)]);
        Some(())
    }

    /// Adds or drops a label, and changes the condition of the custom one.
    fn change_labels(&mut self) -> Option<()> {
        let name = self.choose([DECLARED, REPLICA, SERVICE])?;
        let (mut config, label) = (self.config(name), self.choose(["sync", "updated"])?);
        if !config.labels.remove(label) {
            config.labels.insert(label);
        }
        config.labels.insert(LARGE);
        config.large_from = self.choose([3, 7])?;
        self.deploy(name, config);
        Some(())
    }

    fn add_component(&mut self) -> Option<()> {
        let name = self.choose([DECLARED, REPLICA])?;
        let mut config = self.config(name);
        let components = ["pots", "cups", "jugs"].into_iter();
        let component = self.choose(components.filter(|it| !config.components.contains(it)))?;
        config.components.insert(component);
        self.steps.push(Step::Audit);
        self.deploy(name, config);
        Some(())
    }

    /// Declares a sink under the name of a discovering one.
    fn declare_shared(&mut self) -> Option<()> {
        let name = self.choose([DECLARED, SERVICE])?;
        let patterns = self.choose(PATTERNS)?;
        self.steps.push(Step::Audit);
        self.deploy(name, self.config(name).sink(SHARED, patterns));
        Some(())
    }

    /// Deploys an instance's previous configuration, after a change if it has none.
    fn roll_back(&mut self) -> Option<()> {
        if self.versions.values().all(|versions| versions.len() < 2) {
            self.change_labels()?;
            self.steps.push(Step::Write(10));
        }
        let changed = self.versions.iter().filter(|(_, it)| it.len() >= 2);
        let previous = changed.map(|(&name, it)| (name, it[it.len() - 2].clone()));
        let (name, config) = self.choose(previous.collect::<Vec<_>>())?;
        self.steps.push(Step::Audit);
        self.deploy(name, config);
        Some(())
    }

    /// Stops a sink, lets a backlog build up, removes it or a part of it, and deploys its instances
    /// as changed by `edit`.
    fn remove(&mut self, sink: Name, removal: Removal, edit: impl Fn(&mut Config)) {
        let names = self.stop_sink(sink);
        let steps = [Step::Write(8), Step::Audit, Step::Remove(sink, removal)];
        self.steps.extend(steps);
        self.removed.insert(sink);
        for name in names {
            let mut config = self.config(name);
            edit(&mut config);
            // A sidecar does not start without a sink.
            if config.sinks.is_empty() {
                config = config.sink(format!("{name}-spare").leak(), &["*"]);
            }
            self.deploy(name, config);
        }
    }

    /// Stops a sink, lets a backlog build up, deploys its instances as changed by `edit`, and drops
    /// what they no longer select. `edit` must make them agree.
    fn narrow(&mut self, sink: Name, edit: impl Fn(&mut Config)) {
        let names = self.stop_sink(sink);
        self.steps.push(Step::Write(8));

        for name in names {
            let mut config = self.config(name);
            edit(&mut config);
            self.deploy(name, config);
        }

        self.steps
            .extend([Step::Write(8), Step::Audit, Step::Narrow(sink)]);
        self.removed.insert(sink);
    }

    fn remove_sink(&mut self) -> Option<()> {
        // The other removals need these two.
        let sinks = self.sinks().into_iter();
        let sink = self.choose(sinks.filter(|sink| ![PARTNER, BILLING].contains(sink)))?;
        self.remove(sink, Removal::Sink, |config| {
            config.sinks.remove(sink);
        });
        Some(())
    }

    fn remove_label(&mut self) -> Option<()> {
        let mut narrower = self.config(DECLARED);
        let routes = narrower.routes("pots", BILLING);
        let labels = ["created", "updated", LARGE].into_iter();
        let label =
            self.choose(labels.filter(|it| routes.iter().any(|route| route.label == *it)))?;
        narrower.labels.remove(label);

        // Earlier actions may have changed only one of the instances.
        self.narrow(BILLING, |config| {
            config.labels.clone_from(&narrower.labels);
            config.large_from = narrower.large_from;
            config
                .sinks
                .insert(BILLING, narrower.sinks[BILLING].clone());
        });
        Some(())
    }

    fn remove_pattern(&mut self) -> Option<()> {
        let pattern = self.choose(self.config(SECOND).sinks[PARTNER].clone())?;
        self.narrow(PARTNER, |config| {
            let patterns = config.sinks.get_mut(PARTNER).unwrap();
            patterns.retain(|other| *other != pattern);
            if patterns.is_empty() {
                patterns.push("*.paid");
            }
        });
        Some(())
    }

    /// Removes one sink's declaration of a component, and the component from its sidecars.
    fn remove_component(&mut self) -> Option<()> {
        let config = self.config(DECLARED);
        let component = self.choose(config.components)?;
        let sink = self.choose(config.sinks.into_keys())?;
        self.remove(sink, Removal::Component(component), |config| {
            if !config.is_service && config.components.remove(component) {
                // Without any component, the sidecar would discover.
                let other = if component == "pots" { "cups" } else { "pots" };
                config.components.insert(other);
            }
        });
        Some(())
    }

    fn create_outbox(&mut self) -> Option<()> {
        self.steps.push(Step::CreateOutbox(self.unused.pop()?));
        Some(())
    }

    /// Creates an outbox while one discovering sidecar is stopped and the other is running.
    fn create_unattended_outbox(&mut self) -> Option<()> {
        let (stopped, running) = self.choose([(FIRST, SECOND), (SECOND, FIRST)])?;
        self.start(running);
        self.running.remove(stopped);
        self.steps.push(Step::Stop(stopped));
        self.create_outbox()?;
        self.steps.push(Step::Write(25));
        Some(())
    }

    fn delete_registration(&mut self) -> Option<()> {
        // Deleting a tombstone would undo a removal.
        let sinks = self.sinks().into_iter();
        let sinks = Vec::from_iter(sinks.filter(|sink| !self.removed.contains(sink)));
        let sink = self.choose(sinks)?;
        let witnesses = self.instances(|it| !it.is_service && !it.sinks.contains_key(sink));
        let witness = self.choose(witnesses)?;
        self.stop_sink(sink);
        // A restart proves that the witness has loaded the registration.
        self.admit(witness);
        let frozen = (!self.is_sqlite() && self.rng.random_bool(0.5)).then_some(witness);
        self.steps.extend([
            Step::Stop(witness),
            Step::Start(witness),
            // Takes several intervals, within which the other instances load it too.
            Step::Write(50),
            Step::DeleteRegistration { sink, frozen },
        ]);
        Some(())
    }

    /// Takes rows away while some are in flight, and lets new rows take their ids.
    fn erase(&mut self, step: Step) {
        let before = [Step::Audit, Step::SlowDown, Step::Write(8)];
        let after = [Step::Write(15), Step::Recover, Step::AwaitProgress];
        self.steps
            .extend(before.into_iter().chain([step]).chain(after));
    }

    fn restore_in_place(&mut self) -> Option<()> {
        self.start_relay();
        // MySQL's tables are restored one by one, so a relay would see them contradict each other.
        let is_mysql = matches!(self.engine, Some(Engine::MySql | Engine::MariaDb));
        let is_online = self.rng.random_ratio(2, 3) && !is_mysql;
        self.steps.extend([Step::BackUp, Step::Write(8)]);
        self.erase(Step::Restore { is_online });
        Some(())
    }

    fn restore_elsewhere(&mut self) -> Option<()> {
        self.any_instance(Config::is_discovering).unwrap();
        let restore = Step::RestoreAs("tea_restored");
        self.steps
            .extend([restore, Step::Write(15), Step::AwaitProgress]);
        Some(())
    }

    fn truncate(&mut self) -> Option<()> {
        self.start_relay();
        let component = self.choose(["pots", UNQUALIFIED])?;
        self.erase(Step::Truncate(component));
        Some(())
    }

    fn rotate(&mut self) -> Option<()> {
        if !matches!(self.engine, None | Some(Engine::Postgres)) {
            return None;
        }
        self.start_relay();
        self.erase(Step::Rotate);
        Some(())
    }

    fn abandon_and_return(&mut self) -> Option<()> {
        // A handler is abandoned only while another relay runs.
        if !self.is_sqlite() {
            self.steps.extend(abandon_and_return(self.engine));
        }
        Some(())
    }

    /// Stops a sink other than a handler for what seems like 30 days, while another relay runs.
    fn return_after_absence(&mut self) -> Option<()> {
        let is_witness = |config: &Config, sink: Name| {
            config.is_discovering() && !config.sinks.contains_key(sink)
        };
        let mut sinks = self.sinks();
        sinks.remove(HANDLER);
        sinks.retain(|sink| !self.instances(|it| is_witness(it, sink)).is_empty());
        let sink = self
            .choose(sinks)
            .expect("no sidecar discovers for billing");

        let names = self.stop_sink(sink);
        self.any_instance(|config| is_witness(config, sink));
        self.steps.extend([
            Step::Backdate(sink),
            Step::Write(ABSENCE_WRITES),
            Step::Audit,
        ]);

        for name in names {
            self.start(name);
            self.steps.push(Step::AwaitCaughtUp(sink));
        }
        Some(())
    }

    fn lose_metadata(&mut self) -> Option<()> {
        self.start_relay();
        let loss = Step::LoseMetadata(self.choose([Loss::Emptied, Loss::Dropped])?);
        // The writes take several intervals, within which every instance loads the registry.
        self.steps
            .extend([Step::Write(50), loss, Step::AwaitProgress]);
        Some(())
    }

    /// Fails a running sink's receiver for a while, then lets an operator handle the dead letters.
    fn fail(&mut self, fault: Fault) -> Option<()> {
        // A handler cannot reject a message.
        let can_fail = |sink: &Name| *sink != HANDLER || !matches!(fault, Fault::Rejects);
        let name = self.any_instance(|config| config.sinks.keys().any(can_fail))?;
        let sink = self.choose(self.config(name).sinks.into_keys().filter(can_fail))?;
        let steps = [Step::Fail(sink, fault), Step::Write(30), Step::Recover];
        self.steps.extend(steps);
        match fault {
            Fault::Outage => {}
            Fault::Errors => self.steps.push(Step::Replay),
            Fault::Rejects => self.steps.extend([Step::Discard(sink), Step::Audit]),
        }
        Some(())
    }
}
