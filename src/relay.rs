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
    model::{lock::locked, settings::Settings},
    relay::lease::{Leases, Membership},
    routing::routes::Routes,
    store::Store,
    telemetry::log::{Reports, TaskErrors},
};
use completer::{Settler, SweepTimer};
use dispatcher::{Dispatcher, routes_to};
use gauges::Gauges;
use in_flight::InFlight;
use rebalance::Handover;
use registry::{Registrar, RegistryCache};
use source::{
    listener::{Tail, TailPlace},
    ordered::Stream,
    pump::{self, Sweep},
};
use supervisor::Lifetime;
use worker::{Recipient, Worker, Workers};

/// The longest a row waits for others to be written with, however long the interval.
const LONGEST_LINGER: Duration = Duration::from_millis(500);

/// How many rows are remembered of a kind, for each that may be in flight.
const REMEMBERED: usize = 10;

/// The running loops of one process. Dropped, they are told to stop and drain by themselves.
pub(crate) struct Relay {
    settings: Settings,
    pub(crate) leases: Leases,
    pub(crate) dispatchers: Dispatchers,
    registry: Arc<RegistryCache>,
    pub(crate) errors: TaskErrors,
    /// Where loops are started.
    tasks: mpsc::UnboundedSender<Task>,
    is_hurried: watch::Receiver<bool>,
    stop: CancellationToken,
    /// Cancelled when no worker sends anything any more.
    sent: CancellationToken,
    /// Cancelled when a loop died; the others stop then, in good order.
    pub(crate) dead: CancellationToken,
    _dropped: DropGuard,
    /// Resolves when nothing runs any more, to the rows that the shutdown left.
    left: Shared<BoxFuture<'static, Left>>,
}

