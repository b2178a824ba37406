//! The relay: delivers outbox rows to sinks and records the outcomes.
//!
//! ```text
//!  commit hook ─────┐
//!  change listener ─┼─► dispatcher ─► worker ─┬─► driver ─► sink
//!  pump ────────────┘       │           ▲     │
//!                           └► sequencer┘     │
//!  ordered stream ────────────────────────────┘      outcomes ─► completer ─► row updates
//! ```
//!
//! Each outbox has its own [state](OutboxState), [dispatchers](Dispatcher) and [completer]. Each
//! sink has one [worker](crate::pipeline::worker) and one [driver](crate::pipeline::driver) per
//! process.
//!
//! Only [in-flight rows](crate::pipeline::in_flight) and unwritten outcomes live in memory, so a
//! crash needs no cleanup. Once the crashed instance's [lease](toa_outbox_core::lease) expires,
//! another instance takes over its lanes and repeats the unrecorded attempts as their rows become
//! due.
//!
//! Shutdown stops the sources, drains the workers and flushes the completers. Only then does it
//! release the lanes, so no other instance sends a row that is still in flight here.
//!
//! The *commit hook* exists only in an embedded relay, whose service hands it each new row. Each
//! sink's group divides the lanes among its members, and rebalances them when one joins or leaves.
//! A sink with a cursor gets its rows from an ordered stream of its own.
//!
//! See the [glossary](toa_outbox_core::glossary) for *registry*, *route*, *group*, *cursor* and
//! *operation*.

pub mod attach;
mod outbox;
mod polls;
pub mod standalone;
mod supervisor;
pub(crate) mod tenant;

use std::{
    sync::{
        Arc, Mutex, Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared, join_all},
};
use toa_outbox_core::{
    error::{Error, Result},
    lease::{Leases, Membership, Ownership},
    model::{issue::Issue, sink::IssueScope},
    operations::{Operation, Operations},
    settings::Settings,
    store::{DatabaseRef, NewRows, RelayGuard, RelayRole, StoreRef},
    telemetry::metrics,
    util::lock::lock,
};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    health::instance::Instance,
    pipeline::{
        completer::{self, Completer, Rejections},
        completion::Completion,
        dispatcher::Dispatcher,
        in_flight::InFlight,
        outbox_state::OutboxState,
        outboxes::Outboxes,
        pump_timer::{PollRange, PollTrigger},
        stats::{StatsCollector, StatsWriter},
        worker::{SinkHandle, Worker, Workers, names_of},
    },
    registry::{Registry, cache::RegistryCache},
    source::{
        canary::CanarySource,
        commit_order::CommitOrderDelivery,
        key_order::KeyOrderDelivery,
        listener::ChangeListener,
        pump::{self, Pump, ReadSize},
    },
    upkeep::{
        abandonment::HandlerMonitor,
        gauges::Gauges,
        handover::Handover,
        idle,
        maintainer::{self, RegistryMaintainer},
        rebalance::Rebalance,
        renamed, repair,
        reporter::Reporter,
        retention, sharding,
        waiting::Prober,
        watchdog,
    },
};
use attach::{Attacher, PlannedOutbox};
use polls::Polls;
use supervisor::{Extent, Supervisor, Task};

pub use crate::upkeep::gauges::GaugeScope;
pub use outbox::AttachedOutbox;
pub use supervisor::ShutdownReport;

/// Upper bound on the time a completion waits to be batched with others.
const MAX_LINGER: Duration = Duration::from_millis(500);

/// Replaces [`MAX_LINGER`] for a tenant with few events, which would otherwise need an update for
/// each.
const MAX_SPARSE_LINGER: Duration = Duration::from_millis(2500);

/// The longest wait for lanes, before a poll on demand or a shutdown. Longer than the default
/// lease.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Rows remembered for deduplication, as a multiple of `max_in_flight`.
const DEDUP_FACTOR: usize = 10;

/// Stands in for `max_in_flight` when sizing the deduplication memory, if that is not set.
const ASSUMED_IN_FLIGHT: u32 = 1000;

