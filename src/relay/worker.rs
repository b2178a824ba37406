//! Feeds one sink, one worker a process, however many collections there are.
//!
//! It makes messages of the rows that it is given, delivers them, and turns each answer into a [fate], which the
//! settler of the row's collection writes down. How much may be under way is counted in rows: a place is free again as soon as the
//! sink has answered, whether that is written or not.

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
use crate::model::sink::IssueScope;
use crate::{
    error::BoxError,
    model::{
        lock::lock,
        retry::{RetryDecision, RetryPolicy, SinkOptions},
        row::{EventData, Row, RowId, now_millis},
        settings::Settings,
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

/// What feeds one sink.
pub(crate) struct Worker {
    pub(crate) name: Arc<str>,
    pub(crate) options: SinkOptions,
    pub(super) transport: Arc<dyn Transport>,
    /// The same, where it is a sink of the application, or a webhook or file that the configuration names; none for RabbitMQ.
    pub(crate) driver: Option<SinkDriver>,
    /// What its sink takes, told when that changes.
    pub(super) availability: watch::Receiver<Availability>,
    pub(super) limit: InFlightLimit,
    /// Where it is given rows. They are refused only after it has stopped, and are in the database.
    pub(super) jobs: mpsc::UnboundedSender<Job>,
    log_throttle: Mutex<LogThrottle>,
    /// Why its sink has taken nothing since it took something last.
    issue: Mutex<Option<Arc<str>>>,
}

/// The workers of a process, and their loops.
#[derive(Default)]
pub(crate) struct Workers {
    pub(crate) workers: Vec<Arc<Worker>>,
    pub(super) tasks: JoinSet<()>,
    pub(super) stop: CancellationToken,
}

impl Workers {
    /// One for the broker.
    #[cfg(feature = "amqp")]
    pub(crate) fn add_broker(&mut self, amqp: &Amqp) {
        let options = SinkOptions::new().retry(RetryPolicy::forever());
        let limit = amqp.in_flight().clone();
        self.add(AMQP, options, Arc::new(amqp.clone()), None, limit);
    }

    /// One for a sink of the application's own, or of the file.
    pub(crate) fn add_sink(
        &mut self,
        name: &str,
        sink: Arc<dyn DynSink>,
        options: SinkOptions,
        settings: &Settings,
    ) {
        let (driver, task) = SinkDriver::new(name, sink, &options, settings);
        // It ends once nobody has the sink any more.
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

    /// Has them run by themselves, until what is returned is dropped.
    pub(crate) fn detach(mut self) -> (Vec<Arc<Worker>>, DropGuard) {
        self.tasks.detach_all();
        (self.workers, self.stop.drop_guard())
    }
}

/// What a worker is given: some routes of one row.
pub(super) struct Job {
    pub(super) row: Arc<Row>,
    pub(super) attempts: Attempts,
    /// The right by which the messages of the row may leave.
    pub(super) lease: Lease,
    /// Whether it is on its way for the first time, as it was written.
    pub(super) is_new: bool,
    pub(super) permit: Permit,
    pub(super) sink: Arc<SinkHandle>,
}

/// A sink, and what all rows of one collection have in common on their way to it.
pub(super) struct SinkHandle {
    pub(super) worker: Arc<Worker>,
    /// All routes of the collection that this process serves.
    pub(super) all_routes: Arc<Routes>,
    /// Those of them that go to the sink.
    pub(super) routes: RouteSet,
    pub(super) metrics: SinkMetrics,
    /// Where the answers go.
    pub(super) completions: mpsc::UnboundedSender<Completion>,
}

impl Worker {
    /// Whether its sink takes messages at the moment: new ones, or any.
    pub(crate) fn is_available(&self, is_new: bool) -> bool {
        match *self.availability.borrow() {
            Availability::Closed => false,
            Availability::FreshOnly => is_new,
            Availability::Open => true,
        }
    }

    /// Waits until its sink takes messages. Cancel safe.
    pub(crate) async fn wait_available(&self) {
        // The sender lives as long as the destination.
        let mut availability = self.availability.clone();
        let _ = availability
            .wait_for(|availability| *availability != Availability::Closed)
            .await;
    }

    /// Why its sink takes nothing, if that was the last that it said, and what is wrong with parts of it.
    pub(super) fn health_issues(&self) -> Vec<(IssueScope, Arc<str>)> {
        let scoped = self.transport.health_issues();
        let scoped = scoped
            .into_iter()
            .map(|(scope, reason)| (scope, sanitize_error(&reason)));
        let sink_issue = lock(&self.issue).clone();
        let sink_issue = sink_issue.map(|reason| (IssueScope::Sink, reason));
        sink_issue.into_iter().chain(scoped).collect()
    }

    /// Delivers until it is stopped and has an answer for all that it was given.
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
        // One message may hang for long, and what became of the others is written meanwhile: the settler gets the answers that have come, and what
        // is `under_way` stays here.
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
        // The settler outlives the workers.
        let _ = sink.completions.send(completion);
    }
}

/// Waits until the sink has answered for some of these messages, takes those out, and returns each answer with its routes. Cancel safe.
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
    /// The message that a route makes of the row. There is none where the condition of the label does not hold, or where the row is older than the
    /// route. A row that was tried before, or is replayed, was owed to the route, so its age does not count.
    fn render(&self, route: usize) -> Result<Option<Message>, BoxError> {
        let attempt = self.attempts.get(route);
        let is_first = attempt == Attempt::default();
        let route = match self.sink.all_routes.list.get(route) {
            Some(route) if !is_first || !route.starts_after(&self.row) => route,
            _ => return Ok(None),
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
    /// What is written of a route after this answer. Whatever is not accepted is logged.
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
            SendResult::Delivered => drop(lock(&worker.issue).take()),
            SendResult::Throttled {
                reason,
                retry_after: backoff,
            } => {
                // A message that was held back says why, too. If a single exchange of the broker rests, `Destination::troubles` says why.
                if backoff.is_none() || worker.driver.is_some() {
                    *lock(&worker.issue) = Some(sanitize_error(reason));
                }
                // The sink's own log says what happened to it.
                tracing::debug!(%row, sink, label, reason, "not sent yet");
            }
            SendResult::Retry(reason) | SendResult::Reject(reason) => {
                let mut log_throttle = lock(&worker.log_throttle);
                log_throttle.log_similar(&format!("{label}: {reason}"), |count| {
                    tracing::warn!(
                        %row, sink, label, reason, count,
                        "a message was not taken"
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
                "the message is given up, and its row becomes a dead letter; mend the cause, then: toa-outbox replay {}",
                row
            );
        }
        update
    }

    /// Counts an attempt, by what the sink said.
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
            SendResult::Delivered => metrics.record_published(
                route,
                row.timestamp_millis()
                    .map(|created_at| now_millis() - created_at),
            ),
            SendResult::Retry(_)
            | SendResult::Throttled {
                retry_after: Some(_),
                ..
            } => metrics.record_failed(route, FailureKind::Unavailable),
            SendResult::Reject(_) => metrics.record_failed(route, FailureKind::Refused),
            SendResult::Throttled {
                retry_after: None, ..
            } => metrics.record_failed(route, FailureKind::Interrupted),
        }
    }
}

/// Notes what a route makes of a row. If several patterns of the sink fit the name of a message, it is sent once, and the answer counts for all of
/// them.
pub(super) fn add_message(messages: &mut Vec<(RouteSet, Message)>, route: usize, message: Message) {
    match (&message.row.event, messages.first_mut()) {
        (EventData::Named(_), Some((routes, _))) => routes.insert(route),
        _ => messages.push((RouteSet::single(route), message)),
    }
}

/// What is written of a route after this attempt, by what the destination says of the message. None: nothing is, and it is tried again when the
/// destination takes messages.
///
/// | the destination says | its row | fate |
/// | --- | --- | --- |
/// | accepted | owes the route no more | `Done` |
/// | failed: this message, as after an HTTP 500 | owes it from a later time on, with an attempt more | `Failed` |
/// | | or gives it up, as the policy says | `Dead` |
/// | rejected: never | gives it up; where the policy gives nothing up, as failed | `Dead` |
/// | busy, or away | is as it was | none |
/// | | or owes it from a later time on, where only messages of this kind have to wait; no attempt is counted | `Postponed` |
fn to_update(result: SendResult, attempt: Attempt, policy: &RetryPolicy) -> Option<DeliveryUpdate> {
    let (reason, decision) = match result {
        SendResult::Delivered => return Some(DeliveryUpdate::Delivered),
        SendResult::Throttled {
            reason,
            retry_after: backoff,
        } => {
            let error = sanitize_error(&reason);
            return backoff.map(|delay| DeliveryUpdate::Postponed {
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
            to_update(SendResult::unavailable("away"), attempt, &policy),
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
