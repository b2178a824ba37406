//! Decides what becomes of an *unroutable* message, which reached no consumer.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*.

use toa_outbox_core::{
    model::sink::Order, routing::message::Message, sink::Outcome, telemetry::command::CliCommand,
    util::lock::lock,
};

use super::{Driver, State};
use crate::registry::ConsumerHistory;

/// What becomes of the unroutable messages of a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unrouted {
    /// They leave the backlog, and wait for a consumer.
    Wait,
    /// They stay in the backlog, so that nothing overtakes them and each is retried.
    Retry,
    /// An operator has chosen to lose them.
    Skip,
}

impl Driver {
    /// Returns `true` if the sink can tell that a message has reached no consumer.
    pub(crate) fn reports_unroutable(&self) -> bool {
        self.limits.reports_unroutable
    }

    /// Waits until there are [`unstored_consumers`](Self::unstored_consumers). Cancel safe.
    pub(crate) async fn consumer_found(&self) {
        self.consumer_found.notified().await;
    }

    /// Returns what becomes of an unroutable message in `partition`.
    pub(crate) fn unrouted(&self, partition: &str) -> Unrouted {
        if self.retries_unroutable() {
            Unrouted::Retry
        } else if self.mandatory == Some(false) || self.is_forgotten(partition) {
            Unrouted::Skip
        } else {
            Unrouted::Wait
        }
    }

    fn retries_unroutable(&self) -> bool {
        self.mandatory.unwrap_or(self.order != Order::None)
    }

    /// Returns `true` if an operator has declared `partition` unwanted since its last delivery.
    pub(crate) fn is_forgotten(&self, partition: &str) -> bool {
        lock(&self.state).consumers.is_forgotten(partition)
    }

    pub(crate) fn has_had_consumer(&self, partition: &str) -> bool {
        lock(&self.state).consumers.has_had_consumer(partition)
    }

    /// Records which partitions of `batch` have had a consumer. If the sink
    /// [retries](Unrouted::Retry) unroutable messages, replaces their outcomes and returns their
    /// positions.
    pub(super) fn keep_unroutable(
        &self,
        state: &mut State,
        batch: &[Message],
        outcomes: &mut [Outcome],
    ) -> Vec<usize> {
        // Wake the task that stores the news in the registry, for the other instances.
        if self.limits.reports_unroutable && state.consumers.on_batch(batch, outcomes) {
            self.consumer_found.notify_one();
        }

        let mut kept = Vec::new();
        for (index, outcome) in outcomes.iter_mut().enumerate() {
            if *outcome == Outcome::Unroutable && self.retries_unroutable() {
                *outcome = self.kept_outcome();
                kept.push(index);
            }
        }
        kept
    }

    /// Returns the outcome of an unroutable message that is retried, with every way out.
    fn kept_outcome(&self) -> Outcome {
        // A filter by event would also discard messages that wait for another reason.
        let discard = CliCommand::new("discard ID").option("--sink", self.name());
        let reason = format!(
            "no queue is bound (returned by the broker); bind one or, if its consumers are gone \
             for good, run `{discard}` for their rows or set `mandatory = false`"
        );

        if self.limits.routes_by_content {
            // Counting an attempt keeps its retries apart from messages with other content.
            Outcome::Retry(reason.into())
        } else {
            Outcome::throttled(reason, None)
        }
    }

    /// Applies what the registry knows about the consumers of the sink's partitions.
    pub(crate) fn set_consumers(&self, history: &ConsumerHistory) {
        lock(&self.state).consumers.sync(history);
    }

    /// Returns what this instance knows about consumers, but the registry does not yet.
    pub(crate) fn unstored_consumers(&self) -> ConsumerHistory {
        lock(&self.state).consumers.unstored()
    }

    pub(crate) fn mark_consumers_stored(&self, history: &ConsumerHistory) {
        lock(&self.state).consumers.mark_stored(history);
    }
}