/// A loop, by when it has to end.
pub(super) enum Task {
    /// Before what was sent is written down: whatever brings rows or sends them.
    Sending(BoxFuture<'static, ()>),
    /// After that.
    Settling(BoxFuture<'static, ()>),
}

/// The rows that a shutdown left to the next start, or to other replicas. None is lost: they are in the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Left {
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
            all,
            loops: mut sending,
            stop,
        } = workers;
        // Delivery can start before the registrar's first read completes.
        registry::apply_pauses(&all, &registry.known());
        let dispatchers = Dispatchers {
            workers: all.into(),
            ..Dispatchers::default()
        };
        let (sent, dead) = (CancellationToken::new(), CancellationToken::new());
        let (hurry, is_hurried) = watch::channel(false);
        let (tasks, more) = mpsc::unbounded_channel();
        let fitness = health::run(
            dispatchers.clone(),
            settings.clone(),
            membership.unfit,
            stop.clone(),
        );
        sending.spawn(fitness);
        let handover = Handover {
            dispatchers: dispatchers.clone(),
            registry: registry.clone(),
            orders: membership.orders,
            hurry,
            leave: membership.leave.clone(),
        };
        let mut member = JoinSet::new();
        member.spawn(membership.keeping);
        member.spawn(handover.run());
        let lifetime = Lifetime {
            sending,
            settling: JoinSet::new(),
            more,
            membership: member,
            stop: stop.clone(),
            sent: sent.clone(),
            dead: dead.clone(),
            leave: membership.leave,
            dispatchers: dispatchers.clone(),
            grace: settings.grace,
        };
        // The task that ends all others does not panic.
        let left = tokio::spawn(lifetime.run()).map(Result::unwrap_or_default);
        Self {
            settings: settings.clone(),
            leases: membership.leases,
            dispatchers,
            registry,
            errors: membership.errors,
            tasks,
            is_hurried,
            _dropped: stop.clone().drop_guard(),
            stop,
            sent,
            dead,
            left: left.boxed().shared(),
        }
    }

    /// Delivers the rows of these collections from now on, each in the share of the lanes it gets.
    pub(crate) async fn take_up(
        &self,
        components: Vec<(Store, Arc<Routes>)>,
    ) -> Vec<Arc<Collection>> {
        let total = self.dispatchers.all().len() + components.len();
        let (mut collections, mut holders) = (Vec::new(), Vec::new());
        for (store, routes) in components {
            let (lanes, holder) = self.leases.share(store.collection(), &routes);
            holders.push(holder);
            self.registry.settles(store.collection());
            let timer = Arc::<SweepTimer>::default();
            // All collections together remember as many rows as one alone would, but each at least those in flight, or of a few updates.
            let remembered = self.settings.max_in_flight as usize * (REMEMBERED / total).max(1);
            let remembered = remembered.max(5 * completer::MOST);
            let in_flight = InFlight::new(remembered);
            let (answers, inbox) = mpsc::unbounded_channel();
            let recipient = |worker: &Arc<Worker>| Recipient {
                worker: worker.clone(),
                served: routes.clone(),
                routes: routes.to(&worker.name),
                meters: routes.meters(&worker.name),
                answers: answers.clone(),
            };
            let all = self.dispatchers.workers.iter().map(recipient);
            let all = all.filter(|sink| !sink.routes.is_empty()).map(Arc::new);
            let all: Vec<Arc<Recipient>> = all.collect();
            let settling = Settler {
                store: store.clone(),
                routes: routes.clone(),
                registry: self.registry.clone(),
                in_flight: in_flight.clone(),
                linger: (self.settings.interval / 10).min(LONGEST_LINGER),
                is_hurried: self.is_hurried.clone(),
                timer: timer.clone(),
                sinks: all.clone(),
                errors: self.errors.clone(),
            };
            self.run(Task::Settling(
                settling.run(inbox, self.sent.clone()).boxed(),
            ));
            let dispatcher = |sinks: Vec<Arc<Recipient>>| {
                Arc::new(Dispatcher {
                    store: store.clone(),
                    routes: routes.clone(),
                    lanes: lanes.only(routes_to(&sinks)),
                    registry: self.registry.clone(),
                    in_flight: in_flight.clone(),
                    sinks,
                    interval: self.settings.interval,
                    timer: timer.clone(),
                    tail: self.dispatchers.tail.clone(),
                    malformed: Mutex::default(),
                })
            };
            let (ordered, sinks) = all
                .into_iter()
                .partition(|sink| sink.worker.options.order.is_some());
            let collection = self.collection(dispatcher(sinks), dispatcher(ordered));
            self.dispatchers.add(&collection.dispatcher);
            collections.push(Arc::new(collection));
        }
        // Whoever is told of lanes finds the collections that have them.
        self.leases.join(holders).await;
        collections
    }

    /// Starts what brings rows: for the sinks that are given them in no order a sweep for the rows that owe everything; a stream for each
    /// of the `ordered` ones; and for each sink a sweep for what it is owed at a time of its own.
    fn collection(&self, dispatcher: Arc<Dispatcher>, ordered: Arc<Dispatcher>) -> Collection {
        let sweep = |dispatcher: &Arc<Dispatcher>, sink: Option<&Arc<Recipient>>| {
            Arc::new(tokio::sync::Mutex::new(Sweep {
                dispatcher: dispatcher.clone(),
                sink: sink.map(|sink| sink.worker.name.clone()),
                batch: self.settings.batch,
                first: 0,
            }))
        };
        let everything = (!dispatcher.sinks.is_empty()).then(|| sweep(&dispatcher, None));
        let each = [&dispatcher, &ordered].into_iter();
        let each = each.flat_map(|of| of.sinks.iter().map(|sink| sweep(of, Some(sink))));
        let sweeps: Vec<_> = everything.into_iter().chain(each).collect();
        for each in &sweeps {
            self.run_beside(pump::run(each.clone(), self.errors.clone()));
        }
        let streams = ordered.sinks.iter();
        for stream in streams.filter_map(|sink| Stream::new(&ordered, sink)) {
            self.run(Task::Sending(stream.run(self.stop.clone()).boxed()));
        }
        Collection { dispatcher, sweeps }
    }

    /// Says that what is served here is served, for as long as it is, and gives up what nobody serves any more.
    pub(crate) fn register(&self) {
        let registrar = Registrar::new(self);
        self.run(Task::Settling(registrar.run(self.sent.clone()).boxed()));
    }

    /// Starts a tail over all collections, those too that are taken up later. `unknown` is told of rows of a collection
    /// that is not taken up, where `all` outbox collections are followed.
    pub(crate) fn follow(&self, database: &Database, unknown: &Arc<Notify>, all: bool) {
        let tail = Tail {
            database: database.clone(),
            dispatchers: self.dispatchers.clone(),
            assigned: self.leases.assigned(),
            unknown: unknown.clone(),
            all,
            reports: Reports::default(),
        };
        self.run_beside(tail.run());
    }

    /// Tells the metrics what each sink is owed, of every collection that is taken up, and `with_backlog` how much waits in all.
    pub(crate) fn watch(&self, with_backlog: bool) {
        self.run_beside(Gauges::new(self, with_backlog).run());
    }

    /// Runs a loop until it ends by itself or the relay takes nothing more.
    pub(crate) fn run_beside(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let until_stopped = async move {
            // None where it was stopped.
            let _ = stop.run_until_cancelled(task).await;
        };
        self.run(Task::Sending(until_stopped.boxed()));
    }

    fn run(&self, task: Task) {
        // Refused only after the end of all.
        let _ = self.tasks.send(task);
    }

    /// Polls `collection` once and waits until the outcomes are written or the relay has stopped.
    pub(crate) async fn run_once(&self, collection: &Collection) -> Result<()> {
        let poll = async {
            for sweep in &collection.sweeps {
                sweep.lock().await.once().await?;
            }
            collection.dispatcher.in_flight.flush().await;
            Ok(())
        };
        tokio::select! {
            biased;
            // A shutdown that times out never releases its in-flight rows.
            _ = self.left.clone() => Ok(()),
            result = poll => result,
        }
    }

    /// Whether the relay is stopping: it delivers no row that is written from now on.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Stops taking, drains and writes within the grace, leaves its lanes to others, and says what was left behind.
    /// Called again, it says the same at once. Cancel safe: the loops go on draining.
    pub(crate) async fn shutdown(&self) -> Left {
        self.stop.cancel();
        self.left.clone().await
    }
}