/// Handle to the relay's tasks. Dropping it starts a graceful shutdown in the background.
pub struct Relay {
    settings: Settings,
    database: DatabaseRef,
    leases: Leases,
    outboxes: Outboxes,
    registry: Arc<RegistryCache>,
    operations: Operations,
    /// Notified when the change stream of a discovering relay sees a row in an unknown outbox.
    new_outbox: Arc<Notify>,
    role: RelayRole,
    gauge_scope: GaugeScope,
    /// The issues that only the rows show, which the gauges keep up to date.
    row_issues: Arc<Mutex<Vec<Issue>>>,
    first_attach: Once,
    stats: StatsCollector,
    tasks: mpsc::UnboundedSender<Task>,
    flush_rx: watch::Receiver<bool>,
    /// Cancelled when a shutdown begins, which may be before `stop`.
    closing: CancellationToken,
    stop: CancellationToken,
    /// Cancelled once all delivery tasks have ended.
    drained: CancellationToken,
    /// Cancelled when a task panics or the runtime drops it, which also ends the relay.
    crashed: CancellationToken,
    crash_log: Once,
    /// Whether [`observe`](Self::observe) has seen every lease held.
    has_leased: AtomicBool,
    _stop_guard: DropGuard,
    finished: Shared<BoxFuture<'static, ShutdownReport>>,
}

impl Relay {
    /// Starts the relay, once `attacher` has registered its sinks. It delivers nothing until an
    /// outbox is [attached](Self::attach).
    ///
    /// `guard` excludes other relays if the database supports only one, and is held until the relay
    /// has finished.
    pub fn start(
        attacher: &Attacher,
        membership: Membership,
        workers: Workers,
        guard: RelayGuard,
        gauge_scope: GaugeScope,
    ) -> Self {
        metrics::describe();

        // Apply the stored pauses now, because delivery can start before the first periodic refresh
        // of the registry, and a paused sink must not send.
        maintainer::update_drivers(&workers.workers, &attacher.cache.snapshot());

        // The supervisor ends the tasks in phases: `stop` ends delivery, `drained` then ends the
        // tasks that record outcomes, and `leave` gives up the lanes. `crashed` signals that a task
        // has died, which also triggers `stop`.
        let (tasks, task_rx) = mpsc::unbounded_channel();
        let mut supervisor = Supervisor {
            extent: Extent::Relay,
            delivery_tasks: workers.tasks,
            completion_tasks: JoinSet::new(),
            task_rx,
            membership: JoinSet::new(),
            closing: workers.stop.child_token(),
            stop: workers.stop.clone(),
            drained: CancellationToken::new(),
            crashed: CancellationToken::new(),
            leave: membership.leave.clone(),
            outboxes: Outboxes::new(workers.workers),
            shutdown_timeout: attacher.settings.shutdown_timeout,
        };

        let operations = membership.operations.clone();
        let (leases, flush_rx) =
            start_membership(&mut supervisor, attacher, membership, &workers.stats);

        let relay = Self {
            settings: attacher.settings.clone(),
            database: attacher.database().clone(),
            leases,
            outboxes: supervisor.outboxes.clone(),
            registry: attacher.cache.clone(),
            operations,
            new_outbox: Arc::default(),
            role: attacher.role,
            gauge_scope,
            row_issues: Arc::default(),
            first_attach: Once::new(),
            stats: workers.stats,
            tasks,
            flush_rx,
            // Dropping the relay starts a graceful shutdown.
            _stop_guard: workers.stop.clone().drop_guard(),
            closing: supervisor.closing.clone(),
            stop: workers.stop,
            drained: supervisor.drained.clone(),
            crashed: supervisor.crashed.clone(),
            crash_log: Once::new(),
            has_leased: AtomicBool::new(false),
            finished: supervisor.spawn(guard).shared(),
        };
        relay.start_registry(attacher);
        relay
    }

