//! Polls and updates the rows of an outbox. The other operations have their own modules.

pub(crate) mod backlog;
pub(crate) mod cancel;
pub(crate) mod opaque;
pub(crate) mod sequenced;
pub(crate) mod update;
pub(crate) mod writer;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bson::{Document, RawDocument, doc};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use mongodb::{
    options::{FindOptions, Hint, ReadConcern},
    raw_batch_cursor::{RawBatch, RawBatchCursor},
};

use super::{
    MongoStore, codec,
    feed::{change_stream, change_stream::InsertStream, sink_rows::SinkRows},
    ref_projection,
    schema::{ddl, drift},
    server_now, timed, with_hint,
};
use crate::{
    error::Result,
    model::{
        lane::LANES,
        row::{Date, RowRef, Sequence},
        sink::Order,
        transition::{PARKED, RegisteredRoutes, Transition, UpdateGroup},
    },
    store::{
        BATCH_SIZE, Fetched, RoutedRows, RowBatch, RowClass, RowCursor, Schema, Store, StoredId,
        backlog::RowFilter,
        feed::{InsertFeed, Position, ordered::OrderedRows},
        id::stored_refs,
    },
    util::lock::lock,
};
use update::RowUpdate;

const MORE_OPERATION: &str = "fetching more due rows";

/// The milliseconds before each read of a row that may not have reached a majority yet.
const REPLICATION_DELAYS: [u64; 6] = [0, 5, 20, 75, 200, 700];

#[async_trait]
impl Store for MongoStore {
    fn name(&self) -> String {
        format!("{}.{}", self.handle.name(), self.collection)
    }

    fn collection(&self) -> &str {
        &self.collection
    }

    fn schema(&self) -> &dyn Schema {
        self
    }

    fn requires_digest(&self) -> bool {
        self.require_digest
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
        self.find(filter, ddl::DUE_INDEX, batch_size).await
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
        self.find(filter, ddl::DELIVERIES_INDEX, batch_size).await
    }

    async fn scan(&self, class: RowClass<'_>) -> Result<Box<dyn RowCursor>> {
        Ok(self.batches(self.open_scan(class, None).await?))
    }

    async fn scan_refs<'a>(
        &'a self,
        class: RowClass<'_>,
    ) -> Result<BoxStream<'a, Result<RowRef<StoredId>>>> {
        let cursor = self.open_scan(class, Some(ref_projection())).await?;
        let batches = stream::try_unfold(cursor, move |mut cursor| async move {
            let batch = timed(&self.rows(), MORE_OPERATION, cursor.try_next()).await?;
            Result::<_>::Ok(batch.map(|batch| (stream::iter(read_refs(&batch)).map(Ok), cursor)))
        });
        Ok(batches.try_flatten().boxed())
    }

    async fn apply_stored(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        self.ensure_unique_ids().await?;
        let update = RowUpdate::new(rows, transition);
        if let [row] = rows
            && let Some(filter) = opaque::id_filter(&row.id)
            && let matched @ 1.. = self.update_opaque(filter, update.clone()).await?
        {
            return Ok(matched);
        }
        match (self.update_rows(update).await, transition) {
            (Err(error), Transition::DiscardRow(routes)) if error.is_too_large() => {
                let mut update = RowUpdate::new(rows, transition);
                update.update = update::discard_full_row(routes);
                self.update_rows(update).await
            }
            (result, _) => result,
        }
    }

    async fn complete(&self, groups: &[UpdateGroup], registry: &RegisteredRoutes) -> Result<bool> {
        self.ensure_unique_ids().await?;
        let mut has_matched = true;
        for update in RowUpdate::complete(groups, registry) {
            has_matched &= self.update_rows(update).await? > 0;
        }
        Ok(has_matched)
    }

    async fn watch(&self) -> Result<Box<dyn InsertFeed>> {
        Ok(Box::new(InsertStream::open_outbox(self).await?))
    }

    async fn position(&self) -> Result<Position> {
        let time = change_stream::operation_time(&self.database()).await?;
        Ok(change_stream::to_position(time))
    }

    fn ordered_rows(&self, sink: &str) -> Arc<dyn OrderedRows> {
        Arc::new(SinkRows::new(self, sink))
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
}

