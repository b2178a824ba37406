//! Counts of outstanding and dead-lettered rows. A scheduled row is not backlog until it is due.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use async_trait::async_trait;
use bson::Bson;
use serde::{Serialize, Serializer};

use super::{StoredId, evidence::UnconfirmedRow};
use crate::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit, failure::Reason, route::RouteId, row::Date,
        transition::Waiting,
    },
};

/// The bounded counts of one outbox, for metrics, health, `status` and the backlog limit.
#[async_trait]
pub trait Backlog: Send + Sync {
    /// Summarizes up to `max` rows of one class.
    async fn stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats>;

    /// Returns the total size of up to `max` rows of one class.
    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64>;

    /// Counts unpublished rows by lane, scanning up to `max` rows of each class.
    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog>;

    /// Returns what [`lane_backlog`](Self::lane_backlog) does if the outbox is *idle*: no row is
    /// unfinished, has a dropped message or was finished by someone else. Every other count is then
    /// zero, and this is much cheaper than taking them.
    ///
    /// May fail if the outbox lacks an index.
    async fn idle_backlog(&self, max: Option<u64>) -> Result<Option<LaneBacklog>>;

    /// Counts the dead letters of `sink` in up to `max` rows.
    async fn count_dead(&self, sink: &str, max: u64) -> Result<u64>;

    /// Returns the sinks other than `registered` that may have a dead letter, from up to `max` of
    /// their rows. Reads only the index ranges [between](ranges_between) the registered names.
    async fn unregistered_dead_sinks(&self, registered: &[&str], max: u64) -> Result<Vec<String>>;

    /// Counts up to `max` rows that wait in a `partition` of `sink`. The rows of an abandoned
    /// handler are in the partition with the empty name.
    async fn count_dropped(&self, sink: &str, partition: &str, max: u64) -> Result<u64>;

    /// Returns up to `max` partitions of `sink` in which messages wait for a consumer. Reads one
    /// row of each, however many wait.
    async fn waiting_partitions(&self, sink: &str, max: usize) -> Result<Vec<WaitingPartition>>;

    /// Returns `true` if a row has only messages that wait for a consumer left to deliver.
    ///
    /// Reads only the outbox's own table, so it also works after a rename.
    async fn has_waiting_rows(&self) -> Result<bool>;

    /// Returns up to `max` rows that someone else has finished, but none that was finished before
    /// `since`. Reads no others.
    async fn find_unconfirmed(&self, since: Date, max: u64) -> Result<Vec<UnconfirmedRow>>;

    /// Returns `None` unless Toa manages the newest row, and the outbox was not taken over.
    async fn toa_outbox(&self) -> Result<Option<ToaOutbox>> {
        Ok(None)
    }

    /// Summarizes the rows that Toa manages, published or not, among the first `max` whose ids
    /// follow `after`. Their age counts from when they were due or, if earlier, published.
    async fn toa_stats(&self, _after: Option<&Bson>, _max: u64) -> Result<BacklogStats> {
        Ok(BacklogStats::default())
    }

    /// Measures unpublished and dead-lettered rows in the unit of `limit`, stopping at the limit.
    async fn size(&self, limit: BacklogLimit) -> Result<u64>;
}

/// Returns the ranges of all names other than `names`. Both bounds are exclusive, and the last
/// range has no end.
pub fn ranges_between<'a>(names: &[&'a str]) -> Vec<(&'a str, Option<&'a str>)> {
    let names: BTreeSet<_> = names.iter().copied().collect();
    let starts = [""].into_iter().chain(names.iter().copied());
    let ends = names.iter().copied().map(Some).chain([None]);
    starts.zip(ends).collect()
}

/// A partition in which messages wait for a consumer, and the first of their rows.
pub struct WaitingPartition {
    pub name: String,
    pub row: StoredId,
    /// The lane of that row, or 0 if it is invalid.
    pub lane: u8,
    /// When that row became due.
    pub since: Option<Date>,
}

impl WaitingPartition {
    /// Selects its deliveries on one route.
    pub fn on<'a>(&'a self, route: &'a RouteId) -> Waiting<'a> {
        Waiting {
            sink: &route.sink,
            partition: &self.name,
            matcher: Some(&route.matcher),
        }
    }
}

