//! A scripted sink and an in-memory outbox around a real worker, for tests with paused time.
//!
//! The outbox imitates the relay's sources: a commit hook, one pump for new rows and one for rows
//! that have failed or were postponed. Rows are identified by their index.

use std::{
    borrow::Cow,
    mem::take,
    ops::Range,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{Bson, Document};
use futures::FutureExt;
use toa_outbox_core::{
    lease::Lease,
    model::{
        event::{EventData, NamedEvent},
        lane::LANES,
        row::{Row, RowId},
        transition::{Attempt, DeliveryUpdate},
    },
    routing::{
        component::Component,
        message::Message,
        routes::{RouteSet, Routes},
    },
    settings::Settings,
    sink::{BatchError, Limits, Outcome, Sink, options::SinkOptions},
    util::{
        clock::{BootInstant, ClockSample, LeaseDeadline, SharedDeadline, ticker},
        lock::lock,
    },
};
use tokio::{
    sync::{mpsc, watch},
    task::coop::unconstrained,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::DropGuard;

use crate::{
    pipeline::{
        completion::{Ack, Completion},
        driver::Driver,
        in_flight::Attempts,
        limit::PermitKind,
        sendable::Sendable,
        worker::{JobBuilder, SinkHandle, Worker, Workers},
    },
    relay::standalone,
};

pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// How often conditions are checked, and the shortest time between two polls.
const TICK: Duration = Duration::from_millis(50);

/// How long the pump pauses for each row that it has read in vain.
pub(super) const REREAD_PAUSE: Duration = Duration::from_micros(500);

/// It pauses after each chunk of this many rows, as the relay's does.
const CHUNK_ROWS: usize = 500;

/// One call to the sink.
#[derive(Clone, Debug)]
pub(super) struct Call {
    /// The time since the simulation began.
    pub(super) at: Duration,
    pub(super) rows: Vec<usize>,
}

/// How long a call takes, and its result.
pub(super) type Response = (Duration, Result<Vec<Outcome>, BatchError>);

pub(super) struct Setup {
    pub(super) limits: Limits,
    pub(crate) options: SinkOptions,
    pub(crate) partition: fn(usize) -> &'static str,
    event: fn(usize) -> &'static str,
    pub(super) readiness: Option<watch::Receiver<bool>>,
    pub(super) payload: Document,
}

struct ScriptedSink {
    setup: Setup,
    script: Box<dyn Fn(&Call) -> Response + Send + Sync>,
    started_at: Instant,
    calls: Mutex<Vec<Call>>,
}

/// Returns a row that is newer than those with a lower index.
fn new_row(index: usize, setup: &Setup) -> Arc<Row> {
    let event = EventData::Named(NamedEvent {
        name: (setup.event)(index).into(),
        payload: setup.payload.clone().into(),
        content_type: None,
        key: Bson::Null,
        headers: Document::new(),
    });
    Arc::new(Row {
        id: RowId::Text(index.to_string()),
        lane: 0,
        pending: index as i64,
        sequence: None,
        not_before: None,
        stamp: None,
        is_toa_managed: false,
        trail: Vec::new(),
        event: event.into(),
    })
}

fn index(message: &Message) -> usize {
    message.row_id().parse().unwrap()
}

impl Sink for ScriptedSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let call = Call {
            at: self.started_at.elapsed(),
            rows: batch.iter().map(index).collect(),
        };
        lock(&self.calls).push(call.clone());

        let (latency, result) = (self.script)(&call);
        sleep(latency).await;
        result
    }

    fn limits(&self) -> Limits {
        self.setup.limits
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        (self.setup.partition)(index(message)).into()
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        self.setup.readiness.clone()
    }
}

/// The delivery state of one row. Times are relative to the start of the simulation.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RowState {
    pub(crate) created_at: Duration,
    pub(super) delivered_at: Option<Duration>,
    pub(super) is_dead: bool,
    pub(super) is_claimed: bool,
    pub(crate) attempts: u32,
    /// How often a failure or postponement was written to the row.
    pub(super) updates: u32,
    due_at: Duration,
}

