//! Renders rows, sends them through a sink's driver, and passes the outcomes to the completers.
//!
//! A process has one worker per sink, shared by all outboxes. A row's permit is released when the
//! sink responds, before the outcome is written.

mod queues;
#[cfg(test)]
mod tests;

use std::{
    pin::pin,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, oneshot},
    task::{JoinSet, yield_now},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    completer::{Completion, EventKey, Written},
    driver::Driver,
    in_flight::Attempts,
    limit::{InFlightLimit, Permit},
    stats::StatsCollector,
};
use crate::{
    error::BoxError,
    health::instance::LocalSink,
    lease::Lease,
    model::{
        retry::{RetryDecision, RetryPolicy},
        row::{EventKind, Row, RowId, now_millis},
        sink::IssueScope,
    },
    relay::source::key_order::Sequencer,
    routing::{
        format::Renderer,
        message::Message,
        routes::{Rendering, Route, RouteSet, Routes},
    },
    settings::Settings,
    sink::{DynSink, Outcome, options::SinkOptions},
    store::{Attempt, DeliveryUpdate, sanitize_error},
    telemetry::{
        log::{Escaped, LogThrottle, shell_word},
        metrics::{FailureKind, InFlightGuard, SinkMetrics},
    },
    util::{
        clock::{LeaseDeadline, sleep_until_opt},
        lock::lock,
    },
};
use queues::{Queues, Reply};

/// How many jobs are rendered before the worker attends to the sink again.
const RECEIVE_BATCH: usize = 256;

/// How long a task renders rows before it lets others run. User code and expressions can be slow.
pub(crate) const RENDER_SLICE: Duration = Duration::from_millis(50);

pub(crate) struct Worker {
    pub(crate) name: Arc<str>,
    pub(crate) options: SinkOptions,
    pub(crate) renderer: Renderer,
    pub(crate) driver: Driver,
    pub(crate) limit: InFlightLimit,
    pub(crate) jobs: mpsc::UnboundedSender<Job>,
    /// One per outbox if the sink has key order. They report its blocked keys.
    pub(crate) sequencers: Mutex<Vec<Weak<Sequencer>>>,
    /// Why its ordered streams are blocked. Other processes learn that from the cursors.
    blockages: Mutex<Vec<Weak<str>>>,
    log_throttle: Mutex<LogThrottle>,
}

#[derive(Default)]
pub(crate) struct Workers {
    pub(crate) workers: Vec<Arc<Worker>>,
    pub(crate) tasks: JoinSet<()>,
    pub(crate) stop: CancellationToken,
    pub(crate) stats: StatsCollector,
}

impl Workers {
    pub(crate) fn add(
        &mut self,
        name: &str,
        sink: Arc<dyn DynSink>,
        mut options: SinkOptions,
        settings: &Settings,
    ) {
        options.mandatory = options.mandatory.or(settings.mandatory);
        let (jobs, receiver) = mpsc::unbounded_channel();
        let worker = Arc::new(Worker {
            name: name.into(),
            renderer: Renderer {
                format: sink.format(),
                filter: options.filter.clone(),
                full_event: options.cursor().is_some_and(|order| order.full_event),
            },
            driver: Driver::new(name, sink, &options, settings, self.stats.clone()),
            options,
            limit: InFlightLimit::new(settings),
            jobs,
            sequencers: Mutex::default(),
            blockages: Mutex::default(),
            log_throttle: Mutex::default(),
        });
        self.workers.push(worker.clone());
        self.tasks.spawn(worker.run(receiver, self.stop.clone()));
    }

    /// Runs the workers without a supervisor, until the returned guard is dropped.
    pub(crate) fn detach(mut self) -> (Vec<Arc<Worker>>, DropGuard) {
        self.tasks.detach_all();
        (self.workers, self.stop.drop_guard())
    }
}

pub(crate) struct Job {
    pub(crate) row: Arc<Row>,
    pub(crate) attempts: Attempts,
    pub(crate) lease: Lease,
    pub(crate) permit: Permit,
    pub(crate) sink: Arc<SinkHandle>,
    /// See [`Completion::ack`]. All outcomes of the job are then written in one update.
    pub(crate) ack: Option<oneshot::Sender<Written>>,
}

