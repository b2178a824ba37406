//! Finds the rows of an ordered sink that its change stream does not return: those that predate
//! the sink or a lost resume token, and those that the stream has already passed.

use std::time::Duration;

use backon::Retryable;
use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use futures::{StreamExt, TryStreamExt, future::ready};
use mongodb::{
    Collection, Cursor as Rows,
    options::{Hint, ReadConcern},
};
use toa_outbox_core::{
    error::Result,
    model::route::RouteId,
    store::feed::ordered::{FeedStart, Retained},
    util::backoff::retry_delays,
};

use crate::{
    codec::ref_projection,
    collection::MongoStore,
    connection::request::{timed, timed_with},
    error::is_transient,
    rows::{toa, update::has_entry},
};

/// Rows per snapshot transaction. Kept small because the transaction blocks their completion.
const BATCH_SIZE: usize = 1000;

/// The timeout of a backlog read, which may have to pass over millions of published rows.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) const READ_OPERATION: &str = "scanning rows for an ordered sink";

/// Repeats a transaction until it no longer conflicts with others.
pub(super) async fn retry_transient<T, F: Future<Output = Result<T>>>(
    transaction: impl FnMut() -> F,
) -> Result<T> {
    transaction.retry(retry_delays()).when(is_transient).await
}

/// The rows of one outbox for one ordered sink.
pub(crate) struct SinkRows {
    pub(super) outbox: MongoStore,
    pub(super) sink: String,
}

impl SinkRows {
    pub(crate) fn new(outbox: &MongoStore, sink: &str) -> Self {
        Self {
            outbox: outbox.clone(),
            sink: sink.to_owned(),
        }
    }

    pub(super) fn cursors(&self) -> Collection<Document> {
        self.outbox.db.registry()
    }

    /// Runs `queries`, each a filter and a sort order, one after the other.
    fn scan_ids(&self, queries: Vec<(Document, Document)>) -> IdScan<'_> {
        IdScan {
            store: self,
            queries: queries.into_iter(),
            cursor: None,
        }
    }

    pub(super) fn scan_retained(&self, class: Retained<'_>) -> IdScan<'_> {
        let Retained::Lacking { routes, skips_new } = class else {
            let expiring = doc! { "published": true, "publishedAt": { "$type": "date" } };
            let expiring = self.outbox.exclude_toa_managed(expiring);
            // `$$NOW` is fixed for the cursor, so it does not return renewed rows again.
            let is_stale = doc! { "$expr": { "$lt": ["$publishedAt", "$$NOW"] } };
            let stale = doc! { "$and": [expiring, is_stale] };
            return self.scan_ids(vec![(stale, doc! { "publishedAt": 1 })]);
        };

        // Start with the rows closest to expiry. The second scan covers all others, including rows
        // that are published in the meantime.
        let published = (doc! { "published": true }, doc! { "publishedAt": 1 });
        let has_route = |route| doc! { "deliveries": has_entry(route) };
        let conditions: Vec<Document> = routes.iter().map(has_route).collect();
        let mut excluded = vec![doc! { "$and": conditions }];
        if skips_new {
            excluded.push(doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } });
        }
        let remaining = (doc! { "$nor": excluded }, doc! { "_id": 1 });

        let ours = |(filter, sort)| (self.outbox.exclude_toa_managed(filter), sort);
        self.scan_ids(vec![ours(published), ours(remaining)])
    }

    /// Returns Toa's rows and the sink's outstanding rows without `nextAttemptAt` in `_id` order,
    /// from the last delivered row to `max_id`, both inclusive. The bounds use `min` and `$expr`
    /// because a plain range filter matches ids of only one BSON type.
    pub(super) async fn read_backlog(
        &self,
        start: &FeedStart,
        batch_size: u32,
    ) -> Result<Rows<RawDocumentBuf>> {
        let collection = &self.outbox.rows();
        let unscheduled = doc! { "$elemMatch": { "sink": &self.sink, "nextAttemptAt": null } };
        let is_queued = doc! {
            "published": false,
            "$or": [{ "deliveries": unscheduled }, { "deliveries": null }],
        };
        let mut filter = doc! { "$or": [is_queued, toa::is_written_by_toa()] };
        if let Some(max_id) = &start.max_id {
            filter.insert("$expr", doc! { "$lte": ["$_id", { "$literal": max_id }] });
        }

        let mut query = collection
            .find(filter)
            .sort(doc! { "_id": 1 })
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .batch_size(batch_size)
            .read_concern(ReadConcern::majority());
        if let Some(row) = &start.row {
            query = query.min(doc! { "_id": row });
        }

        let operation = "querying the backlog of an ordered sink";
        timed_with(SCAN_TIMEOUT, &self.cursors(), operation, query).await
    }

    pub(super) async fn advance(&self, rows: &mut Rows<RawDocumentBuf>) -> Result<bool> {
        let operation = "fetching more backlog rows of an ordered sink";
        timed_with(SCAN_TIMEOUT, &self.cursors(), operation, rows.advance()).await
    }

    /// Scans the rows that are outstanding on `routes` without `nextAttemptAt`, whether or not the
    /// change stream will still return them. Skips new rows whose `pending` is after `until`.
    pub(super) fn scan_outstanding(&self, routes: &[RouteId], until: i64) -> IdScan<'_> {
        // An unpublished row can gain `deliveries` but not lose it, so this order misses no row.
        let new = self.outbox.exclude_toa_managed(doc! {
            "published": false,
            "deliveries": null,
            "lane": { "$gte": 0 },
            "pending": { "$not": { "$gt": until } },
        });
        let routed = self.outbox.exclude_toa_managed(doc! {
            "published": false,
            "deliveries": self.unscheduled_filter(routes),
            // Lets the server use Toa's index of the unpublished rows, once Toa has dropped ours.
            "lane": { "$gte": Bson::MinKey },
        });

        self.scan_ids(vec![
            (new, doc! { "lane": 1, "pending": 1 }),
            (routed, doc! {}),
        ])
    }

    pub(super) fn unscheduled_filter(&self, routes: &[RouteId]) -> Document {
        let matchers: Vec<&str> = routes.iter().map(|route| &*route.matcher).collect();
        doc! { "$elemMatch": {
            "sink": &self.sink,
            "label": { "$in": matchers },
            "nextAttemptAt": null,
        } }
    }
}

pub(super) struct IdScan<'a> {
    store: &'a SinkRows,
    /// The remaining `(filter, sort)` pairs.
    queries: std::vec::IntoIter<(Document, Document)>,
    cursor: Option<Rows<RawDocumentBuf>>,
}

impl IdScan<'_> {
    /// Returns the next ids, or `None` after the last query. Omits the rows that `read` rejects.
    pub(super) async fn next_batch<T>(
        &mut self,
        read: fn(&RawDocument) -> Option<T>,
    ) -> Result<Option<Vec<T>>> {
        loop {
            if let Some(cursor) = &mut self.cursor {
                let query = cursor
                    .try_filter_map(|row| ready(Ok(read(&row))))
                    .take(BATCH_SIZE)
                    .try_collect::<Vec<_>>();
                let ids = timed(&self.store.cursors(), READ_OPERATION, query).await?;
                if !ids.is_empty() {
                    return Ok(Some(ids));
                }
            }

            let Some((filter, sort)) = self.queries.next() else {
                return Ok(None);
            };
            let rows = &self.store.outbox.rows();
            let query = rows
                .find(filter)
                .projection(ref_projection())
                .sort(sort)
                .read_concern(ReadConcern::majority());
            self.cursor = Some(timed(&self.store.cursors(), READ_OPERATION, query).await?);
        }
    }
}
