//! Finds the rows of an ordered sink that its change stream does not return: those that predate
//! the sink or a lost resume token, and those that the stream has already passed.

use std::time::Duration;

use bson::{Bson, Document, RawDocument, RawDocumentBuf, doc};
use futures::{StreamExt, TryStreamExt, future::ready};
use mongodb::{
    Cursor as Rows,
    options::{Hint, ReadConcern},
};

use super::cursors::MongoCursor;
use crate::{
    error::Result,
    model::{
        route::RouteId,
        row::RowRef,
        transition::{RegisteredRoutes, Transition},
    },
    registry::{
        Registry,
        cursors::{Cursor, StoredRow},
    },
    routing::routes::Routes,
    store::{
        Store, StoredId, any_rows,
        id::stored_refs,
        mongo::{
            MongoDatabase, fetch_all, ref_projection,
            rows::{
                codec,
                update::{RowUpdate, is_one_of},
            },
            timed, timed_with,
        },
        retry_delays, state,
    },
};

/// Rows per snapshot transaction. Kept small because the transaction blocks their completion.
const BATCH_SIZE: usize = 1000;

/// The timeout of a backlog read, which may have to pass over millions of published rows.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// How many of the highest ids may be unusable, because they are not UTF-8.
const MAX_INVALID_IDS: i64 = 100;

const READ_OPERATION: &str = "scanning rows for an ordered sink";
const SNAPSHOT_OPERATION: &str = "snapshotting rows for an ordered sink";