    /// Starts refreshing the registry, storing health reports and looking for renamed outboxes.
    fn start_registry(&self, attacher: &Attacher) {
        self.start_maintainer(attacher);

        // A registration without an outbox applies to all discovered ones, and its routes are event
        // selectors. They are reported so that `sinks narrow` keeps those still in use.
        let selectors = lock(&attacher.requests)
            .iter()
            .filter(|request| request.id.outbox.is_none())
            .flat_map(|request| request.routes.clone())
            .collect();
        let reporter = Reporter {
            selectors,
            cache: self.registry.clone(),
            instance: self.leases.instance.clone(),
            workers: self.outboxes.workers().clone(),
            operations: self.operations.clone(),
        };
        self.spawn(Task::Completion(reporter.run(self.drained.clone()).boxed()));

        // The operation names no sinks, which keeps its errors out of their stored health reports:
        // the `status` command finds renamed outboxes by itself.
        let name = "verifying that no rows wait in a renamed outbox".to_owned();
        let operation = self
            .operations
            .add_for(name, Vec::new(), IssueScope::Maintenance(None));
        self.spawn_cancellable(renamed::monitor(
            self.outboxes.clone(),
            self.registry.clone(),
            operation,
            self.settings.interval,
        ));
    }

    /// Like the reporter, it is a `Completion` task, which keeps running while a shutdown drains.
    fn start_maintainer(&self, attacher: &Attacher) {
        let maintainer = RegistryMaintainer::new(
            &self.registry,
            &self.outboxes,
            &self.settings,
            &attacher.requests,
            &self.operations,
        );
        self.spawn(Task::Completion(
            maintainer.run(self.drained.clone()).boxed(),
        ));
    }

    /// Starts delivering the rows of these outboxes, in the lanes assigned to this instance.
    ///
    /// The first call also starts the tasks that watch all outboxes, so make it even without any.
    pub fn attach(&self, outboxes: Vec<PlannedOutbox>) -> Vec<Arc<AttachedOutbox>> {
        let total = self.outboxes.count() + outboxes.len();
        let mut attached = Vec::new();
        let mut subscribers = Vec::new();
        for outbox in &outboxes {
            let ownership = self.leases.subscribe(outbox.store.outbox(), &outbox.routes);
            attached.push(Arc::new(self.start_outbox(outbox, &ownership, total)));
            subscribers.push(ownership);
        }

        // Join the sinks' groups last, so that the dispatchers exist when lanes are assigned.
        if !subscribers.is_empty() {
            self.leases.join(subscribers);
        }

        // The relay of the home watches and counts for all tenants.
        if self.database.tenancy().is_some() {
            return attached;
        }

        self.first_attach.call_once(|| {
            // Joining a group can take one lease period. If nothing is discovered yet, join now, so
            // that it does not delay the first outbox.
            if total == 0 && self.role == RelayRole::Discovering {
                let workers = self.outboxes.workers().iter();
                self.leases
                    .join_early(workers.map(|worker| worker.name.clone()));
            }
            self.start_listener();
            // A service without routes only writes rows, so it has no backlog to measure.
            let has_routes = outboxes.iter().any(|outbox| !outbox.routes.list.is_empty());
            if has_routes || self.role != RelayRole::Embedded {
                self.start_gauges();
            }
        });

        attached
    }

    /// Starts the tasks of an outbox: its upkeep, its completer, and the sources that feed its
    /// sinks. `ownership` tracks this instance's lanes. `total` is the number of outboxes, which
    /// share the memory for deduplication and reads.
    fn start_outbox(
        &self,
        planned: &PlannedOutbox,
        ownership: &Ownership,
        total: usize,
    ) -> AttachedOutbox {
        let (completions, receiver) = mpsc::unbounded_channel();
        let sinks = self.sink_handles(planned, &completions);
        let outbox = Arc::new(OutboxState::new(
            planned.store.clone(),
            planned.routes.clone(),
            ownership.clone(),
            self.registry.clone(),
            InFlight::new(dedup_capacity(&self.settings, total)),
            self.settings.interval,
            self.outboxes.progress().clone(),
        ));

        self.start_upkeep(&outbox, &sinks);

        let completer = self.new_completer(&outbox, &sinks);
        self.spawn(Task::Completion(
            completer.run(receiver, self.drained.clone()).boxed(),
        ));

        // Sinks with a cursor read their own stream, so they get a dispatcher only for retries.
        let (ordered, sinks) = sinks
            .into_iter()
            .partition(|sink| sink.options().order.has_cursor());
        let dispatcher = Dispatcher::new(&outbox, sinks);
        let ordered = Dispatcher::new(&outbox, ordered);
        let polls = self.start_sources(&dispatcher, &ordered, ReadSize::new(&self.settings, total));

        // List the outbox for the change listener and for rebalances, and tell it which of its
        // routes the registry lets this instance serve.
        self.outboxes.add(&dispatcher);
        outbox.follow(&self.registry.snapshot());
        AttachedOutbox::new(dispatcher, polls)
    }

