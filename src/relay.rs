//! Delivers the rows of this process's collections, and writes down what became of them.
//!
//! ```text
//!  who brings a row                     who sends it                  who writes it down
//!
//!  commit   this service wrote it ─┐                   ┌─ worker: RabbitMQ ─┐
//!  tail     a change stream       ─┼─► dispatcher ─────┼─ worker: webhook  ─┼─► settler ─► one update of the row
//!  sweep    what was left behind  ─┘   one a collection└─ worker: file     ─┘   one a collection
//!  stream   in commit order ───────────────────────────── worker: warehouse ─┘
//! ```
//!
//! - A [source] brings rows. Commit, tail and sweep bring them to the dispatcher. The stream of an ordered sink delivers them itself, and has its
//!   worker judge the answers.
//! - The [dispatcher] gives a row to the worker of every sink that it is owed to, once, whichever source brought it.
//! - A [worker] feeds one sink: it makes messages, delivers them, and turns each answer into a [fate](crate::store::Fate).
//! - The [settler] writes the fates of many rows together. Nobody else writes down what became of a delivery.
//!
//! This process alone remembers which rows are [in flight](in_flight), and answers that are not written yet. All else stands in the row. So a replica
//! that dies leaves nothing behind that anyone has to clean up, and forgets the answers of the last second: those attempts are made again and were not
//! counted, even if a sink had accepted. The replicas share the rows by their [lanes](crate::relay::lease). When the dead one's lease has run out, another takes
//! over its lanes, and delivers each row once that is due. A row that was just inserted is due at its `pending`, a time that its writer has put some
//! intervals ahead to deliver it first.
//!
//! A shutdown has every loop end by itself: sources stop bringing rows, workers end when they have an answer for what they were given, settlers
//! when all of that is written. Only then is the place among the replicas given up, so nobody else sends what is still being sent here.