impl MongoCursor {
    pub(crate) async fn snapshot(&self, routes: &Routes) -> Result<()> {
        let cursors = &self.cursors();
        let query = cursors.find_one(self.snapshot_filter());
        let cursor = timed(cursors, SNAPSHOT_OPERATION, query).await?;
        if cursor.is_none() {
            return Ok(());
        }
        let sink_routes = routes.ids(routes.for_sink(&self.sink));
        // Start with the rows closest to expiry. The second scan covers all others, including rows
        // that are published in the meantime.
        let published = (doc! { "published": true }, doc! { "publishedAt": 1 });
        let has_route = |route: &RouteId| doc! { "deliveries": { "$elemMatch": { "sink": &*route.sink, "label": &*route.label } } };
        let conditions: Vec<Document> = sink_routes.iter().map(has_route).collect();
        let mut excluded = vec![doc! { "$and": conditions }];
        let collection = self.outbox.collection();
        let registry = Registry::new(&MongoDatabase::shared(&self.outbox.database()));
        let registry = registry.load_routes(collection).await?;
        if registry.is_only_sink(collection, &self.sink) {
            excluded.push(doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 } });
        }
        let remaining = (doc! { "$nor": excluded }, doc! { "_id": 1 });
        self.renew_ttl().await?;
        let mut scan = self.scan_ids(vec![published, remaining]);
        while let Some(ids) = scan.next_batch(codec::stored_id).await? {
            if !self.snapshot_batch(&any_rows(ids), routes).await? {
                return Ok(());
            }
        }
        self.end_snapshot().await
    }

    pub(crate) async fn end_snapshot(&self) -> Result<()> {
        self.finish_snapshot(self.max_id().await?).await
    }

    fn snapshot_filter(&self) -> Document {
        let mut filter = self.id_filter();
        filter.insert("phase", "snapshot");
        filter
    }

    /// Restarts the retention period of published rows. This is much faster than the snapshot,
    /// during which they could otherwise expire.
    async fn renew_ttl(&self) -> Result<()> {
        let expiring = doc! { "published": true, "publishedAt": { "$type": "date" } };
        let expiring = codec::exclude_toa_managed(expiring);
        // `$$NOW` is fixed for the cursor, so it does not return renewed rows again.
        let stale = doc! { "$and": [&expiring, { "$expr": { "$lt": ["$publishedAt", "$$NOW"] } }] };
        let mut scan = self.scan_ids(vec![(stale, doc! { "publishedAt": 1 })]);
        while let Some(ids) = scan.next_batch(codec::stored_id).await? {
            self.outbox
                .apply_stored(&any_rows(ids), &Transition::RenewTtl)
                .await?;
        }
        Ok(())
    }

    fn scan_ids(&self, queries: Vec<(Document, Document)>) -> IdScan<'_> {
        IdScan {
            store: self,
            queries: queries.into_iter(),
            cursor: None,
        }
    }

    /// Returns `false` if the snapshot phase has ended.
    async fn snapshot_batch(&self, rows: &[RowRef<StoredId>], routes: &Routes) -> Result<bool> {
        let registry = Registry::new(&MongoDatabase::shared(&self.outbox.database()));
        let mut delays = retry_delays();
        loop {
            let snapshot = registry.load_routes(self.outbox.collection()).await?;
            let registrations = snapshot.registered_routes(self.outbox.collection(), routes);
            let attempt = self.try_snapshot_batch(rows, &registrations);
            match attempt.await {
                Err(error) if error.is_transient() => {
                    tokio::time::sleep(delays.next().unwrap_or_default()).await;
                }
                // The update may have matched nothing because the registry snapshot was stale.
                Ok(Some(0)) if !snapshot.is_fresh() => {}
                result => return result.map(|result| result.is_some()),
            }
        }
    }

    /// Returns the number of matched rows, or `None` if the snapshot phase has ended.
    async fn try_snapshot_batch(
        &self,
        rows: &[RowRef<StoredId>],
        registrations: &RegisteredRoutes,
    ) -> Result<Option<u64>> {
        let cursors = &self.cursors();
        let database = &self.outbox.database();
        let collection = &self.outbox.rows();
        let client = database.client();
        let request = client.start_session();
        let mut session = timed(cursors, SNAPSHOT_OPERATION, request).await?;
        let transaction = async {
            crate::store::mongo::start_transaction(&mut session).await?;
            // Writing to the cursor makes this transaction conflict with a concurrent phase change.
            let update = doc! { "$inc": { "snapshotBatches": 1_i64 } };
            let lock = cursors.update_one(self.snapshot_filter(), update);
            if lock.session(&mut session).await?.matched_count == 0 {
                session.abort_transaction().await?;
                return Ok(None);
            }
            // The first instance to finish ends the snapshot, so it adds the others' routes too.
            let transition = Transition::AddRoutes {
                routes: &registrations.routes_to(&self.sink),
                registry: registrations,
            };
            let RowUpdate { filter, update } = RowUpdate::new(rows, &transition);
            let request = collection.update_many(filter, update);
            let count = request.session(&mut session).await?.matched_count;
            session.commit_transaction().await?;
            Ok(Some(count))
        };
        timed(cursors, SNAPSHOT_OPERATION, transaction).await
    }

    pub(crate) async fn stream_if_empty(&self) -> Result<()> {
        match self.max_id().await? {
            None => self.finish_snapshot(None).await,
            Some(_) => Ok(()),
        }
    }

    async fn finish_snapshot(&self, max_id: Option<Bson>) -> Result<()> {
        let cursors = &self.cursors();
        let fields = match max_id {
            Some(max_id) => doc! { "phase": "backlog", "maxId": max_id },
            None => doc! { "phase": "stream" },
        };
        let update = doc! { "$set": fields };
        let request = cursors.update_one(self.snapshot_filter(), update);
        timed(cursors, SNAPSHOT_OPERATION, request).await?;
        Ok(())
    }

    pub(crate) async fn max_id(&self) -> Result<Option<Bson>> {
        let collection = &self.outbox.rows();
        let query = collection
            .find(doc! {})
            .sort(doc! { "_id": -1 })
            .limit(MAX_INVALID_IDS)
            .projection(doc! { "_id": 1 })
            .read_concern(ReadConcern::majority());
        let rows = fetch_all(&self.cursors(), "reading the highest row id", query).await?;
        Ok(rows
            .iter()
            .find_map(|row| Some(codec::stored_id(row)?.to_bson())))
    }

    /// Returns the sink's outstanding rows without `nextAttemptAt` in `_id` order, from the last
    /// delivered row to `max_id`, both inclusive. The bounds use `min` and `$expr` because a plain
    /// range filter matches ids of only one BSON type.
    pub(crate) async fn read_backlog(
        &self,
        cursor: &Cursor,
        batch_size: u32,
    ) -> Result<Rows<RawDocumentBuf>> {
        let collection = &self.outbox.rows();
        let mut filter = doc! {
            "published": false,
            "$or": [{ "deliveries": { "$elemMatch": { "sink": &self.sink, "nextAttemptAt": null } } }, { "deliveries": null }],
        };
        if let Some(max_id) = &cursor.max_id {
            filter.insert("$expr", doc! { "$lte": ["$_id", { "$literal": max_id }] });
        }
        let mut query = collection
            .find(filter)
            .sort(doc! { "_id": 1 })
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .batch_size(batch_size)
            .read_concern(ReadConcern::majority());
        if let Some(row) = &cursor.row {
            query = query.min(doc! { "_id": row });
        }
        let operation = "querying the backlog of an ordered sink";
        timed_with(SCAN_TIMEOUT, &self.cursors(), operation, query).await
    }

    pub(crate) async fn advance(&self, rows: &mut Rows<RawDocumentBuf>) -> Result<bool> {
        let operation = "fetching more backlog rows of an ordered sink";
        timed_with(SCAN_TIMEOUT, &self.cursors(), operation, rows.advance()).await
    }

    /// Scans the rows that are outstanding on `routes` without `nextAttemptAt`, whether or not the
    /// change stream will still return them. Skips new rows whose `pending` is after `until`.
    pub(crate) fn scan_outstanding(&self, routes: &[RouteId], until: i64) -> IdScan<'_> {
        let is_due = doc! { "$not": { "$gt": until } };
        // An unpublished row can gain `deliveries` but not lose it, so this order misses no row.
        let implicit = (
            doc! { "published": false, "deliveries": null, "lane": { "$gte": 0 }, "pending": is_due },
            doc! { "lane": 1, "pending": 1 },
        );
        let explicit = (
            doc! { "published": false, "deliveries": self.unscheduled_filter(routes) },
            doc! {},
        );
        self.scan_ids(vec![implicit, explicit])
    }

    /// Returns `true` if the cursor has any row left to deliver on `routes`.
    pub(crate) async fn has_outstanding(&self, routes: &[RouteId]) -> Result<bool> {
        let mut scan = self.scan_outstanding(routes, i64::MAX);
        while let Some(rows) = scan.next_rows().await? {
            if !self.filter_outstanding(&rows, routes).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) async fn filter_outstanding(
        &self,
        rows: &[RowRef],
        routes: &[RouteId],
    ) -> Result<Vec<RowRef>> {
        let filter = doc! {
            "published": false,
            "$or": [
                { "deliveries": null, "notBefore": { "$not": { "$type": "date" } } },
                { "deliveries": self.unscheduled_filter(routes) },
            ],
        };
        self.filter_rows(rows, filter).await
    }

    pub(crate) async fn filter_scheduled(&self, rows: &[RowRef]) -> Result<Vec<RowRef>> {
        let filter =
            doc! { "published": false, "deliveries": null, "notBefore": { "$type": "date" } };
        self.filter_rows(rows, filter).await
    }

    async fn filter_rows(&self, rows: &[RowRef], mut filter: Document) -> Result<Vec<RowRef>> {
        let collection = &self.outbox.rows();
        filter.extend(is_one_of(&stored_refs(rows)));
        let query = collection.find(codec::exclude_toa_managed(filter));
        let query = query.read_concern(ReadConcern::majority());
        let query = query.projection(ref_projection());
        let rows = fetch_all(&self.cursors(), READ_OPERATION, query).await?;
        Ok(rows.iter().filter_map(|row| codec::read_ref(row)).collect())
    }

    /// Reads the current version of a row that the stream has returned.
    ///
    /// Reads the primary's latest data, because a secondary or the majority snapshot of a new
    /// primary may lack the row, which would pass for a deletion.
    pub(crate) async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow> {
        let collection = &self.outbox.rows();
        let query = collection.find_one(is_one_of(&stored_refs(std::slice::from_ref(row))));
        let query = query.read_concern(ReadConcern::local());
        let raw = timed(&self.cursors(), READ_OPERATION, query).await?;
        Ok(match raw {
            None => StoredRow::Deleted,
            Some(raw) if !state::was_routed_to(&raw, routes) => StoredRow::Unrouted,
            Some(raw) if matches!(raw.get_bool("published"), Ok(true)) => StoredRow::Published,
            Some(raw) => StoredRow::Unpublished(self.outbox.decode(&raw)),
        })
    }

    pub(crate) async fn find_existing(
        &self,
        rows: &[RowRef],
    ) -> Result<Vec<(RowRef, Vec<RouteId>)>> {
        let collection = &self.outbox.rows();
        let (filter, mut projection) = (is_one_of(&stored_refs(rows)), ref_projection());
        projection.insert("skipped", 1);
        let query = collection.find(filter).projection(projection);
        let rows = fetch_all(&self.cursors(), READ_OPERATION, query).await?;
        let parse =
            |raw: &RawDocumentBuf| Some((codec::read_ref(raw)?, state::discarded(raw, &self.sink)));
        Ok(rows.iter().filter_map(parse).collect())
    }

    fn unscheduled_filter(&self, routes: &[RouteId]) -> Document {
        let labels: Vec<&str> = routes.iter().map(|route| &*route.label).collect();
        doc! { "$elemMatch": { "sink": &self.sink, "label": { "$in": labels }, "nextAttemptAt": null } }
    }
}