pub(super) struct Simulation {
    pub(crate) worker: Arc<Worker>,
    pub(crate) lease: Arc<SharedDeadline>,
    sink: Arc<ScriptedSink>,
    handle: Arc<SinkHandle>,
    settings: Settings,
    rows: Mutex<Vec<RowState>>,
    wakeups: watch::Sender<()>,
    stop: Mutex<Option<DropGuard>>,
}

impl Setup {
    pub(crate) fn new(batch_size: usize, concurrency: usize) -> Self {
        Self {
            limits: {
                let mut limits = Limits::default();
                limits.batch_size = batch_size;
                limits.concurrency = concurrency;
                limits
            },
            options: SinkOptions::new(),
            partition: |_| "",
            event: |_| "placed",
            readiness: None,
            payload: Document::new(),
        }
    }

    pub(crate) fn options(self, options: SinkOptions) -> Self {
        Self { options, ..self }
    }

    pub(crate) fn partition(self, partition: fn(usize) -> &'static str) -> Self {
        Self { partition, ..self }
    }

    pub(super) fn event(self, event: fn(usize) -> &'static str) -> Self {
        Self { event, ..self }
    }

    pub(super) fn timeout(mut self, timeout: Duration) -> Self {
        self.limits.timeout = Some(timeout);
        self
    }

    /// Starts the worker and the pumps, with default settings.
    pub(crate) fn start(
        self,
        script: impl Fn(&Call) -> Response + Send + Sync + 'static,
    ) -> Arc<Simulation> {
        let settings = Settings::default();
        let options = self.options.clone();
        let sink = Arc::new(ScriptedSink {
            setup: self,
            script: Box::new(script),
            started_at: Instant::now(),
            calls: Mutex::default(),
        });

        let mut workers = Workers::default();
        workers.add("hook", sink.clone(), options, &settings);
        let (mut workers, stop) = workers.detach();

        let pots = Component::new("tea", "pots").labels([]);
        let routes = Arc::new(Routes {
            list: pots.sink_routes(&"hook".into(), &["*".into()]),
            ..Routes::default()
        });

        let worker = workers.remove(0);
        let (handle, completions) = connect(&worker, &routes);
        let simulation = Arc::new(Simulation {
            worker,
            lease: SharedDeadline::new(DAY),
            sink,
            handle,
            settings,
            rows: Mutex::default(),
            wakeups: watch::Sender::default(),
            stop: Mutex::new(Some(stop)),
        });
        simulation.renew_lease();

        // The pumps never yield while there are permits, so that the first batch is a full one.
        tokio::spawn(unconstrained(simulation.clone().pump(Polled::NewRows)));
        tokio::spawn(unconstrained(simulation.clone().pump(Polled::Retries)));
        tokio::spawn(simulation.clone().store_outcomes(completions));
        simulation
    }
}

/// The rows that a pump reads.
#[derive(PartialEq)]
enum Polled {
    NewRows,
    Retries,
}

type Completions = mpsc::UnboundedReceiver<Vec<Completion>>;

fn connect(worker: &Arc<Worker>, routes: &Arc<Routes>) -> (Arc<SinkHandle>, Completions) {
    let (completions, receiver) = mpsc::unbounded_channel();
    let has_entities = true;
    let metrics = routes.metrics("hook", has_entities);
    let sink = SinkHandle::new(worker, routes, RouteSet::single(0), metrics, completions);
    (Arc::new(sink), receiver)
}

impl Simulation {
    pub(crate) fn driver(&self) -> &Driver {
        &self.worker.driver
    }

    pub(crate) fn now(&self) -> Duration {
        self.sink.started_at.elapsed()
    }

    pub(super) fn calls(&self) -> Vec<Call> {
        lock(&self.sink.calls).clone()
    }

    pub(super) fn rows(&self) -> Vec<RowState> {
        lock(&self.rows).clone()
    }

    pub(crate) fn count(&self, filter: impl Fn(&RowState) -> bool) -> usize {
        lock(&self.rows).iter().filter(|row| filter(row)).count()
    }

    pub(super) fn delivered(&self) -> usize {
        self.count(|row| row.delivered_at.is_some())
    }

