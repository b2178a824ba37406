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
    completer::{Answered, Subject},
    in_flight::Attempts,
};
use crate::model::sink::IssueScope;
use crate::{
    error::BoxError,
    model::{
        lock::locked,
        retry::{Next, Policy, SinkOptions},
        row::{Content, Row, RowId, now},
        settings::Settings,
    },
    relay::lease::Lease,
    routing::{
        message::Message,
        routes::{RouteSet, Routes},
    },
    sink::{Answer, Batched, Destination, Erased, Open, Place, Places},
    store::{Attempt, Fate, kept_error},
    telemetry::{
        log::Reports,
        metrics::{Failure, Meters},
    },
};
#[cfg(feature = "amqp")]
use crate::{model::sink::AMQP, sink::amqp::Amqp};

/// What feeds one sink.
pub(crate) struct Worker {
    pub(crate) name: Arc<str>,
    pub(crate) options: SinkOptions,
    pub(super) destination: Arc<dyn Destination>,
    /// The same, where it is a sink of the application, or a webhook or file that the configuration names; none for RabbitMQ.
    pub(crate) own: Option<Batched>,
    /// What its sink takes, told when that changes.
    pub(super) open: watch::Receiver<Open>,
    pub(super) places: Places,
    /// Where it is given rows. They are refused only after it has stopped, and are in the database.
    pub(super) jobs: mpsc::UnboundedSender<Job>,
    reports: Mutex<Reports>,
    /// Why its sink has taken nothing since it took something last.
    trouble: Mutex<Option<Arc<str>>>,
}

/// The workers of a process, and their loops.
#[derive(Default)]
pub(crate) struct Workers {
    pub(crate) all: Vec<Arc<Worker>>,
    pub(super) loops: JoinSet<()>,
    pub(super) stop: CancellationToken,
}

impl Workers {
    /// One for the broker.
    #[cfg(feature = "amqp")]
    pub(crate) fn broker(&mut self, amqp: &Amqp) {
        let options = SinkOptions::new().policy(Policy::flat());
        let places = amqp.places().clone();
        self.add(AMQP, options, Arc::new(amqp.clone()), None, places);
    }

    /// One for a sink of the application's own, or of the file.
    pub(crate) fn own(
        &mut self,
        name: &str,
        sink: Arc<dyn Erased>,
        options: SinkOptions,
        settings: &Settings,
    ) {
        let (batched, feeding) = Batched::new(name, sink, &options, settings);
        // It ends once nobody has the sink any more.
        tokio::spawn(feeding);
        let destination = Arc::new(batched.clone());
        let places = Places::new(settings.max_in_flight);
        self.add(name, options, destination, Some(batched), places);
    }

    fn add(
        &mut self,
        name: &str,
        options: SinkOptions,
        destination: Arc<dyn Destination>,
        own: Option<Batched>,
        places: Places,
    ) {
        let (jobs, inbox) = mpsc::unbounded_channel();
        let worker = Arc::new(Worker {
            name: name.into(),
            options,
            open: destination.open(),
            destination,
            own,
            places,
            jobs,
            reports: Mutex::default(),
            trouble: Mutex::default(),
        });
        self.all.push(worker.clone());
        self.loops.spawn(worker.run(inbox, self.stop.clone()));
    }

    /// Has them run by themselves, until what is returned is dropped.
    pub(crate) fn run(mut self) -> (Vec<Arc<Worker>>, DropGuard) {
        self.loops.detach_all();
        (self.all, self.stop.drop_guard())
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
    pub(super) place: Place,
    pub(super) sink: Arc<Recipient>,
}

/// A sink, and what all rows of one collection have in common on their way to it.
pub(super) struct Recipient {
    pub(super) worker: Arc<Worker>,
    /// All routes of the collection that this process serves.
    pub(super) served: Arc<Routes>,
    /// Those of them that go to the sink.
    pub(super) routes: RouteSet,
    pub(super) meters: Meters,
    /// Where the answers go.
    pub(super) answers: mpsc::UnboundedSender<Answered>,
}

impl Worker {
    /// Whether its sink takes messages at the moment: new ones, or any.
    pub(crate) fn takes(&self, is_new: bool) -> bool {
        match *self.open.borrow() {
            Open::Nothing => false,
            Open::New => is_new,
            Open::All => true,
        }
    }

    /// Waits until its sink takes messages. Cancel safe.
    pub(crate) async fn up(&self) {
        // The sender lives as long as the destination.
        let mut open = self.open.clone();
        let _ = open.wait_for(|open| *open != Open::Nothing).await;
    }