pub(crate) struct IdScan<'a> {
    store: &'a MongoCursor,
    /// The remaining `(filter, sort)` pairs.
    queries: std::vec::IntoIter<(Document, Document)>,
    cursor: Option<Rows<RawDocumentBuf>>,
}

impl IdScan<'_> {
    async fn next_batch<T>(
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
            let query = rows.find(filter).projection(ref_projection()).sort(sort);
            let query = query.read_concern(ReadConcern::majority());
            self.cursor = Some(timed(&self.store.cursors(), READ_OPERATION, query).await?);
        }
    }

    /// Returns the next batch, omitting ids of unsupported types.
    pub(crate) async fn next_rows(&mut self) -> Result<Option<Vec<RowRef>>> {
        self.next_batch(codec::read_ref).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        registry::cursors::Phase,
        routing::{component::Component, label::Label},
        store::{REGISTRY_MAX_AGE, mongo::MongoStore},
    };
    use test_support::{shared_mongo, unique};

    const OUTBOX: &str = "pots_outbox";

    /// The process may stop right after the renewal, before the snapshot has updated any row.
    #[tokio::test]
    #[ignore = "needs MongoDB"]
    async fn renewal_keeps_dead_letters_out_of_ttl_index() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let rows = database.collection::<Document>(OUTBOX);
        let epoch = bson::DateTime::from_millis(0);
        let dead = doc! { "sink": "hook", "label": "created", "at": epoch };
        let dead = doc! { "_id": "dead", "published": true, "dead": [dead] };
        let delivered = doc! { "_id": "delivered", "published": true, "publishedAt": epoch };
        rows.insert_many([&dead, &delivered]).await.unwrap();

        let cursors = MongoCursor::new(&MongoStore::new(&database, OUTBOX), "new");
        cursors.renew_ttl().await.unwrap();

        let find = async |id| rows.find_one(doc! { "_id": id }).await.unwrap().unwrap();
        assert_eq!(find("dead").await, dead);
        assert!(*find("delivered").await.get_datetime("publishedAt").unwrap() > epoch);
    }

    #[tokio::test]
    #[ignore = "needs MongoDB"]
    async fn snapshot_survives_conflict_outlasting_registry_freshness() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let pots = Component::new("tea", "pots").labels([Label::created()]);
        let mut routes = pots.broker_routes(Some(&[])).unwrap();
        let new_routes = pots.sink_routes(&"new".into(), &["*".into()]);
        routes.list.extend(new_routes);
        let cursors = MongoCursor::new(&MongoStore::new(&database, OUTBOX), "new");
        let start = bson::Timestamp {
            time: 1,
            increment: 0,
        };
        cursors.insert(Phase::Snapshot, start).await.unwrap();
        let rows = database.collection::<Document>(OUTBOX);
        let delivery = doc! { "sink": "other", "label": "created", "nextAttemptAt": 0_i64 };
        let row = doc! { "published": false, "deliveries": [delivery], "event": { "state": {} } };
        rows.insert_one(row).await.unwrap();
        let mut session = client.start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        let lock = rows.update_one(doc! {}, doc! { "$set": { "held": true } });
        lock.session(&mut session).await.unwrap();
        let release = async {
            tokio::time::sleep(REGISTRY_MAX_AGE * 2).await;
            session.abort_transaction().await.unwrap();
        };
        let (result, ()) = tokio::join!(cursors.snapshot(&routes), release);
        result.unwrap();
        let count = rows
            .count_documents(doc! { "deliveries.sink": "new" })
            .await;
        assert_eq!(count.unwrap(), 1);
    }
}