/// A sink's worker, together with its routes, metrics and completer for one outbox.
pub(crate) struct SinkHandle {
    pub(crate) worker: Arc<Worker>,
    pub(crate) all_routes: Arc<Routes>,
    /// The subset of `all_routes` that leads to this sink.
    pub(crate) routes: RouteSet,
    pub(crate) metrics: SinkMetrics,
    pub(crate) completions: mpsc::UnboundedSender<Completion>,
}

impl Worker {
    pub(crate) fn health_issues(&self) -> Vec<(IssueScope, Arc<str>)> {
        let sequencers = lock(&self.sequencers).clone().into_iter();
        let of_keys = sequencers.filter_map(|it| Some(it.upgrade()?.health_issues()));
        let issues = self.driver.health_issues().into_iter();
        let issues = issues.chain(of_keys.flatten());
        let issues = issues.map(|issue| (issue.scope, sanitize_error(&issue.reason)));
        issues.collect()
    }

    /// Returns the state of the sink, for the health report of this instance.
    pub(crate) fn observe(&self) -> LocalSink {
        let blockages = lock(&self.blockages).clone().into_iter();
        let blockages = blockages.filter_map(|it| Some((IssueScope::Sink, it.upgrade()?)));
        let issues = self.health_issues().into_iter().chain(blockages);
        LocalSink {
            name: self.name.to_string(),
            is_connected: self.driver.is_ready(),
            problems: issues
                .map(|(scope, reason)| (scope, reason.to_string()))
                .collect(),
        }
    }

    /// Reports that an ordered stream is blocked, until the returned text is dropped.
    pub(crate) fn report_blockage(&self, reason: &str) -> Arc<str> {
        let (reason, mut blockages) = (sanitize_error(reason), lock(&self.blockages));
        blockages.retain(|it| it.strong_count() > 0);
        blockages.push(Arc::downgrade(&reason));
        reason
    }

    /// Returns `true` if the worker's task accepts no more jobs.
    #[cfg(feature = "mongodb")]
    pub(crate) fn has_stopped(&self) -> bool {
        self.jobs.is_closed()
    }

    /// Renders `row` for this sink. Every ordering mode does so here, so user code that fails or
    /// panics on a message does it before the message reaches the driver.
    pub(crate) fn render(
        &self,
        route: &Route,
        row: &Arc<Row>,
        attempt: Attempt,
        deadline: &LeaseDeadline,
    ) -> Result<Rendering, BoxError> {
        let mut rendering = route.render(row, &self.renderer, attempt, deadline)?;
        if let Rendering::Message(message) = &mut rendering {
            self.driver.assign_partition(message)?;
        }
        Ok(rendering)
    }

    /// Processes jobs until `stop` is cancelled, then drains the queued and in-flight ones.
    async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>, stop: CancellationToken) {
        let (mut changes, mut aborts) = (self.driver.changes(), self.driver.aborts());
        let (mut monitor, mut stopped) = (pin!(self.driver.monitor()), pin!(stop.cancelled()));
        let (mut queues, mut sending) = (Queues::new(&self.driver), FuturesUnordered::new());
        loop {
            changes.mark_unchanged();
            let wake_at =
                queues.start_batches(jobs.is_closed(), |batch| sending.push(batch.send()));
            let is_receiving = !jobs.is_closed() || !jobs.is_empty();
            if !is_receiving && sending.is_empty() && queues.is_empty() {
                return;
            }
            tokio::select! {
                biased;
                _ = aborts.changed() => queues.clear(),
                () = &mut stopped, if !jobs.is_closed() => jobs.close(),
                () = &mut monitor => {}
                Some(finished) = sending.next() => queues.finish(finished),
                first = jobs.recv(), if is_receiving => {
                    let rest = std::iter::from_fn(|| jobs.try_recv().ok());
                    let yield_at = Instant::now() + RENDER_SLICE;
                    for job in first.into_iter().chain(rest).take(RECEIVE_BATCH) {
                        job.start(&mut queues);
                        if Instant::now() >= yield_at {
                            yield_now().await;
                            break;
                        }
                    }
                }
                _ = changes.changed() => {}
                () = sleep_until_opt(wake_at) => {}
            }
        }
    }
}

/// A job whose messages are queued or in flight. The last outcome drops it.
struct ActiveJob {
    row: RowId,
    sink: Arc<SinkHandle>,
    progress: Mutex<Progress>,
    _gauge: InFlightGuard,
}

