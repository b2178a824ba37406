//! Reads the first outstanding rows of many keys in one query.

use std::{collections::HashMap, sync::Arc};

use crate::{
    error::Result,
    lease::Lease,
    model::transition::PendingDelivery,
    relay::pipeline::{
        dispatcher::Dispatcher,
        in_flight::Attempts,
        sequencer::{
            Sendable,
            keys::{Found, Loaded},
        },
    },
    store::{Fetched, RemainingRoutes, row_problem},
};

/// The range of the number of rows that one lookup reads.
const MIN_ROWS: u32 = 8;
pub(super) const MAX_ROWS: u32 = 2000;

/// The most that is queued for one key, unless its first row is larger. Rows behind a slow one stay
/// in memory, so a few keys could otherwise use up the budget.
const MAX_KEY_ROWS: usize = 32;
const MAX_KEY_BYTES: usize = 64 << 10;

pub(super) struct Lookup {
    pub(super) keys: Vec<Arc<str>>,
    pub(super) lease: Lease,
    /// The most rows to read.
    pub(super) limit: u32,
    /// The size of the queued rows at which the lookup ends.
    pub(super) max_bytes: usize,
}

/// The rows of one key so far.
#[derive(Default)]
struct Run {
    rows: Vec<Loaded<Sendable>>,
    bytes: usize,
    /// Set once no further row may be queued.
    has_more: bool,
    blocked: Option<(i64, String)>,
}

impl Lookup {
    /// Returns a result for each key, and the limit for the next lookup.
    ///
    /// The rows of a long or blocked key are read in vain. The limit therefore follows the number
    /// of rows that were useful.
    pub(super) async fn run(
        &self,
        dispatcher: &Dispatcher,
        sink: &str,
    ) -> Result<(Vec<Found<Sendable>>, u32)> {
        let (store, routes) = (&dispatcher.store, dispatcher.routes.ids(self.lease.routes));
        let labels: Vec<&str> = routes.iter().map(|route| &*route.label).collect();
        let max_useful = u32::try_from(self.keys.len() * MAX_KEY_ROWS).unwrap_or(u32::MAX);
        let limit = self.limit.min(max_useful);
        let query = store.find_sequenced(sink, &labels, &self.keys, limit);
        let mut batches = query.await?;
        let (mut runs, mut last_key) = (HashMap::<Arc<str>, Run>::new(), None);
        let (mut rows, mut useful, mut read_bytes, mut queued_bytes) = (0, 0, 0, 0);
        while read_bytes < self.max_bytes
            && let Some(mut batch) = batches.next_batch().await?
        {
            let now = dispatcher.registry.now();
            read_bytes += batch.size();
            for fetched in batch.rows() {
                if queued_bytes >= self.max_bytes {
                    break;
                }
                rows += 1;
                let (sequence, bytes) = match &fetched {
                    Ok((row, _)) => (row.sequence.clone(), row.event.size()),
                    Err(malformed) => (malformed.sequence.clone(), 0),
                };
                let Some(sequence) = sequence else {
                    continue;
                };
                let run = runs.entry(sequence.key.clone()).or_default();
                last_key = Some(sequence.key);
                run.has_more |= !run.rows.is_empty() && run.bytes + bytes > MAX_KEY_BYTES;
                if !run.has_more {
                    run.push(sequence.number, self.to_sendable(dispatcher, fetched, now));
                    (useful, queued_bytes) = (useful + 1, queued_bytes + bytes);
                }
            }
        }
        let is_truncated = rows >= limit || read_bytes >= self.max_bytes;
        let found = self.keys.iter().map(|key| match runs.remove(key) {
            None if is_truncated => Found::Unreached,
            run => {
                let is_cut = is_truncated && last_key.as_ref() == Some(key);
                run.unwrap_or_default().finish(is_cut)
            }
        });
        let next_limit = 2 * if is_truncated { useful } else { self.limit };
        Ok((found.collect(), next_limit.clamp(MIN_ROWS, MAX_ROWS)))
    }

    /// Returns the row and `true` if all of its deliveries are due, or why none of them is.
    fn to_sendable(
        &self,
        dispatcher: &Dispatcher,
        fetched: Fetched,
        now: i64,
    ) -> Result<(Sendable, bool), String> {
        let (row, remaining) = fetched.map_err(|malformed| {
            dispatcher.report_malformed(&malformed);
            row_problem(&malformed.id, &malformed.problem)
        })?;
        let (mut attempts, mut error) = (Attempts::default(), None);
        match &remaining {
            RemainingRoutes::All => attempts = Attempts::first(self.lease.routes),
            RemainingRoutes::Only(deliveries) => {
                for delivery in deliveries.iter().filter(|it| it.attempt.replays == 0) {
                    let route = dispatcher.routes.index_of(&delivery.route);
                    let Some(route) = route.filter(|&it| self.lease.routes.contains(it)) else {
                        continue;
                    };
                    match backoff_error(delivery, now) {
                        Some(reason) => error = Some(reason),
                        None => attempts.add(route, delivery.attempt),
                    }
                }
            }
        }
        if attempts.routes.is_empty() {
            let reason = error.unwrap_or("its deliveries are malformed");
            return Err(format!("row {}: {reason}", row.id));
        }
        let sendable = Sendable {
            row,
            attempts,
            lease: self.lease.clone(),
        };
        Ok((sendable, error.is_none()))
    }
}

/// Returns the last error if the delivery is waiting for a retry.
///
/// Any other delivery is due whatever its time, which comes from the writer's clock.
fn backoff_error(delivery: &PendingDelivery, now: i64) -> Option<&str> {
    let is_waiting = delivery.next_attempt_at.is_some_and(|at| at > now);
    delivery.error.as_deref().filter(|_| is_waiting)
}

impl Run {
    fn push(&mut self, number: i64, row: Result<(Sendable, bool), String>) {
        match row {
            Ok((row, is_whole)) => {
                let bytes = row.row.event.size();
                self.rows.push(Loaded { number, bytes, row });
                self.bytes += bytes;
                self.has_more = !is_whole || self.rows.len() >= MAX_KEY_ROWS;
            }
            Err(reason) => {
                self.blocked = self.rows.is_empty().then_some((number, reason));
                self.has_more = true;
            }
        }
    }

    fn finish(self, is_cut: bool) -> Found<Sendable> {
        match self.blocked {
            Some((number, reason)) => Found::Blocked { number, reason },
            None => Found::Rows {
                rows: self.rows,
                has_more: self.has_more || is_cut,
            },
        }
    }
}