    pub(crate) fn attempts(&self) -> u32 {
        lock(&self.rows).iter().map(|row| row.attempts).sum()
    }

    /// Starts a graceful shutdown of the worker.
    pub(crate) fn stop(&self) {
        lock(&self.stop).take();
    }

    pub(super) fn renew_lease(&self) {
        let until = BootInstant::now() + DAY;
        self.lease.extend(until, ClockSample::now());
    }

    /// Adds rows that are due, and wakes the pumps.
    pub(super) fn seed(&self, count: usize) {
        self.insert(count, Duration::ZERO);
        self.wakeups.send_replace(());
    }

    /// Commits one row per `period`, and offers each to the worker as the commit hook does.
    pub(super) async fn commit(self: &Arc<Self>, count: usize, period: Duration) {
        for _ in 0..count {
            if self.driver().is_available() {
                self.offer(
                    self.insert(1, self.settings.interval * 3).start,
                    PermitKind::Fresh,
                );
            } else {
                self.insert(1, Duration::ZERO);
            }
            sleep(period).await;
        }
    }

    /// Waits until `count` rows are delivered, and returns how long that took.
    pub(super) async fn wait_delivered(&self, count: usize, limit: Duration) -> Duration {
        let start = self.now();
        while self.delivered() < count {
            let delivered = self.delivered();
            let elapsed = self.now() - start;
            assert!(elapsed < limit, "{delivered} of {count} after {elapsed:?}");
            sleep(TICK).await;
        }
        self.now() - start
    }

    fn insert(&self, count: usize, delay: Duration) -> Range<usize> {
        let row = RowState {
            created_at: self.now(),
            due_at: self.now() + delay,
            ..RowState::default()
        };

        let mut rows = lock(&self.rows);
        rows.extend(std::iter::repeat_n(row, count));
        rows.len() - count..rows.len()
    }

    /// Offers the due rows in lane order. An interrupted poll resumes at the lane where it stopped.
    async fn pump(self: Arc<Self>, polled: Polled) {
        let polls_retries = polled == Polled::Retries;
        let mut ticks = ticker(self.settings.interval);
        let mut start_lane = 0;
        let mut wakeups = self.wakeups.subscribe();
        let mut availability = self.driver().availability();
        let lanes = LANES as usize;

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                _ = wakeups.changed() => {}
                _ = availability.changed() => {}
            }
            if !self.driver().is_available() || !self.lease.is_valid(ClockSample::now()) {
                continue;
            }

            let now = self.now();
            let rows = self.rows();
            let first_lane = take(&mut start_lane);
            let is_due = |row: &RowState| {
                let is_outstanding = row.delivered_at.is_none() && !row.is_dead;
                is_outstanding && row.due_at <= now && (row.updates > 0) == polls_retries
            };
            let mut due: Vec<usize> = (0..rows.len()).filter(|&it| is_due(&rows[it])).collect();
            due.sort_by_key(|row| (row + lanes - first_lane) % lanes);

