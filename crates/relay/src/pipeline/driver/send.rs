//! Sends one batch, and applies its result to the partition and the sink.
//!
//! Each partition has its own circuit breakers, concurrency limit and batch size.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*.

use std::time::Duration;
use toa_outbox_core::{
    model::{
        failure::{Reason, Streak},
        row::Date,
    },
    routing::message::Message,
    sink::{BatchError, Outcome},
    telemetry::{log::LogThrottle, metrics},
    util::{clock::format_duration, lock::lock, variant::unknown_variant},
};

use tokio::{sync::watch, time::Instant};

use super::{
    Driver, State, WHOLE_SINK,
    call::{SendResult, call},
    partition::{Ended, Partition, Ticket},
    suspects::Cause,
};

/// Why a message has no outcome after its batch was [aborted](BatchResult::Aborted).
pub(crate) const LEASE_EXPIRED: &str = "the lease ended before the message was acknowledged";

/// The right to send one batch now. Dropping it frees the capacity.
pub(crate) struct BatchSlot<'a> {
    pub(super) driver: &'a Driver,
    pub(super) partition: String,
    /// How many of the offered messages the batch consists of.
    pub(crate) size: usize,
    pub(super) ticket: Ticket,
    pub(super) is_isolated: bool,
    pub(super) has_ended: bool,
    pub(super) aborts: watch::Receiver<()>,
}

/// How a batch ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BatchResult {
    /// One outcome per message.
    Outcomes(Vec<Outcome>),
    /// The batch failed as a whole. Offer its messages again to send them in smaller batches.
    Bisect,
    /// The only message was refused or timed out, for the given reason. It uses no attempt, because
    /// the destination may be overloaded or down.
    Overloaded(Reason),
    /// [`Driver::abort`] cancelled the batch. The destination may have received it.
    Aborted,
}

impl BatchSlot<'_> {
    /// Sends `batch`, which must be the first [`size`](Self::size) of the offered messages.
    ///
    /// If the future is dropped, the messages count as undelivered.
    pub(crate) async fn send(mut self, batch: &mut [Message]) -> BatchResult {
        let driver = self.driver;
        // The caller may have held the slot for a while.
        self.ticket.request.sent_at = Instant::now();
        self.annotate(batch);

        #[cfg(feature = "opentelemetry")]
        let spans = super::spans::Spans::start(driver.name(), batch);
        let result = tokio::select! {
            biased;
            _ = self.aborts.changed() => return BatchResult::Aborted,
            result = call(&*driver.sink, batch, driver.timeout) => result,
        };

        let result = self.record(batch, result);
        #[cfg(feature = "opentelemetry")]
        spans.end(&result);
        let outcomes = result.as_deref().unwrap_or_default();
        driver.stats.record_batch(&driver.name, batch, outcomes);

        self.to_batch_result(result, batch.len())
    }

    /// Sets the fields of the messages that tell the sink how to send them.
    fn annotate(&self, batch: &mut [Message]) {
        let consumers = &lock(&self.driver.state).consumers;
        for run in batch.chunk_by_mut(|a, b| a.partition() == b.partition()) {
            let has_had_consumer = consumers.has_had_consumer(run[0].partition());
            for message in run {
                message.has_had_consumer = has_had_consumer;
                message.is_ordered = self.driver.order.has_cursor();
            }
        }
    }

    /// Translates the result of a batch of `len` messages into what the caller has to do.
    fn to_batch_result(&self, result: SendResult, len: usize) -> BatchResult {
        let throttle_all =
            |reason, delay| BatchResult::Outcomes(vec![Outcome::throttled(reason, delay); len]);

        match result {
            Ok(outcomes) => BatchResult::Outcomes(outcomes),
            Err(BatchError::Unavailable(reason)) => throttle_all(reason, None),
            Err(BatchError::Throttled {
                reason,
                retry_after,
                ..
            }) => {
                // A refused message may have reached some of its consumers, so it is not the next
                // probe. While the whole sink waits, its rows need no update.
                let delay = (self.driver.interval / 2).max(retry_after.unwrap_or_default());
                throttle_all(reason, (self.partition != WHOLE_SINK).then_some(delay))
            }
            Err(BatchError::Overloaded(reason)) if len == 1 => BatchResult::Overloaded(reason),
            Err(BatchError::Failed(_) | BatchError::Overloaded(_)) => BatchResult::Bisect,
            Err(_) => unknown_variant(),
        }
    }

    /// Ends the batch and applies its result in one step, so that no other batch starts in between.
    /// `result` is `None` after a timeout. Returns the result as it applies to the messages.
    fn record(&mut self, batch: &[Message], result: Option<SendResult>) -> SendResult {
        let driver = self.driver;
        let now = Instant::now();
        let state = &mut *lock(&driver.state);
        let mut ended = self.end(state, now);

        ended.is_timeout = result.is_none();
        let mut result = result.unwrap_or_else(|| Err(timeout_error(driver.timeout)));
        let outcomes = result.as_deref_mut().unwrap_or_default();
        driver.retry_inferred_rejections(outcomes);
        // A message that had no consumer may have to be kept for a retry instead of being skipped.
        // This rewrites such outcomes in `result`.
        ended.kept = driver.keep_unroutable(state, batch, outcomes);
        // Partitions may share a batch only while their latest one succeeded completely.
        state.partitions.record_proof(batch, &result);

        // If a batch spans partitions, it is unknown which of them failed, so it counts for no
        // breaker. `Failed` makes the caller offer the messages again, now in separate batches.
        let is_mixed = batch
            .iter()
            .any(|message| message.partition() != self.partition);
        if is_mixed && let Err(error) = &result {
            let sink = driver.name();
            let reason = error.to_string();
            tracing::debug!(sink, reason, "mixed batch failed, splitting it");
            return Err(BatchError::Failed(reason.into()));
        }

        // Adapt the concurrency, the breakers and the batch size of the partition.
        let partition = state.partitions.entry(&self.partition);
        let cause = self.adapt_concurrency(partition, &mut ended, batch, &result);
        // If the message itself caused an overload or timeout, treat that as its failure, which
        // uses up an attempt.
        let result = attribute(result, cause, batch.len());
        let signal = if is_mixed {
            None
        } else {
            partition.observe(&ended, batch, &result, cause)
        };
        self.adapt_batch_size(partition, &ended, &result, &mut state.log_throttle);

        // Apply what concerns the whole sink: the count of consecutive failures for the health
        // report, and a pause that an outcome asks for.
        let outcomes = result.as_deref().unwrap_or_default();
        state.streak = batch.iter().zip(outcomes).fold(state.streak, extend_streak);
        driver.pause_if_requested(outcomes);
        match signal {
            Some(signal) => driver.report(state, &self.partition, signal),
            None => driver.log_refusal(state, &result, batch.len()),
        }

        result
    }

    /// Calls [`Partition::adapt`], and publishes the concurrency limit if it changes.
    fn adapt_concurrency(
        &self,
        partition: &mut Partition,
        ended: &mut Ended,
        batch: &[Message],
        result: &SendResult,
    ) -> Option<Cause> {
        let previous = partition.concurrency.limit();
        let cause = partition.adapt(ended, batch, result);

        let limit = partition.concurrency.limit();
        if partition.has_metrics && limit != previous {
            metrics::set_concurrency_limit(&self.driver.name, &partition.label, limit);
        }
        cause
    }

    /// Shrinks the partition's batches after one has failed as a whole, and grows them after a
    /// delivery.
    fn adapt_batch_size(
        &self,
        partition: &mut Partition,
        ended: &Ended,
        result: &SendResult,
        log_throttle: &mut LogThrottle,
    ) {
        match result {
            Err(BatchError::Failed(reason) | BatchError::Overloaded(reason)) if self.size > 1 => {
                partition.shrink(self.size);
                log_throttle.log_similar(reason, |count| {
                    tracing::warn!(
                        sink = self.driver.name(),
                        reason = &**reason,
                        messages = self.size,
                        batch_size = partition.batch_size,
                        count,
                        "batch failed, sending smaller batches"
                    );
                });
            }
            Ok(outcomes) if outcomes.iter().any(|outcome| outcome.error().is_none()) => {
                let latency = ended.at - ended.request.sent_at;
                partition.grow(self.size, latency.div_duration_f64(self.driver.timeout));
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Frees the capacity that the slot holds.
    fn end(&mut self, state: &mut State, now: Instant) -> Ended {
        self.has_ended = true;
        state.calls.end(self.is_isolated);

        let partition = state.partitions.entry(&self.partition);
        partition.end(&self.ticket, self.size, now)
    }
}

impl Drop for BatchSlot<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.end(&mut lock(&self.driver.state), Instant::now());
        }
        self.driver.notify();
    }
}