impl MongoStore {
    /// Waits briefly for a new row to be majority-committed. Returns `false` if it is not, or if it
    /// has been routed already.
    pub(crate) async fn wait_durable(&self, row: &RowRef) -> Result<bool> {
        let collection = &self.rows();
        let mut filter = update::is_one_of(&stored_refs(std::slice::from_ref(row)));
        filter.extend(RowFilter::New.filter());
        for delay in REPLICATION_DELAYS {
            if delay > 0 {
                tokio::time::sleep(Duration::from_millis(delay)).await;
            }
            let query = collection
                .find_one(filter.clone())
                .projection(doc! { "_id": 1 });
            let query = query.hint(Hint::Keys(doc! { "_id": 1 }));
            let query = query.read_concern(ReadConcern::majority());
            if timed(collection, "reading a row", query).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn update_rows(&self, update: RowUpdate) -> Result<u64> {
        #[cfg(test)]
        let update = match &self.interceptor {
            Some(interceptor) => interceptor(update).await,
            None => update,
        };
        let operation = "updating delivery state";
        let modifications = bson::serialize_to_bson(&update.update);
        let modifications = modifications.map_err(|error| self.error(operation, error.into()))?;
        let statement =
            doc! { "q": update.filter, "u": modifications, "multi": true, "hint": { "_id": 1 } };
        super::run_update(&self.rows(), operation, statement).await
    }

    async fn open_scan(
        &self,
        class: RowClass<'_>,
        projection: Option<Document>,
    ) -> Result<RawBatchCursor> {
        let unrouted = || doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } };
        let updatable = |filter| update::exclude_full(codec::exclude_toa_managed(filter));
        let mut options = FindOptions::builder().projection(projection).build();
        let (filter, index, operation) = match class {
            RowClass::Due => {
                let mut filter = unrouted();
                filter.insert("$expr", doc! { "$lte": ["$pending", server_now()] });
                (filter, None, "listing due rows")
            }
            RowClass::Unrouted => {
                let filter = update::exclude_early(unrouted());
                (updatable(filter), None, "querying outstanding rows")
            }
            RowClass::ScheduledFor(route) => {
                let index = ddl::DUE_INDEX;
                let index = lock(&self.index_names)
                    .get(index)
                    .cloned()
                    .or(Some(index.into()));
                (update::is_scheduled_for(route), index, "querying due rows")
            }
            RowClass::OutstandingOn(route) => {
                let filter = doc! { "published": false, "deliveries": update::has_entry(route) };
                (updatable(filter), None, "querying outstanding rows")
            }
            RowClass::DeadBefore(sink, before) => {
                let entry = doc! { "sink": sink, "at": { "$lt": before } };
                let filter = doc! { "dead": { "$elemMatch": entry } };
                (updatable(filter), None, "querying row ids")
            }
            RowClass::RoutedWith(fingerprint, rows) => {
                let (mut filter, index) = routed_filter(rows);
                filter.insert("routed", fingerprint);
                (filter, Some(index.into()), "querying routed rows")
            }
        };
        // Every due row is read, so the server may fill each batch.
        options.batch_size = (!matches!(class, RowClass::Due)).then_some(BATCH_SIZE as u32);
        // Cleanup ends when no row is left, so it must also see the writes that lack a majority.
        let is_cleanup = matches!(
            class,
            RowClass::Unrouted | RowClass::OutstandingOn(_) | RowClass::DeadBefore(..)
        );
        options.read_concern = (!is_cleanup).then(ReadConcern::majority);
        let collection = &self.rows();
        // An outbox that keeps its rows forever has no TTL index, which is not worth a warning.
        let query = with_hint(index.as_deref(), |hint| {
            let mut options = options.clone();
            options.hint = hint;
            collection
                .find(filter.clone())
                .with_options(options)
                .batch()
        });
        timed(collection, operation, query).await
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
        if let Some(name) = drift::real_name(&existing.unwrap_or_default(), index) {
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
        let store = self.clone();
        Box::new(Batches { store, cursor })
    }
}

struct Batches {
    store: MongoStore,
    cursor: RawBatchCursor,
}

#[async_trait]
impl RowCursor for Batches {
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>> {
        let raw = timed(&self.store.rows(), MORE_OPERATION, self.cursor.try_next()).await?;
        let store = self.store.clone();
        Ok(raw.map(|raw| Box::new(Batch { store, raw }) as _))
    }
}

struct Batch {
    store: MongoStore,
    raw: RawBatch,
}

impl RowBatch for Batch {
    fn rows(&mut self) -> Box<dyn Iterator<Item = Fetched> + Send + '_> {
        Box::new(documents(&self.raw).map(|raw| self.store.decode(raw)))
    }

    fn size(&self) -> usize {
        self.raw.as_raw_document().as_bytes().len()
    }
}

fn documents(batch: &RawBatch) -> impl Iterator<Item = &RawDocument> + Send {
    let slices = batch.doc_slices().into_iter().flatten();
    slices.filter_map(|raw| raw.ok()?.as_document())
}

fn read_refs(batch: &RawBatch) -> Vec<RowRef<StoredId>> {
    let read = |raw: &RawDocument| {
        let (id, stamp) = (codec::stored_id(raw)?, codec::read_stamp(raw));
        Some(RowRef { id, stamp })
    };
    documents(batch).filter_map(read).collect()
}

fn routed_filter(rows: RoutedRows) -> (Document, &'static str) {
    match rows {
        RoutedRows::Outstanding => (RowFilter::Partial.filter(), RowFilter::Partial.index()),
        RoutedRows::Dead => (RowFilter::Dead.filter(), RowFilter::Dead.index()),
        RoutedRows::FinishedSince(since) => {
            let filter = doc! { "published": true, "publishedAt": { "$gte": Date(since) } };
            (filter, ddl::TTL_INDEX)
        }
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
