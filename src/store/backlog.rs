//! How much an outbox holds that has yet to leave, or could not: counted by the indexes, and only so far.

use std::{collections::BTreeMap, time::Duration};

use bson::{Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
#[cfg(feature = "sidecar")]
use futures::{StreamExt, stream};
use mongodb::{
    error::Error as DriverError,
    options::{AggregateOptions, FindOneOptions, Hint},
};
use serde::{Serialize, Serializer};

#[cfg(feature = "sidecar")]
use super::with_hint;
use super::{BAD_HINT, Store, codec, migrate, server_now, timed};
use crate::{
    error::{MAX_TIME_EXPIRED, Result, code},
    model::{backlog_limit::BacklogLimit, lane::LANES, row::Date},
};

/// How long the server may count for a row that is about to be written.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the oldest row is looked for where there are more than are counted. Right after a drain the index is full of
/// rows that are gone, and each of them is passed over.
const OLDEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How many lanes are looked at abreast.
const LANE_CONCURRENCY: usize = 8;

/// How many rows are measured for the average.
const SAMPLE_SIZE: u64 = 1000;

/// Rows that are kept because somebody does not have them. Each kind has an index, which has no others.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RowFilter<'a> {
    /// They owe everything that is registered.
    New,
    /// They say what they still owe.
    Partial,
    /// The same, where that is something to this sink.
    OutstandingFor(&'a str),
    /// They owe nothing, and something of them was given up.
    Dead,
    /// Something of them was given up for this sink.
    DeadFor(&'a str),
    /// Something of them was given up, whatever they owe.
    AnyDead,
}

impl RowFilter<'_> {
    pub(super) fn filter(self) -> Document {
        match self {
            Self::New => doc! { "published": false, "owed": null },
            Self::Partial => doc! { "published": false, "owed": { "$exists": true } },
            Self::OutstandingFor(sink) => {
                doc! { "published": false, "owed": { "$elemMatch": { "sink": sink } } }
            }
            Self::Dead => doc! { "published": true, "dead": { "$exists": true } },
            Self::DeadFor(sink) => doc! { "dead": { "$elemMatch": { "sink": sink } } },
            Self::AnyDead => doc! { "dead": { "$exists": true } },
        }
    }

    pub(super) fn index(self) -> &'static str {
        match self {
            Self::New => migrate::DUE_INDEX,
            Self::Partial | Self::OutstandingFor(_) => migrate::DELIVERIES_INDEX,
            Self::Dead | Self::DeadFor(_) | Self::AnyDead => migrate::DEAD_INDEX,
        }
    }
}

/// Rows that somebody is owed, as far as they were counted.
#[derive(Clone, Debug, Default)]
pub(crate) struct BacklogStats {
    pub(crate) rows: u64,
    /// How many deliveries to the sink that was asked for have failed, and are tried again.
    pub(crate) failed: u64,
    /// Whether more may have failed, since not all rows were looked at.
    pub(crate) failed_truncated: bool,
    /// Why one of those failed.
    pub(crate) error: Option<String>,
    pub(crate) oldest: Option<OldestRow>,
}

/// The row that has been due for longest.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct OldestRow {
    pub(crate) row: String,
    pub(crate) since: Date,
    /// For how long that is by the server's clock, in milliseconds; negative: it is not due yet.
    #[serde(rename = "seconds", serialize_with = "as_seconds")]
    pub(crate) age: i64,
}

fn as_seconds<S: Serializer>(millis: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i64(millis / 1000)
}

impl OldestRow {
    fn from_row(row: &RawDocument, id_field: &str, now: i64) -> Option<Self> {
        let since = codec::get_i64(row, "pending").filter(|&since| since < NEVER)?;
        Some(Self {
            row: codec::display_value(row.get(id_field).ok()??),
            since: Date(since),
            age: now - since,
        })
    }
}

impl BacklogStats {
    /// With what others wait for.
    pub(crate) fn merge(&mut self, other: Self) {
        self.rows += other.rows;
        self.failed += other.failed;
        self.failed_truncated |= other.failed_truncated;
        self.error = self.error.take().or(other.error);
        let oldest = self.oldest.take().into_iter().chain(other.oldest);
        self.oldest = oldest.min_by_key(|oldest| oldest.since);
    }