    /// Returns a handle for each sink that has a route from `outbox`.
    fn sink_handles(
        &self,
        PlannedOutbox { store, routes, .. }: &PlannedOutbox,
        completions: &mpsc::UnboundedSender<Vec<Completion>>,
    ) -> Vec<Arc<SinkHandle>> {
        let mut sinks = Vec::new();
        for worker in self.outboxes.workers().iter() {
            let metrics = routes.metrics(&worker.name, self.database.capabilities().has_entities);
            let sink_routes = routes.for_sink(&worker.name);
            if sink_routes.is_empty() {
                continue;
            }

            let sink = SinkHandle::new(worker, routes, sink_routes, metrics, completions.clone())
                .with_sequencer(
                    store.name(),
                    self.database.tenancy(),
                    self.settings.interval,
                );
            sinks.push(Arc::new(sink));
        }
        sinks
    }

    /// Returns the task that writes the outcomes of `sinks` to `outbox`.
    fn new_completer(&self, outbox: &OutboxState, sinks: &[Arc<SinkHandle>]) -> Completer {
        let store = outbox.store();

        // How long an outcome waits to share a database update with others.
        let mut linger = (self.settings.interval / 10).min(MAX_LINGER);
        if let NewRows::Poll { max, .. } = self.database.capabilities().new_rows {
            // The database is polled for new rows at least every `max`, and a poll may read a
            // delivered row again until it is marked. So mark it sooner than that.
            linger = linger.min(max / 2);
        }

        // Called twice: failed writes and rows that the database rejects get separate operations,
        // so that a successful write does not clear the error of a rejected row.
        let recording = || {
            self.operations.add_for(
                format!("recording results in {}", store.name()),
                names_of(sinks),
                IssueScope::Results(store.outbox().to_owned()),
            )
        };

        Completer {
            store: store.clone(),
            routes: outbox.routes().clone(),
            registry: self.registry.clone(),
            in_flight: outbox.in_flight().clone(),
            linger,
            sparse_linger: outbox
                .is_of_tenant()
                .then(|| (self.settings.interval / 2).min(MAX_SPARSE_LINGER)),
            flush_rx: self.flush_rx.clone(),
            timer: outbox.timer().clone(),
            sinks: sinks.to_vec(),
            operation: recording(),
            rejections: Rejections {
                invalid: recording(),
                oversized: self.maintenance(store, "recording a result"),
            },
        }
    }

    /// Starts the tasks that maintain an outbox.
    fn start_upkeep(&self, outbox: &Arc<OutboxState>, sinks: &[Arc<SinkHandle>]) {
        let store = outbox.store();
        let repairs = self.maintenance(store, "verifying the index of deliveries");
        self.spawn_cancellable(repair::run(outbox.clone(), repairs));

        if self.database.capabilities().is_sharded && !sinks.is_empty() {
            let operations = self.operations.clone();
            self.spawn_cancellable(sharding::monitor(store.clone(), sinks.to_vec(), operations));
        }

        let cleaner = retention::Cleaner {
            outbox: outbox.clone(),
            configured: self.settings.retention,
            may_migrate: self.settings.auto_migrate,
            operation: self.maintenance(store, "expiring finished rows"),
        };
        self.spawn_cancellable(cleaner.run());

        let handlers = HandlerMonitor {
            outbox: outbox.clone(),
            operation: self.maintenance(store, "looking after absent handlers"),
        };
        self.spawn_cancellable(handlers.run());
    }

    fn maintenance(&self, store: &StoreRef, action: &str) -> Operation {
        let scope = IssueScope::Maintenance(Some(store.outbox().to_owned()));
        self.operations
            .add_for_all(format!("{action} in {}", store.name()), scope)
    }

