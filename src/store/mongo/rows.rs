//! Polls and updates the rows of an outbox. The other operations have their own modules.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
#[cfg(feature = "sidecar")]
use bson::DateTime;
use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
#[cfg(feature = "sidecar")]
use futures::stream::BoxStream;
use mongodb::{
    Collection,
    options::{FindOptions, ReadConcern},
    raw_batch_cursor::{RawBatch, RawBatchCursor},
};

#[cfg(feature = "sidecar")]
use super::opaque;
use super::{
    MongoStore,
    access::{self, WriteKind},
    change_stream::{self, InsertStream},
    cursors::MongoCursor,
    keys::KeyCounters,
    migrate, ref_projection, schema_check, server_now, timed,
    update::{self, RowUpdate},
    with_hint,
};
use crate::{
    error::Result,
    model::{
        backlog_limit::BacklogLimit,
        lane::LANES,
        lock::lock,
        retention::Retention,
        route::RouteId,
        row::{Row, RowRef, Sequence},
        settings::Settings,
        sink::Order,
        transition::{PARKED, Transition},
    },
    store::{
        BATCH_SIZE, History, Malformed, RelayRole, RemainingRoutes, RowBatch, RowCursor,
        RowPredicate, Store,
        backlog::{BacklogStats, RowFilter},
        codec,
        cursors::CursorStore,
        feed::{InsertFeed, Position},
        state,
    },
};
#[cfg(feature = "sidecar")]
use crate::{
    model::row::Date,
    store::{
        InitOptions,
        backlog::LaneBacklog,
        check::Drift,
        inspect::{FailureStats, Filter, RowMatch, RowSummary, ScanDepth, UnreadableReport},
    },
};

#[async_trait]
impl Store for MongoStore {
    fn name(&self) -> String {
        format!("{}.{}", self.handle.name(), self.collection)
    }

    fn collection(&self) -> &str {
        &self.collection
    }

    fn decode(&self, raw: &RawDocument) -> Result<(Row, RemainingRoutes), Malformed> {
        let row = codec::decode(raw)?;
        let problem = match state::parse_remaining(raw) {
            _ if self.require_digest && codec::lacks_digest(raw) => {
                "digest is missing, but `integrity = true` requires one"
            }
            Ok(remaining) => return Ok((row, remaining)),
            Err(problem) => problem,
        };
        Err(Malformed {
            id: row.id.to_string(),
            problem: problem.into(),
            is_toa_managed: false,
            #[cfg(feature = "sidecar")]
            is_altered: false,
        })
    }

    #[cfg(feature = "sidecar")]
    fn is_full(&self, raw: &RawDocument) -> bool {
        raw.as_bytes().len() > update::MAX_ROW_BYTES
    }

    async fn has_rows(&self) -> Result<bool> {
        let collection = &self.rows();
        let query = collection.find_one(doc! {}).projection(doc! { "_id": 1 });
        Ok(timed(collection, "reading a row", query).await?.is_some())
    }

