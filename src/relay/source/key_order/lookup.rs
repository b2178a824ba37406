//! Reads the first outstanding rows of some keys in one query.

use std::{collections::HashMap, sync::Arc};

use crate::{
    error::Result,
    lease::Lease,
    model::{failure::Reason, row::Sequence},
    relay::pipeline::{
        dispatcher::Dispatcher,
        sendable::Sendable,
        sequencer::{self, keys::Found},
    },
    store::row_problem,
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
        dispatcher: &Dispatcher,
        sink: &str,
    ) -> Result<(Vec<Found<Sendable>>, bool)> {
        let store = &dispatcher.store;
        let routes = dispatcher.routes.ids(self.lease.routes);
        let labels: Vec<&str> = routes.iter().map(|route| &*route.label).collect();
        let limit = u32::try_from(self.limit).unwrap_or(u32::MAX);
        let query = store.find_sequenced(sink, &labels, &self.keys, self.after, limit);
        let mut batches = query.await?;
        let mut found = HashMap::new();
        let mut last_key = None;
        let mut count = 0;
        let mut read_bytes = 0;
        let mut kept_bytes = 0;
        while read_bytes.max(kept_bytes) < self.max_bytes
            && let Some(mut batch) = batches.next_batch().await?
        {
            let now = dispatcher.registry.now();
            read_bytes += batch.size();
            for fetched in batch.rows() {
                if kept_bytes >= self.max_bytes {
                    break;
                }
                count += 1;
                let sequence = match &fetched {
                    Ok((row, _)) => row.sequence.clone(),
                    Err(malformed) => malformed.sequence.clone(),
                };
                let Some(Sequence { key, number }) = sequence else {
                    continue;
                };
                let found = found.entry(key.clone()).or_insert_with(Found::nothing);
                last_key = Some(key);
                let Found::Rows { rows, has_more } = found else {
                    continue;
                };
                let loaded = match &fetched {
                    _ if *has_more => continue,
                    Ok((row, remaining)) => {
                        let routes = &dispatcher.routes;
                        sequencer::load((row, remaining), number, &self.lease, routes, now)
                    }
                    Err(malformed) => {
                        dispatcher.report_malformed(malformed);
                        let problem = Reason::unreadable(&malformed.problem);
                        Err(problem.with_text(row_problem(&malformed.id, &problem)))
                    }
                };
                match loaded {
                    Ok(row) => {
                        kept_bytes += row.bytes;
                        rows.push(row);
                    }
                    Err(reason) if rows.is_empty() => *found = Found::Blocked { number, reason },
                    Err(_) => *has_more = true,
                }
            }
        }
        let is_truncated = count >= self.limit || read_bytes.max(kept_bytes) >= self.max_bytes;
        if let Some(Found::Rows { has_more, .. }) = last_key.and_then(|key| found.get_mut(&key)) {
            *has_more |= is_truncated;
        }
        let absent = || {
            if is_truncated {
                Found::Unreached
            } else {
                Found::nothing()
            }
        };
        let found = self
            .keys
            .iter()
            .map(|key| found.remove(key).unwrap_or_else(absent));
        Ok((found.collect(), is_truncated))
    }
}
