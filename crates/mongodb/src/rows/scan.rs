//! Reads rows in batches, for the polls and for cleanup.

use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use bson::{Document, RawDocument, doc};
use futures::TryStreamExt;
use mongodb::{
    action::{Action, Find},
    options::{FindOptions, Hint, ReadConcern},
    raw_batch_cursor::{RawBatch, RawBatchCursor},
};
use toa_outbox_core::{
    error::Result,
    model::lane::LANES,
    store::{BATCH_SIZE, Fetched, RowBatch, RowClass, RowCursor},
    util::lock::lock,
};

use super::update;
use crate::{
    collection::MongoStore,
    connection::request::{timed, with_hint},
    schema::{ddl::DUE_INDEX, drift},
};

pub(crate) const MORE_OPERATION: &str = "fetching more due rows";

impl MongoStore {
    /// Opens a cursor over the rows of `class`. With a `projection`, it returns only one batch,
    /// for a caller that updates those rows and then asks again.
    pub(crate) async fn open_scan(
        &self,
        class: RowClass<'_>,
        projection: Option<Document>,
    ) -> Result<RawBatchCursor> {
        let filter = match class {
            // New rows, whose `deliveries` no relay has listed yet. `exclude_early` leaves out
            // those scheduled for later. Every lane is `>= 0`: that bound only lets the server use
            // the index, which starts with `lane`.
            RowClass::Unrouted => update::exclude_early(
                doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } },
            ),
            // Rows that are still to be delivered on `route`.
            RowClass::OutstandingOn(route) => {
                doc! { "published": false, "deliveries": update::has_entry(route) }
            }
            // Rows with a dead letter of `sink` that is older than `before`.
            RowClass::DeadBefore(sink, before) => {
                doc! { "dead": { "$elemMatch": { "sink": sink, "at": { "$lt": before } } } }
            }
            RowClass::Waiting(selected) => update::is_waiting(selected),
        };
        // Callers repeat the scan until it is empty, so leave out the rows that no update changes:
        // those that the Toa framework delivers itself, and those near MongoDB's size limit.
        let filter = update::exclude_full(self.exclude_toa_managed(filter));

        // Uses the default read concern: cleanup ends when no row is left, so it must also see the
        // writes that lack a majority.
        let options = FindOptions::builder()
            .limit(projection.is_some().then_some(BATCH_SIZE))
            // With room for one more, the first reply closes the cursor of a limited query.
            .batch_size(BATCH_SIZE as u32 + 1)
            .projection(projection)
            .build();

        let collection = &self.rows();
        let query = collection.find(filter).with_options(options).batch();
        timed(collection, "querying rows to update", query).await
    }

    /// Opens a cursor on `index`. If that is missing, scans without it and looks for its real name.
    /// The rows are sorted by `sort` only if the index exists.
    pub(crate) async fn poll(
        &self,
        filter: Document,
        sort: Option<Document>,
        index: &str,
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let collection = &self.rows();
        let name = self.index_name(index);

        let is_unhinted = AtomicBool::new(false);
        let query = with_hint(Some(name.as_str()), |hint| {
            let is_hinted = matches!(hint, Some(Hint::Name(_)));
            is_unhinted.fetch_or(!is_hinted, Ordering::Relaxed);
            collection
                .find(filter.clone())
                .optional(sort.clone().filter(|_| is_hinted), Find::sort)
                .optional(hint, Find::hint)
                .batch_size(batch_size)
                .read_concern(ReadConcern::majority())
                .batch()
        });
        let cursor = timed(collection, "querying due rows", query).await?;

        if is_unhinted.into_inner() {
            self.resolve_index(index).await;
        }
        Ok(self.batches(cursor))
    }

    /// Opens a cursor over the new rows of `lanes` that match `filter`.
    ///
    /// The index yields one lane after the other, and so one key after the other, which would leave
    /// a key-ordered sink nothing to send concurrently. A backlog is therefore read oldest first.
    /// Planning that query takes milliseconds, so it runs only if the first batch is full.
    pub(crate) async fn poll_new(
        &self,
        mut filter: Document,
        lanes: &[u8],
        batch_size: u32,
    ) -> Result<Box<dyn RowCursor>> {
        filter.insert("lane", lane_filter(lanes));
        let mut cursor = self
            .poll(filter.clone(), None, DUE_INDEX, batch_size)
            .await?;
        let first = cursor.next_batch().await?;
        if first
            .as_ref()
            .is_none_or(|batch| batch.row_count() < batch_size as usize)
        {
            return Ok(Box::new(Peeked { first, cursor }));
        }

        drop((first, cursor));
        filter.insert("lane", list_lanes(lanes.iter().copied()));
        let sort = Some(doc! { "pending": 1 });
        self.poll(filter, sort, DUE_INDEX, batch_size).await
    }

    fn index_name(&self, default: &str) -> String {
        let name = lock(&self.index_names).get(default).cloned();
        name.unwrap_or_else(|| default.to_owned())
    }

    /// Remembers the name under which the definition of `index` exists, or reports it as missing.
    async fn resolve_index(&self, index: &str) {
        let existing = timed(&self.rows(), "listing indexes", self.indexes())
            .await
            .unwrap_or_default();
        if let Some(name) = drift::real_name(&existing, index) {
            lock(&self.index_names).insert(index.to_owned(), name);
            return;
        }

        if self.has_toa_schema(&existing).await.unwrap_or(false) {
            return;
        }

        lock(&self.log_throttle).log(index, |count| {
            let collection = self.namespace();
            tracing::warn!(
                collection,
                index,
                count,
                "index is missing, polling without it; run `toa-outbox init`"
            );
        });
    }

    pub(crate) fn batches(&self, cursor: RawBatchCursor) -> Box<dyn RowCursor> {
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
        Ok(raw.map(|raw| {
            let len = documents(&raw).count();
            Box::new(Batch { store, raw, len }) as _
        }))
    }
}

/// A cursor whose `first` batch has been read.
struct Peeked {
    first: Option<Box<dyn RowBatch>>,
    cursor: Box<dyn RowCursor>,
}

#[async_trait]
impl RowCursor for Peeked {
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>> {
        match self.first.take() {
            None => self.cursor.next_batch().await,
            first => Ok(first),
        }
    }
}

struct Batch {
    store: MongoStore,
    raw: RawBatch,
    len: usize,
}

impl RowBatch for Batch {
    fn rows(&mut self) -> Box<dyn Iterator<Item = Fetched> + Send + '_> {
        Box::new(documents(&self.raw).map(|raw| self.store.decode(raw)))
    }

    fn row_count(&self) -> usize {
        self.len
    }

    fn size(&self) -> usize {
        self.raw.as_raw_document().as_bytes().len()
    }
}

pub(crate) fn documents(batch: &RawBatch) -> impl Iterator<Item = &RawDocument> + Send {
    batch
        .doc_slices()
        .into_iter()
        .flatten()
        .filter_map(|raw| raw.ok()?.as_document())
}

/// Matches `lanes` by listing them, which lets the server merge index ranges in `pending` order.
pub(crate) fn list_lanes(lanes: impl Iterator<Item = u8>) -> Document {
    doc! { "$in": lanes.map(i32::from).collect::<Vec<_>>() }
}

/// Matches `lanes`, as one range if it contains all of them. With `$in`, every lane's seek passes
/// over the index keys of recently published rows, which the server retains for some minutes.
pub(crate) fn lane_filter(lanes: &[u8]) -> Document {
    if lanes.len() == usize::from(LANES) {
        doc! { "$gte": 0, "$lt": i32::from(LANES) }
    } else {
        list_lanes(lanes.iter().copied())
    }
}
