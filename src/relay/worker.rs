//! Renders rows, sends them to one sink, and passes the outcomes to each outbox's completer.
//!
//! A process has one worker per sink, shared by all outboxes. The in-flight limit counts rows. A
//! permit is released when the sink responds, before the outcome is written.

use std::{
    future::poll_fn,
    sync::{Arc, Mutex},
    task::Poll,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    completer::{Completion, EventKey},
    in_flight::Attempts,
};
use crate::{
    error::BoxError,
    model::{
        lock::lock,
        retry::{RetryDecision, RetryPolicy, SinkOptions},
        row::{EventData, Row, RowId, now_millis},
        settings::Settings,
        sink::IssueScope,
    },
    relay::lease::Lease,
    routing::{
        message::Message,
        routes::{RouteSet, Routes},
    },
    sink::{Availability, DynSink, InFlightLimit, Permit, SendResult, SinkDriver, Transport},
    store::{Attempt, DeliveryUpdate, sanitize_error},
    telemetry::{
        log::LogThrottle,
        metrics::{FailureKind, SinkMetrics},
    },
};
#[cfg(feature = "amqp")]
use crate::{model::sink::AMQP, sink::amqp::Amqp};

pub(crate) struct Worker {
    pub(crate) name: Arc<str>,
    pub(crate) options: SinkOptions,
    pub(super) transport: Arc<dyn Transport>,
    /// The driver behind `transport`. `None` for RabbitMQ.
    pub(crate) driver: Option<SinkDriver>,
    pub(super) availability: watch::Receiver<Availability>,
    pub(super) limit: InFlightLimit,
    pub(super) jobs: mpsc::UnboundedSender<Job>,
    log_throttle: Mutex<LogThrottle>,
    /// Why the sink is unavailable. Cleared by the next successful delivery.
    issue: Mutex<Option<Arc<str>>>,
}

#[derive(Default)]
pub(crate) struct Workers {
    pub(crate) workers: Vec<Arc<Worker>>,
    pub(super) tasks: JoinSet<()>,
    pub(super) stop: CancellationToken,
}

impl Workers {
    #[cfg(feature = "amqp")]
    pub(crate) fn add_broker(&mut self, amqp: &Amqp) {
        let options = SinkOptions::new().retry(RetryPolicy::forever());
        let limit = amqp.in_flight().clone();
        self.add(AMQP, options, Arc::new(amqp.clone()), None, limit);
    }

    pub(crate) fn add_sink(
        &mut self,
        name: &str,
        sink: Arc<dyn DynSink>,
        options: SinkOptions,
        settings: &Settings,
    ) {
        let (driver, task) = SinkDriver::new(name, sink, &options, settings);
        // The task exits when the last driver handle is dropped.
        tokio::spawn(task);
        let transport = Arc::new(driver.clone());
        let limit = InFlightLimit::new(settings.max_in_flight);
        self.add(name, options, transport, Some(driver), limit);
    }

    fn add(
        &mut self,
        name: &str,
        options: SinkOptions,
        transport: Arc<dyn Transport>,
        driver: Option<SinkDriver>,
        limit: InFlightLimit,
    ) {
        let (jobs, receiver) = mpsc::unbounded_channel();
        let worker = Arc::new(Worker {
            name: name.into(),
            options,
            availability: transport.availability(),
            transport,
            driver,
            limit,
            jobs,
            log_throttle: Mutex::default(),
            issue: Mutex::default(),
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

pub(super) struct Job {
    pub(super) row: Arc<Row>,
    pub(super) attempts: Attempts,
    pub(super) lease: Lease,
    /// Whether the row came from the commit hook or the change listener, as opposed to a pump.
    pub(super) is_new: bool,
    pub(super) permit: Permit,
    pub(super) sink: Arc<SinkHandle>,
}

/// A sink's worker, together with its routes, metrics and completer for one outbox.
pub(super) struct SinkHandle {
    pub(super) worker: Arc<Worker>,
    pub(super) all_routes: Arc<Routes>,
    /// The subset of `all_routes` that leads to this sink.
    pub(super) routes: RouteSet,
    pub(super) metrics: SinkMetrics,
    pub(super) completions: mpsc::UnboundedSender<Completion>,
}

impl Worker {
    pub(crate) fn is_available(&self, is_new: bool) -> bool {
        match *self.availability.borrow() {
            Availability::Closed => false,
            Availability::FreshOnly => is_new,
            Availability::Open => true,
        }
    }

    /// Waits until the sink is no longer `Closed`. Cancel safe.
    pub(crate) async fn wait_available(&self) {
        // The sender lives as long as the transport.
        let mut availability = self.availability.clone();
        let _ = availability
            .wait_for(|availability| *availability != Availability::Closed)
            .await;
    }

    pub(super) fn health_issues(&self) -> Vec<(IssueScope, Arc<str>)> {
        let scoped = self.transport.health_issues().into_iter();
        let scoped = scoped.map(|(scope, reason)| (scope, sanitize_error(&reason)));
        let sink_issue = lock(&self.issue).clone();
        let sink_issue = sink_issue.map(|reason| (IssueScope::Sink, reason));
        sink_issue.into_iter().chain(scoped).collect()
    }

    /// Processes jobs until `stop` is cancelled, then drains the queued and in-flight ones.
    async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>, stop: CancellationToken) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = stop.cancelled(), if !jobs.is_closed() => jobs.close(),
                job = jobs.recv(), if !jobs.is_closed() || !jobs.is_empty() => if let Some(job) = job {
                    in_flight.push(self.deliver(job));
                },
                Some(()) = in_flight.next(), if !in_flight.is_empty() => {}
                else => return,
            }
        }
    }