impl Driver {
    /// Turns the rejections that the retry policy does not take as final into ordinary failures.
    /// Doing so here makes the breakers and every ordering mode treat them alike.
    fn retry_inferred_rejections(&self, outcomes: &mut [Outcome]) {
        if !self.retry.retries_inferred_rejections() {
            return;
        }

        for outcome in outcomes {
            if let Outcome::Reject(reason) = outcome
                && reason.is_inferred
            {
                *outcome = Outcome::Retry(reason.clone());
            }
        }
    }

    /// Logs why a message in a batch of `size` was refused, if one was.
    fn log_refusal(&self, state: &mut State, result: &SendResult, size: usize) {
        let is_throttled = |outcome: &&Outcome| matches!(outcome, Outcome::Throttled { .. });
        let refusal = match result {
            Ok(outcomes) => outcomes.iter().find(is_throttled).and_then(Outcome::error),
            Err(BatchError::Overloaded(reason)) if size == 1 => Some(reason),
            Err(_) => None,
        };

        if let Some(reason) = refusal {
            state.log_throttle.log_similar(reason, |count| {
                let sink = self.name();
                tracing::warn!(
                    sink,
                    reason = &**reason,
                    count,
                    "message refused, retrying later"
                );
            });
        }
    }
}

fn timeout_error(timeout: Duration) -> BatchError {
    let reason = format!("timed out after {}", format_duration(timeout));
    BatchError::Overloaded(reason.into())
}

/// Returns the `result` of a batch of `len` messages as it applies to them. An overload that a
/// message has caused is a failure, and the failure of a single message uses an attempt.
fn attribute(result: SendResult, cause: Option<Cause>, len: usize) -> SendResult {
    let reason = match result {
        Err(BatchError::Failed(reason)) => reason,
        Err(BatchError::Overloaded(reason)) if cause == Some(Cause::Message) => reason,
        other => return other,
    };

    if len == 1 {
        Ok(vec![Outcome::Retry(reason)])
    } else {
        Err(BatchError::Failed(reason))
    }
}

/// Returns `streak` after one more outcome. A delivery ends it. A failure extends it only if it is
/// the first of its message, and comes from the destination.
fn extend_streak(streak: Streak, (message, outcome): (&Message, &Outcome)) -> Streak {
    let is_first_attempt = message.attempt == 1 && !message.is_replay();
    match outcome {
        Outcome::Delivered | Outcome::Unroutable => Streak::DELIVERED,
        Outcome::Retry(reason) | Outcome::Reject(reason)
            if is_first_attempt && reason.fault.is_none() =>
        {
            streak.then(Streak::failed(Date::now()))
        }
        _ => streak,
    }
}