    /// For how long the oldest has been due; nothing where none is.
    pub(crate) fn age(&self) -> Duration {
        let age = self.oldest.as_ref().map_or(0, |oldest| oldest.age);
        Duration::from_millis(age.try_into().unwrap_or(0))
    }
}

/// How many rows wait, as far as they were counted.
#[derive(Debug, Default)]
pub(crate) struct LaneBacklog {
    pub(crate) unpublished: u64,
    pub(crate) due: u64,
    /// For how long the oldest has been due, in milliseconds; negative: it is not due yet.
    pub(crate) oldest: Option<i64>,
    pub(crate) by_lane: BTreeMap<u8, u64>,
    /// All other rows, by the server's own statistics: exact but after a crash of the server. None where not all that wait were counted.
    pub(crate) published: Option<u64>,
}

/// A moment that never comes, for a `pending` that is none.
const NEVER: i64 = i64::MAX / 2;

impl Store {
    /// Rows of a kind, up to so many.
    pub(crate) async fn backlog_stats(
        &self,
        kind: RowFilter<'_>,
        max: u64,
    ) -> Result<BacklogStats> {
        let sink = match kind {
            RowFilter::OutstandingFor(sink) => sink,
            _ => "",
        };
        let entries = doc! { "$filter": {
            "input": { "$cond": [{ "$isArray": "$owed" }, "$owed", []] },
            "cond": { "$eq": ["$$this.sink", { "$literal": sink }] },
        } };
        let failed =
            doc! { "$filter": { "input": entries, "cond": { "$gt": ["$$this.attempts", 0] } } };
        let group = doc! {
            "_id": null,
            "rows": { "$sum": 1_i64 },
            "failed": { "$sum": { "$size": failed.clone() } },
            "error": { "$max": { "$max": { "$map": { "input": failed, "in": "$$this.error" } } } },
            "first": { "$min": { "pending": pending_expr(), "id": "$_id" } },
            "now": { "$first": server_now() },
        };
        let query = async {
            let totals = self.aggregate_totals(kind, max, group, None).await?;
            let (first, now) = (totals.get_document("first").ok(), get_i64(&totals, "now"));
            let (rows, failed) = (get_u64(&totals, "rows"), get_u64(&totals, "failed"));
            let mut stats = BacklogStats {
                rows,
                failed,
                failed_truncated: failed > 0 && rows >= max,
                error: totals.get_str("error").ok().map(str::to_owned),
                oldest: first.and_then(|first| OldestRow::from_row(first, "id", now)),
            };
            if rows >= max && matches!(kind, RowFilter::New) {
                let oldest = self.find_oldest(now).await?;
                stats.merge(BacklogStats {
                    oldest,
                    ..BacklogStats::default()
                });
            }
            Ok(stats)
        };
        timed(&self.rows, "counting what waits", query).await
    }