    /// Starts one pump for new rows, shared by the sinks without a cursor, one retry pump per sink,
    /// and the tasks of each sink. `ordered` has the sinks with a cursor, `dispatcher` the others.
    fn start_sources(
        &self,
        dispatcher: &Arc<Dispatcher>,
        ordered: &Arc<Dispatcher>,
        read_size: ReadSize,
    ) -> Polls {
        let outbox = dispatcher.outbox();
        let mut polled = Vec::new();

        // A pump without a sink polls for new rows, and one with a sink for that sink's retries.
        // The mutex lets `run_once` drive a pump that also runs in the background.
        let mut new_pump = |dispatcher: &Arc<Dispatcher>, sink: Option<&Arc<SinkHandle>>| {
            let pump = Pump::new(dispatcher, sink, &self.operations, read_size);
            polled.push(pump.first_poll());
            Arc::new(tokio::sync::Mutex::new(pump))
        };

        let mut pumps = Vec::new();
        if !dispatcher.sinks().is_empty() {
            pumps.push(new_pump(dispatcher, None));
        }
        for source in [dispatcher, ordered] {
            for sink in source.sinks() {
                pumps.push(new_pump(source, Some(sink)));
            }
        }

        for pump in &pumps {
            self.spawn_cancellable(pump::run(pump.clone()));
        }
        let mut probers = Vec::new();
        for source in [dispatcher, ordered] {
            for sink in source.sinks() {
                self.start_sink(source, sink);
                probers.push(self.start_prober(outbox, sink));
            }
        }

        // The change stream does not watch the lanes of a sink with a cursor.
        if ordered.sinks().is_empty() {
            self.spawn_cancellable(idle::run(outbox.clone(), self.outboxes.clone()));
        }

        Polls {
            store: outbox.store().clone(),
            pumps,
            polled,
            probers,
        }
    }

    /// Starts the task for the messages of `sink` that wait for a consumer.
    fn start_prober(&self, outbox: &Arc<OutboxState>, sink: &Arc<SinkHandle>) -> Arc<Prober> {
        let store = outbox.store();
        let operation = self.operations.add_for_sink(
            format!("looking after waiting messages in {}", store.name()),
            sink.name(),
            IssueScope::Maintenance(Some(store.outbox().to_owned())),
        );

        let prober = Arc::new(Prober::new(outbox, sink));
        self.spawn_cancellable(prober.clone().run(operation));
        prober
    }

    /// Takes over the deliveries of the sink's other patterns. Starts its own sources only then,
    /// so that later events do not overtake them.
    fn start_sink(&self, dispatcher: &Arc<Dispatcher>, sink: &Arc<SinkHandle>) {
        let outbox = dispatcher.outbox();
        let malformed = dispatcher.malformed_reporter();
        let operations = &self.operations;
        let stop = self.stop.clone();
        let (done, is_done) = oneshot::channel();
        self.spawn_cancellable(Handover::new(outbox, sink, operations).run(done));

        let canary = CanarySource::new(dispatcher, sink, operations);
        let mut sources = vec![canary.run(stop.clone()).boxed()];
        if let Some(keyed) = KeyOrderDelivery::new(outbox, malformed, sink, operations) {
            sources.push(keyed.run(stop).boxed());
        } else if let Some(stream) = CommitOrderDelivery::new(outbox, malformed, sink, operations) {
            sources.push(stream.run(stop).boxed());
        }

        self.spawn(Task::Delivery(Box::pin(async move {
            // Fails if the relay has stopped.
            if is_done.await.is_ok() {
                join_all(sources).await;
            }
        })));
    }

    /// Starts one change listener for all outboxes, including those attached later. If the database
    /// has no change stream, makes the pumps poll frequently instead. Does neither if delivery is
    /// deferred to the regular polls, or if the commit hook already passes on the new rows.
    fn start_listener(&self) {
        let capabilities = self.database.capabilities();
        // The commit hook is not enough for key order: only a lane's owner sends, so it has to see
        // the rows of other instances.
        let has_commit_hook = self.role == RelayRole::Embedded && capabilities.has_commit_hook;
        let dispatchers = self.outboxes.dispatchers();
        let is_keyed = dispatchers
            .iter()
            .any(|dispatcher| dispatcher.has_key_order());
        if self.settings.defer || (has_commit_hook && !is_keyed) {
            return;
        }

        let source = match capabilities.new_rows {
            NewRows::Stream(source) => source,
            NewRows::Poll { min, max } => {
                let trigger = PollTrigger::Rows;
                return self
                    .outboxes
                    .set_polling(Some(PollRange { min, max, trigger }));
            }
        };

        let listener = ChangeListener {
            source,
            outboxes: self.outboxes.clone(),
            assigned: self.leases.assigned(),
            discovery: self.new_outbox.clone(),
            all_outboxes: self.role == RelayRole::Discovering,
            operation: self
                .operations
                .add_for_all("reading the change stream".into(), IssueScope::Auxiliary),
        };
        self.spawn_cancellable(listener.run());
    }