struct Progress {
    /// The outcomes that the completer has yet to receive.
    completion: Completion,
    /// The routes that still await an outcome.
    unacked: RouteSet,
    permit: Option<Permit>,
}

impl ActiveJob {
    /// Records the outcome of the message for `routes`.
    fn record(&self, routes: RouteSet, message: &Message, outcome: &Outcome) {
        let partition = message.partition();
        let progress = &mut *lock(&self.progress);
        for (index, route) in routes.iter().enumerate() {
            let attempt = progress.completion.attempts.get(route);
            let event = progress.completion.outcome.event.as_ref();
            let name = event.and_then(EventKey::name);
            // The routes share one message.
            if index == 0 {
                self.sink
                    .record_metrics(&self.row, name, route, attempt, outcome);
            }
            let update = self
                .sink
                .resolve(&self.row, name, route, partition, attempt, outcome);
            progress.completion.record(route, update);
        }
        progress.unacked = progress.unacked.difference(routes);
        self.submit(progress);
    }

    /// Submits the outcomes so far, so that one slow message does not delay recording the others.
    fn submit(&self, progress: &mut Progress) {
        if progress.unacked.is_empty() {
            progress.permit = None;
        } else if progress.completion.ack.is_some() {
            return;
        }
        let completion = progress.completion.split(progress.unacked);
        // The completer outlives the workers.
        let _ = self.sink.completions.send(completion);
    }
}

impl Job {
    /// Renders the row and queues its messages.
    fn start(mut self, queues: &mut Queues<'_>) {
        let mut completion = Completion::new(&self.row.to_ref(), self.attempts.clone());
        completion.ack = self.ack.take();
        let (row, sink) = (&self.row, &*self.sink);
        completion.outcome.by_writer = self.lease.by_writer;
        completion.outcome.event = Some(EventKey::new(&row.event));
        // Makes the labels share one decoded copy of the event, if any of them needs it.
        let _decoded = row.event.decoded();
        let mut messages = Vec::new();
        for route in self.attempts.routes.iter() {
            let attempt = self.attempts.get(route);
            match self.render(route, attempt) {
                Ok(Rendering::Message(message)) => add_message(&mut messages, route, message),
                Ok(Rendering::Unmatched) => {
                    completion.record(route, Some(DeliveryUpdate::Delivered))
                }
                Ok(Rendering::Filtered) => {
                    completion.record(route, Some(DeliveryUpdate::Filtered { attempt }));
                }
                Err(error) => {
                    let name = row.event.name().map(|name| &**name);
                    sink.metrics.record_failed(route, name, FailureKind::Render);
                    let outcome = Outcome::unrenderable(row, error.to_string());
                    completion.record(
                        route,
                        sink.resolve(&row.id, name, route, "", attempt, &outcome),
                    );
                }
            }
        }
        let sizes = messages.iter().map(|(_, message)| message.size());
        self.permit.resize(sizes.sum());
        let routes = messages.iter().map(|(routes, _)| *routes);
        let unacked = routes.fold(RouteSet::default(), RouteSet::union);
        let should_submit = unacked.is_empty() || !completion.outcome.failures.is_empty();
        let job = Arc::new(ActiveJob {
            row: row.id.clone(),
            _gauge: sink.metrics.track_in_flight(),
            sink: self.sink,
            progress: Mutex::new(Progress {
                completion,
                unacked,
                permit: Some(self.permit),
            }),
        });
        if should_submit {
            job.submit(&mut lock(&job.progress));
        }
        for (routes, message) in messages {
            let job = job.clone();
            queues.push(message, Reply { job, routes });
        }
    }

    fn render(&self, route: usize, attempt: Attempt) -> Result<Rendering, BoxError> {
        let Some(route) = self.sink.all_routes.list.get(route) else {
            return Ok(Rendering::Unmatched);
        };
        let worker = &self.sink.worker;
        worker.render(route, &self.row, attempt, &self.lease.deadline)
    }
}

