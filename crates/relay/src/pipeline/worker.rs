//! Renders rows, sends them through a sink's driver, and passes the outcomes to the completers.
//!
//! A process has one worker per sink, shared by all outboxes. A row's permit is released when the
//! sink responds, before the outcome is written.
//!
//! Rows arrive from a dispatcher in batches, as jobs. *Rendering* turns a row into the messages for
//! the sink's routes. They wait in queues until the driver, which enforces the sink's limits, lets
//! them be sent.

mod batch;
mod handle;
mod job;
mod queue;
mod queues;
#[cfg(test)]
mod tests;
pub(crate) mod unrecorded;

use std::{
    pin::pin,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use toa_outbox_core::{
    model::{
        failure::Reason,
        sink::{IssueScope, Order},
    },
    routing::format::Renderer,
    settings::Settings,
    sink::{DynSink, options::SinkOptions},
    store::{sanitize_reason, tenants::Tenancy},
    telemetry::log::LogThrottle,
    util::{clock::sleep_until_opt, lock::lock},
};
use tokio::{
    sync::mpsc,
    task::{JoinSet, yield_now},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{driver::Driver, limit::InFlightLimit, sequencer::Sequencer, stats::StatsCollector};
use crate::health::instance::LocalSink;
use job::Job;
use queues::Queues;

pub(crate) use handle::{Handling, RenderedRow, SinkHandle, names_of, routes_to};
pub(crate) use job::JobBuilder;

/// How many rows are rendered before the worker attends to the sink again.
const RENDER_ROWS: usize = 500;

/// How long a task renders rows before it lets others run. User code and expressions can be slow.
pub(crate) const RENDER_SLICE: Duration = Duration::from_millis(50);

pub struct Worker {
    pub name: Arc<str>,
    pub options: SinkOptions,
    pub(crate) renderer: Renderer,
    pub driver: Driver,
    pub(crate) limit: InFlightLimit,
    jobs: mpsc::UnboundedSender<Job>,
    /// One per outbox if the sink has key order. They report its blocked keys. A tenant reports
    /// its own, and is not listed.
    sequencers: Mutex<Vec<Weak<Sequencer>>>,
    /// Why its ordered streams are blocked. Other processes learn that from the cursors.
    blockages: Mutex<Vec<Weak<Reason>>>,
    log_throttle: Mutex<LogThrottle>,
}

#[derive(Default)]
pub struct Workers {
    pub workers: Vec<Arc<Worker>>,
    pub(crate) tasks: JoinSet<()>,
    pub(crate) stop: CancellationToken,
    pub stats: StatsCollector,
}

impl Workers {
    /// Creates the worker of `sink`, and spawns its task.
    pub fn add(
        &mut self,
        name: &str,
        sink: Arc<dyn DynSink>,
        mut options: SinkOptions,
        settings: &Settings,
    ) {
        options.kind = sink.kind();
        // `mandatory` retries messages that have no consumer. The sink's own setting wins.
        options.mandatory = options.mandatory.or(settings.mandatory);

        let (jobs, receiver) = mpsc::unbounded_channel();
        let renderer = Renderer {
            format: sink.format(),
            filter: options.filter.clone(),
            // Only a sink with commit or audit order can ask for whole events instead of payloads.
            full_event: options.cursor().is_some_and(|order| order.full_event),
        };
        let driver = Driver::new(name, sink, &options, settings, self.stats.clone());
        let worker = Arc::new(Worker {
            name: name.into(),
            limit: InFlightLimit::new(settings, &driver.limits),
            renderer,
            driver,
            options,
            jobs,
            sequencers: Mutex::default(),
            blockages: Mutex::default(),
            log_throttle: Mutex::default(),
        });

        self.workers.push(worker.clone());
        self.tasks.spawn(worker.run(receiver, self.stop.clone()));
    }

    /// Runs the workers without a supervisor, until the returned guard is dropped.
    pub fn detach(mut self) -> (Vec<Arc<Worker>>, DropGuard) {
        self.tasks.detach_all();
        (self.workers, self.stop.drop_guard())
    }
}

impl Worker {
    /// Creates the sequencer for `outbox`, if the sink has key order.
    pub(crate) fn add_sequencer(
        &self,
        outbox: &str,
        tenancy: Option<&Tenancy>,
        interval: Duration,
    ) -> Option<Arc<Sequencer>> {
        if self.options.order != Order::Key {
            return None;
        }

        let limits = self.driver.limits;
        let max_in_flight = self.options.max_in_flight_per_key;
        let max_in_flight = max_in_flight.unwrap_or(limits.batch_size).max(1);
        // Any other sink could refuse one message of a batch, and accept the next.
        let max_run = if limits.keeps_order { max_in_flight } else { 1 };
        let sequencer = Arc::new(Sequencer::new(outbox, max_run, max_in_flight, interval));

        if tenancy.is_some() {
            return Some(sequencer);
        }

        let mut sequencers = lock(&self.sequencers);
        sequencers.push(Arc::downgrade(&sequencer));
        for other in sequencers.iter().filter_map(Weak::upgrade) {
            other.share_budget(sequencers.len());
        }
        Some(sequencer)
    }

    pub(crate) fn health_issues(&self) -> Vec<(IssueScope, Reason)> {
        let sequencers = lock(&self.sequencers).clone();
        let key_issues = sequencers
            .iter()
            .filter_map(Weak::upgrade)
            .flat_map(|sequencer| sequencer.health_issues());

        self.driver
            .health_issues()
            .into_iter()
            .chain(key_issues)
            .map(|issue| (issue.scope, sanitize_reason(&issue.reason)))
            .collect()
    }

    /// Returns the state of the sink, for the health report of this instance.
    pub(crate) fn observe(&self) -> LocalSink {
        let blockages = lock(&self.blockages).clone();
        let blocked = blockages
            .iter()
            .filter_map(Weak::upgrade)
            .map(|reason| (IssueScope::Sink, Reason::clone(&reason)));
        let issues = self.health_issues().into_iter().chain(blocked);

        LocalSink {
            name: self.name.to_string(),
            is_connected: self.driver.is_ready(),
            problems: issues.collect(),
        }
    }

    /// Reports that an ordered stream is blocked, until the returned value is dropped.
    pub(crate) fn report_blockage(&self, reason: &Reason) -> Arc<Reason> {
        let reason = Arc::new(sanitize_reason(reason));
        let mut blockages = lock(&self.blockages);
        blockages.retain(|blockage| blockage.strong_count() > 0);
        blockages.push(Arc::downgrade(&reason));
        reason
    }

    /// Returns `true` if the worker's task accepts no more jobs.
    pub fn has_stopped(&self) -> bool {
        self.jobs.is_closed()
    }

    /// Processes jobs until `stop` is cancelled, then drains the queued and in-flight ones.
    async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>, stop: CancellationToken) {
        let mut changes = self.driver.changes();
        let mut aborts = self.driver.aborts();
        let mut monitor = pin!(self.driver.monitor());
        let mut stopped = pin!(stop.cancelled());
        let mut queues = Queues::new(&self.driver, self.limit.backlog_capacity().into());
        let mut sending = FuturesUnordered::new();

        loop {
            // Mark first, so that a change of the driver's capacity from here on wakes the
            // `select!`. A closed channel tells the queues that the worker is stopping.
            changes.mark_unchanged();
            let wake_at =
                queues.start_batches(jobs.is_closed(), |batch| sending.push(batch.send()));
            // Pass the outcomes so far to the completers, and release their permits.
            queues.jobs.flush();

            let is_receiving = !jobs.is_closed() || !jobs.is_empty();
            let is_rendering = queues.jobs.needs_rendering();
            if !is_receiving && !is_rendering && sending.is_empty() && queues.is_empty() {
                return;
            }

            tokio::select! {
                biased;
                // The lease has ended, so return the queued messages to the outbox unsent.
                _ = aborts.changed() => queues.clear(),
                // Refuse new jobs. Those already in the channel are still received.
                () = &mut stopped, if !jobs.is_closed() => jobs.close(),
                // Never completes. Polling it keeps the driver's availability current.
                () = &mut monitor => {}
                Some(finished) = sending.next() => {
                    queues.finish(finished);
                    // Batches often end together, and their outcomes are cheaper to pass on at
                    // once.
                    while let Some(Some(finished)) = sending.next().now_or_never() {
                        queues.finish(finished);
                    }
                }
                // Render in slices, and yield to other tasks before each one.
                () = yield_now(), if is_rendering => receive(&mut queues, None, &mut jobs),
                first = jobs.recv(), if is_receiving && !is_rendering => {
                    receive(&mut queues, first, &mut jobs);
                }
                _ = changes.changed() => {}
                () = sleep_until_opt(wake_at) => {}
            }
        }
    }
}

/// Takes `first` and the jobs that are waiting, and renders some of their rows.
fn receive(queues: &mut Queues<'_>, first: Option<Job>, jobs: &mut mpsc::UnboundedReceiver<Job>) {
    let waiting = std::iter::from_fn(|| jobs.try_recv().ok());
    for job in first.into_iter().chain(waiting) {
        queues.jobs.push(job);
    }

    let until = Instant::now() + RENDER_SLICE;
    let mut rows = 0;
    while queues.jobs.needs_rendering() && rows < RENDER_ROWS && Instant::now() < until {
        queues.render_next();
        rows += 1;
    }
}