    /// `$$NOW` is fixed for the life of the cursor, so rows that become due while it is read are
    /// left to the next poll.
    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let until = match until {
            Some(until) => doc! { "$min": [server_now(), until] },
            None => server_now(),
        };
        let filter = doc! {
            "published": false,
            "deliveries": null,
            "lane": lane_filter(lanes),
            "$expr": { "$lte": ["$pending", until] },
        };
        self.find(filter, migrate::DUE_INDEX, batch_size).await
    }

    async fn find_due_for_sink(
        &self,
        sink: &str,
        labels: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let mut delivery = doc! { "sink": sink, "label": { "$in": labels } };
        // MongoDB 8.0 derives no index bounds from `$not: { $gt: now }` inside `$elemMatch`.
        let others = [None, Some(PARKED)].into_iter();
        let others = others.filter(|&time| order.is_due(time, now));
        let others = others.map(|time| doc! { "nextAttemptAt": time });
        let due = others.chain([doc! { "nextAttemptAt": { "$lte": now } }]);
        delivery.insert("$or", due.collect::<Vec<_>>());
        let filter = doc! {
            "published": false,
            "lane": lane_filter(lanes),
            "deliveries": { "$elemMatch": delivery },
        };
        self.find(filter, migrate::DELIVERIES_INDEX, batch_size)
            .await
    }

    async fn find_scheduled(&self, route: &RouteId) -> Result<Box<dyn RowCursor>> {
        let filter = update::is_scheduled_for(route);
        self.find(filter, migrate::DUE_INDEX, BATCH_SIZE as u32)
            .await
    }

    async fn list_due(&self, each: &mut (dyn FnMut(RowRef) -> Result<()> + Send)) -> Result<()> {
        let collection = &self.rows();
        let filter = doc! {
            "published": false,
            "deliveries": null,
            "lane": { "$gte": 0 },
            "$expr": { "$lte": ["$pending", server_now()] },
        };
        let query = collection.find(filter).projection(ref_projection());
        let query = query.read_concern(ReadConcern::majority()).batch();
        let mut cursor = self.batches(timed(collection, "listing due rows", query).await?);
        while let Some(batch) = cursor.next_batch().await? {
            let mut ids = batch.documents().filter_map(codec::read_ref);
            ids.try_for_each(&mut *each)?;
        }
        Ok(())
    }

    async fn find_outstanding(
        &self,
        route: &RouteId,
        is_registered: bool,
        test: &RowPredicate<'_>,
    ) -> Result<(Vec<(RowRef, bool)>, bool)> {
        let collection = &self.rows();
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        // Two queries rather than an `$or`, because each has its own index.
        let explicit = doc! { "published": false, "deliveries": { "$elemMatch": delivery } };
        let implicit = doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } };
        let implicit = update::exclude_early(implicit);
        let (mut matches, mut has_more) = (Vec::new(), false);
        for filter in [Some(explicit), is_registered.then_some(implicit)] {
            let Some(filter) = filter else { continue };
            let filter = update::exclude_full(codec::exclude_toa_managed(filter));
            let query = collection.find(filter).limit(BATCH_SIZE);
            let to_entry = |row: RawDocumentBuf| Some((codec::read_ref(&row)?, test(&row)));
            let query = async { query.await?.map_ok(to_entry).try_collect::<Vec<_>>().await };
            let rows = timed(collection, "querying outstanding rows", query).await?;
            has_more |= rows.len() as i64 >= BATCH_SIZE;
            matches.extend(rows.into_iter().flatten());
        }
        Ok((matches, has_more))
    }

    async fn dead_ids_before(&self, sink: &str, before: bson::DateTime) -> Result<Vec<Bson>> {
        let expired = doc! { "sink": sink, "at": { "$lt": before } };
        self.find_ids(doc! { "dead": { "$elemMatch": expired } })
            .await
    }

    async fn outstanding_ids(&self, route: &RouteId) -> Result<Vec<Bson>> {
        let delivery = doc! { "sink": &*route.sink, "label": &*route.label };
        self.find_ids(doc! { "published": false, "deliveries": { "$elemMatch": delivery } })
            .await
    }

    async fn apply(&self, rows: &[RowRef<Bson>], transition: &Transition<'_>) -> Result<u64> {
        self.ensure_unique_ids().await?;
        let update = RowUpdate::new(rows, transition);
        #[cfg(test)]
        let update = match &self.interceptor {
            Some(interceptor) => interceptor(update).await,
            None => update,
        };
        #[cfg(feature = "sidecar")]
        if let [row] = rows
            && let Some(filter) = opaque::id_filter(&row.id)
            && let matched @ 1.. = self.update_opaque(filter, update.clone()).await?
        {
            return Ok(matched);
        }
        match (self.update_rows(update).await, transition) {
            #[cfg(feature = "sidecar")]
            (Err(error), Transition::DiscardRow(routes)) if error.is_too_large() => {
                let mut update = RowUpdate::new(rows, transition);
                update.update = update::discard_full_row(routes);
                self.update_rows(update).await
            }
            (result, _) => result,
        }
    }

    async fn watch(&self) -> Result<Box<dyn InsertFeed>> {
        Ok(Box::new(InsertStream::open_outbox(self).await?))
    }

    async fn position(&self) -> Result<Position> {
        let time = change_stream::operation_time(&self.database()).await?;
        Ok(change_stream::to_position(time))
    }

    fn cursor(&self, sink: &str) -> Arc<dyn CursorStore> {
        Arc::new(MongoCursor::new(self, sink))
    }

    async fn check_access(&self, role: RelayRole) -> Result<()> {
        let write = match role {
            RelayRole::Embedded => WriteKind::Upsert,
            RelayRole::Declaring | RelayRole::Discovering => WriteKind::Update,
        };
        access::check(&self.database(), self.collection(), write).await
    }

    async fn ensure_keys(&self, settings: &Settings) -> Result<()> {
        KeyCounters::new(self).prepare(settings).await
    }

    #[cfg(feature = "sidecar")]
    async fn init(&self, options: InitOptions) -> Result<()> {
        self.create().await?;
        if options.ordered {
            KeyCounters::new(self).create().await?;
        }
        self.raise_counters().await
    }

    #[cfg(feature = "sidecar")]
    async fn shard(&self, ordered_sink: Option<&str>, with_keys: bool) -> Result<()> {
        self.shard_by_id(ordered_sink).await?;
        if with_keys {
            KeyCounters::new(self).shard().await?;
        }
        Ok(())
    }

    #[cfg(feature = "sidecar")]
    async fn drift(&self, retention: Option<Retention>) -> Result<Vec<Drift>> {
        let drift = self.schema_drift(retention).await?;
        let drift = drift.iter().map(|it| it.report(self.collection()));
        Ok(drift.chain(self.counter_drift().await?).collect())
    }

    async fn find_sequenced(
        &self,
        sink: &str,
        labels: &[&str],
        keys: &[Arc<str>],
        limit: u32,
    ) -> Result<Box<dyn RowCursor>> {
        Self::find_sequenced(self, sink, labels, keys, limit).await
    }

    async fn scan_keys(
        &self,
        sink: &str,
        labels: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>> {
        Self::scan_keys(self, sink, labels, after).await
    }

    async fn backlog_stats(&self, kind: RowFilter<'_>, max: u64) -> Result<BacklogStats> {
        Self::backlog_stats(self, kind, max).await
    }

    async fn count_dead(&self, sink: &str, max: u64) -> Result<u64> {
        Self::count_dead(self, sink, max).await
    }

    async fn count_unroutable(
        &self,
        sink: &str,
        partitions: &[&str],
        max: u64,
    ) -> Result<Vec<(String, u64)>> {
        Self::count_unroutable(self, sink, partitions, max).await
    }

    async fn backlog_size(&self, limit: BacklogLimit) -> Result<u64> {
        Self::backlog_size(self, limit).await
    }

    async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        Self::check_sharding(self, ordered_sink).await
    }

    async fn is_outdated(&self) -> Result<bool> {
        self.has_first_validator().await
    }

    async fn ensure_schema(&self, settings: &Settings, _: RelayRole) -> Result<()> {
        Self::ensure_schema(self, settings.auto_migrate).await
    }

    async fn history(&self) -> Result<History> {
        self.read_history().await
    }

    async fn set_retention(&self, retention: Retention) -> Result<()> {
        self.update_ttl_index(retention).await
    }

    #[cfg(feature = "sidecar")]
    async fn check_schema(&self) -> Result<()> {
        self.check_index_conflicts().await
    }

    #[cfg(feature = "sidecar")]
    async fn first_by_lane(&self, kind: RowFilter<'_>) -> Result<Vec<Bson>> {
        Self::first_by_lane(self, kind).await
    }

    #[cfg(feature = "sidecar")]
    async fn count_bytes(&self, kind: RowFilter<'_>, max: u64) -> Result<u64> {
        Self::count_bytes(self, kind, max).await
    }

    #[cfg(feature = "sidecar")]
    async fn lane_backlog(&self, max: Option<u64>) -> Result<LaneBacklog> {
        Self::lane_backlog(self, max).await
    }

    #[cfg(feature = "sidecar")]
    async fn find_by_ids(&self, ids: &[Bson]) -> Result<Vec<RawDocumentBuf>> {
        Self::find_by_ids(self, ids).await
    }

    #[cfg(feature = "sidecar")]
    async fn summaries(&self, ids: &[Bson]) -> Result<Vec<RowSummary>> {
        Self::summaries(self, ids).await
    }

    #[cfg(feature = "sidecar")]
    async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        Self::failure_stats(self, max_rows).await
    }

    #[cfg(feature = "sidecar")]
    async fn last_published_at(&self) -> Result<Option<DateTime>> {
        Self::last_published_at(self).await
    }

    #[cfg(feature = "sidecar")]
    async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport> {
        Self::scan_unreadable(self, depth).await
    }

    #[cfg(feature = "sidecar")]
    async fn find_postdated(&self) -> Result<Option<String>> {
        Self::find_postdated(self).await
    }

    #[cfg(feature = "sidecar")]
    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        Self::unknown_routes(self, known).await
    }

    #[cfg(feature = "sidecar")]
    async fn query<'a>(
        &'a self,
        component: &str,
        filter: &Filter,
        routes: &[(RouteId, Date)],
    ) -> Result<Vec<BoxStream<'a, Result<RowMatch>>>> {
        Self::query(self, component, filter, routes).await
    }

    #[cfg(feature = "sidecar")]
    async fn exceeds_window(&self, filter: &Filter, routes: &[(RouteId, Date)]) -> Result<bool> {
        Self::exceeds_window(self, filter, routes).await
    }
}

