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
//! Each outbox has its own [dispatcher](pipeline::dispatcher) and [completer]. Each sink has one
//! [worker](pipeline::worker) and one [driver](pipeline::driver) per process.
//!
//! Only [in-flight rows](pipeline::in_flight) and unwritten outcomes live in memory, so a crash
//! needs no cleanup. Once the crashed instance's [lease](crate::lease) expires, another instance
//! takes over its lanes and repeats the unrecorded attempts as their rows become due.
//!
//! Shutdown stops the sources, drains the workers and flushes the completers. Only then does it
//! release the lanes, so no other instance sends a row that is still in flight here.

pub(crate) mod attach;
pub(crate) mod pipeline;
mod source;
#[cfg(feature = "mongodb")]
pub(crate) mod standalone;
mod supervisor;
pub(crate) mod upkeep;

use std::{
    sync::{
        Arc, Mutex, Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use tokio::{
    sync::{Notify, mpsc, oneshot, watch},
    task::JoinSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    error::{Error, Result},
    health::instance::Instance,
    lease::{Leases, Membership, Ownership},
    model::sink::IssueScope,
    operations::{Operation, Operations},
    registry::cache::RegistryCache,
    settings::Settings,
    store::{DatabaseRef, NewRows, RelayGuard, RelayRole, StoreRef},
    telemetry::metrics,
    util::lock::lock,
};
use attach::{Attacher, PlannedOutbox};
use pipeline::{
    completer::{self, Completer, Rejections},
    dispatcher::{Dispatcher, Dispatchers, routes_to},
    in_flight::InFlight,
    pump_timer::{PollRange, PumpTimer},
    stats::{StatsCollector, StatsWriter},
    worker::{SinkHandle, Worker, Workers, names_of},
};
use source::{
    commit_order::CommitOrderDelivery,
    key_order::KeyOrderDelivery,
    listener::ChangeListener,
    pump::{self, Pump, ReadSize},
};
use supervisor::{Supervisor, Task};
use upkeep::{
    abandonment::HandlerMonitor,
    gauges::Gauges,
    handover::Handover,
    maintainer::{self, RegistryMaintainer},
    rebalance::Rebalance,
    renamed, repair,
    reporter::Reporter,
    retention, sharding, watchdog,
};

pub use supervisor::ShutdownReport;

/// Upper bound on the time a completion waits to be batched with others.
const MAX_LINGER: Duration = Duration::from_millis(500);

/// How long [`Relay::run_once`] waits for lanes. Longer than the default lease.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Rows remembered for deduplication, as a multiple of `max_in_flight`, or of 1,000 without it.
const DEDUP_FACTOR: usize = 10;

/// Handle to the relay's tasks. Dropping it starts a graceful shutdown in the background.
pub(crate) struct Relay {
    pub(crate) settings: Settings,
    database: DatabaseRef,
    pub(crate) leases: Leases,
    pub(crate) dispatchers: Dispatchers,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) operations: Operations,
    /// Notified when the change stream of a discovering relay sees a row in an unknown outbox.
    pub(crate) new_outbox: Arc<Notify>,
    role: RelayRole,
    /// Whether the gauges include the totals of each outbox.
    with_backlog: bool,
    first_attach: Once,
    stats: StatsCollector,
    tasks: mpsc::UnboundedSender<Task>,
    flush_rx: watch::Receiver<bool>,
    stop: CancellationToken,
    /// Cancelled once all delivery tasks have ended.
    drained: CancellationToken,
    /// Cancelled when a task panics or the runtime drops it, which also ends the relay.
    pub(crate) crashed: CancellationToken,
    crash_log: Once,
    /// Whether [`observe`](Self::observe) has seen every lease held.
    has_leased: AtomicBool,
    _stop_guard: DropGuard,
    finished: Shared<BoxFuture<'static, ShutdownReport>>,
}

impl Relay {
    /// Starts the relay, once `attacher` has registered its sinks. It delivers nothing until an
    /// outbox is [attached](Self::attach), and holds `guard` until it has finished.
    pub(crate) fn start(
        attacher: &Attacher,
        membership: Membership,
        workers: Workers,
        guard: RelayGuard,
        with_backlog: bool,
    ) -> Self {
        metrics::describe();
        let database = attacher.database();
        let settings = &attacher.settings;
        let registry = attacher.cache.clone();
        let Workers {
            workers,
            tasks: mut delivery_tasks,
            stop,
            stats,
        } = workers;
        // Delivery can start before the registry maintainer's first refresh completes.
        maintainer::update_drivers(&workers, &registry.snapshot());
        let dispatchers = Dispatchers::new(workers);
        let drained = CancellationToken::new();
        let crashed = CancellationToken::new();
        let (flush_tx, flush_rx) = watch::channel(false);
        let (tasks, task_rx) = mpsc::unbounded_channel();
        let watchdog = watchdog::run(
            dispatchers.clone(),
            membership.operations.clone(),
            settings.clone(),
            membership.unhealthy,
            stop.clone(),
        );
        delivery_tasks.spawn(watchdog.boxed());
        let rebalance = Rebalance {
            dispatchers: dispatchers.clone(),
            registry: registry.clone(),
            draining: Mutex::default(),
            flush_tx,
            leave: membership.leave.clone(),
        };
        let stats_writer = StatsWriter::new(database, stats.clone(), &membership.operations);
        let mut lease_tasks = JoinSet::new();
        lease_tasks.spawn(membership.task);
        lease_tasks.spawn(rebalance.run(membership.groups).boxed());
        lease_tasks.spawn(stats_writer.run(membership.leave.clone()).boxed());
        let supervisor = Supervisor {
            delivery_tasks,
            completion_tasks: JoinSet::new(),
            task_rx,
            membership: lease_tasks,
            stop: stop.clone(),
            drained: drained.clone(),
            crashed: crashed.clone(),
            leave: membership.leave,
            dispatchers: dispatchers.clone(),
            shutdown_timeout: settings.shutdown_timeout,
        };
        // Nothing supervises the supervisor, so it counts as crashed unless it returns.
        let crash_guard = crashed.clone().drop_guard();
        let supervise = supervisor.run().inspect(move |_| {
            crash_guard.disarm();
            drop(guard);
        });
        let finished = tokio::spawn(supervise).map(Result::unwrap_or_default);
        let relay = Self {
            settings: settings.clone(),
            database: database.clone(),
            leases: membership.leases,
            dispatchers,
            registry,
            operations: membership.operations,
            new_outbox: Arc::default(),
            role: attacher.role,
            with_backlog,
            first_attach: Once::new(),
            stats,
            tasks,
            flush_rx,
            _stop_guard: stop.clone().drop_guard(),
            stop,
            drained,
            crashed,
            crash_log: Once::new(),
            has_leased: AtomicBool::new(false),
            finished: finished.boxed().shared(),
        };
        relay.start_registry(attacher);
        relay
    }

    /// Starts refreshing the registry, storing health reports and looking for renamed outboxes.
    fn start_registry(&self, attacher: &Attacher) {
        let maintainer = RegistryMaintainer::new(
            &self.registry,
            &self.dispatchers,
            &self.settings,
            &attacher.requests,
            &self.operations,
        );
        self.spawn(Task::Completion(
            maintainer.run(self.drained.clone()).boxed(),
        ));

        let selectors = lock(&attacher.requests)
            .iter()
            .filter(|request| request.id.outbox.is_none())
            .flat_map(|request| request.routes.clone())
            .collect();
        let reporter = Reporter {
            selectors,
            cache: self.registry.clone(),
            instance: self.leases.instance.clone(),
            workers: self.dispatchers.workers.clone(),
            operations: self.operations.clone(),
        };
        self.spawn(Task::Completion(reporter.run(self.drained.clone()).boxed()));

        // No sink reports this, because `status` finds renamed outboxes by itself.
        let name = "verifying that no rows wait in a renamed outbox".to_owned();
        let operation = self
            .operations
            .add_for(name, Vec::new(), IssueScope::Maintenance(None));
        let dispatchers = self.dispatchers.clone();
        let cache = self.registry.clone();
        let interval = self.settings.interval;
        self.spawn_cancellable(renamed::monitor(dispatchers, cache, operation, interval));
    }

    /// Starts delivering the rows of these outboxes, in the lanes assigned to this instance.
    ///
    /// The first call also starts the tasks that watch all outboxes, so make it even without any.
    pub(crate) fn attach(&self, outboxes: Vec<PlannedOutbox>) -> Vec<Arc<AttachedOutbox>> {
        let total = self.dispatchers.list().len() + outboxes.len();
        let mut attached = Vec::new();
        let mut subscribers = Vec::new();
        for outbox in &outboxes {
            let ownership = self.leases.subscribe(outbox.store.outbox(), &outbox.routes);
            attached.push(Arc::new(self.start_outbox(outbox, &ownership, total)));
            subscribers.push(ownership);
        }

        // Join last, so that the dispatchers exist by the time lanes are assigned.
        if !subscribers.is_empty() {
            self.leases.join(subscribers);
        }

        self.first_attach.call_once(|| {
            if total == 0 && self.role == RelayRole::Discovering {
                let workers = self.dispatchers.workers.iter();
                self.leases.join_early(workers.map(|it| it.name.clone()));
            }
            self.start_listener();
            let has_routes = outboxes.iter().any(|it| !it.routes.list.is_empty());
            if has_routes || self.role != RelayRole::Embedded {
                self.start_gauges();
            }
        });

        attached
    }

    /// Starts the tasks of an outbox, which is one of `total`.
    fn start_outbox(
        &self,
        outbox: &PlannedOutbox,
        ownership: &Ownership,
        total: usize,
    ) -> AttachedOutbox {
        let PlannedOutbox { store, routes, .. } = outbox;
        let timer = Arc::<PumpTimer>::default();
        // Outboxes share the deduplication budget. Each gets at least `max_in_flight` rows and
        // at least five completer batches.
        let in_flight = self.settings.max_in_flight.unwrap_or(1000) as usize;
        let capacity = in_flight * (DEDUP_FACTOR / total).max(1);
        let capacity = capacity.max(5 * completer::BATCH_SIZE);
        let in_flight = InFlight::new(capacity);
        let (completions, receiver) = mpsc::unbounded_channel();
        let new_handle = |worker: &Arc<Worker>| SinkHandle {
            worker: worker.clone(),
            all_routes: routes.clone(),
            routes: routes.for_sink(&worker.name),
            metrics: routes.metrics(&worker.name, self.database.capabilities().has_entities),
            completions: completions.clone(),
            sequencer: None,
            rereads: Default::default(),
        };
        let sinks: Vec<Arc<SinkHandle>> = self
            .dispatchers
            .workers
            .iter()
            .map(new_handle)
            .filter(|sink| !sink.routes.is_empty())
            .map(|mut sink| {
                sink.sequencer = sink
                    .worker
                    .add_sequencer(store.name(), self.settings.interval);
                Arc::new(sink)
            })
            .collect();
        let mut linger = (self.settings.interval / 10).min(MAX_LINGER);
        if let NewRows::Poll { max, .. } = self.database.capabilities().new_rows {
            // A poll may read a delivered row again until it is marked.
            linger = linger.min(max / 2);
        }
        self.start_upkeep(outbox, &sinks);
        let recording = || {
            let scope = IssueScope::Results(store.outbox().to_owned());
            self.operations.add_for(
                format!("recording results in {}", store.name()),
                names_of(&sinks),
                scope,
            )
        };
        let completer = Completer {
            store: store.clone(),
            routes: routes.clone(),
            registry: self.registry.clone(),
            in_flight: in_flight.clone(),
            linger,
            flush_rx: self.flush_rx.clone(),
            timer: timer.clone(),
            sinks: sinks.clone(),
            operation: recording(),
            rejections: Rejections {
                invalid: recording(),
                oversized: self.maintenance(store, "recording a result"),
            },
        };
        self.spawn(Task::Completion(
            completer.run(receiver, self.drained.clone()).boxed(),
        ));
        let new_dispatcher = |sinks: Vec<Arc<SinkHandle>>| {
            Arc::new(Dispatcher {
                store: store.clone(),
                routes: routes.clone(),
                lanes: ownership.restrict(routes_to(&sinks)),
                registry: self.registry.clone(),
                in_flight: in_flight.clone(),
                sinks,
                interval: self.settings.interval,
                timer: timer.clone(),
                progress: self.dispatchers.progress.clone(),
                log_throttle: Mutex::default(),
            })
        };
        let (ordered, sinks) = sinks
            .into_iter()
            .partition(|sink| sink.worker.options.order.has_cursor());
        let read_size = ReadSize::new(&self.settings, total);
        let attached =
            self.start_sources(new_dispatcher(sinks), new_dispatcher(ordered), read_size);
        self.dispatchers.add(&attached.dispatcher);
        attached.dispatcher.follow(&self.registry.snapshot());
        attached
    }

    /// Starts the tasks that maintain an outbox.
    fn start_upkeep(&self, outbox: &PlannedOutbox, sinks: &[Arc<SinkHandle>]) {
        let PlannedOutbox { store, routes, .. } = outbox;
        let repairs = self.maintenance(store, "verifying the index of deliveries");
        self.spawn_cancellable(repair::run(store.clone(), self.registry.clone(), repairs));

        if self.database.capabilities().is_sharded && !sinks.is_empty() {
            let operations = self.operations.clone();
            self.spawn_cancellable(sharding::monitor(store.clone(), sinks.to_vec(), operations));
        }

        let cleaner = retention::Cleaner {
            store: store.clone(),
            registry: self.registry.clone(),
            configured: self.settings.retention,
            may_migrate: self.settings.auto_migrate,
            operation: self.maintenance(store, "expiring finished rows"),
        };
        self.spawn_cancellable(cleaner.run(self.settings.interval));

        let handlers = HandlerMonitor {
            store: store.clone(),
            routes: routes.clone(),
            cache: self.registry.clone(),
            operation: self.maintenance(store, "looking after absent handlers"),
        };
        self.spawn_cancellable(handlers.run(self.settings.interval));
    }

    fn maintenance(&self, store: &StoreRef, action: &str) -> Operation {
        let scope = IssueScope::Maintenance(Some(store.outbox().to_owned()));
        self.operations
            .add_for_all(format!("{action} in {}", store.name()), scope)
    }

    /// Starts one pump for new rows, shared by the sinks without a cursor, one retry pump per sink,
    /// and the tasks of each sink.
    fn start_sources(
        &self,
        dispatcher: Arc<Dispatcher>,
        ordered: Arc<Dispatcher>,
        read_size: ReadSize,
    ) -> AttachedOutbox {
        let new_pump = |dispatcher: &Arc<Dispatcher>, sink: Option<&Arc<SinkHandle>>| {
            let pump = Pump::new(dispatcher, sink, &self.operations, read_size);
            Arc::new(tokio::sync::Mutex::new(pump))
        };
        let shared_pump = (!dispatcher.sinks.is_empty()).then(|| new_pump(&dispatcher, None));
        let sink_pumps = [&dispatcher, &ordered].into_iter();
        let sink_pumps = sink_pumps
            .flat_map(|source| source.sinks.iter().map(|sink| new_pump(source, Some(sink))));
        let pumps: Vec<_> = shared_pump.into_iter().chain(sink_pumps).collect();

        for pump in &pumps {
            self.spawn_cancellable(pump::run(pump.clone()));
        }
        for source in [&dispatcher, &ordered] {
            for sink in &source.sinks {
                self.start_sink(source, sink);
            }
        }

        AttachedOutbox { dispatcher, pumps }
    }

    /// Takes over the deliveries of the sink's other patterns. If it keeps an order, starts its
    /// delivery task only then, so that later events do not overtake them.
    fn start_sink(&self, dispatcher: &Arc<Dispatcher>, sink: &Arc<SinkHandle>) {
        let operations = &self.operations;
        let stop = self.stop.clone();
        let (done, is_done) = oneshot::channel();
        self.spawn_cancellable(Handover::new(dispatcher, sink, operations).run(done));

        let delivery = if let Some(keyed) = KeyOrderDelivery::new(dispatcher, sink, operations) {
            keyed.run(stop).boxed()
        } else if let Some(stream) = CommitOrderDelivery::new(dispatcher, sink, operations) {
            stream.run(stop).boxed()
        } else {
            return;
        };

        self.spawn(Task::Delivery(Box::pin(async move {
            // Fails if the relay has stopped.
            if is_done.await.is_ok() {
                delivery.await;
            }
        })));
    }

    /// Starts one change listener for all outboxes, including those attached later. If the database
    /// has no change stream, makes the pumps poll frequently instead.
    fn start_listener(&self) {
        let capabilities = self.database.capabilities();
        // The commit hook is not enough for key order: only a lane's owner sends, so it has to see
        // the rows of other instances.
        let has_commit_hook = self.role == RelayRole::Embedded && capabilities.has_commit_hook;
        let dispatchers = self.dispatchers.list();
        let mut sinks = dispatchers.iter().flat_map(|it| &it.sinks);
        let is_keyed = sinks.any(|sink| sink.sequencer.is_some());
        if self.settings.defer || has_commit_hook && !is_keyed {
            return;
        }

        let source = match capabilities.new_rows {
            NewRows::Stream(source) => source,
            NewRows::Poll { min, max } => {
                return self.dispatchers.set_polling(Some(PollRange { min, max }));
            }
        };

        let listener = ChangeListener {
            source,
            dispatchers: self.dispatchers.clone(),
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
            &self.dispatchers,
            &self.stats,
            &self.operations,
            self.settings.interval,
            self.with_backlog,
        );
        self.spawn_cancellable(gauges.run());
    }

    pub(crate) fn spawn_cancellable(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let cancellable = async move {
            let _ = stop.run_until_cancelled(task).await;
        };
        self.spawn(Task::Delivery(cancellable.boxed()));
    }

    fn spawn(&self, task: Task) {
        // Fails only after the supervisor has exited.
        let _ = self.tasks.send(task);
    }

    /// Polls `outbox` once and waits until the outcomes are written or the relay has stopped.
    pub(crate) async fn run_once(&self, outbox: &AttachedOutbox) -> Result<()> {
        let poll = async {
            let assigned = outbox.dispatcher.lanes.wait_assigned();
            // Without an assignment, poll whatever lanes there are.
            let _ = tokio::time::timeout(ASSIGNMENT_TIMEOUT, assigned).await;
            for pump in &outbox.pumps {
                pump.lock().await.run_once().await?;
            }
            outbox.dispatcher.in_flight.flush().await;
            Ok(())
        };

        let result = tokio::select! {
            biased;
            // A shutdown that times out never releases its in-flight rows.
            _ = self.finished.clone() => Ok(()),
            result = poll => result,
        };
        self.check_alive().and(result)
    }

    /// Fails if the relay has [crashed](Self::crashed). The first failure is also logged.
    pub(crate) fn check_alive(&self) -> Result<()> {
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
    pub(crate) fn observe(&self) -> Instance {
        let has_leases = self.has_leases();
        let lifecycle = Instance {
            is_active: true,
            has_leased: self.has_leased.fetch_or(has_leases, Relaxed) || has_leases,
            is_draining: self.is_stopping(),
            has_crashed: self.crashed.is_cancelled(),
            ..Instance::default()
        };
        observe_instance(lifecycle, &self.dispatchers.workers, &self.operations)
    }

    /// Returns `true` if the lease of every sink is valid.
    pub(crate) fn has_leases(&self) -> bool {
        let mut workers = self.dispatchers.workers.iter();
        workers.all(|worker| self.dispatchers.has_lease(&worker.name))
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Drains for up to the shutdown timeout, releases the lanes, and reports unfinished rows.
    ///
    /// Idempotent and cancel safe: draining continues in the background.
    pub(crate) async fn shutdown(&self) -> ShutdownReport {
        self.stop.cancel();
        self.finished.clone().await
    }
}

/// Observes the sinks and operations of this process. `lifecycle` has what only the caller knows:
/// how far the process has started or stopped.
pub(crate) fn observe_instance(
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

pub(crate) struct AttachedOutbox {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pumps: Vec<Arc<tokio::sync::Mutex<Pump>>>,
}
