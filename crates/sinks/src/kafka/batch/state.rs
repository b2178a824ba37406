//! Decides which records of a batch to send next, and what their delivery reports mean. Performs no
//! I/O, and reads no lock or clock.
//!
//! A broker that refuses a record also refuses the others in its request, but accepts those for
//! other Kafka partitions. The relay's bisection would repeat the accepted ones. So a batch is sent
//! in *rounds*, each with as many of the remaining records as [`RoundLimits`] allow.
//!
//! A round has only the first remaining record of each run, unless it goes through the
//! [gapless producer](crate::kafka::producer).
//!
//! A record is *purged* if its producer gave it up without an answer from the broker, and
//! *withheld* if the batch leaves it unsent, for the relay to retry.
//!
//! See the [glossary](toa_outbox_core::glossary) for *run*, and [`stalls`](crate::kafka::stalls)
//! for stalled partitions.

use std::{collections::HashSet, time::Duration};

use rdkafka::error::RDKafkaErrorCode as Code;
use toa_outbox_core::{
    routing::message::Message,
    sink::{BatchError, Outcome},
};

use crate::kafka::{
    record::Record,
    report::{Report, is_purged, is_refusal, rejection},
    round::RoundLimits,
    settings::KafkaConfig,
    stalls::{Cause, Placement},
};

/// The most bytes in flight under a quota. The broker would leave more unread until they time out.
const QUOTA_ROUND_BYTES: usize = 128 << 10;

const WITHHELD: &str = "not sent: an earlier message was rejected";
const LEASE_ENDED: &str = "not sent: the lease ended";

/// The progress of one batch.
///
/// Until it [is done](Self::is_done), the caller [withholds](Self::withhold_stalled) the records of
/// stalled partitions, sends the [next round](Self::next_round), and passes on its
/// [reports](Self::on_reports).
pub(super) struct BatchState<'a> {
    pub(super) batch: &'a [Message],
    /// Whether the batch is in commit order.
    pub(super) is_ordered: bool,
    /// The most messages of one key in the batch, which decides if the gapless producer pays off.
    longest_run: usize,
    /// Whether the broker throttles this client, so that rounds must stay small.
    has_quota: bool,

    /// The records that are still to be sent. A round takes them from the front.
    pending: Vec<Record<'a>>,
    /// By position in the batch.
    outcomes: Vec<Option<Outcome>>,
    /// The outcome of the messages that have none when the rounds end.
    default_outcome: Outcome,
    rejected_runs: RunKeys<'a>,

    /// `None` if the batch has no gapless producer, or has given it up.
    gapless: Option<Gapless>,
    /// Without an order to keep, everything goes in one round until a record is refused.
    since_refusal: Option<RoundLimits>,
    /// Whether the broker refused a record of the last round.
    was_refused: bool,
    /// Whether purged records have been sent again, which happens only once.
    has_resent_purged: bool,
}

/// How a batch may use the gapless producer.
struct Gapless {
    /// A larger record is the likeliest to be refused, which is fatal for that producer.
    max_record_bytes: usize,
    /// Whether it has sent the first record of each run. A broker accepts any sequence number from
    /// a producer that has not written to the partition, so until then a run cannot be pipelined.
    is_known: bool,
}

/// Records that are in flight together.
#[derive(Clone, Copy)]
pub(super) struct Round {
    len: usize,
    /// Whether it goes through the gapless producer.
    pub(super) is_gapless: bool,
    /// Whether it needs its topic to itself, so that a refusal shows its one record is at fault.
    pub(super) is_exclusive: bool,
}

/// The state of the producers once a round has been reported.
#[derive(Clone, Copy)]
pub(super) struct ProducerStatus {
    /// `false` during an outage in which no connection is left.
    pub(super) is_connected: bool,
    /// Whether the round went through the gapless producer, and that has had a fatal error.
    pub(super) has_gapless_failed: bool,
    /// Whether the ordinary producer can still send.
    pub(super) is_usable: bool,
}