impl SinkHandle {
    /// Converts an outcome into a row update, and logs failures. `name` is that of a named event.
    /// `partition` matters only for an unroutable message.
    pub(crate) fn resolve(
        &self,
        row: &RowId,
        name: Option<&str>,
        route: usize,
        partition: &str,
        attempt: Attempt,
        outcome: &Outcome,
    ) -> Option<DeliveryUpdate> {
        let worker = &*self.worker;
        let route = self.all_routes.list.get(route);
        let label = name.or(route.map(|route| &*route.id.label));
        let (sink, label) = (&*worker.name, label.unwrap_or_default());
        let row = Escaped(row);
        match outcome {
            Outcome::Delivered | Outcome::Unroutable => {}
            // Debug level, because the driver logs outages and pauses.
            Outcome::Throttled { reason, .. } | Outcome::Pause { reason, .. } => {
                tracing::debug!(%row, sink, label, reason, "delivery deferred");
            }
            Outcome::Retry(reason) | Outcome::Reject(reason) => {
                let mut log_throttle = lock(&worker.log_throttle);
                log_throttle.log_similar(&format!("{label}: {reason}"), |count| {
                    tracing::warn!(
                        %row, sink, label, reason, count,
                        "message delivery failed"
                    );
                });
            }
        }
        let update = to_update(outcome, partition, attempt, &worker.options.retry);
        if let Some(DeliveryUpdate::Dead { error, .. }) = &update {
            self.metrics.dead_lettered.increment(1);
            tracing::error!(
                %row,
                sink,
                label,
                attempts = attempt.attempts + 1,
                reason = &**error,
                "message dead-lettered; fix the cause, then run `toa-outbox replay {}`",
                shell_word(row.0)
            );
        }
        update
    }

    pub(crate) fn record_metrics(
        &self,
        row: &RowId,
        name: Option<&str>,
        route: usize,
        attempt: Attempt,
        outcome: &Outcome,
    ) {
        let metrics = &self.metrics;
        if attempt != Attempt::default() {
            metrics.retried.increment(1);
        }
        match outcome {
            Outcome::Unroutable => metrics.unroutable.increment(1),
            Outcome::Delivered => metrics.record_published(
                route,
                name,
                row.timestamp_millis()
                    .map(|created_at| now_millis() - created_at),
            ),
            Outcome::Retry(_)
            | Outcome::Throttled {
                retry_after: Some(_),
                ..
            } => metrics.record_failed(route, name, FailureKind::Unavailable),
            Outcome::Reject(_) => metrics.record_failed(route, name, FailureKind::Rejected),
            Outcome::Throttled {
                retry_after: None, ..
            }
            | Outcome::Pause { .. } => metrics.record_failed(route, name, FailureKind::Interrupted),
        }
    }
}

/// Adds a rendered message. A named event that matches several of a sink's patterns is sent once,
/// and its outcome applies to all of those routes.
pub(crate) fn add_message(messages: &mut Vec<(RouteSet, Message)>, route: usize, message: Message) {
    match (message.row.event.kind(), messages.first_mut()) {
        (EventKind::Named, Some((routes, _))) => routes.insert(route),
        _ => messages.push((RouteSet::single(route), message)),
    }
}

/// Applies the retry policy to an outcome.
///
/// Throttling never counts as an attempt. Without a `retry_after` it returns `None`: the row is
/// left unchanged and is retried when the sink is available again.
fn to_update(
    outcome: &Outcome,
    partition: &str,
    attempt: Attempt,
    policy: &RetryPolicy,
) -> Option<DeliveryUpdate> {
    let (reason, decision) = match outcome {
        Outcome::Delivered => return Some(DeliveryUpdate::Delivered),
        Outcome::Unroutable => {
            let partition = sanitize_error(partition);
            return Some(DeliveryUpdate::Unroutable { attempt, partition });
        }
        Outcome::Pause { .. } => return None,
        Outcome::Throttled {
            reason,
            retry_after,
        } => {
            return retry_after.map(|delay| DeliveryUpdate::Postponed {
                attempt,
                delay,
                error: sanitize_error(reason),
            });
        }
        Outcome::Retry(reason) => (reason, policy.after_failure(attempt.attempts + 1)),
        Outcome::Reject(reason) => (reason, policy.after_rejection(attempt.attempts + 1)),
    };
    let error = sanitize_error(reason);
    Some(match decision {
        RetryDecision::Retry(delay) => DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        },
        RetryDecision::Dead => DeliveryUpdate::Dead { attempt, error },
    })
}