    async fn deliver(&self, job: Job) {
        let (row, sink) = (&job.row, &*job.sink);
        let _guard = sink.metrics.track_in_flight();
        let mut completion = Completion::new(&row.id, job.attempts.clone());
        completion.outcome.by_writer = job.lease.by_writer;
        completion.outcome.event = Some(EventKey::new(&row.event));
        let mut messages = Vec::new();
        for route in job.attempts.routes.iter() {
            match job.render(route) {
                Ok(None) => completion.record(route, Some(DeliveryUpdate::Delivered)),
                Ok(Some(message)) => add_message(&mut messages, route, message),
                Err(error) => {
                    sink.metrics.record_failed(route, FailureKind::Render);
                    let (attempt, reason) = (job.attempts.get(route), error.to_string());
                    let update = sink.resolve(&row.id, route, attempt, SendResult::Retry(reason));
                    completion.record(route, update);
                }
            }
        }
        let mut unacked = RouteSet::default();
        let sends = messages.into_iter().map(|(routes, message)| {
            unacked = unacked.union(routes);
            (routes, self.transport.deliver(message))
        });
        let mut sends: Vec<_> = sends.collect();
        // Submit outcomes as they arrive, so one slow message does not delay recording the others.
        let submit_partial = |completion: &mut Completion, unacked: RouteSet| {
            if !unacked.is_empty() && completion.attempts.routes != unacked {
                let _ = sink.completions.send(completion.split(unacked));
            }
        };
        if !completion.outcome.failures.is_empty() {
            submit_partial(&mut completion, unacked);
        }
        while !unacked.is_empty() {
            for (routes, result) in next_results(&mut sends).await {
                unacked = unacked.difference(routes);
                for route in routes.iter() {
                    let attempt = job.attempts.get(route);
                    sink.record_metrics(&row.id, route, attempt, &result);
                    let update = sink.resolve(&row.id, route, attempt, result.clone());
                    completion.record(route, update);
                }
            }
            submit_partial(&mut completion, unacked);
        }
        drop(job.permit);
        // The completer outlives the workers.
        let _ = sink.completions.send(completion);
    }
}

