//! Connects a worker to one outbox, and turns the outcomes of its messages into row updates.
//!
//! An entity change has no name of its own, and is published under the label of each route. A named
//! event is sent once, however many of the sink's routes match it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *label* and *event name*.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use toa_outbox_core::{
    error::BoxError,
    model::{
        retry::{RetryDecision, RetryPolicy},
        row::{Date, Row, RowId, now_millis},
        transition::{Attempt, DeliveryUpdate},
    },
    routing::{
        message::Message,
        routes::{Rendering, RouteSet, Routes},
        tenant::Tenant,
    },
    sink::{Outcome, options::SinkOptions},
    store::{sanitize_error, sanitize_reason, tenants::Tenancy},
    telemetry::{
        command::CliCommand,
        log::Escaped,
        metrics::{FailureKind, SinkMetrics},
    },
    util::{clock::LeaseDeadline, lock::lock, variant::unknown_variant},
};
use tokio::sync::{mpsc, oneshot};

use super::{Worker, unrecorded::UnrecordedFailures};
use crate::pipeline::{
    completion::{Ack, Completion, Written},
    driver::{Driver, Unrouted},
    in_flight::Attempts,
    limit::InFlightLimit,
    sendable::Sendable,
    sequencer::Sequencer,
};

/// A sink's worker, together with its routes, metrics and completer for one outbox.
pub(crate) struct SinkHandle {
    pub(super) worker: Arc<Worker>,
    pub(super) all_routes: Arc<Routes>,
    /// The subset of `all_routes` that leads to this sink.
    pub(crate) routes: RouteSet,
    pub(crate) metrics: SinkMetrics,
    completions: mpsc::UnboundedSender<Vec<Completion>>,
    /// Set if the sink has key order.
    pub(crate) sequencer: Option<Arc<Sequencer>>,
    /// How many waiting messages were read in vain since the sink's pump last paused for them.
    rereads: AtomicUsize,
    pub(crate) unrecorded: UnrecordedFailures,
}

/// What a sink's routes make of a row.
#[derive(Default)]
pub(crate) struct RenderedRow {
    /// Each message with the routes that share its outcome.
    pub(crate) messages: Vec<(RouteSet, Message)>,
    /// The routes that do not carry the event.
    pub(crate) unmatched: RouteSet,
    /// The routes whose message the sink's filter has left out.
    pub(crate) filtered: RouteSet,
    pub(crate) failed: Vec<(usize, BoxError)>,
}

/// How a message came by its outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handling {
    Sent,
    /// The worker returned it to the outbox without calling the sink.
    HeldBack,
}

pub(crate) fn names_of(sinks: &[Arc<SinkHandle>]) -> Vec<Arc<str>> {
    sinks.iter().map(|sink| sink.worker.name.clone()).collect()
}

pub(crate) fn routes_to<'a>(sinks: impl IntoIterator<Item = &'a Arc<SinkHandle>>) -> RouteSet {
    sinks.into_iter().map(|sink| sink.routes).collect()
}

impl SinkHandle {
    /// Connects `worker` to the `routes` of an outbox that has `all_routes`. The outcomes go to
    /// `completions`.
    pub(crate) fn new(
        worker: &Arc<Worker>,
        all_routes: &Arc<Routes>,
        routes: RouteSet,
        metrics: SinkMetrics,
        completions: mpsc::UnboundedSender<Vec<Completion>>,
    ) -> Self {
        Self {
            worker: worker.clone(),
            all_routes: all_routes.clone(),
            routes,
            metrics,
            completions,
            sequencer: None,
            rereads: AtomicUsize::new(0),
            unrecorded: UnrecordedFailures::default(),
        }
    }

    /// Adds a sequencer for the rows of `outbox`, if the sink has key order.
    pub(crate) fn with_sequencer(
        self,
        outbox: &str,
        tenancy: Option<&Tenancy>,
        interval: Duration,
    ) -> Self {
        Self {
            sequencer: self.worker.add_sequencer(outbox, tenancy, interval),
            ..self
        }
    }