            for (position, row) in due.into_iter().enumerate() {
                if polls_retries && position % CHUNK_ROWS == 0 {
                    self.pause_for_rereads().await;
                }
                if !self.wait_capacity().await {
                    start_lane = row % lanes;
                    break;
                }
                let current = lock(&self.rows)[row];
                if is_due(&current) && !current.is_claimed {
                    self.offer(row, PermitKind::Backlog);
                }
            }
            sleep(TICK).await;
        }
    }

    async fn pause_for_rereads(&self) {
        let rereads = self.handle.take_rereads() as u32;
        if rereads > 0 {
            sleep(REREAD_PAUSE * rereads).await;
        }
    }

    async fn wait_capacity(&self) -> bool {
        while self.driver().is_available() {
            if timeout(TICK * 10, self.worker.limit.ready(PermitKind::Backlog))
                .await
                .is_ok()
            {
                return self.driver().is_available();
            }
        }
        false
    }

    fn sendable(&self, row: usize, state: &RowState, kind: PermitKind) -> Sendable {
        let mut attempts = Attempts::default();
        let attempt = Attempt {
            attempts: state.attempts,
            ..Attempt::default()
        };
        attempts.add(0, attempt);
        if state.updates > 0 {
            attempts.waiting.insert(0);
        }

        Sendable {
            row: new_row(row, &self.sink.setup),
            attempts,
            lease: Lease {
                routes: RouteSet::single(0),
                deadline: LeaseDeadline::Shared(self.lease.clone()),
                by_writer: kind == PermitKind::Fresh,
            },
            is_routed: false,
        }
    }

    /// Sends the rows as one run, without storing them. Returns those that are recorded as
    /// delivered, in the order of their completions.
    pub(super) async fn send_run(&self, rows: Range<usize>) -> Vec<usize> {
        let (sink, mut receiver) = connect(&self.worker, &self.handle.all_routes);
        let mut job = JobBuilder::new(&sink, PermitKind::Backlog);
        let len = rows.len();
        rows.for_each(|row| {
            job.push(self.sendable(row, &RowState::default(), PermitKind::Backlog))
        });
        job.end_run(len, &Ack::new(len).0);
        job.build().unwrap().send();
        drop(sink);

        let mut delivered = Vec::new();
        while let Some(completions) = receiver.recv().await {
            let done = completions.iter().filter(|it| it.outcome.done.contains(0));
            delivered.extend(done.map(|it| it.row.to_string().parse::<usize>().unwrap()));
        }
        delivered
    }

    fn offer(&self, row: usize, kind: PermitKind) {
        assert!(!self.worker.has_stopped(), "the worker has stopped");
        let state = &mut lock(&self.rows)[row];
        let sendable = self.sendable(row, state, kind);
        state.is_claimed = JobBuilder::try_send(&self.handle, sendable, kind);
    }

    /// Imitates the completer. A job without a completion leaves its row claimed, which fails the
    /// test.
    async fn store_outcomes(self: Arc<Self>, mut completions: Completions) {
        let mut last_wakeup = None;
        while let Some(batch) = completions.recv().await {
            for mut completion in batch {
                let row = completion.row.to_string().parse().unwrap();
                let failure = completion.outcome.failures.pop().map(|(_, update)| update);
                let is_done = completion.outcome.done.contains(0);
                let update = is_done.then_some(DeliveryUpdate::Delivered).or(failure);

                let delay = self.complete(row, update).or(completion.reread_in);
                let wakeup = delay.map(|delay| Instant::now() + delay);
                if let Some(wake_at) = wakeup.filter(|_| wakeup != last_wakeup) {
                    last_wakeup = wakeup;
                    let wakeups = self.wakeups.clone();
                    tokio::spawn(sleep_until(wake_at).map(move |()| wakeups.send_replace(())));
                }
            }
        }
    }

    /// Releases a row and applies `update` to it. Returns the delay until it is due again.
    fn complete(&self, row: usize, update: Option<DeliveryUpdate>) -> Option<Duration> {
        let now = self.now();
        let row = &mut lock(&self.rows)[row];
        row.is_claimed = false;

        let (attempts, delay) = match update? {
            DeliveryUpdate::Parked
            | DeliveryUpdate::Unselected
            | DeliveryUpdate::Delivered
            | DeliveryUpdate::FailedEarlier { .. }
            | DeliveryUpdate::FailedInOrder { .. }
            | DeliveryUpdate::Filtered { .. }
            | DeliveryUpdate::Unroutable { .. } => {
                row.delivered_at = Some(now);
                return None;
            }
            DeliveryUpdate::Postponed { delay, .. } => (0, Some(delay)),
            DeliveryUpdate::Failed { delay, .. } => (1, Some(delay)),
            DeliveryUpdate::Dead { .. } => (1, None),
        };

        row.attempts += attempts;
        row.updates += 1;
        row.is_dead = delay.is_none();
        row.due_at = now + delay?;
        delay
    }

    /// Delivers a row as a write to a standalone server does, without storing it.
    pub(super) async fn deliver_inline(&self, row: usize, limit: Duration) -> Result<(), String> {
        let workers = [self.worker.clone()];
        let deadline = Instant::now() + limit;
        let row = new_row(row, &self.sink.setup);
        standalone::deliver(&workers, &self.handle.all_routes, &row, deadline).await
    }
}
