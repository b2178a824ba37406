//! The oplog, as far as the cursors and watermarks of ordered sinks depend on it.

use async_trait::async_trait;
use bson::{Bson, Document, doc};
use mongodb::options::{ReadConcern, ReturnDocument};
use toa_outbox_core::{
    error::Result,
    model::{route::RouteId, row::RowId},
    store::{
        Store,
        feed::ordered::{CommitLog, OrderedRows, Phase, SAVE_OPERATION, Unsent},
    },
};

use super::sink_rows::{SinkRows, retry_transient};
use crate::{
    codec,
    collection::MongoStore,
    connection::{
        clients::MongoDatabase,
        request::{WRITE_TIMEOUT, fetch_all, start_transaction, timed, upsert},
    },
    schema::catalog,
};

/// How many of the highest ids may be unusable, because they are not UTF-8.
const MAX_INVALID_IDS: i64 = 100;

#[async_trait]
impl CommitLog for MongoDatabase {
    async fn list_names(&self) -> Result<Vec<String>> {
        let database = self.database();
        let names = database
            .list_collection_names()
            .filter(catalog::outbox_filter());
        timed(&self.registry(), catalog::LIST_OPERATION, names).await
    }

    async fn max_id(&self, outbox: &str) -> Result<Option<Bson>> {
        let collection = &MongoStore::open(self.clone(), outbox).rows();
        let query = collection
            .find(doc! {})
            .sort(doc! { "_id": -1 })
            .limit(MAX_INVALID_IDS)
            .projection(doc! { "_id": 1 })
            .read_concern(ReadConcern::majority());
        let rows = fetch_all(&self.registry(), "reading the highest row id", query).await?;

        Ok(rows
            .iter()
            .find_map(|row| Some(codec::stored_id(row)?.to_bson())))
    }

    async fn first_queued(
        &self,
        outbox: &dyn Store,
        sink: &str,
        routes: &[RouteId],
    ) -> Result<Option<RowId>> {
        let outbox =
            MongoStore::open(self.clone(), outbox.outbox()).with_options(outbox.options().clone());
        let store = SinkRows::new(&outbox, sink);

        let mut first = None;
        let mut scan = store.scan_outstanding(routes, i64::MAX);
        while let Some(rows) = scan.next_batch(codec::read_ref).await? {
            let queued = store.filter(&rows, Unsent::Queued(routes)).await?;
            // String ids sort first.
            let ids = queued.into_iter().map(|row| row.id).chain(first);
            first = ids.min_by_key(|id| (!matches!(id, RowId::Text(_)), id.clone()));
        }
        Ok(first)
    }

    async fn increment_epoch(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<Option<Document>> {
        let cursors = &self.registry();
        let request = cursors
            .find_one_and_update(doc! { "_id": id }, doc! { "$inc": { "epoch": 1_i64 } })
            .max_time(WRITE_TIMEOUT)
            .return_document(ReturnDocument::After);
        timed(cursors, operation, request).await
    }

    async fn set_fields(
        &self,
        operation: &'static str,
        id: &Document,
        phase: Option<Phase>,
        fields: Document,
    ) -> Result<()> {
        let cursors = &self.registry();
        let update = doc! { "$set": fields };
        let Some(phase) = phase else {
            return upsert(cursors, operation, doc! { "_id": id }, update)
                .await
                .map(drop);
        };
        let request = cursors.update_one(doc! { "_id": id, "phase": phase.as_str() }, update);
        timed(cursors, operation, request).await.map(drop)
    }

    /// Saves an ordered sink's `cursor`, its position in one outbox, and pauses the sink by setting
    /// `fields` in the document `pause_id`, in one transaction.
    ///
    /// Returns `false` and changes nothing if another instance has taken the cursor over, which
    /// increments its `epoch`, or if this or a later `version` is stored already.
    async fn save_and_pause(
        &self,
        cursor: &Document,
        pause_id: &Document,
        fields: &Document,
    ) -> Result<bool> {
        let cursors = &self.registry();
        let filter = &doc! {
            "_id": cursor.get("_id"),
            "epoch": cursor.get("epoch"),
            "version": { "$lt": cursor.get("version") },
        };

        let transaction = || async move {
            let mut session = cursors.client().start_session().await?;
            start_transaction(&mut session).await?;
            let request = cursors.replace_one(filter.clone(), cursor);
            if request.session(&mut session).await?.matched_count == 0 {
                session.abort_transaction().await?;
                return Ok(false);
            }

            let request = cursors.update_one(doc! { "_id": pause_id }, doc! { "$set": fields });
            request.upsert(true).session(&mut session).await?;
            session.commit_transaction().await?;
            Ok(true)
        };

        // When the oplog no longer reaches back to a cursor, that usually holds for the sink's
        // other outboxes too. Their transactions then conflict on the pause document, so retry.
        retry_transient(|| timed(cursors, SAVE_OPERATION, transaction())).await
    }
}