    pub(crate) fn name(&self) -> &Arc<str> {
        &self.worker.name
    }

    pub(crate) fn options(&self) -> &SinkOptions {
        &self.worker.options
    }

    pub(crate) fn worker(&self) -> &Worker {
        &self.worker
    }

    pub(crate) fn driver(&self) -> &Driver {
        &self.worker.driver
    }

    /// Returns the limit on rows in flight, which the sink's outboxes share.
    pub(crate) fn limit(&self) -> &InFlightLimit {
        &self.worker.limit
    }

    /// See [`Driver::is_available`].
    pub(crate) fn is_available(&self) -> bool {
        self.worker.driver.is_available()
    }

    /// Counts a waiting message that was read in vain.
    pub(super) fn record_reread(&self) {
        self.rereads.fetch_add(1, Relaxed);
    }

    /// Returns how many waiting messages were read in vain since the last call.
    pub(crate) fn take_rereads(&self) -> usize {
        self.rereads.swap(0, Relaxed)
    }

    /// Renders `row` for the routes of `attempts`. Every ordering mode does so here, so user code
    /// that fails or panics on a message does it before the message reaches the driver.
    pub(crate) fn render(
        &self,
        row: &Arc<Row>,
        attempts: &Attempts,
        deadline: &LeaseDeadline,
    ) -> RenderedRow {
        // Makes the routes share one decoded copy of the event, if any of them needs it.
        let _decoded = row.event.decoded();
        let name = row.event.name();
        let mut rendered = RenderedRow::default();
        rendered.messages.reserve_exact(1);
        for route in attempts.routes.iter() {
            match self.render_route(row, route, attempts, deadline) {
                Ok(Rendering::Message(message)) => match rendered.messages.first_mut() {
                    // A named event that matches several of the sink's patterns is sent once.
                    Some((routes, _)) if name.is_some() => routes.insert(route),
                    _ => rendered.messages.push((RouteSet::single(route), message)),
                },
                Ok(Rendering::Unmatched) => rendered.unmatched.insert(route),
                Ok(Rendering::Filtered) => rendered.filtered.insert(route),
                Err(error) => {
                    self.metrics.record_failed(route, name, FailureKind::Render);
                    rendered.failed.push((route, error));
                }
            }
        }

        rendered
    }

    /// Renders `row` for the route with `index`, and assigns the message to its partition.
    fn render_route(
        &self,
        row: &Arc<Row>,
        index: usize,
        attempts: &Attempts,
        deadline: &LeaseDeadline,
    ) -> Result<Rendering, BoxError> {
        let Some(route) = self.all_routes.list.get(index) else {
            return Ok(Rendering::Unmatched);
        };

        let mut rendering =
            route.render(row, &self.worker.renderer, attempts.get(index), deadline)?;
        if let Rendering::Message(message) = &mut rendering {
            message.is_waiting = attempts.waiting.contains(index);
            self.worker.driver.assign_partition(message)?;
        }
        Ok(rendering)
    }

    /// Records the outcome of `message` on each of its `routes`.
    pub(crate) fn record_outcome(
        &self,
        routes: RouteSet,
        message: &Message,
        outcome: &Outcome,
        handling: Handling,
        completion: &mut Completion,
    ) {
        let row = &message.row;
        let name = row.event.name();
        let was_sent = handling == Handling::Sent;

        for (index, route) in routes.iter().enumerate() {
            let attempt = completion.attempts.get(route);
            // The routes share one message.
            if index == 0 {
                self.record_metrics(&row.id, name, route, attempt, outcome);
            }

            let mut update =
                self.resolve(&row.id, name, route, message.partition(), attempt, outcome);
            if let Some(DeliveryUpdate::Postponed { is_sent, .. }) = &mut update {
                *is_sent = was_sent;
            }

            if update.is_some() {
                let due = row.not_before.max(Some(row.created_at()));
                let earlier = self.take_earlier_failure(&row.id, route, attempt, due);
                completion.record(route, earlier);
                completion.record(route, update);
            } else if let Some(error) = outcome.error()
                && was_sent
                && message.deadline.is_valid()
            {
                self.unrecorded.add(&row.id, route, attempt, error);
            }
        }
    }

