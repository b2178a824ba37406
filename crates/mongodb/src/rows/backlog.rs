//! Bounded, index-backed counts of outstanding and dead-lettered rows.
//!
//! A scheduled row is not backlog until it is due. Until then it has no `deliveries`, so a bound on
//! `pending` skips it in the index. The bound lies ahead by a *horizon*, to include the rows that
//! are reserved for their writer. Only scheduled rows within the horizon are read and filtered out.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, DateTime, Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
use mongodb::{
    error::Error as DriverError,
    options::{AggregateOptions, Hint},
};
use toa_outbox_core::{
    error::{
        Result,
        mongo::{
            code,
            codes::{BAD_HINT, MAX_TIME_EXPIRED},
        },
    },
    model::{
        backlog_limit::BacklogLimit,
        lane::LANES,
        row::{Date, now_millis},
    },
    store::{
        backlog::{
            Backlog, BacklogStats, LaneBacklog, OldestRow, RowFilter, ToaOutbox, WaitingPartition,
            ranges_between,
        },
        evidence::{FINISHED_ELSEWHERE_AT, UnconfirmedRow},
        state::{self, LISTS, parse_error},
    },
    util::{clock::millis, variant::unknown_variant},
};

use super::{
    scan::list_lanes,
    toa,
    update::{distinct_deliveries, waiting::is_indexed},
};
use crate::{
    codec,
    collection::MongoStore,
    connection::{
        request::{fetch_all, server_now, timed},
        server::Hello,
    },
    expr::{filter_array, has_type, long_or_null, map_array, matches_sink},
    schema::ddl,
};

/// The server-side time limit for counts that a write is waiting for.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// The time limit for finding the oldest row of a large backlog. Right after a drain, the query
/// has to pass over many deleted index entries.
const OLDEST_TIMEOUT: Duration = Duration::from_secs(1);

const SAMPLE_SIZE: u64 = 1000;

/// Ignores the schedule, so it does not tell `New` from `Scheduled`.
pub(crate) fn class_filter(class: RowFilter<'_>) -> Document {
    // Matches every lane. Without it, the server derives no bounds for `pending`, and cannot
    // fall back on Toa's index.
    let lane = doc! { "$gte": Bson::MinKey };
    match class {
        RowFilter::New | RowFilter::Scheduled => {
            doc! { "published": false, "deliveries": null, "lane": lane }
        }
        RowFilter::Partial => {
            doc! { "published": false, "deliveries": { "$exists": true }, "lane": lane }
        }
        RowFilter::OutstandingFor(sink) => {
            doc! { "published": false, "deliveries": { "$elemMatch": { "sink": sink } } }
        }
        RowFilter::Dead => doc! { "published": true, "dead": { "$exists": true } },
        RowFilter::DeadFor(sink) => doc! { "dead": { "$elemMatch": { "sink": sink } } },
        RowFilter::AnyDead => doc! { "dead": { "$exists": true } },
    }
}

