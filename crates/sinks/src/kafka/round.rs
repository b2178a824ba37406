//! Decides which records may be in flight together.

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex},
};

use toa_outbox_core::util::lock::lock;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{
    record::Record,
    report::{Report, is_refusal},
};

/// More rounds than a topic ever has at once.
const ALL_PERMITS: u32 = 1 << 24;

/// The most that each topic has accepted in one round. A round ends with the first record that
/// exceeds it, so no record is in flight behind one that the broker is likely to refuse.
#[derive(Default)]
pub(super) struct RoundLimits(HashMap<String, RoundSize>);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RoundSize {
    record_bytes: usize,
    total_bytes: usize,
    /// A compacted topic refuses records without a key.
    has_null_key: bool,
}

impl RoundSize {
    fn max(self, other: Self) -> Self {
        Self {
            record_bytes: self.record_bytes.max(other.record_bytes),
            total_bytes: self.total_bytes.max(other.total_bytes),
            has_null_key: self.has_null_key || other.has_null_key,
        }
    }
}

/// Returns each record's topic, and the size of the records for that topic up to and including it.
fn sizes<'a>(records: &[Record<'a>]) -> impl Iterator<Item = (&'a str, RoundSize)> {
    let mut totals = HashMap::new();
    records.iter().map(move |record| {
        let topic = record.message.destination();
        let total = totals.entry(topic).or_insert(0);
        *total += record.size;

        let size = RoundSize {
            record_bytes: record.size,
            total_bytes: *total,
            has_null_key: record.message.routing_key().is_none(),
        };
        (topic, size)
    })
}

impl RoundLimits {
    /// Returns how many of `records` may be sent in one round.
    pub(super) fn round_len(&self, records: &[Record<'_>]) -> usize {
        let is_new = |(topic, size)| {
            let accepted = self.0.get(topic);
            accepted.is_none_or(|accepted| accepted.max(size) != *accepted)
        };
        let last = sizes(records).position(is_new);
        last.map_or(records.len(), |last| last + 1)
    }

    /// Raises the limits after a round without errors, and resets those of a topic that refused.
    pub(super) fn update(&mut self, round: &[Record<'_>], reports: &[Report]) {
        let is_success = reports.iter().all(Result::is_ok);
        for ((topic, size), report) in sizes(round).zip(reports) {
            if report.is_err_and(is_refusal) {
                self.0.remove(topic);
            } else if is_success {
                let accepted = self.0.entry(topic.to_owned()).or_default();
                *accepted = accepted.max(size);
            }
        }
    }
}

/// Lets a round have its topic to itself. librdkafka merges concurrent rounds into one request, so
/// only then does a refusal show that the round is at fault.
#[derive(Default)]
pub(super) struct TopicLocks(Mutex<HashMap<String, Arc<Semaphore>>>);

impl TopicLocks {
    pub(super) async fn acquire(
        &self,
        round: &[Record<'_>],
        is_exclusive: bool,
    ) -> Vec<OwnedSemaphorePermit> {
        let count = if is_exclusive { ALL_PERMITS } else { 1 };
        // Sorted, so that rounds with several topics cannot deadlock.
        let topics: BTreeSet<&str> = round
            .iter()
            .map(|record| record.message.destination())
            .collect();

        let mut permits = Vec::new();
        for topic in topics {
            let semaphore = lock(&self.0)
                .entry(topic.into())
                .or_insert_with(|| Arc::new(Semaphore::new(ALL_PERMITS as usize)))
                .clone();
            // Cannot fail, because the semaphore is never closed.
            permits.extend(semaphore.acquire_many_owned(count).await);
        }
        permits
    }
}