    /// Also needed without a metrics endpoint, because the gauges sample the lag for the console.
    fn start_gauges(&self) {
        let gauges = Gauges::new(
            &self.registry,
            &self.outboxes,
            &self.stats,
            &self.operations,
            self.settings.interval,
            self.gauge_scope,
            &self.row_issues,
        );
        self.spawn_cancellable(gauges.run(self.leases.assigned()));
    }

    pub fn spawn_cancellable(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.spawn(Task::Delivery(Box::pin(async move {
            stop.run_until_cancelled(task).await;
        })));
    }

    fn spawn(&self, task: Task) {
        // Fails only after the supervisor has exited.
        let _ = self.tasks.send(task);
    }

    /// Polls `outbox` once and waits until the outcomes are written or the relay has stopped.
    pub async fn run_once(&self, outbox: &AttachedOutbox) -> Result<()> {
        let result = tokio::select! {
            biased;
            // A shutdown that times out never releases its in-flight rows.
            _ = self.finished.clone() => Ok(()),
            result = outbox.run_once() => result,
        };
        self.check_alive().and(result)
    }

    /// Fails if the relay has [crashed](Self::wait_crashed). The first failure is also logged.
    pub fn check_alive(&self) -> Result<()> {
        if !self.crashed.is_cancelled() {
            return Ok(());
        }

        let problem = "this process delivers nothing, because the Tokio runtime that opened the \
                       outbox was dropped, or a task of the relay panicked; open the outbox again, \
                       in a runtime that outlives it";
        let error = Error::unsupported(self.database.name(), problem);
        self.crash_log
            .call_once(|| tracing::error!(%error, "the relay is not running"));
        Err(error)
    }