impl<'a> BatchState<'a> {
    /// Converts `batch` to records. A message that cannot be converted is rejected. The rest of its
    /// run is then withheld, or the rest of the batch if that is ordered.
    pub(super) fn new(batch: &'a [Message], config: &KafkaConfig) -> Self {
        let runs = batch.chunk_by(|a, b| a.run_key().is_some() && a.run_key() == b.run_key());
        let mut state = Self {
            batch,
            is_ordered: batch.iter().any(|message| message.is_ordered),
            longest_run: runs.map(<[_]>::len).max().unwrap_or(0),
            has_quota: false,
            pending: Vec::with_capacity(batch.len()),
            outcomes: vec![None; batch.len()],
            // A withheld message is not at fault, so it is retried soon and costs no attempt.
            default_outcome: Outcome::throttled(WITHHELD, Some(Duration::ZERO)),
            rejected_runs: RunKeys::default(),
            gapless: None,
            since_refusal: None,
            was_refused: false,
            has_resent_purged: false,
        };

        for (index, message) in batch.iter().enumerate() {
            if state.rejected_runs.contains(message) {
                continue;
            }
            match Record::new(index, message, config) {
                Ok(record) => state.pending.push(record),
                Err(reason) => {
                    state.outcomes[index] = Some(Outcome::unsendable(reason));
                    state.rejected_runs.insert(message);
                    if state.is_ordered {
                        break;
                    }
                }
            }
        }
        state
    }

    /// Keeps the rounds small, because the broker throttles this client.
    pub(super) fn on_quota(&mut self) {
        self.has_quota = true;
    }

    /// Returns `true` if the gapless producer would save rounds. A run of two records takes two
    /// rounds with either producer.
    pub(super) fn needs_gapless(&self) -> bool {
        self.longest_run > 2
    }

    /// Lets records of up to `max_record_bytes` go through the gapless producer.
    pub(super) fn on_gapless(&mut self, max_record_bytes: usize) {
        self.gapless = Some(Gapless {
            max_record_bytes,
            is_known: false,
        });
    }