    /// Records the outcomes of the routes that have no message.
    pub(crate) fn record_unsent(
        &self,
        Sendable { row, attempts, .. }: &Sendable,
        rendered: RenderedRow,
        completion: &mut Completion,
    ) {
        completion.outcome.done = rendered.unmatched;
        for route in rendered.filtered.iter() {
            let attempt = attempts.get(route);
            completion.record(route, Some(DeliveryUpdate::Filtered { attempt }));
        }

        for (route, error) in rendered.failed {
            let name = row.event.name();
            let attempt = attempts.get(route);
            let outcome = Outcome::unrenderable(row, error.to_string());
            let update = self.resolve(&row.id, name, route, "", attempt, &outcome);
            completion.record(route, update);
        }
    }

    pub(super) fn submit(&self, completions: Vec<Completion>) {
        if !completions.is_empty() {
            // The completer outlives its senders.
            let _ = self.completions.send(completions);
        }
    }

    /// Submits the completions of a sender that keeps an order, and so waits for their updates.
    /// The receiver fails if there are none.
    pub(crate) fn submit_awaited(
        &self,
        mut completions: Vec<Completion>,
    ) -> oneshot::Receiver<Written> {
        let (ack, written) = Ack::new(completions.len());
        for completion in &mut completions {
            completion.ack = Some(ack.clone());
        }
        self.submit(completions);
        written
    }

    /// Converts an outcome into a row update, and logs failures. Returns `None` if the row stays
    /// unchanged, because the sink is paused, or throttled without naming a delay.
    ///
    /// `name` is that of a named event. `partition`, such as an exchange, is recorded only for an
    /// unroutable message.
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
        let event_name = name
            .or(route.map(|route| &*route.id.matcher))
            .unwrap_or_default();
        let sink = &*worker.name;
        let tenant = self.all_routes.tenant().map(Tenant::as_str);
        let row = Escaped(row);

        #[deny(clippy::wildcard_enum_match_arm)]
        match outcome {
            Outcome::Delivered | Outcome::Unroutable => {}
            // Debug level, because the driver logs outages and pauses.
            Outcome::Throttled { reason, .. } | Outcome::Pause { reason, .. } => {
                tracing::debug!(
                    tenant, %row, sink, label = event_name, reason = &**reason,
                    "delivery deferred"
                );
            }
            Outcome::Retry(reason) | Outcome::Reject(reason) => {
                let mut log_throttle = lock(&worker.log_throttle);
                log_throttle.log_similar(&format!("{event_name}: {reason}"), |count| {
                    tracing::warn!(
                        tenant, %row, sink, label = event_name, reason = &**reason, count,
                        "message delivery failed"
                    );
                });
            }
            _ => unknown_variant(),
        }

