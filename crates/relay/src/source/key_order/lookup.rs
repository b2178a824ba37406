//! Reads the first outstanding rows of some keys in one query.
//!
//! The rows of a key are delivered in the order of their numbers, so no row may pass one that
//! cannot be sent yet. If that is its first row, the key is
//! [blocked](crate::pipeline::sequencer::keys).

use std::{collections::HashMap, sync::Arc};

use toa_outbox_core::{
    error::Result,
    lease::Lease,
    model::{failure::Reason, row::Sequence},
    routing::routes::Routes,
    store::{Fetched, row_problem},
};

use crate::pipeline::{
    malformed::MalformedReporter,
    outbox_state::OutboxState,
    sendable::Sendable,
    sequencer::{self, keys::Found},
};

pub(super) struct Lookup {
    pub(super) keys: Vec<Arc<str>>,
    pub(super) lease: Lease,
    /// The number after which to read.
    pub(super) after: i64,
    /// The most rows to read.
    pub(super) limit: usize,
    /// The size of the rows at which the lookup ends.
    pub(super) max_bytes: usize,
}

impl Lookup {
    /// Returns a result for each key, and `true` if the lookup ended at a limit.
    pub(super) async fn run(
        &self,
        outbox: &OutboxState,
        reporter: &MalformedReporter,
        sink: &str,
    ) -> Result<(Vec<Found<Sendable>>, bool)> {
        let matchers = outbox.matchers(self.lease.routes);
        let limit = u32::try_from(self.limit).unwrap_or(u32::MAX);
        let mut batches = outbox
            .store()
            .find_sequenced(sink, &matchers, &self.keys, self.after, limit)
            .await?;

        let mut results = Results::default();
        while results.bytes() < self.max_bytes
            && let Some(mut batch) = batches.next_batch().await?
        {
            let now = outbox.now();
            results.read_bytes += batch.size();
            for fetched in batch.rows() {
                if results.kept_bytes >= self.max_bytes {
                    break;
                }
                results.add(&fetched, &self.lease, outbox.routes(), reporter, now);
            }
        }

        let is_truncated = results.rows >= self.limit || results.bytes() >= self.max_bytes;
        Ok((results.finish(&self.keys, is_truncated), is_truncated))
    }
}

/// What a lookup has read so far. The rows arrive ordered by key and number.
#[derive(Default)]
struct Results {
    by_key: HashMap<Arc<str>, Found<Sendable>>,
    last_key: Option<Arc<str>>,
    /// The number of rows, including those that were not kept.
    rows: usize,
    /// The size of the batches as they were read.
    read_bytes: usize,
    /// The size of the decoded rows in `by_key`.
    kept_bytes: usize,
}

impl Results {
    fn bytes(&self) -> usize {
        self.read_bytes.max(self.kept_bytes)
    }

    /// Appends a row to those of its key. The rows arrive ordered by key and number.
    ///
    /// A row that is malformed or waits for a retry is not kept, and neither are the key's later
    /// rows. If it is the first, it blocks the key.
    fn add(
        &mut self,
        fetched: &Fetched,
        lease: &Lease,
        routes: &Routes,
        reporter: &MalformedReporter,
        now: i64,
    ) {
        // Count even the rows that are not kept, to tell whether the query has reached its limit.
        self.rows += 1;
        let sequence = match fetched {
            Ok((row, _)) => &row.sequence,
            Err(malformed) => &malformed.sequence,
        };
        // Without a readable key and number, the row cannot be assigned to a key.
        let Some(Sequence { key, number }) = sequence.clone() else {
            return;
        };

        let found = self
            .by_key
            .entry(key.clone())
            .or_insert_with(Found::nothing);
        // If the query stops at its limit, this is the key that may have unread rows.
        self.last_key = Some(key);
        // Ignore the row if an earlier one has blocked the key or ended its rows.
        let Found::Rows { rows, has_more } = found else {
            return;
        };
        if *has_more {
            return;
        }

        let loaded = match fetched {
            Ok((row, remaining)) => {
                // Fails if none of the row's deliveries to this sink is due at `now`.
                sequencer::load(row, remaining, number, lease, routes, now)
            }
            Err(malformed) => {
                reporter.report(malformed);
                let problem = Reason::unreadable(&malformed.problem);
                // Add the row's id to the text, which is reported if the row blocks its key.
                Err(problem.with_text(row_problem(&malformed.id, &problem)))
            }
        };

        match loaded {
            Ok(row) => {
                self.kept_bytes += row.bytes;
                rows.push(row);
            }
            Err(reason) if rows.is_empty() => *found = Found::Blocked { number, reason },
            // The earlier rows can be sent. `has_more` makes the key look up the others later.
            Err(_) => *has_more = true,
        }
    }

    /// Returns the result for each of `keys`. After a truncated lookup, the last key may have more
    /// rows, and nothing is known about the keys without any.
    fn finish(mut self, keys: &[Arc<str>], is_truncated: bool) -> Vec<Found<Sendable>> {
        if is_truncated
            && let Some(key) = &self.last_key
            && let Some(Found::Rows { has_more, .. }) = self.by_key.get_mut(key)
        {
            *has_more = true;
        }

        keys.iter()
            .map(|key| match self.by_key.remove(key) {
                Some(found) => found,
                None if is_truncated => Found::Unreached,
                None => Found::nothing(),
            })
            .collect()
    }
}
