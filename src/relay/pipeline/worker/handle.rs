//! Connects a worker to one outbox, and turns the outcomes of its messages into row updates.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::Worker;
use crate::{
    model::{
        retry::{RetryDecision, RetryPolicy},
        row::{RowId, now_millis},
    },
    relay::pipeline::completion::Completion,
    routing::routes::{RouteSet, Routes},
    sink::Outcome,
    store::{Attempt, DeliveryUpdate, sanitize_error},
    telemetry::{
        log::{Escaped, shell_word},
        metrics::{FailureKind, SinkMetrics},
    },
    util::lock::lock,
};

/// A sink's worker, together with its routes, metrics and completer for one outbox.
pub(crate) struct SinkHandle {
    pub(crate) worker: Arc<Worker>,
    pub(crate) all_routes: Arc<Routes>,
    /// The subset of `all_routes` that leads to this sink.
    pub(crate) routes: RouteSet,
    pub(crate) metrics: SinkMetrics,
    pub(crate) completions: mpsc::UnboundedSender<Completion>,
}

pub(crate) fn names_of(sinks: &[Arc<SinkHandle>]) -> Vec<Arc<str>> {
    sinks.iter().map(|sink| sink.worker.name.clone()).collect()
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