pub(crate) mod completer;
pub(crate) mod dispatcher;
mod gauges;
mod health;
pub(crate) mod in_flight;
pub(crate) mod lease;
mod rebalance;
pub(crate) mod registry;
mod source;
pub(crate) mod standalone;
mod supervisor;
pub(crate) mod worker;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use mongodb::Database;
use tokio::{
    sync::{Notify, mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    error::Result,
    model::{lock::lock, settings::Settings},
    relay::lease::{Leases, Membership},
    routing::routes::Routes,
    store::Store,
    telemetry::log::{LogThrottle, TaskErrors},
};
use completer::{Completer, PumpTimer};
use dispatcher::{Dispatcher, routes_to};
use gauges::Gauges;
use in_flight::InFlight;
use rebalance::Rebalance;
use registry::{RegistryCache, RegistryMaintainer};
use source::{
    listener::{ChangeListener, StreamProgress},
    ordered::OrderedStream,
    pump::{self, Pump},
};
use supervisor::Supervisor;
use worker::{SinkHandle, Worker, Workers};

/// The longest a row waits for others to be written with, however long the interval.
const MAX_LINGER: Duration = Duration::from_millis(500);

/// How many rows are remembered of a kind, for each that may be in flight.
const DEDUP_FACTOR: usize = 10;

/// The running loops of one process. Dropped, they are told to stop and drain by themselves.
pub(crate) struct Relay {
    settings: Settings,
    pub(crate) leases: Leases,
    pub(crate) dispatchers: Dispatchers,
    registry: Arc<RegistryCache>,
    pub(crate) errors: TaskErrors,
    /// Where loops are started.
    tasks: mpsc::UnboundedSender<Task>,
    flush_rx: watch::Receiver<bool>,
    stop: CancellationToken,
    /// Cancelled when no worker sends anything any more.
    drained: CancellationToken,
    /// Cancelled when a loop died; the others stop then, in good order.
    pub(crate) crashed: CancellationToken,
    _stop_guard: DropGuard,
    /// Resolves when nothing runs any more, to the rows that the shutdown left.
    finished: Shared<BoxFuture<'static, ShutdownReport>>,
}

/// A loop, by when it has to end.
pub(super) enum Task {
    /// Before what was sent is written down: whatever brings rows or sends them.
    Delivery(BoxFuture<'static, ()>),
    /// After that.
    Completion(BoxFuture<'static, ()>),
}

/// The rows that a shutdown left to the next start, or to other replicas. None is lost: they are in the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Rows whose publication had no answer yet; they may or may not have left.
    pub in_flight: usize,
    /// Rows for which a sink has answered, and MongoDB does not have the answer yet; their messages may be sent again.
    pub unwritten: usize,
}

impl Relay {
    /// Is a member from now on; nothing is delivered before a collection is [taken up](Self::take_up).
    pub(crate) fn start(
        settings: &Settings,
        membership: Membership,
        workers: Workers,
        registry: Arc<RegistryCache>,
    ) -> Self {
        let Workers {
            workers,
            tasks: mut delivery_tasks,
            stop,
        } = workers;
        // Delivery can start before the registrar's first read completes.
        registry::apply_pauses(&workers, &registry.snapshot());
        let dispatchers = Dispatchers {
            workers: workers.into(),
            ..Dispatchers::default()
        };
        let (drained, crashed) = (CancellationToken::new(), CancellationToken::new());
        let (flush_tx, flush_rx) = watch::channel(false);
        let (tasks, task_rx) = mpsc::unbounded_channel();
        let health_check = health::run(
            dispatchers.clone(),
            settings.clone(),
            membership.unhealthy,
            stop.clone(),
        );
        delivery_tasks.spawn(health_check);
        let rebalance = Rebalance {
            dispatchers: dispatchers.clone(),
            registry: registry.clone(),
            revocations: membership.revocations,
            flush_tx,
            leave: membership.leave.clone(),
        };
        let mut lease_tasks = JoinSet::new();
        lease_tasks.spawn(membership.task);
        lease_tasks.spawn(rebalance.run());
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
            grace: settings.shutdown_timeout,
        };
        // The task that ends all others does not panic.
        let finished = tokio::spawn(supervisor.run()).map(Result::unwrap_or_default);
        Self {
            settings: settings.clone(),
            leases: membership.leases,
            dispatchers,
            registry,
            errors: membership.errors,
            tasks,
            flush_rx,
            _stop_guard: stop.clone().drop_guard(),
            stop,
            drained,
            crashed,
            finished: finished.boxed().shared(),
        }
    }

    /// Delivers the rows of these collections from now on, each in the share of the lanes it gets.
    pub(crate) async fn attach(
        &self,
        components: Vec<(Store, Arc<Routes>)>,
    ) -> Vec<Arc<AttachedOutbox>> {
        let total = self.dispatchers.list().len() + components.len();
        let (mut outboxes, mut subscribers) = (Vec::new(), Vec::new());
        for (store, routes) in components {
            let (lanes, subscriber) = self.leases.subscribe(store.collection(), &routes);
            subscribers.push(subscriber);
            self.registry.attach(store.collection());
            let timer = Arc::<PumpTimer>::default();
            // All collections together remember as many rows as one alone would, but each at least those in flight, or of a few updates.
            let capacity = self.settings.max_in_flight as usize * (DEDUP_FACTOR / total).max(1);
            let capacity = capacity.max(5 * completer::BATCH_SIZE);
            let in_flight = InFlight::new(capacity);
            let (completions, receiver) = mpsc::unbounded_channel();
            let new_handle = |worker: &Arc<Worker>| SinkHandle {
                worker: worker.clone(),
                all_routes: routes.clone(),
                routes: routes.for_sink(&worker.name),
                metrics: routes.metrics(&worker.name),
                completions: completions.clone(),
            };
            let sinks = self.dispatchers.workers.iter().map(new_handle);
            let sinks = sinks.filter(|sink| !sink.routes.is_empty()).map(Arc::new);
            let sinks: Vec<Arc<SinkHandle>> = sinks.collect();
            let completer = Completer {
                store: store.clone(),
                routes: routes.clone(),
                registry: self.registry.clone(),
                in_flight: in_flight.clone(),
                linger: (self.settings.interval / 10).min(MAX_LINGER),
                flush_rx: self.flush_rx.clone(),
                timer: timer.clone(),
                sinks: sinks.clone(),
                errors: self.errors.clone(),
            };
            self.spawn(Task::Completion(
                completer.run(receiver, self.drained.clone()).boxed(),
            ));
            let new_dispatcher = |sinks: Vec<Arc<SinkHandle>>| {
                Arc::new(Dispatcher {
                    store: store.clone(),
                    routes: routes.clone(),
                    lanes: lanes.restrict(routes_to(&sinks)),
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
                .partition(|sink| sink.worker.options.order.is_some());
            let outbox = self.start_sources(new_dispatcher(sinks), new_dispatcher(ordered));
            self.dispatchers.add(&outbox.dispatcher);
            outboxes.push(Arc::new(outbox));
        }
        // Whoever is told of lanes finds the collections that have them.
        self.leases.join(subscribers).await;
        outboxes
    }

    /// Starts what brings rows: for the sinks that are given them in no order a sweep for the rows that owe everything; a stream for each
    /// of the `ordered` ones; and for each sink a sweep for what it is owed at a time of its own.
    fn start_sources(
        &self,
        dispatcher: Arc<Dispatcher>,
        ordered: Arc<Dispatcher>,
    ) -> AttachedOutbox {
        let new_pump = |dispatcher: &Arc<Dispatcher>, sink: Option<&Arc<SinkHandle>>| {
            Arc::new(tokio::sync::Mutex::new(Pump {
                dispatcher: dispatcher.clone(),
                sink: sink.map(|sink| sink.worker.name.clone()),
                batch_size: self.settings.batch,
                start_lane: 0,
            }))
        };
        let shared_pump = (!dispatcher.sinks.is_empty()).then(|| new_pump(&dispatcher, None));
        let sink_pumps = [&dispatcher, &ordered].into_iter();
        let sink_pumps = sink_pumps
            .flat_map(|source| source.sinks.iter().map(|sink| new_pump(source, Some(sink))));
        let pumps: Vec<_> = shared_pump.into_iter().chain(sink_pumps).collect();
        for pump in &pumps {
            self.spawn_cancellable(pump::run(pump.clone(), self.errors.clone()));
        }
        let streams = ordered.sinks.iter();
        for stream in streams.filter_map(|sink| OrderedStream::new(&ordered, sink)) {
            self.spawn(Task::Delivery(stream.run(self.stop.clone()).boxed()));
        }
        AttachedOutbox { dispatcher, pumps }
    }

    /// Says that what is served here is served, for as long as it is, and gives up what nobody serves any more.
    pub(crate) fn start_registry(&self) {
        let maintainer = RegistryMaintainer::new(self);
        self.spawn(Task::Completion(
            maintainer.run(self.drained.clone()).boxed(),
        ));
    }

    /// Starts a tail over all collections, those too that are taken up later. `unknown` is told of rows of a collection
    /// that is not taken up, where `all` outbox collections are followed.
    pub(crate) fn start_listener(
        &self,
        database: &Database,
        discovery: &Arc<Notify>,
        all_outboxes: bool,
    ) {
        let listener = ChangeListener {
            database: database.clone(),
            dispatchers: self.dispatchers.clone(),
            assigned: self.leases.assigned(),
            discovery: discovery.clone(),
            all_outboxes,
            log_throttle: LogThrottle::default(),
        };
        self.spawn_cancellable(listener.run());
    }

    /// Tells the metrics what each sink is owed, of every collection that is taken up, and `with_backlog` how much waits in all.
    pub(crate) fn start_gauges(&self, with_backlog: bool) {
        self.spawn_cancellable(Gauges::new(self, with_backlog).run());
    }

    /// Runs a loop until it ends by itself or the relay takes nothing more.
    pub(crate) fn spawn_cancellable(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let cancellable = async move {
            // None where it was stopped.
            let _ = stop.run_until_cancelled(task).await;
        };
        self.spawn(Task::Delivery(cancellable.boxed()));
    }

    fn spawn(&self, task: Task) {
        // Refused only after the end of all.
        let _ = self.tasks.send(task);
    }

    /// Polls `collection` once and waits until the outcomes are written or the relay has stopped.
    pub(crate) async fn run_once(&self, outbox: &AttachedOutbox) -> Result<()> {
        let poll = async {
            for pump in &outbox.pumps {
                pump.lock().await.run_once().await?;
            }
            outbox.dispatcher.in_flight.flush().await;
            Ok(())
        };
        tokio::select! {
            biased;
            // A shutdown that times out never releases its in-flight rows.
            _ = self.finished.clone() => Ok(()),
            result = poll => result,
        }
    }

    /// Whether the relay is stopping: it delivers no row that is written from now on.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Stops taking, drains and writes within the grace, leaves its lanes to others, and says what was left behind.
    /// Called again, it says the same at once. Cancel safe: the loops go on draining.
    pub(crate) async fn shutdown(&self) -> ShutdownReport {
        self.stop.cancel();
        self.finished.clone().await
    }
}

/// A collection whose rows are delivered.
pub(crate) struct AttachedOutbox {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pumps: Vec<Arc<tokio::sync::Mutex<Pump>>>,
}

/// The dispatchers of all collections that this process delivers, and the workers that they give rows to.
#[derive(Clone, Default)]
pub(crate) struct Dispatchers {
    inner: Arc<Mutex<Inner>>,
    pub(crate) workers: Arc<[Arc<Worker>]>,
    /// The one tail tells here how far it has come, and the sweeps of all collections ask.
    progress: Arc<StreamProgress>,
}

#[derive(Default)]
struct Inner {
    dispatchers: Vec<Arc<Dispatcher>>,
    /// Whether there is a tail.
    is_listening: bool,
}

impl Dispatchers {
    fn add(&self, dispatcher: &Arc<Dispatcher>) {
        let mut inner = lock(&self.inner);
        if inner.is_listening {
            dispatcher.in_flight.open_listener();
        }
        inner.dispatchers.push(dispatcher.clone());
    }

    pub(crate) fn list(&self) -> Vec<Arc<Dispatcher>> {
        lock(&self.inner).dispatchers.clone()
    }

    /// A tail is about to open, for those collections too that come later, or it has ended.
    fn set_listening(&self, is_open: bool) {
        let mut inner = lock(&self.inner);
        inner.is_listening = is_open;
        for dispatcher in &inner.dispatchers {
            if is_open {
                dispatcher.in_flight.open_listener()
            } else {
                dispatcher.in_flight.close_listener()
            }
        }
    }

    /// The rows that this process has in memory and has not finished.
    fn shutdown_report(&self) -> ShutdownReport {
        let inner = lock(&self.inner);
        let mut report = ShutdownReport::default();
        for dispatcher in &inner.dispatchers {
            let counts = dispatcher.in_flight.counts();
            report.in_flight += counts.sending;
            report.unwritten += counts.unwritten;
        }
        report
    }
}