    /// Why its sink takes nothing, if that was the last that it said, and what is wrong with parts of it.
    pub(super) fn troubles(&self) -> Vec<(IssueScope, Arc<str>)> {
        let parts = self.destination.troubles();
        let parts = parts
            .into_iter()
            .map(|(scope, reason)| (scope, kept_error(&reason)));
        let own = locked(&self.trouble).clone();
        let own = own.map(|reason| (IssueScope::Sink, reason));
        own.into_iter().chain(parts).collect()
    }

    /// Delivers until it is stopped and has an answer for all that it was given.
    async fn run(self: Arc<Self>, mut jobs: mpsc::UnboundedReceiver<Job>, stop: CancellationToken) {
        let mut flying = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = stop.cancelled(), if !jobs.is_closed() => jobs.close(),
                job = jobs.recv(), if !jobs.is_closed() || !jobs.is_empty() => if let Some(job) = job {
                    flying.push(self.deliver(job));
                },
                Some(()) = flying.next(), if !flying.is_empty() => {}
                else => return,
            }
        }
    }

    async fn deliver(&self, job: Job) {
        let (row, sink) = (&job.row, &*job.sink);
        let _flying = sink.meters.flying();
        let mut answered = Answered::new(&row.id, job.attempts.clone());
        answered.outcome.by_writer = job.lease.by_writer;
        answered.outcome.event = Some(Subject::of(&row.event));
        let mut messages = Vec::new();
        for route in job.attempts.routes.iter() {
            match job.message(route) {
                Ok(None) => answered.add(route, Some(Fate::Done)),
                Ok(Some(message)) => add_message(&mut messages, route, message),
                Err(unrendered) => {
                    sink.meters.failed(route, Failure::Unrendered);
                    let (attempt, reason) = (job.attempts.of(route), unrendered.to_string());
                    let fate = sink.conclude(&row.id, route, attempt, Answer::Failed(reason));
                    answered.add(route, fate);
                }
            }
        }
        let mut under_way = RouteSet::default();
        let sent = messages.into_iter().map(|(routes, message)| {
            under_way = under_way.union(routes);
            (routes, self.destination.deliver(message))
        });
        let mut sent: Vec<_> = sent.collect();
        // One message may hang for long, and what became of the others is written meanwhile: the settler gets the answers that have come, and what
        // is `under_way` stays here.
        let hand_in = |answered: &mut Answered, under_way: RouteSet| {
            if !under_way.is_empty() && answered.attempts.routes != under_way {
                let _ = sink.answers.send(answered.split(under_way));
            }
        };
        if !answered.outcome.others.is_empty() {
            hand_in(&mut answered, under_way);
        }
        while !under_way.is_empty() {
            for (routes, answer) in answers(&mut sent).await {
                under_way = under_way.without(routes);
                for route in routes.iter() {
                    let attempt = job.attempts.of(route);
                    sink.count(&row.id, route, attempt, &answer);
                    let fate = sink.conclude(&row.id, route, attempt, answer.clone());
                    answered.add(route, fate);
                }
            }
            hand_in(&mut answered, under_way);
        }
        drop(job.place);
        // The settler outlives the workers.
        let _ = sink.answers.send(answered);
    }
}