impl MongoStore {
    async fn update_rows(&self, update: RowUpdate) -> Result<u64> {
        let operation = "updating delivery state";
        let modifications = bson::serialize_to_bson(&update.update);
        let modifications = modifications.map_err(|error| self.error(operation, error.into()))?;
        let statement =
            doc! { "q": update.filter, "u": modifications, "multi": true, "hint": { "_id": 1 } };
        super::run_update(&self.rows(), operation, statement).await
    }

    async fn find(
        &self,
        filter: Document,
        index: &str,
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let collection = &self.rows();
        let name = lock(&self.index_names).get(index).cloned();
        let is_unhinted = AtomicBool::new(false);
        let query = with_hint(name.as_deref().or(Some(index)), |hint| {
            is_unhinted.store(hint.is_none(), Ordering::Relaxed);
            let options = FindOptions::builder().hint(hint).build();
            let rows = collection.find(filter.clone()).with_options(options);
            let rows = rows.batch_size(batch_size);
            rows.read_concern(ReadConcern::majority()).batch()
        });
        let cursor = timed(collection, "querying due rows", query).await?;
        if is_unhinted.into_inner() {
            self.find_index(index).await;
        }
        Ok(self.batches(cursor))
    }

    /// Remembers the name under which the definition of `index` exists, or reports it as missing.
    async fn find_index(&self, index: &str) {
        let existing = timed(&self.rows(), "listing indexes", self.indexes()).await;
        if let Some(name) = schema_check::real_name(&existing.unwrap_or_default(), index) {
            lock(&self.index_names).insert(index.to_owned(), name);
            return;
        }
        lock(&self.log_throttle).log(index, |count| {
            let collection = self.name();
            tracing::warn!(
                collection,
                index,
                count,
                "index is missing, polling without it; run `toa-outbox init`"
            );
        });
    }