    /// The oldest of the rows that owe everything, where there are more than are counted. Where that takes too long, the oldest of those
    /// that were counted stands for it, since lanes are picked at random.
    async fn find_oldest(&self, now: i64) -> Result<Option<OldestRow>, DriverError> {
        let mut filter = RowFilter::New.filter();
        // Each lane by name, so that the index gives the order within each.
        let lanes: Vec<i32> = (0..i32::from(LANES)).collect();
        filter.extend(doc! { "lane": { "$in": lanes }, "pending": { "$gte": f64::NEG_INFINITY } });
        let options = FindOneOptions::builder()
            .hint(Hint::Name(RowFilter::New.index().into()))
            .sort(doc! { "pending": 1 })
            .projection(doc! { "pending": 1 })
            .max_time(OLDEST_TIMEOUT);
        let query = self.rows.find_one(filter).with_options(options.build());
        match query.await {
            Ok(row) => Ok(row.and_then(|row| OldestRow::from_row(&row, "_id", now))),
            Err(error) if matches!(code(&error), Some(MAX_TIME_EXPIRED | BAD_HINT)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The row of a kind that is due first in each lane.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn first_by_lane(&self, kind: RowFilter<'_>) -> Result<Vec<bson::Bson>> {
        let find_first = |lane: u8| {
            with_hint(Some(kind.index()), move |hint| {
                let mut filter = kind.filter();
                filter.insert("lane", i32::from(lane));
                let options = FindOneOptions::builder().hint(hint);
                let options = options.projection(doc! { "_id": 1 }).build();
                self.rows.find_one(filter).with_options(options)
            })
        };
        let lanes = stream::iter(0..LANES).map(find_first);
        let query = lanes
            .buffered(LANE_CONCURRENCY)
            .try_filter_map(async |row| Ok(row.as_deref().and_then(codec::raw_id)));
        timed(&self.rows, "looking for what waits", query.try_collect()).await
    }

    /// How often rows were given up for a sink, up to so many rows.
    pub(crate) async fn count_dead(&self, sink: &str, max: u64) -> Result<u64> {
        let entries = doc! { "$filter": {
            "input": "$dead",
            "cond": { "$eq": ["$$this.sink", { "$literal": sink }] },
        } };
        let group = doc! { "_id": null, "dead": { "$sum": { "$size": entries } } };
        let query = self.aggregate_totals(RowFilter::DeadFor(sink), max, group, None);
        let totals = timed(&self.rows, "counting dead letters", query).await?;
        Ok(get_u64(&totals, "dead"))
    }

    /// The bytes of the rows of a kind, at least those of the first so many.
    pub(crate) async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64> {
        let query = self.aggregate_totals(kind, max, size_group(), None);
        let totals = timed(&self.rows, "measuring what waits", query).await?;
        Ok(get_u64(&totals, "bytes"))
    }

    /// Rows that are not published, and dead letters, in the unit of the ceiling: counted up to it and not beyond.
    pub(crate) async fn backlog_size(&self, limit: BacklogLimit) -> Result<u64> {
        let query = async {
            let mut total: u64 = 0;
            for kind in [RowFilter::New, RowFilter::Partial, RowFilter::Dead] {
                let max = limit.value().saturating_sub(total);
                let size = match limit {
                    _ if max == 0 => 0,
                    BacklogLimit::Rows(_) => self.count(kind, max).await?,
                    BacklogLimit::Bytes(_) => self.estimate_bytes(kind, max).await?,
                };
                total = total.saturating_add(size);
            }
            Ok(total)
        };
        timed(&self.rows, "counting the backlog", query).await
    }

    /// Their bytes: exactly, of no more than [`SAMPLE`] rows; otherwise by their average.
    async fn estimate_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64, DriverError> {
        let query = self.aggregate_totals(kind, SAMPLE_SIZE, size_group(), Some(COUNT_TIMEOUT));
        let totals = query.await?;
        let (rows, bytes) = (get_u64(&totals, "rows"), get_u64(&totals, "bytes"));
        if rows < SAMPLE_SIZE || bytes >= max {
            return Ok(bytes);
        }
        let avg_bytes = (bytes / rows).max(1);
        let rows = self.count(kind, max / avg_bytes + 1).await?;
        Ok(rows.saturating_mul(avg_bytes))
    }

    /// How many rows there are of a kind, up to so many.
    async fn count(&self, kind: RowFilter<'_>, max: u64) -> Result<u64, DriverError> {
        let group = doc! { "_id": null, "rows": { "$sum": 1 } };
        let totals = self
            .aggregate_totals(kind, max, group, Some(COUNT_TIMEOUT))
            .await?;
        Ok(get_u64(&totals, "rows"))
    }

    /// The first so many rows of a kind as one group; nothing is in it where there are none.
    async fn aggregate_totals(
        &self,
        kind: RowFilter<'_>,
        max: u64,
        group: Document,
        timeout: Option<Duration>,
    ) -> Result<RawDocumentBuf, DriverError> {
        let stages = [limit_stage(max), doc! { "$group": group }];
        let groups = self.run_pipeline(kind, &stages, timeout).await?;
        Ok(groups.into_iter().next().unwrap_or_default())
    }

    /// Counts what is unpublished, by lane: one scan of each index that has it, which ends after `most` rows if that is asked for.
    #[cfg(feature = "sidecar")]
    pub(crate) async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog> {
        let by_lane = doc! { "$group": {
            "_id": "$lane",
            "rows": { "$sum": 1_i64 },
            "due": { "$sum": { "$cond": [{ "$lte": [pending_expr(), server_now()] }, 1_i64, 0_i64] } },
            "pending": { "$min": pending_expr() },
            "now": { "$first": server_now() },
        } };
        let stages: Vec<Document> = max.map(limit_stage).into_iter().chain([by_lane]).collect();
        let query = async {
            let (mut backlog, mut is_complete, mut server_time) = (LaneBacklog::default(), true, 0);
            for kind in [RowFilter::New, RowFilter::Partial] {
                let before = backlog.unpublished;
                let lanes = self.run_pipeline(kind, &stages, None).await?;
                for lane in &lanes {
                    backlog.add(lane);
                    server_time = get_i64(lane, "now");
                }
                is_complete &= max.is_none_or(|max| backlog.unpublished - before < max);
            }
            if is_complete {
                let total = self.rows.estimated_document_count().await?;
                backlog.published = Some(total.saturating_sub(backlog.unpublished));
            } else if let Some(oldest) = self.find_oldest(server_time).await? {
                backlog.oldest = backlog.oldest.max(Some(oldest.age));
            }
            Ok(backlog)
        };
        // However many there are, and however long that takes.
        let result: Result<_, DriverError> = query.await;
        result.map_err(|error| self.error("counting unpublished rows", error))
    }

    /// The answer of a pipeline over the rows of a kind.
    pub(super) async fn run_pipeline(
        &self,
        kind: RowFilter<'_>,
        stages: &[Document],
        timeout: Option<Duration>,
    ) -> Result<Vec<RawDocumentBuf>, DriverError> {
        let stages = [&[doc! { "$match": kind.filter() }], stages].concat();
        let options = AggregateOptions::builder().max_time(timeout).build();
        let cursor = self.aggregate(&stages, kind.index(), options).await?;
        cursor.try_collect().await
    }
}

#[cfg(feature = "sidecar")]
impl LaneBacklog {
    fn add(&mut self, lane: &RawDocument) {
        let rows = get_u64(lane, "rows");
        self.unpublished += rows;
        self.due += get_u64(lane, "due");
        let oldest = codec::get_i64(lane, "pending").filter(|&oldest| oldest < NEVER);
        let age = oldest.map(|oldest| get_i64(lane, "now") - oldest);
        self.oldest = self.oldest.max(age);
        if let Some(Ok(index)) = codec::get_i64(lane, "_id").map(u8::try_from) {
            *self.by_lane.entry(index).or_default() += rows;
        }
    }
}

fn size_group() -> Document {
    let bytes = doc! { "$sum": { "$bsonSize": "$$ROOT" } };
    doc! { "_id": null, "rows": { "$sum": 1 }, "bytes": bytes }
}

fn limit_stage(rows: u64) -> Document {
    doc! { "$limit": i64::try_from(rows).unwrap_or(i64::MAX) }
}

/// As a number that orders rows by how long they have been due, whatever a writer has put there.
fn pending_expr() -> Document {
    let is_valid = doc! { "$and": [
        { "$isNumber": "$pending" },
        { "$gt": ["$pending", -NEVER] },
        { "$lt": ["$pending", NEVER] },
    ] };
    doc! { "$cond": [is_valid, "$pending", NEVER] }
}

fn get_i64(raw: &RawDocument, field: &str) -> i64 {
    codec::get_i64(raw, field).unwrap_or_default()
}

fn get_u64(raw: &RawDocument, field: &str) -> u64 {
    u64::try_from(get_i64(raw, field)).unwrap_or(0)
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
        [50, 20, 70]
            .map(single_row)
            .into_iter()
            .for_each(|other| stats.merge(other));
        stats.merge(BacklogStats::default());
        assert_eq!((stats.rows, stats.age()), (3, Duration::from_millis(80)));
        assert_eq!(single_row(200).age(), Duration::ZERO, "not due yet");
    }
}