/// Waits for at least one send to finish, then removes and returns the finished ones. Cancel safe.
async fn next_results(
    sends: &mut Vec<(RouteSet, BoxFuture<'_, SendResult>)>,
) -> Vec<(RouteSet, SendResult)> {
    poll_fn(|context| {
        let mut results = Vec::new();
        sends.retain_mut(|(routes, future)| match future.poll_unpin(context) {
            Poll::Ready(result) => {
                results.push((*routes, result));
                false
            }
            Poll::Pending => true,
        });
        if results.is_empty() {
            Poll::Pending
        } else {
            Poll::Ready(results)
        }
    })
    .await
}

impl Job {
    /// Renders the row for `route`. Returns `None` if the label's condition is false.
    fn render(&self, route: usize) -> Result<Option<Message>, BoxError> {
        let attempt = self.attempts.get(route);
        let is_first = attempt == Attempt::default();
        let Some(route) = self.sink.all_routes.list.get(route) else {
            return Ok(None);
        };
        let order = self.sink.worker.options.order;
        let full_row = order.is_some_and(|order| order.full_event);
        let message = route.render(&self.row, full_row, &self.lease.deadline)?;
        Ok(message.map(|message| Message {
            attempt: attempt.attempts.saturating_add(1),
            is_replay: attempt.replays > 0,
            is_live: self.is_new && is_first,
            ..message
        }))
    }
}

impl SinkHandle {
    /// Converts a send result into a row update, and logs failures.
    pub(super) fn resolve(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
        result: SendResult,
    ) -> Option<DeliveryUpdate> {
        let worker = &*self.worker;
        let route = self.all_routes.list.get(route);
        let (sink, label) = (&*worker.name, route.map_or("", |route| &*route.id.label));
        match &result {
            SendResult::Delivered | SendResult::Unroutable => drop(lock(&worker.issue).take()),
            SendResult::Throttled {
                reason,
                retry_after,
            } => {
                // `Transport::health_issues` already reports the backoff of a single exchange.
                if retry_after.is_none() || worker.driver.is_some() {
                    *lock(&worker.issue) = Some(sanitize_error(reason));
                }
                // Debug level, because the sink logs the cause itself.
                tracing::debug!(%row, sink, label, reason, "delivery deferred");
            }
            SendResult::Retry(reason) | SendResult::Reject(reason) => {
                let mut log_throttle = lock(&worker.log_throttle);
                log_throttle.log_similar(&format!("{label}: {reason}"), |count| {
                    tracing::warn!(
                        %row, sink, label, reason, count,
                        "message delivery failed"
                    );
                });
            }
        }
        let update = to_update(result, attempt, &worker.options.retry);
        if let Some(DeliveryUpdate::Dead { error, .. }) = &update {
            self.metrics.dead_lettered.increment(1);
            tracing::error!(
                %row,
                sink,
                label,
                attempts = attempt.attempts + 1,
                reason = &**error,
                "message dead-lettered; fix the cause, then run `toa-outbox replay {}`",
                row
            );
        }
        update
    }

    pub(super) fn record_metrics(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
        result: &SendResult,
    ) {
        let metrics = &self.metrics;
        if attempt != Attempt::default() {
            metrics.retried.increment(1);
        }
        match result {
            SendResult::Delivered | SendResult::Unroutable => metrics.record_published(
                route,
                row.timestamp_millis()
                    .map(|created_at| now_millis() - created_at),
            ),
            SendResult::Retry(_)
            | SendResult::Throttled {
                retry_after: Some(_),
                ..
            } => metrics.record_failed(route, FailureKind::Unavailable),
            SendResult::Reject(_) => metrics.record_failed(route, FailureKind::Rejected),
            SendResult::Throttled {
                retry_after: None, ..
            } => metrics.record_failed(route, FailureKind::Interrupted),
        }
    }
}

/// Adds a rendered message. A named event that matches several of a sink's patterns is sent once,
/// and its outcome applies to all of those routes.
pub(super) fn add_message(messages: &mut Vec<(RouteSet, Message)>, route: usize, message: Message) {
    match (&message.row.event, messages.first_mut()) {
        (EventData::Named(_), Some((routes, _))) => routes.insert(route),
        _ => messages.push((RouteSet::single(route), message)),
    }
}

/// Applies the retry policy to a send result.
///
/// Throttling never counts as an attempt. Without a `retry_after` it returns `None`: the row is
/// left unchanged and is retried when the sink is available again.
fn to_update(result: SendResult, attempt: Attempt, policy: &RetryPolicy) -> Option<DeliveryUpdate> {
    let (reason, decision) = match result {
        SendResult::Delivered => return Some(DeliveryUpdate::Delivered),
        SendResult::Unroutable => return Some(DeliveryUpdate::Unroutable { attempt }),
        SendResult::Throttled {
            reason,
            retry_after,
        } => {
            let error = sanitize_error(&reason);
            return retry_after.map(|delay| DeliveryUpdate::Postponed {
                attempt,
                delay,
                error,
            });
        }
        SendResult::Retry(reason) => (reason, policy.after_failure(attempt.attempts + 1)),
        SendResult::Reject(reason) => (reason, policy.after_rejection(attempt.attempts + 1)),
    };
    let error = sanitize_error(&reason);
    Some(match decision {
        RetryDecision::Retry(delay) => DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        },
        RetryDecision::Dead => DeliveryUpdate::Dead { attempt, error },
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn busy_sink_costs_no_attempt() {
        let attempt = Attempt {
            replays: 1,
            attempts: 3,
        };
        let policy = RetryPolicy::backoff().max_attempts(4);
        assert_eq!(
            to_update(SendResult::unavailable("connection lost"), attempt, &policy),
            None
        );
        let delay = Duration::from_secs(5);
        let update = to_update(
            SendResult::throttled(delay, "no exchange"),
            attempt,
            &policy,
        );
        let error = "no exchange".into();
        assert_eq!(
            update,
            Some(DeliveryUpdate::Postponed {
                attempt,
                delay,
                error
            })
        );
    }

    #[test]
    fn last_attempt_dead_letters_unless_retrying_forever() {
        let attempt = Attempt {
            replays: 0,
            attempts: 3,
        };
        let failure = || SendResult::Retry("500".into());
        let is_dead = |policy| {
            matches!(
                to_update(failure(), attempt, &policy),
                Some(DeliveryUpdate::Dead { .. })
            )
        };
        assert!(
            is_dead(RetryPolicy::backoff().max_attempts(4))
                && !is_dead(RetryPolicy::backoff().max_attempts(5))
        );
        let reject = |policy| {
            to_update(
                SendResult::Reject("400".into()),
                Attempt::default(),
                &policy,
            )
        };
        assert!(matches!(
            reject(RetryPolicy::backoff()),
            Some(DeliveryUpdate::Dead { .. })
        ));
        assert!(matches!(
            reject(RetryPolicy::forever()),
            Some(DeliveryUpdate::Failed { .. })
        ));
    }
}