/// An outbox that Toa writes and relays.
#[derive(Clone, Copy, Debug)]
pub struct ToaOutbox {
    /// How long after Toa has published a row the server deletes it, if that is known.
    pub retention: Option<Duration>,
    /// Toa drops them whenever it starts.
    pub has_our_indexes: bool,
}

/// A class of unfinished rows. Each is served by an index.
#[derive(Clone, Copy, Debug)]
pub enum RowFilter<'a> {
    /// Outstanding on every registered route: unpublished, without `deliveries`.
    New,
    /// The rows that counts of [`New`](Self::New) leave out, because they are due later.
    Scheduled,
    /// Outstanding on the routes in `deliveries`.
    Partial,
    OutstandingFor(&'a str),
    /// With a dead letter and nothing outstanding.
    Dead,
    DeadFor(&'a str),
    /// With a dead letter, whether or not other deliveries are outstanding.
    AnyDead,
}

#[derive(Clone, Debug, Default)]
pub struct BacklogStats {
    pub rows: u64,
    /// The rows that Toa manages. The other fields leave them out.
    pub toa_rows: u64,
    /// The number of deliveries to the queried sink that are being retried.
    pub failed: u64,
    /// `true` if the row limit was reached, so `failed` is a lower bound.
    pub failed_truncated: bool,
    pub error: Option<Reason>,
    pub oldest: Option<OldestRow>,
}

#[derive(Clone, Debug, Serialize)]
pub struct OldestRow {
    pub row: String,
    pub since: Date,
    /// Milliseconds since the row became due, by the server's clock. Negative if not yet due.
    #[serde(rename = "seconds", serialize_with = "as_seconds")]
    pub age: i64,
}

impl OldestRow {
    /// Returns zero if the row is not due yet.
    pub fn due_for(&self) -> Duration {
        Duration::from_millis(self.age.try_into().unwrap_or(0))
    }
}

fn as_seconds<S: Serializer>(millis: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i64(millis / 1000)
}

impl BacklogStats {
    pub fn merge(&mut self, other: Self) {
        self.rows += other.rows;
        self.toa_rows += other.toa_rows;
        self.failed += other.failed;
        self.failed_truncated |= other.failed_truncated;
        self.error = self.error.take().or(other.error);
        let oldest = self.oldest.take().into_iter().chain(other.oldest);
        self.oldest = oldest.min_by_key(|oldest| oldest.since);
    }

    pub fn age(&self) -> Duration {
        self.oldest
            .as_ref()
            .map_or(Duration::ZERO, OldestRow::due_for)
    }
}

#[derive(Clone, Debug, Default)]
pub struct LaneBacklog {
    pub unpublished: u64,
    /// Whether `unpublished` was capped.
    pub is_truncated: bool,
    pub due: u64,
    /// Rows that are due later. The other counts leave them out.
    pub scheduled: u64,
    pub scheduled_truncated: bool,
    /// Milliseconds since the oldest row became due. Negative if not yet due.
    pub oldest: Option<i64>,
    pub by_lane: BTreeMap<u8, u64>,
    /// Rows with a dead letter. Those that are outstanding on another route are also `unpublished`.
    pub dead: u64,
    pub dead_truncated: bool,
    /// Rows with nothing outstanding or dead. MongoDB derives this from collection metadata, which
    /// can be off after a server crash. `None` if a count was capped.
    pub finished: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_oldest_row() {
        let single_row = |since: i64| BacklogStats {
            rows: 1,
            oldest: Some(OldestRow {
                row: since.to_string(),
                since: Date(since),
                age: 100 - since,
            }),
            ..BacklogStats::default()
        };

        let mut stats = BacklogStats::default();
        for since in [50, 20, 70] {
            stats.merge(single_row(since));
        }
        stats.merge(BacklogStats::default());

        assert_eq!((stats.rows, stats.age()), (3, Duration::from_millis(80)));
        assert_eq!(single_row(200).age(), Duration::ZERO, "not due yet");
    }
}