    pub(super) fn batches(&self, cursor: RawBatchCursor) -> Box<dyn RowCursor> {
        let rows = self.rows();
        Box::new(Batches { rows, cursor })
    }
}

struct Batches {
    rows: Collection<RawDocumentBuf>,
    cursor: RawBatchCursor,
}

#[async_trait]
impl RowCursor for Batches {
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>> {
        let batch = timed(&self.rows, "fetching more due rows", self.cursor.try_next()).await?;
        Ok(batch.map(|batch| Box::new(batch) as _))
    }
}

impl RowBatch for RawBatch {
    fn documents(&self) -> Box<dyn Iterator<Item = &RawDocument> + Send + '_> {
        let slices = self.doc_slices().into_iter().flatten();
        Box::new(slices.filter_map(|raw| raw.ok()?.as_document()))
    }

    fn size(&self) -> usize {
        self.as_raw_document().as_bytes().len()
    }
}

/// Matches `lanes`, as one range if it contains all of them. With `$in`, every lane's seek passes
/// over the index keys of recently published rows, which the server retains for some minutes.
fn lane_filter(lanes: &[u8]) -> Document {
    if lanes.len() == usize::from(LANES) {
        doc! { "$gte": 0, "$lt": i32::from(LANES) }
    } else {
        doc! { "$in": lanes.iter().map(|&lane| i32::from(lane)).collect::<Vec<_>>() }
    }
}