    /// Returns the state of a library's relay, whose sinks are active once its outbox is open. It
    /// needs no ping, because an outage of the database fails its operations.
    pub fn observe(&self) -> Instance {
        let has_leases = self.has_leases();
        let lifecycle = Instance {
            is_active: true,
            has_leased: self.has_leased.fetch_or(has_leases, Relaxed) || has_leases,
            row_issues: lock(&self.row_issues).clone(),
            is_draining: self.is_stopping(),
            has_crashed: self.crashed.is_cancelled(),
            ..Instance::default()
        };
        observe_instance(lifecycle, self.outboxes.workers(), &self.operations)
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    pub fn registry(&self) -> &Registry {
        &self.registry.registry
    }

    pub fn registry_cache(&self) -> &RegistryCache {
        &self.registry
    }

    pub fn operations(&self) -> &Operations {
        &self.operations
    }

    /// Returns the worker of each sink.
    pub fn workers(&self) -> &[Arc<Worker>] {
        self.outboxes.workers()
    }

    /// Returns the number of attached outboxes.
    pub fn outbox_count(&self) -> usize {
        self.outboxes.count()
    }

    /// Returns the component name of each attached outbox.
    pub fn components(&self) -> Vec<String> {
        let outboxes = self.outboxes.list();
        outboxes
            .iter()
            .map(|outbox| outbox.routes().component().to_owned())
            .collect()
    }

    /// Returns the most lanes that this instance owns in one outbox or among the tenants, or `None`
    /// if it has neither.
    pub fn max_owned_lanes(&self) -> Option<usize> {
        let outboxes = self.outboxes.list();
        outboxes
            .iter()
            .map(|outbox| outbox.lanes().list().len())
            .chain(self.outboxes.tenant_lanes().map(|lanes| lanes.list().len()))
            .max()
    }

    /// Returns a receiver that changes whenever lanes are assigned or revoked.
    pub fn watch_assignments(&self) -> watch::Receiver<()> {
        self.leases.assigned()
    }

    /// Waits until the change stream sees a row in an outbox that is not attached. Cancel safe.
    pub async fn wait_new_outbox(&self) {
        self.new_outbox.notified().await;
    }

    /// Waits until a task panics or the runtime drops it, which also ends the relay. Cancel safe.
    pub async fn wait_crashed(&self) {
        self.crashed.cancelled().await;
    }

    /// Returns `true` if the lease of every sink is valid.
    pub fn has_leases(&self) -> bool {
        self.outboxes
            .workers()
            .iter()
            .all(|worker| self.outboxes.has_lease(&worker.name))
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Drains for up to the shutdown timeout, releases the lanes, and reports unfinished rows.
    ///
    /// Idempotent and cancel safe: draining continues in the background.
    pub async fn shutdown(&self) -> ShutdownReport {
        self.stop.cancel();
        self.finished.clone().await
    }

    /// Like [`shutdown`](Self::shutdown), but an `outbox` that has only just been attached gets its
    /// [first poll](polls) before that. The wait uses up to half of the shutdown timeout.
    pub async fn shutdown_after_poll(&self, outbox: &AttachedOutbox) -> ShutdownReport {
        let max_wait = ASSIGNMENT_TIMEOUT.min(self.settings.shutdown_timeout / 2);
        let deadline = outbox.attached_at() + max_wait;
        if outbox.polls().is_first_done() || Instant::now() >= deadline {
            return self.shutdown().await;
        }

        self.closing.cancel();
        let polls = outbox.polls().clone();
        let stop = self.stop.clone();
        self.spawn_cancellable(async move {
            if let Ok(Err(error)) = timeout_at(deadline, polls.wait_first()).await {
                tracing::debug!(%error, "leaving the backlog to the next start");
            }
            stop.cancel();
        });
        self.finished.clone().await
    }
}

/// Spawns the tasks that maintain this instance's `membership` in the groups that share out the
/// lanes, and the statistics writer, which ends with them.
///
/// Returns the leases, and a flag that is set while a rebalance waits for the rows in flight. The
/// completers then write outcomes without delay.
fn start_membership(
    supervisor: &mut Supervisor,
    attacher: &Attacher,
    membership: Membership,
    stats: &StatsCollector,
) -> (Leases, watch::Receiver<bool>) {
    // The watchdog gives up the sinks that this instance cannot serve. It is a delivery task, so
    // that it ends as soon as a shutdown begins.
    supervisor.delivery_tasks.spawn(
        watchdog::run(
            supervisor.outboxes.clone(),
            membership.operations.clone(),
            attacher.settings.clone(),
            membership.unhealthy,
            supervisor.stop.clone(),
        )
        .boxed(),
    );

    let (flush_tx, flush_rx) = watch::channel(false);
    let rebalance = Rebalance {
        outboxes: supervisor.outboxes.clone(),
        registry: attacher.cache.clone(),
        draining: Mutex::default(),
        flush_tx,
        leave: membership.leave.clone(),
    };
    let stats_writer = StatsWriter::new(attacher.database(), stats.clone(), &membership.operations);

    let tasks = &mut supervisor.membership;
    tasks.spawn(membership.task);
    tasks.spawn(rebalance.run(membership.groups).boxed());
    tasks.spawn(stats_writer.run(membership.leave).boxed());

    (membership.leases, flush_rx)
}

/// Returns how many rows each of `outboxes` remembers for deduplication. They share one budget, but
/// each gets at least `max_in_flight` rows and at least five completer batches.
fn dedup_capacity(settings: &Settings, outboxes: usize) -> usize {
    let in_flight = settings.max_in_flight.unwrap_or(ASSUMED_IN_FLIGHT) as usize;
    let share = in_flight * (DEDUP_FACTOR / outboxes).max(1);
    share.max(5 * completer::BATCH_SIZE)
}

/// Observes the sinks and operations of this process. `lifecycle` has what only the caller knows:
/// how far the process has started or stopped.
pub fn observe_instance(
    lifecycle: Instance,
    workers: &[Arc<Worker>],
    operations: &Operations,
) -> Instance {
    Instance {
        sinks: workers.iter().map(|worker| worker.observe()).collect(),
        failures: operations.failures(),
        warnings: operations.warnings(),
        ..lifecycle
    }
}