        let waits =
            *outcome == Outcome::Unroutable && worker.driver.unrouted(partition) == Unrouted::Wait;
        let waits_in = waits.then_some(partition);
        let update = to_update(outcome, waits_in, attempt, &worker.options.retry);
        if let Some(DeliveryUpdate::Dead { error, .. }) = &update {
            self.metrics.dead_lettered.increment(1);
            let log = |count: Option<u64>| {
                tracing::error!(
                    tenant,
                    %row,
                    sink,
                    label = event_name,
                    attempts = attempt.attempts + 1,
                    reason = &**error,
                    count,
                    "message dead-lettered; fix the cause, then run `{}`",
                    CliCommand::new("replay").arg(row.0).tenant(tenant)
                );
            };
            // A customer who has disabled an endpoint must not be able to flood the log.
            if worker.driver.limits.total_concurrency.is_some() {
                lock(&worker.log_throttle).log_similar(error, |count| log(Some(count)));
            } else {
                log(None);
            }
        }
        update
    }

    /// Returns the update that must precede the result of `attempt`: the delivery's unrecorded
    /// failures, or else the outage for which it has waited since it was `due`.
    pub(crate) fn take_earlier_failure(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
        due: Option<i64>,
    ) -> Option<DeliveryUpdate> {
        // A retry or a replay became due later than its row.
        let outage = due
            .filter(|_| attempt == Attempt::default())
            .and_then(|due| self.worker.driver.take_outage(row, route, Date(due)))
            .map(|entry| DeliveryUpdate::FailedEarlier { attempt, entry });
        self.unrecorded.take(row, route, attempt).or(outage)
    }

    /// Counts an outcome in the metrics of `route`. `name` is that of a named event.
    pub(crate) fn record_metrics(
        &self,
        row: &RowId,
        name: Option<&str>,
        route: usize,
        attempt: Attempt,
        outcome: &Outcome,
    ) {
        let metrics = &self.metrics;
        // Anything but the first attempt is a retry, including an operator's replay.
        if attempt != Attempt::default() {
            metrics.retried.increment(1);
        }

        #[deny(clippy::wildcard_enum_match_arm)]
        match outcome {
            Outcome::Unroutable => metrics.unroutable.increment(1),
            Outcome::Delivered => {
                let lag = row
                    .timestamp_millis()
                    .map(|created_at| now_millis() - created_at);
                metrics.record_published(route, name, lag);
            }
            // Throttling with a delay postpones this message, like a retry. Without one, the sink
            // as a whole is usually the cause, so it counts as an interruption.
            Outcome::Retry(_)
            | Outcome::Throttled {
                retry_after: Some(_),
                ..
            } => metrics.record_failed(route, name, FailureKind::Unavailable),
            Outcome::Reject(_) => metrics.record_failed(route, name, FailureKind::Rejected),
            Outcome::Throttled { .. } | Outcome::Pause { .. } => {
                metrics.record_failed(route, name, FailureKind::Interrupted);
            }
            _ => unknown_variant(),
        }
    }
}

/// Converts the sink's `outcome` for a message into the update to store in its row. `attempt`
/// counts the earlier failures.
///
/// A transient failure (`Retry`) or a permanent one (`Reject`) uses an attempt, and `policy`
/// chooses between another attempt after a delay (`Failed`) and a dead letter (`Dead`).
///
/// Throttling never counts as an attempt. Without a `retry_after` it returns `None`: the row is
/// left unchanged and is retried when the sink is available again. The same goes for a pause.
fn to_update(
    outcome: &Outcome,
    waits_in: Option<&str>,
    attempt: Attempt,
    policy: &RetryPolicy,
) -> Option<DeliveryUpdate> {
    #[deny(clippy::wildcard_enum_match_arm)]
    let (reason, decision) = match outcome {
        Outcome::Delivered => return Some(DeliveryUpdate::Delivered),
        Outcome::Unroutable => {
            // The partition's name can come from event data and is stored in the row, so it is
            // sanitized like an error text.
            let waits_in = waits_in.map(sanitize_error);
            return Some(DeliveryUpdate::Unroutable { attempt, waits_in });
        }
        Outcome::Pause { .. } => return None,
        Outcome::Throttled {
            reason,
            retry_after,
            ..
        } => {
            return retry_after.map(|delay| DeliveryUpdate::Postponed {
                attempt,
                delay,
                error: sanitize_reason(reason),
                is_sent: true,
            });
        }
        Outcome::Retry(reason) => (reason, policy.after_failure(attempt.attempts + 1)),
        Outcome::Reject(reason) => (reason, policy.after_rejection(attempt.attempts + 1)),
        _ => unknown_variant(),
    };

    let error = sanitize_reason(reason);
    Some(match decision {
        RetryDecision::Retry(delay) => DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        },
        RetryDecision::Dead => DeliveryUpdate::Dead { attempt, error },
    })
}