/// Waits until the sink has answered for some of these messages, takes those out, and returns each answer with its routes. Cancel safe.
async fn answers(sent: &mut Vec<(RouteSet, BoxFuture<'_, Answer>)>) -> Vec<(RouteSet, Answer)> {
    poll_fn(|context| {
        let mut answers = Vec::new();
        sent.retain_mut(|(routes, answer)| match answer.poll_unpin(context) {
            Poll::Ready(answer) => {
                answers.push((*routes, answer));
                false
            }
            Poll::Pending => true,
        });
        match answers.is_empty() {
            true => Poll::Pending,
            false => Poll::Ready(answers),
        }
    })
    .await
}

impl Job {
    /// The message that a route makes of the row. There is none where the condition of the label does not hold, or where the row is older than the
    /// route. A row that was tried before, or is replayed, was owed to the route, so its age does not count.
    fn message(&self, route: usize) -> Result<Option<Message>, BoxError> {
        let attempt = self.attempts.of(route);
        let is_first = attempt == Attempt::default();
        let route = match self.sink.served.all.get(route) {
            Some(route) if !is_first || !route.skips(&self.row) => route,
            _ => return Ok(None),
        };
        let order = self.sink.worker.options.order;
        let is_whole = order.is_some_and(|order| order.is_whole);
        let message = route.render(&self.row, is_whole, &self.lease.term)?;
        Ok(message.map(|message| Message {
            attempt: attempt.attempts.saturating_add(1),
            is_replay: attempt.replays > 0,
            is_live: self.is_new && is_first,
            ..message
        }))
    }
}

impl Recipient {
    /// What is written of a route after this answer. Whatever is not accepted is logged.
    pub(super) fn conclude(
        &self,
        row: &RowId,
        route: usize,
        attempt: Attempt,
        answer: Answer,
    ) -> Option<Fate> {
        let worker = &*self.worker;
        let route = self.served.all.get(route);
        let (sink, label) = (&*worker.name, route.map_or("", |route| &*route.id.label));
        match &answer {
            Answer::Accepted => drop(locked(&worker.trouble).take()),
            Answer::Busy { reason, rest } => {
                // A message that was held back says why, too. If a single exchange of the broker rests, `Destination::troubles` says why.
                if rest.is_none() || worker.own.is_some() {
                    *locked(&worker.trouble) = Some(kept_error(reason));
                }
                // The sink's own log says what happened to it.
                tracing::debug!(%row, sink, label, reason, "not sent yet");
            }
            Answer::Failed(reason) | Answer::Rejected(reason) => {
                let mut reports = locked(&worker.reports);
                reports.alike(&format!("{label}: {reason}"), |times| {
                    tracing::warn!(
                        %row, sink, label, reason, times,
                        "a message was not taken"
                    );
                });
            }
        }
        let fate = fate(answer, attempt, &worker.options.policy);
        if let Some(Fate::Dead { error, .. }) = &fate {
            self.meters.died.increment(1);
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
        fate
    }

    /// Counts an attempt, by what the sink said.
    pub(super) fn count(&self, row: &RowId, route: usize, attempt: Attempt, answer: &Answer) {
        let meters = &self.meters;
        if attempt != Attempt::default() {
            meters.retried.increment(1);
        }
        match answer {
            Answer::Accepted => meters.published(route, row.time().map(|made| now() - made)),
            Answer::Failed(_) | Answer::Busy { rest: Some(_), .. } => {
                meters.failed(route, Failure::Unavailable)
            }
            Answer::Rejected(_) => meters.failed(route, Failure::Refused),
            Answer::Busy { rest: None, .. } => meters.failed(route, Failure::Interrupted),
        }
    }
}

/// Notes what a route makes of a row. If several patterns of the sink fit the name of a message, it is sent once, and the answer counts for all of
/// them.
pub(super) fn add_message(messages: &mut Vec<(RouteSet, Message)>, route: usize, message: Message) {
    match (&message.row.event, messages.first_mut()) {
        (Content::Named(_), Some((routes, _))) => routes.insert(route),
        _ => messages.push((RouteSet::of(route), message)),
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
fn fate(answer: Answer, attempt: Attempt, policy: &Policy) -> Option<Fate> {
    let (reason, next) = match answer {
        Answer::Accepted => return Some(Fate::Done),
        Answer::Busy { reason, rest } => {
            let error = kept_error(&reason);
            return rest.map(|after| Fate::Postponed {
                attempt,
                after,
                error,
            });
        }
        Answer::Failed(reason) => (reason, policy.after_failure(attempt.attempts + 1)),
        Answer::Rejected(reason) => (reason, policy.after_rejection(attempt.attempts + 1)),
    };
    let error = kept_error(&reason);
    Some(match next {
        Next::Again(after) => Fate::Failed {
            attempt,
            after,
            error,
        },
        Next::Dead => Fate::Dead { attempt, error },
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn what_the_destination_says_of_itself_counts_no_attempt() {
        let attempt = Attempt {
            replays: 1,
            attempts: 3,
        };
        let policy = Policy::backoff().attempts(4);
        assert_eq!(fate(Answer::busy("away"), attempt, &policy), None);
        let after = Duration::from_secs(5);
        let rests = fate(Answer::resting(after, "no exchange"), attempt, &policy);
        let error = "no exchange".into();
        assert_eq!(
            rests,
            Some(Fate::Postponed {
                attempt,
                after,
                error
            })
        );
    }

    #[test]
    fn the_last_attempt_gives_up_and_a_policy_that_never_does_tries_again() {
        let attempt = Attempt {
            replays: 0,
            attempts: 3,
        };
        let no = || Answer::Failed("500".into());
        let is_dead = |policy| matches!(fate(no(), attempt, &policy), Some(Fate::Dead { .. }));
        assert!(is_dead(Policy::backoff().attempts(4)) && !is_dead(Policy::backoff().attempts(5)));
        let never = |policy| fate(Answer::Rejected("400".into()), Attempt::default(), &policy);
        assert!(matches!(never(Policy::backoff()), Some(Fate::Dead { .. })));
        assert!(matches!(never(Policy::flat()), Some(Fate::Failed { .. })));
    }
}
