//! Stores the cursors of ordered sinks in the registry collection.

use async_trait::async_trait;
use bson::{Bson, Document, Timestamp, doc};
use mongodb::{Collection, options::ReturnDocument};

use super::{change_stream, change_stream::InsertStream, ordered::Feed};
use crate::{
    error::Result,
    model::{pause::Pause, route::RouteId, row::RowRef},
    registry,
    registry::cursors::{
        Cursor, CursorStore, FeedOptions, OrderedFeed, Phase, Start, StoredRow, parse_cursor,
    },
    routing::routes::Routes,
    store::documents::REGISTRY_COLLECTION,
    store::{
        Store,
        mongo::{MongoStore, WRITE_TIMEOUT, schema::access, timed, upsert},
        retry_delays,
    },
};

const SAVE_OPERATION: &str = "saving the cursor of an ordered sink";

#[derive(Clone)]
pub(crate) struct MongoCursor {
    pub(crate) outbox: MongoStore,
    pub(crate) sink: String,
}

impl MongoCursor {
    pub(crate) fn new(outbox: &MongoStore, sink: &str) -> Self {
        Self {
            outbox: outbox.clone(),
            sink: sink.to_owned(),
        }
    }

    pub(crate) fn cursors(&self) -> Collection<Document> {
        crate::store::mongo::majority_collection(&self.outbox.database(), REGISTRY_COLLECTION)
    }

    pub(crate) fn id_filter(&self) -> Document {
        crate::registry::cursors::id_filter(self.outbox.collection(), &self.sink)
    }

    /// Returns the `start` of a stream that returns only future commits.
    pub(crate) async fn next_start(&self) -> Result<Timestamp> {
        change_stream::next_operation_time(&self.outbox.database()).await
    }

    /// Creates the cursor unless it exists. The write is majority-acknowledged, so later majority
    /// reads see every row committed before `start`.
    pub(crate) async fn insert(&self, phase: Phase, start: Timestamp) -> Result<()> {
        let update = doc! { "$setOnInsert": {
            "epoch": 0_i64, "version": 0_i64, "phase": phase.as_str(), "start": start,
        } };
        let operation = "creating the cursor of an ordered sink";
        upsert(&self.cursors(), operation, self.id_filter(), update).await?;
        Ok(())
    }

    /// Returns the filter and update that store the next version of `cursor`.
    fn next_write(&self, cursor: &mut Cursor) -> (Document, Vec<Document>) {
        cursor.next_version();
        let mut filter = self.id_filter();
        filter.extend(doc! { "epoch": cursor.epoch, "version": { "$lt": cursor.version } });
        let update = vec![doc! { "$set": {
            "version": cursor.version,
            "phase": cursor.phase.as_str(),
            "start": cursor.start,
            "maxId": set_or_remove(cursor.max_id.clone()),
            "row": set_or_remove(cursor.row.clone()),
            "token": set_or_remove(cursor.token.clone()),
            "failure": set_or_remove(cursor.failure.clone().map(Bson::from)),
            "orderLoss": set_or_remove(cursor.order_loss.as_ref().map(|loss| loss.encode().into())),
            "at": "$$NOW",
        } }];
        (filter, update)
    }
}

#[async_trait]
impl CursorStore for MongoCursor {
    async fn create(&self, start: Start) -> Result<()> {
        // Fail early, because rows would pile up for a sink that cannot read its stream.
        access::ensure_authorized(InsertStream::open_outbox(&self.outbox).await)?;
        match start {
            Start::Existing => {
                self.insert(Phase::Snapshot, self.next_start().await?)
                    .await?;
                self.stream_if_empty().await
            }
            Start::Now => self.insert(Phase::Stream, self.next_start().await?).await,
            Start::At(start) => self.insert(Phase::Stream, start).await,
        }
    }

    async fn acquire(&self) -> Result<Option<Cursor>> {
        let cursors = &self.cursors();
        let request = cursors
            .find_one_and_update(self.id_filter(), doc! { "$inc": { "epoch": 1_i64 } })
            .max_time(WRITE_TIMEOUT)
            .return_document(ReturnDocument::After);
        let operation = "acquiring the cursor of an ordered sink";
        let document = timed(cursors, operation, request).await?;
        Ok(document.as_ref().map(parse_cursor))
    }

    async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        let cursors = &self.cursors();
        let (filter, update) = self.next_write(cursor);
        let request = cursors.find_one_and_update(filter, update);
        let request = request
            .projection(doc! { "_id": 1 })
            .max_time(WRITE_TIMEOUT);
        Ok(timed(cursors, SAVE_OPERATION, request).await?.is_some())
    }

    fn feed<'a>(&'a self, cursor: Cursor, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a> {
        Box::new(Feed::new(self, cursor, options))
    }

    async fn restart(&self, cursor: &mut Cursor, routes: &[RouteId]) -> Result<Option<bool>> {
        // The stream was to stand in for the snapshot, but has returned nothing.
        let needs_snapshot = cursor.phase == Phase::Stream && cursor.is_unused();
        let start = self.next_start().await?;
        // This majority write makes every commit before `start` visible to the next reads.
        if !self.write(cursor).await? {
            return Ok(None);
        }
        let has_backlog = self.has_outstanding(routes).await?;
        if needs_snapshot {
            cursor.reset(Phase::Snapshot, start, None);
        } else if has_backlog {
            cursor.reset(Phase::Backlog, start, self.max_id().await?);
        } else {
            cursor.reset(Phase::Stream, start, None);
        }
        Ok(Some(has_backlog))
    }

    async fn save_and_pause(&self, cursor: &mut Cursor, pause: &Pause) -> Result<bool> {
        let cursors = &self.cursors();
        let (filter, update) = self.next_write(cursor);
        let mut delays = retry_delays();
        loop {
            let transaction = async {
                let mut session = cursors.client().start_session().await?;
                crate::store::mongo::start_transaction(&mut session).await?;
                let request = cursors.update_one(filter.clone(), update.clone());
                if request.session(&mut session).await?.matched_count == 0 {
                    session.abort_transaction().await?;
                    return Ok(false);
                }
                let (id, fields) = registry::encode_pause(&self.sink, pause);
                let request = cursors.update_one(id, doc! { "$set": fields });
                request.upsert(true).session(&mut session).await?;
                session.commit_transaction().await?;
                Ok(true)
            };
            match timed(cursors, SAVE_OPERATION, transaction).await {
                // The sink's other outboxes usually lose their history at the same time.
                Err(error) if error.is_transient() => {
                    tokio::time::sleep(delays.next().unwrap_or_default()).await;
                }
                result => return result,
            }
        }
    }

    async fn snapshot(&self, routes: &Routes) -> Result<()> {
        Self::snapshot(self, routes).await
    }

    async fn end_snapshot(&self) -> Result<()> {
        Self::end_snapshot(self).await
    }

    async fn filter_outstanding(&self, rows: &[RowRef], routes: &[RouteId]) -> Result<Vec<RowRef>> {
        Self::filter_outstanding(self, rows, routes).await
    }

    async fn filter_scheduled(&self, rows: &[RowRef]) -> Result<Vec<RowRef>> {
        Self::filter_scheduled(self, rows).await
    }

    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow> {
        Self::reload(self, row, routes).await
    }

    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>> {
        Self::find_existing(self, rows).await
    }
}

fn set_or_remove(value: Option<Bson>) -> Bson {
    match value {
        Some(value) => doc! { "$literal": value }.into(),
        None => "$$REMOVE".into(),
    }
}