    pub(super) fn uses_gapless(&self) -> bool {
        self.gapless.is_some()
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the records that are still to be sent, for setting their partitions.
    pub(super) fn pending_mut(&mut self) -> &mut [Record<'a>] {
        &mut self.pending
    }

    /// Withholds the records for stalled Kafka partitions, and the later ones that must not
    /// overtake them. `place` tells which partition a message goes to.
    ///
    /// # Errors
    ///
    /// Fails if a stall holds up the whole batch, and its partition of the sink should back off.
    pub(super) fn withhold_stalled(
        &mut self,
        place: impl Fn(&Message) -> Placement,
    ) -> Result<(), BatchError> {
        let is_alone = self.batch.len() == 1;
        let mut first_reason = None;
        let mut stalled_runs = RunKeys::default();

        self.pending.retain_mut(|record| {
            let message = record.message;
            // Returning `false` withholds the record. `first_reason` is set once one is withheld.
            if (message.is_ordered && first_reason.is_some()) || stalled_runs.contains(message) {
                return false;
            }

            // Only sending a record shows whether a partition acknowledges again. Such a probe may
            // wait until it times out, so allow it only for a batch of one, and only if nothing
            // else could be sent meanwhile: the sink is ordered, or the partition is batched apart.
            let may_probe = is_alone && (message.is_ordered || has_own_partition(message));
            record.partition = match place(message) {
                // With `None`, librdkafka chooses the partition.
                Placement::Default => None,
                // A record without a key is steered to a partition that is not stalled.
                Placement::Partition(id) => Some(id),
                Placement::Stalled(Cause::NoAcknowledgement, _) if may_probe => None,
                Placement::Stalled(_, reason) => {
                    first_reason.get_or_insert(reason);
                    stalled_runs.insert(message);
                    return false;
                }
            };
            true
        });

        let Some(reason) = first_reason else {
            return Ok(());
        };
        // Back off only if that delays no healthy partition: an ordered sink has to wait anyway,
        // and a partition that is batched apart has its own circuit breaker. `postpone` then fails
        // if the batch has nothing left to send and no outcome.
        let is_outage = self.is_ordered || has_own_partition(&self.batch[0]);
        self.postpone(reason, is_outage)
    }

    /// Returns the round to send now. The batch must not be done.
    ///
    /// Until the producer `has_partition_count` for the topic, the two producers could put a key on
    /// different partitions. `ordered_limits` are those that all batches in commit order share, and
    /// `None` for any other batch.
    pub(super) fn next_round(
        &mut self,
        has_partition_count: bool,
        ordered_limits: Option<&RoundLimits>,
    ) -> Round {
        let eligible = self.move_eligible_to_front();
        let is_gapless = has_partition_count && self.gapless_len() >= eligible;

        let mut len = match (ordered_limits, &self.since_refusal) {
            (Some(limits), _) => limits.round_len(&self.pending),
            (None, Some(limits)) => limits.round_len(&self.pending[..eligible]),
            (None, None) => eligible,
        };
        if self.has_quota {
            len = quota_len(&self.pending[..len]);
        }

        if is_gapless
            && len == eligible
            && let Some(gapless) = &mut self.gapless
        {
            gapless.is_known = true;
        }
        Round {
            len,
            is_gapless,
            is_exclusive: len == 1 && self.was_refused,
        }
    }

    /// Moves the records that may be in flight together without reordering a run to the front, and
    /// returns their number.
    fn move_eligible_to_front(&mut self) -> usize {
        if self.longest_run == 1 {
            return self.pending.len();
        }

        let may_pipeline = self
            .gapless
            .as_ref()
            .is_some_and(|gapless| gapless.is_known);
        match self.gapless_len() {
            len @ 1.. if may_pipeline => len,
            _ => sort_heads_first(&mut self.pending),
        }
    }

    /// Returns how many of the pending records, from the first, the gapless producer may take.
    fn gapless_len(&self) -> usize {
        let Some(gapless) = &self.gapless else {
            return 0;
        };
        self.pending
            .iter()
            .take_while(|record| record.size <= gapless.max_record_bytes)
            .count()
    }

    /// Returns the records of `round`, which must be the latest.
    pub(super) fn records(&self, round: Round) -> &[Record<'a>] {
        &self.pending[..round.len]
    }

    /// Ends the batch without sending the latest round.
    pub(super) fn on_lease_ended(&mut self) {
        self.pending.clear();
        self.default_outcome = Outcome::throttled(LEASE_ENDED, None);
    }

    /// Applies the `reports` of `round`. Each record is delivered, rejected, or stays pending.
    ///
    /// Returns the first failure that sending again would not cure. It ends the batch, and the
    /// caller passes its explanation to [`postpone`](Self::postpone).
    pub(super) fn on_reports(
        &mut self,
        round: Round,
        reports: &[Report],
        status: ProducerStatus,
    ) -> Option<(&'a Message, Code)> {
        // The gapless producer is shared, so a refusal in another batch may have made it fail or
        // purge our records. They are sent again with the ordinary producer, which also singles out
        // a bad one in this batch. Without a connection, a purge is due to the outage instead.
        let is_interrupted = status.is_connected && has_error(reports, is_purged);
        let was_aborted = round.is_gapless && (status.has_gapless_failed || is_interrupted);
        // Purged records are sent again once, if the producer still works. That is the case after a
        // purge for a stalled partition.
        let may_resend = !self.has_resent_purged && status.is_usable && status.is_connected;

        // Sets `was_refused`, and gives up the gapless producer after a refusal or an abort.
        self.restrict_next_rounds(round, reports, was_aborted);

        let mut failure = None;
        let mut failed_runs = RunKeys::default();
        for (record, &report) in self.pending[..round.len].iter().zip(reports) {
            // After a failure in a run, its later records stay unresolved even if they succeeded.
            // They are then sent again after the failed one, which restores their order.
            if failed_runs.contains(record.message) {
                continue;
            }
            if report.is_err() {
                failed_runs.insert(record.message);
            }

            let outcome = &mut self.outcomes[record.index];
            match report {
                Ok(()) => *outcome = Some(Outcome::Delivered),
                // An exclusive round is one record with no other in flight to its topic, so the
                // refusal is that record's fault.
                Err(code) if is_refusal(code) && round.is_exclusive => {
                    *outcome = Some(Outcome::Reject(rejection(record, code).into()));
                    self.rejected_runs.insert(record.message);
                }
                // Another record may be at fault. Without an outcome, this one stays pending.
                Err(code) if is_refusal(code) || was_aborted => {}
                Err(code) if is_purged(code) && may_resend => self.has_resent_purged = true,
                Err(code) => failure = failure.or(Some((record.message, code))),
            }
        }

        // A failure ends the batch, and so does a rejection if the batch is ordered. An exclusive
        // round has one record, so a refusal in it was a rejection.
        let was_rejected = round.is_exclusive && self.was_refused;
        if failure.is_some() || (self.is_ordered && was_rejected) {
            self.pending.clear();
        }
        self.pending.retain(|record| {
            self.outcomes[record.index].is_none() && !self.rejected_runs.contains(record.message)
        });
        failure
    }

    /// After a refusal or an abort, gives up the gapless producer. After a refusal, also starts
    /// over with small rounds, which single out the record at fault.
    fn restrict_next_rounds(&mut self, round: Round, reports: &[Report], was_aborted: bool) {
        self.was_refused = has_error(reports, is_refusal);
        if self.was_refused || was_aborted {
            self.gapless = None;
        }

        // In commit order, the caller updates the shared limits instead.
        if self.was_refused && !self.is_ordered {
            self.since_refusal.get_or_insert_default();
        }
        if let Some(limits) = &mut self.since_refusal {
            limits.update(&self.pending[..round.len], reports);
        }
    }

    /// Makes `reason` the outcome of the messages that end without one of their own.
    ///
    /// # Errors
    ///
    /// Fails if the reason `is_outage`, and the batch has ended without any outcome.
    pub(super) fn postpone(&mut self, reason: String, is_outage: bool) -> Result<(), BatchError> {
        if is_outage && self.is_done() && self.outcomes.iter().all(Option::is_none) {
            return Err(BatchError::unavailable(reason));
        }
        self.default_outcome = Outcome::throttled(reason, None);
        Ok(())
    }

    /// Returns one outcome per message.
    pub(super) fn into_outcomes(self) -> Vec<Outcome> {
        self.outcomes
            .into_iter()
            .map(|outcome| outcome.unwrap_or_else(|| self.default_outcome.clone()))
            .collect()
    }
}

/// Returns `true` if the Kafka partition of `message` has become a partition of the sink.
fn has_own_partition(message: &Message) -> bool {
    message.partition() != message.destination()
}

fn has_error(reports: &[Report], is_match: fn(Code) -> bool) -> bool {
    reports.iter().any(|report| report.is_err_and(is_match))
}

/// Returns how many of `records` may be in flight under a quota, which is at least one.
fn quota_len(records: &[Record<'_>]) -> usize {
    let mut bytes = 0;
    let fitting = records.iter().take_while(|record| {
        bytes += record.size;
        bytes <= QUOTA_ROUND_BYTES
    });
    fitting.count().max(1)
}

/// Moves the records that follow no other one to the front, and returns their number.
fn sort_heads_first(records: &mut Vec<Record<'_>>) -> usize {
    let mut seen = RunKeys::default();
    let followers: Vec<_> = records
        .extract_if(.., |record| !seen.insert(record.message))
        .collect();

    let heads = records.len();
    records.extend(followers);
    heads
}

/// The keys of some of the runs in a batch.
#[derive(Default)]
struct RunKeys<'a>(HashSet<&'a str>);

impl<'a> RunKeys<'a> {
    /// Adds the run of `message`, if it is in one. Returns `false` if that was present.
    fn insert(&mut self, message: &'a Message) -> bool {
        message.run_key().is_none_or(|key| self.0.insert(key))
    }

    fn contains(&self, message: &Message) -> bool {
        !self.0.is_empty() && message.run_key().is_some_and(|key| self.0.contains(key))
    }
}

#[cfg(test)]
mod tests;
