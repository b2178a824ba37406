//! Finds and sends the [canary](crate::pipeline::canary) of a paused sink, among the rows
//! that its pumps and its sequencer would send. An ordered stream offers its own head instead.
//!
//! The task does nothing until a canary is requested.

mod search;

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{
    error::Result,
    model::{pause::CanaryId, row::Row, sink::IssueScope},
    operations::{Operation, Operations},
    routing::{message::Message, routes::RouteSet},
    sink::Outcome,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::pipeline::{
    canary::Canary,
    completion::Completion,
    dispatcher::Dispatcher,
    driver::{BatchResult, LEASE_EXPIRED},
    outbox_state::OutboxState,
    sendable::Sendable,
    worker::{Handling, RenderedRow, SinkHandle},
};
use search::Search;

/// How often to search again while a request stays open.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// The task for one sink and outbox.
pub(crate) struct CanarySource {
    outbox: Arc<OutboxState>,
    dispatcher: Arc<Dispatcher>,
    sink: Arc<SinkHandle>,
    operation: Operation,
}

/// A row with its first message.
struct Candidate {
    row: Sendable,
    /// The routes that share the message.
    routes: RouteSet,
    /// `Err` has the outcome of a message that fails to render.
    message: Result<Message, Outcome>,
}

impl Candidate {
    /// Takes the first message out of `rendered`, or else its first failure.
    fn take(row: Sendable, rendered: &mut RenderedRow) -> Result<Self, Box<Sendable>> {
        let (routes, message) = if !rendered.messages.is_empty() {
            let (routes, message) = rendered.messages.remove(0);
            (routes, Ok(message))
        } else if let Some((route, error)) = rendered.failed.pop() {
            let outcome = Outcome::unrenderable(&row.row, error.to_string());
            (RouteSet::single(route), Err(outcome))
        } else {
            return Err(row.into());
        };

        Ok(Self {
            row,
            routes,
            message,
        })
    }
}

impl CanarySource {
    pub(crate) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: &Arc<SinkHandle>,
        operations: &Operations,
    ) -> Self {
        let outbox = dispatcher.outbox();
        let name = format!("sending a canary from {}", outbox.name());
        Self {
            outbox: outbox.clone(),
            dispatcher: dispatcher.clone(),
            sink: sink.clone(),
            operation: operations.add_for_sink(name, sink.name(), IssueScope::Auxiliary),
        }
    }

    /// Runs until `stop` is cancelled and a canary in flight has finished.
    pub(crate) async fn run(self, stop: CancellationToken) {
        while let Some((id, candidate)) = stop.run_until_cancelled(self.next()).await {
            // Boxed, so that the idle task stays small.
            let result = Box::pin(self.send(id, candidate)).await;
            self.operation.record(result);
        }
    }

    /// Waits until a canary is requested, and this instance has a message for it.
    async fn next(&self) -> (CanaryId, Candidate) {
        let driver = self.sink.driver();
        loop {
            if driver.canary_request().is_none() {
                self.operation.set_error(None);
            }
            let id = driver.canary_requested().await;

            let search = Search::new(&self.dispatcher, &self.sink);
            let result = Box::pin(search.run()).await;
            if let Some(candidate) = self.operation.record(result).flatten() {
                return (id, candidate);
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }

    async fn send(&self, id: CanaryId, candidate: Candidate) -> Result<()> {
        let Candidate {
            mut row,
            routes,
            message,
        } = candidate;
        let driver = self.sink.driver();
        let event_name = self.event_name(&row.row, routes);
        let Some(canary) = Canary::claim(&self.outbox, driver, id, &row.row.id, event_name).await?
        else {
            return Ok(());
        };

        // Makes a rebalance wait until the outcome is recorded.
        let guard = self.outbox.in_flight().track_ordered(self.sink.routes, 1);
        // The row's other messages stay outstanding.
        row.attempts = row.attempts.restrict(routes);
        let mut completion = row.completion(None);
        let outcome = match message {
            Ok(message) => self.deliver(message, routes, &mut completion).await,
            Err(outcome) => {
                self.record_unrenderable(&row, &outcome, &mut completion);
                outcome
            }
        };
        // Fails only if the row cannot record the outcome, which the completer reports.
        let _ = self.sink.submit_awaited(vec![completion]).await;
        drop(guard);

        self.notify_sources(&row.row);
        canary.finish(&outcome).await
    }

    fn event_name<'a>(&'a self, row: &'a Row, routes: RouteSet) -> &'a str {
        let of_route = || self.outbox.matchers(routes).pop();
        row.event.name().or_else(of_route).unwrap_or_default()
    }

    /// Sends `message`, and records its outcome in `completion` if it was attempted.
    async fn deliver(
        &self,
        message: Message,
        routes: RouteSet,
        completion: &mut Completion,
    ) -> Outcome {
        let slot = match self.sink.driver().acquire_canary(&message).await {
            Ok(slot) if message.deadline.is_valid() => slot,
            Ok(_) => return Outcome::throttled(LEASE_EXPIRED, None),
            Err(reason) => return Outcome::throttled(reason, None),
        };

        let mut batch = [message];
        let outcome = match slot.send(&mut batch).await {
            BatchResult::Outcomes(mut outcomes) => outcomes.remove(0),
            BatchResult::Overloaded(reason) => Outcome::throttled(reason, None),
            // A single message is never bisected.
            BatchResult::Bisect | BatchResult::Aborted => Outcome::throttled(LEASE_EXPIRED, None),
        };

        self.sink
            .record_outcome(routes, &batch[0], &outcome, Handling::Sent, completion);
        outcome
    }

    fn record_unrenderable(&self, row: &Sendable, outcome: &Outcome, completion: &mut Completion) {
        let name = row.row.event.name();
        for route in row.attempts.routes.iter() {
            let attempt = row.attempts.get(route);
            let update = self
                .sink
                .resolve(&row.row.id, name, route, "", attempt, outcome);
            completion.record(route, update);
        }
    }

    /// Tells the other sources that `row` has changed, so that they neither send a stale copy of it
    /// after the resume, nor keep its key blocked.
    fn notify_sources(&self, row: &Row) {
        self.dispatcher.forget_reads();
        if let (Some(sequencer), Some(sequence)) = (&self.sink.sequencer, &row.sequence) {
            sequencer.lock_keys().activate(sequence, row.lane);
            sequencer.wake_task();
        }
    }
}