/// A collection whose rows are delivered.
pub(crate) struct Collection {
    pub(crate) dispatcher: Arc<Dispatcher>,
    sweeps: Vec<Arc<tokio::sync::Mutex<Sweep>>>,
}

/// The dispatchers of all collections that this process delivers, and the workers that they give rows to.
#[derive(Clone, Default)]
pub(crate) struct Dispatchers {
    all: Arc<Mutex<Inner>>,
    pub(crate) workers: Arc<[Arc<Worker>]>,
    /// The one tail tells here how far it has come, and the sweeps of all collections ask.
    tail: Arc<TailPlace>,
}

#[derive(Default)]
struct Inner {
    dispatchers: Vec<Arc<Dispatcher>>,
    /// Whether there is a tail.
    is_tailed: bool,
}

impl Dispatchers {
    fn add(&self, dispatcher: &Arc<Dispatcher>) {
        let mut all = locked(&self.all);
        if all.is_tailed {
            dispatcher.in_flight.tail_opens();
        }
        all.dispatchers.push(dispatcher.clone());
    }

    pub(crate) fn all(&self) -> Vec<Arc<Dispatcher>> {
        locked(&self.all).dispatchers.clone()
    }

    /// A tail is about to open, for those collections too that come later, or it has ended.
    fn tailed(&self, is_open: bool) {
        let mut all = locked(&self.all);
        all.is_tailed = is_open;
        for dispatcher in &all.dispatchers {
            match is_open {
                true => dispatcher.in_flight.tail_opens(),
                false => dispatcher.in_flight.tail_ends(),
            }
        }
    }

    /// The rows that this process has in memory and has not finished.
    fn left(&self) -> Left {
        let all = locked(&self.all);
        let mut left = Left::default();
        for each in &all.dispatchers {
            let counts = each.in_flight.counts();
            left.in_flight += counts.sent;
            left.unwritten += counts.unwritten;
        }
        left
    }
}