pub(crate) fn class_index(class: RowFilter<'_>) -> &'static str {
    match class {
        RowFilter::New | RowFilter::Scheduled => ddl::DUE_INDEX,
        RowFilter::Partial | RowFilter::OutstandingFor(_) => ddl::DELIVERIES_INDEX,
        RowFilter::Dead | RowFilter::DeadFor(_) | RowFilter::AnyDead => ddl::DEAD_INDEX,
    }
}

fn read_oldest(row: &RawDocument, id_field: &str, now: i64) -> Option<OldestRow> {
    let since = codec::get_i64(row, "pending").filter(|&since| since < NEVER)?;
    Some(OldestRow {
        row: codec::display_field(row, id_field)?,
        since: Date(since),
        age: now - since,
    })
}

/// Stands in for an invalid `pending`, so that the row sorts last.
const NEVER: i64 = i64::MAX / 2;

#[async_trait]
impl Backlog for MongoStore {
    async fn stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats> {
        let query = async {
            let group = stats_group(kind, &self.is_toa_managed_expr());
            let totals = self.aggregate_totals(kind, max, group, None).await?;
            let mut stats = read_stats(&totals, max);

            // A capped count may not have seen the oldest row.
            let now = get_i64(&totals, "now");
            if stats.rows >= max && matches!(kind, RowFilter::New) {
                let oldest = stats.oldest.into_iter().chain(self.find_oldest(now).await?);
                stats.oldest = oldest.min_by_key(|oldest| oldest.since);
            }
            Ok(stats)
        };
        timed(&self.rows(), "reading backlog statistics", query).await
    }

    /// Returns the id of each lane's first row in index order.
    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64> {
        let query = self.aggregate_totals(kind, max, size_group(), None);
        let totals = timed(&self.rows(), "measuring the backlog size", query).await?;
        Ok(get_u64(&totals, "bytes"))
    }

    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog> {
        // Toa's rows have no dead letters, and all of them would be scanned.
        let has_dead_index = self
            .toa_outbox()
            .await?
            .is_none_or(|toa| toa.has_our_indexes);

        // No timeout: an exact count of a large backlog can take arbitrarily long.
        self.count_by_state(max, has_dead_index)
            .await
            .map_err(|error| self.error("counting the backlog", error))
    }

    async fn idle_backlog(&self, _: Option<u64>) -> Result<Option<LaneBacklog>> {
        let rows = &self.rows();
        let query = async {
            // These indexes are partial, and the hint restricts the query to their entries. Asking
            // only for the key examines no document.
            for index in [
                ddl::DUE_INDEX,
                ddl::DELIVERIES_INDEX,
                ddl::DEAD_INDEX,
                ddl::DROPPED_INDEX,
                ddl::UNCONFIRMED_INDEX,
            ] {
                let first = rows.find_one(doc! {}).hint(Hint::Name(index.into()));
                if first.return_key(true).await?.is_some() {
                    return Ok(None);
                }
            }

            Ok(Some(LaneBacklog {
                finished: Some(rows.estimated_document_count().await?),
                ..LaneBacklog::default()
            }))
        };
        timed(rows, "counting the backlog", query).await
    }

    async fn count_dead(&self, sink: &str, max: u64) -> Result<u64> {
        let entries = filter_array("$dead", &matches_sink(sink));
        let group =
            doc! { "_id": null, "dead": { "$sum": { "$size": distinct_deliveries(entries) } } };
        let query = self.aggregate_totals(RowFilter::DeadFor(sink), max, group, None);
        let totals = timed(&self.rows(), "counting dead letters", query).await?;
        Ok(get_u64(&totals, "dead"))
    }

    async fn unregistered_dead_sinks(&self, registered: &[&str], max: u64) -> Result<Vec<String>> {
        // The server would not bound the index scan by `$nin`.
        let ranges: Vec<_> = ranges_between(registered)
            .into_iter()
            .map(|(start, end)| match end {
                Some(end) => doc! { "sink": { "$gt": start, "$lt": end } },
                None => doc! { "sink": { "$gt": start } },
            })
            .collect();

        let stages = [
            doc! { "$match": { "dead": { "$exists": true, "$elemMatch": { "$or": ranges } } } },
            limit_stage(max),
            doc! { "$unwind": "$dead" },
            doc! { "$group": { "_id": "$dead.sink" } },
            doc! { "$match": { "_id": { "$nin": registered } } },
        ];

        let groups = self
            .aggregate_all("counting dead letters", &stages, ddl::DEAD_INDEX)
            .await?;
        let names = groups.iter().filter_map(|group| group.get_str("_id").ok());
        Ok(names.map(str::to_owned).collect())
    }

    async fn count_dropped(&self, sink: &str, partition: &str, max: u64) -> Result<u64> {
        let stages = [
            doc! { "$match": is_indexed(doc! { "sink": sink, "partition": partition }) },
            limit_stage(max),
            doc! { "$count": "rows" },
        ];

        let totals = self
            .aggregate_all("counting dropped messages", &stages, ddl::DROPPED_INDEX)
            .await?;
        Ok(totals.first().map_or(0, |totals| get_u64(totals, "rows")))
    }

    async fn waiting_partitions(&self, sink: &str, max: usize) -> Result<Vec<WaitingPartition>> {
        self.list_waiting(sink, max).await
    }

    async fn has_waiting_rows(&self) -> Result<bool> {
        let stages = [
            doc! { "$match": { "published": true, "publishedAt": state::NEVER } },
            limit_stage(1),
            doc! { "$project": { "_id": 1 } },
        ];
        let rows = self
            .aggregate_all("looking for waiting rows", &stages, ddl::TTL_INDEX)
            .await?;
        Ok(!rows.is_empty())
    }

    async fn find_unconfirmed(&self, since: Date, max: u64) -> Result<Vec<UnconfirmedRow>> {
        // As a negated range, this also has index bounds for the rows that lack the field.
        let is_recent = doc! { "$not": { "$lt": since } };
        let times = doc! { FINISHED_ELSEWHERE_AT: &is_recent, "publishedAt": &is_recent };
        let filter = ddl::finished_elsewhere(&times);

        let is_change = has_type("$event.state", "object");
        let mut fields = doc! {
            "_id": 0, "published": 1, "publishedAt": 1, "pending": 1, "routed": 1,
            FINISHED_ELSEWHERE_AT: 1, "name": { "$cond": [is_change, null, "$event.name"] },
        };
        fields.extend(LISTS.map(|list| (list.to_owned(), Bson::from(1))));
        fields.extend(toa::projection());

        let stages = [
            doc! { "$match": filter },
            limit_stage(max),
            doc! { "$project": fields },
        ];
        let rows = self
            .aggregate_all("finding unconfirmed rows", &stages, ddl::UNCONFIRMED_INDEX)
            .await?;

        let parse = |raw: &RawDocumentBuf| UnconfirmedRow {
            name: raw.get_str("name").ok().map(str::to_owned),
            evidence: codec::read_evidence(raw),
        };
        Ok(rows.iter().map(parse).collect())
    }

    async fn toa_outbox(&self) -> Result<Option<ToaOutbox>> {
        self.read_toa_outbox().await
    }

    async fn toa_stats(&self, after: Option<&Bson>, max: u64) -> Result<BacklogStats> {
        let range = after.map(|id| doc! { "_id": { "$gt": id } });
        let published_at = long_or_null("$publishedAt");
        let stages = [
            doc! { "$match": range.unwrap_or_default() },
            doc! { "$sort": { "_id": 1 } },
            limit_stage(max),
            doc! { "$match": { "$expr": self.is_toa_managed_expr() } },
            doc! { "$project": { "pending": { "$min": [pending_expr(), published_at] } } },
            doc! { "$group": stats_group(RowFilter::New, &doc! { "$literal": false }) },
        ];

        let groups = self
            .aggregate_all("counting the rows of Toa", &stages, ddl::ID_INDEX)
            .await?;
        Ok(groups
            .first()
            .map(|totals| read_stats(totals, max))
            .unwrap_or_default())
    }

    async fn size(&self, limit: BacklogLimit) -> Result<u64> {
        let query = async {
            let mut total: u64 = 0;
            for kind in [RowFilter::New, RowFilter::Partial, RowFilter::Dead] {
                let max = limit.value().saturating_sub(total);
                if max == 0 {
                    break;
                }

                #[deny(clippy::wildcard_enum_match_arm)]
                let size = match limit {
                    BacklogLimit::Rows(_) => self.count(kind, max).await?,
                    BacklogLimit::Bytes(_) => self.estimate_bytes(kind, max).await?,
                    _ => unknown_variant(),
                };
                total = total.saturating_add(size);
            }
            Ok(total)
        };
        timed(&self.rows(), "counting the backlog", query).await
    }
}

impl MongoStore {
    /// Counts the rows in each state, up to `max` of each class. Dead letters are counted only if
    /// the outbox `has_dead_index`, because that would otherwise scan every row.
    async fn count_by_state(
        &self,
        max: Option<u64>,
        has_dead_index: bool,
    ) -> Result<LaneBacklog, DriverError> {
        let (mut backlog, server_time) = self.count_unpublished(max).await?;
        let max = max.unwrap_or(u64::MAX);

        let mut group = doc! { "_id": null, "rows": { "$sum": 1_i64 } };
        let scheduled = self
            .aggregate_totals(RowFilter::Scheduled, max, group.clone(), None)
            .await?;
        backlog.scheduled = get_u64(&scheduled, "rows");
        backlog.scheduled_truncated = backlog.scheduled >= max;

        // `only_dead` counts the rows that have nothing left but dead letters. Other rows with a
        // dead letter are already counted as unpublished.
        let mut only_dead = 0;
        if has_dead_index {
            let is_only_dead = doc! { "$cond": [{ "$eq": ["$published", true] }, 1_i64, 0_i64] };
            group.insert("only", doc! { "$sum": is_only_dead });
            let dead = self
                .aggregate_totals(RowFilter::AnyDead, max, group, None)
                .await?;
            backlog.dead = get_u64(&dead, "rows");
            backlog.dead_truncated = backlog.dead >= max;
            only_dead = get_u64(&dead, "only");
        }

        if backlog.is_truncated {
            // The count stopped at `max`, so it may not have seen the oldest row.
            let oldest = self.find_oldest(server_time).await?;
            backlog.oldest = backlog.oldest.max(oldest.map(|oldest| oldest.age));
        } else if !backlog.scheduled_truncated && !backlog.dead_truncated {
            // Finished rows are too many to count. Derive their number, if no count was capped.
            let total = self.rows().estimated_document_count().await?;
            let unfinished = backlog.unpublished + backlog.scheduled + only_dead;
            backlog.finished = Some(total.saturating_sub(unfinished));
        }
        Ok(backlog)
    }

    /// Counts the unpublished rows by lane. Also returns the server's time, if there are any.
    async fn count_unpublished(&self, max: Option<u64>) -> Result<(LaneBacklog, i64), DriverError> {
        let is_due = doc! { "$lte": [pending_expr(), server_now()] };
        let mut stages: Vec<_> = max.map(limit_stage).into_iter().collect();
        stages.push(doc! { "$group": {
            "_id": "$lane",
            "rows": { "$sum": 1_i64 },
            "due": { "$sum": { "$cond": [is_due, 1_i64, 0_i64] } },
            "pending": { "$min": pending_expr() },
            "now": { "$first": server_now() },
        } });

        let mut backlog = LaneBacklog::default();
        let mut server_time = 0;
        for kind in [RowFilter::New, RowFilter::Partial] {
            let before = backlog.unpublished;
            for lane in self.run_pipeline(kind, &stages, None).await? {
                add_lane(&mut backlog, &lane);
                server_time = get_i64(&lane, "now");
            }
            if max.is_some_and(|max| backlog.unpublished - before >= max) {
                backlog.is_truncated = true;
            }
        }
        Ok((backlog, server_time))
    }

    /// Returns the filter of `kind`, restricted by the schedule at the server's current time.
    async fn current_filter(&self, kind: RowFilter<'_>) -> Result<Document, DriverError> {
        let mut filter = class_filter(kind);
        if !matches!(kind, RowFilter::New | RowFilter::Scheduled) {
            return Ok(filter);
        }

        // Unlike `$$NOW`, a literal gives index bounds that include rows with an invalid `pending`.
        let hello = self.database().run_command(doc! { "hello": 1 }).await?;
        let now = Hello(hello).local_time().unwrap_or_else(now_millis);
        let after_horizon = doc! { "$gt": now.saturating_add(millis(self.horizon())) };
        let after_now = doc! { "$gt": DateTime::from_millis(now) };

        filter.extend(match kind {
            RowFilter::Scheduled => doc! {
                "pending": { "$gt": now },
                "$or": [{ "pending": after_horizon }, { "notBefore": after_now }],
            },
            _ => doc! { "pending": { "$not": after_horizon }, "notBefore": { "$not": after_now } },
        });
        Ok(filter)
    }

    /// Finds the oldest row without `deliveries`, or returns `None` on a timeout or missing index.
    /// Callers then use the oldest row they counted, a fair estimate because lanes are random.
    async fn find_oldest(&self, now: i64) -> Result<Option<OldestRow>, DriverError> {
        let collection = &self.rows();
        let mut filter = class_filter(RowFilter::New);
        filter.extend(
            doc! { "lane": list_lanes(0..LANES), "pending": { "$gte": f64::NEG_INFINITY } },
        );

        let query = collection
            .find_one(filter)
            .hint(Hint::Name(class_index(RowFilter::New).into()))
            .sort(doc! { "pending": 1 })
            .projection(doc! { "pending": 1 })
            .max_time(OLDEST_TIMEOUT);
        match query.await {
            Ok(row) => Ok(row.and_then(|row| read_oldest(&row, "_id", now))),
            Err(error) if matches!(code(&error), Some(MAX_TIME_EXPIRED | BAD_HINT)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Exact for up to [`SAMPLE_SIZE`] rows, and extrapolated from their average size beyond that.
    async fn estimate_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64, DriverError> {
        let totals = self
            .aggregate_totals(kind, SAMPLE_SIZE, size_group(), Some(COUNT_TIMEOUT))
            .await?;
        let rows = get_u64(&totals, "rows");
        let bytes = get_u64(&totals, "bytes");
        if rows < SAMPLE_SIZE || bytes >= max {
            return Ok(bytes);
        }

        let avg_bytes = (bytes / rows).max(1);
        let rows = self.count(kind, max / avg_bytes + 1).await?;
        Ok(rows.saturating_mul(avg_bytes))
    }

    async fn count(&self, kind: RowFilter<'_>, max: u64) -> Result<u64, DriverError> {
        let group = doc! { "_id": null, "rows": { "$sum": 1 } };
        let totals = self
            .aggregate_totals(kind, max, group, Some(COUNT_TIMEOUT))
            .await?;
        Ok(get_u64(&totals, "rows"))
    }

    async fn aggregate_all(
        &self,
        operation: &'static str,
        stages: &[Document],
        index: &str,
    ) -> Result<Vec<RawDocumentBuf>> {
        let query = self.aggregate(stages, index, Default::default());
        fetch_all(&self.rows(), operation, query).await
    }

    /// Returns the result of `group` over up to `max` rows of `kind`, which is empty without rows.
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

    /// Runs `stages` on the rows of `kind`. `timeout` is enforced by the server.
    pub(crate) async fn run_pipeline(
        &self,
        kind: RowFilter<'_>,
        stages: &[Document],
        timeout: Option<Duration>,
    ) -> Result<Vec<RawDocumentBuf>, DriverError> {
        let filter = self.current_filter(kind).await?;
        let stages = [&[doc! { "$match": filter }], stages].concat();
        let options = AggregateOptions::builder().max_time(timeout).build();
        let cursor = self.aggregate(&stages, class_index(kind), options).await?;
        cursor.try_collect().await
    }
}

fn add_lane(backlog: &mut LaneBacklog, lane: &RawDocument) {
    let rows = get_u64(lane, "rows");
    backlog.unpublished += rows;
    backlog.due += get_u64(lane, "due");

    let oldest = codec::get_i64(lane, "pending").filter(|&oldest| oldest < NEVER);
    let age = oldest.map(|oldest| get_i64(lane, "now") - oldest);
    backlog.oldest = backlog.oldest.max(age);

    if let Some(Ok(index)) = codec::get_i64(lane, "_id").map(u8::try_from) {
        *backlog.by_lane.entry(index).or_default() += rows;
    }
}

fn read_stats(totals: &RawDocument, max: u64) -> BacklogStats {
    let first = totals.get_document("first").ok();
    let now = get_i64(totals, "now");
    let rows = get_u64(totals, "rows");
    let toa_rows = get_u64(totals, "toa");
    let failed = get_u64(totals, "failed");

    BacklogStats {
        rows: rows - toa_rows,
        toa_rows,
        failed,
        failed_truncated: failed > 0 && rows >= max,
        error: totals.get_document("failure").ok().and_then(parse_error),
        oldest: first.and_then(|first| read_oldest(first, "id", now)),
    }
}

/// Returns the `$group` stage that [`read_stats`] reads: the number of rows, the one that has been
/// due longest and, for the backlog of one sink, its failed deliveries and one of their errors.
///
/// The expression `is_toa_managed` is true for the rows that the Toa framework delivers itself.
/// They are also counted separately, and rank last for the oldest row.
fn stats_group(kind: RowFilter<'_>, is_toa_managed: &Document) -> Document {
    let mut group = doc! {
        "_id": null,
        "rows": { "$sum": 1_i64 },
        "toa": { "$sum": { "$cond": [is_toa_managed, 1_i64, 0_i64] } },
        "now": { "$first": server_now() },
    };

    // A row is due from its `pending` time.
    let mut due_at = pending_expr();
    if let RowFilter::OutstandingFor(sink) = kind {
        let entries = filter_array("$deliveries", &matches_sink(sink));
        // A replay that has not been attempted has been due only since it was requested, however
        // old its row is. That time is still in its `nextAttemptAt`.
        let is_new_replay = doc! { "$and": ["$$this.replays", { "$not": ["$$this.attempts"] }] };
        let entry_due_at = doc! { "$cond": [is_new_replay, "$$this.nextAttemptAt", &due_at] };
        let earliest = doc! { "$min": map_array(&entries, entry_due_at) };
        due_at = doc! { "$max": [earliest, due_at] };

        let failed = filter_array(entries, &doc! { "$gt": ["$$this.error", null] });
        let failure = doc! { "error": "$$this.error", "fault": "$$this.fault" };
        group.extend(doc! {
            "failed": { "$sum": { "$size": distinct_deliveries(failed.clone()) } },
            // Any error will do. The inner `$max` picks one per row, and the outer one among rows.
            "failure": { "$max": { "$max": map_array(failed, failure) } },
        });
    }

    // `$min` compares documents field by field, so it yields the earliest time and its row's id.
    let due_at = doc! { "$cond": [is_toa_managed, NEVER, due_at] };
    group.insert(
        "first",
        doc! { "$min": { "pending": due_at, "id": "$_id" } },
    );
    group
}

fn size_group() -> Document {
    let bytes = doc! { "$sum": { "$bsonSize": "$$ROOT" } };
    doc! { "_id": null, "rows": { "$sum": 1 }, "bytes": bytes }
}

pub(crate) fn limit_stage(rows: u64) -> Document {
    doc! { "$limit": i64::try_from(rows).unwrap_or(i64::MAX) }
}

fn pending_expr() -> Document {
    let is_valid = doc! { "$and": [
        { "$isNumber": "$pending" },
        { "$gt": ["$pending", -NEVER] },
        { "$lt": ["$pending", NEVER] },
    ] };
    doc! { "$cond": [is_valid, "$pending", NEVER] }
}

/// Reads a total of an aggregation. One over no rows yields no document, so its totals are zero.
fn get_i64(raw: &RawDocument, field: &str) -> i64 {
    codec::get_i64(raw, field).unwrap_or_default()
}

fn get_u64(raw: &RawDocument, field: &str) -> u64 {
    u64::try_from(get_i64(raw, field)).unwrap_or(0)
}
