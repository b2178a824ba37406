//! The [`Store`] of an outbox collection.

use crate::rows::backlog::{class_filter, class_index};
use std::sync::Arc;

use async_trait::async_trait;
use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{
    action::{Action, Find},
    options::ReadConcern,
};
use toa_outbox_core::{
    error::Result,
    model::{
        row::{RowRef, Sequence},
        sink::Order,
        transition::{PARKED, RegisteredRoutes, Transition, UpdateGroup},
    },
    store::{
        ReadLimit, RowClass, RowCursor, Store, StoreOptions, StoredId,
        backlog::RowFilter,
        feed::{InsertFeed, Position, ordered::OrderedRows},
    },
};

use super::{
    codec,
    collection::MongoStore,
    connection::request::{fetch_all, run_update, server_now, timed, with_hint},
    feed::{change_stream, change_stream::InsertStream, sink_rows::SinkRows},
    rows::{
        scan::{MORE_OPERATION, documents, lane_filter},
        update::RowUpdate,
    },
    schema::ddl,
};

/// The most rows that one page of a scan for keys returns.
const KEY_PAGE_SIZE: i64 = 100;

/// A copy tool inserts at least this many rows at once: a cursor's first batch has 101, and one of
/// `mongorestore` has 1,000.
const MIN_COPY_BATCH: u64 = 100;

#[async_trait]
impl Store for MongoStore {
    fn qualified_name(&self) -> String {
        self.namespace()
    }

    fn outbox(&self) -> &str {
        &self.collection
    }

    fn options(&self) -> &StoreOptions {
        &self.options
    }

    async fn has_rows(&self) -> Result<bool> {
        let collection = &self.rows();
        let query = collection.find_one(doc! {}).projection(doc! { "_id": 1 });
        Ok(timed(collection, "reading a row", query).await?.is_some())
    }

    async fn fits_one_insert(&self) -> Result<bool> {
        let collection = &self.rows();
        let query = collection.count_documents(doc! {}).limit(MIN_COPY_BATCH);
        let count = timed(collection, "counting rows", query).await?;
        Ok((1..MIN_COPY_BATCH).contains(&count))
    }

    /// `$$NOW` is fixed for the life of the cursor, so rows that become due while it is read are
    /// left to the next poll.
    async fn find_due(
        &self,
        lanes: &[u8],
        until: Option<i64>,
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>> {
        let until = match until {
            Some(until) => doc! { "$min": [server_now(), until] },
            None => server_now(),
        };
        let filter = doc! {
            "published": false,
            "deliveries": null,
            "$expr": { "$lte": ["$pending", until] },
        };
        let filter = self.exclude_toa_managed(filter);
        self.poll_new(filter, lanes, limit.rows).await
    }

    async fn find_due_for_sink(
        &self,
        sink: &str,
        matchers: &[&str],
        order: Order,
        now: i64,
        lanes: &[u8],
        limit: ReadLimit,
    ) -> Result<Box<dyn RowCursor>> {
        // MongoDB 8.0 derives no index bounds from `$not: { $gt: now }` inside `$elemMatch`.
        let mut due: Vec<_> = [None, Some(PARKED)]
            .into_iter()
            .filter(|&time| order.is_due(time, now))
            .map(|time| doc! { "nextAttemptAt": time })
            .collect();
        due.push(doc! { "nextAttemptAt": { "$lte": now } });
        let delivery = doc! { "sink": sink, "label": { "$in": matchers }, "$or": due };

        let filter = doc! {
            "published": false,
            "lane": lane_filter(lanes),
            "deliveries": { "$elemMatch": delivery },
        };
        self.poll(filter, None, ddl::DELIVERIES_INDEX, limit.rows)
            .await
    }

    async fn may_have_work(&self, until: i64) -> Result<bool> {
        for kind in [RowFilter::New, RowFilter::Partial] {
            let mut filter = class_filter(kind);
            // As a negated range, this includes the rows whose `pending` is invalid.
            filter.insert("pending", doc! { "$not": { "$gt": until } });

            let mut rows = self.poll(filter, None, class_index(kind), 1).await?;
            if rows
                .next_batch()
                .await?
                .is_some_and(|batch| batch.row_count() > 0)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn scan(&self, class: RowClass<'_>) -> Result<Box<dyn RowCursor>> {
        Ok(self.batches(self.open_scan(class, None).await?))
    }

    async fn first_ids(&self, class: RowClass<'_>) -> Result<Vec<StoredId>> {
        let mut cursor = self.open_scan(class, Some(doc! { "_id": 1 })).await?;
        let mut ids = Vec::new();
        while let Some(batch) = timed(&self.rows(), MORE_OPERATION, cursor.try_next()).await? {
            ids.extend(documents(&batch).filter_map(codec::stored_id));
        }
        Ok(ids)
    }

    async fn apply_stored(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<u64> {
        self.ensure_unique_ids().await?;
        self.update_rows(RowUpdate::new(rows, transition)).await
    }

    async fn complete(&self, groups: &[UpdateGroup], registry: &RegisteredRoutes) -> Result<bool> {
        self.ensure_unique_ids().await?;
        let mut has_matched = true;
        for update in RowUpdate::complete(groups, registry) {
            if self.update_rows(update).await? == 0 {
                has_matched = false;
            }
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

    /// Returns up to `limit` rows of `keys` with numbers above `after`, sorted by key and number.
    /// Each is new, or outstanding for `sink` under one of `matchers`.
    ///
    /// Reads one snapshot, because an ordinary scan could return a row without its predecessor, if
    /// that is committed or updated behind the position of the scan.
    async fn find_sequenced(
        &self,
        sink: &str,
        matchers: &[&str],
        keys: &[Arc<str>],
        after: i64,
        limit: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let collection = &self.rows();
        let keys: Vec<&str> = keys.iter().map(|key| &**key).collect();

        // A new row has no `deliveries` yet, and a routed one lists them. Each of the two clauses
        // is a complete index range, so that the server merges them without sorting.
        let mut new = self.exclude_toa_managed(is_sequenced(doc! { "$in": keys }, after));
        let mut routed = new.clone();
        new.insert("deliveries.sink", bson::Bson::Null);
        routed.insert("deliveries", has_delivery(sink, matchers));
        let filter = doc! { "$or": [new, routed] };

        let query = with_hint(Some(ddl::KEYS_INDEX), |hint| {
            collection
                .find(filter.clone())
                .optional(hint, Find::hint)
                .sort(doc! { "key": 1, "seq": 1 })
                .limit(limit.into())
                .batch_size(limit)
                .read_concern(ReadConcern::snapshot())
                .batch()
        });
        let cursor = timed(collection, "querying the next rows of keys", query).await?;
        Ok(self.batches(cursor))
    }

    async fn scan_keys(
        &self,
        sink: &str,
        matchers: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>> {
        let collection = &self.rows();
        let mut filter = self.exclude_toa_managed(is_sequenced(doc! { "$gt": after }, 0));
        filter.insert("deliveries", has_delivery(sink, matchers));

        let query = with_hint(Some(ddl::KEYS_INDEX), |hint| {
            collection
                .find(filter.clone())
                .optional(hint, Find::hint)
                .sort(doc! { "key": 1, "seq": 1 })
                .limit(KEY_PAGE_SIZE)
                .projection(doc! { "_id": 0, "key": 1, "seq": 1, "lane": 1 })
        });
        let rows = fetch_all(collection, "scanning for waiting keys", query).await?;

        let mut keys: Vec<_> = rows
            .iter()
            .filter_map(|row| Some((codec::read_sequence(row)?, codec::decode_lane(row))))
            .collect();
        keys.dedup_by(|(later, _), (first, _)| later.key == first.key);
        Ok(keys)
    }
}

impl MongoStore {
    async fn update_rows(&self, update: RowUpdate) -> Result<u64> {
        let update = update.exclude_toa_managed(self.options.takes_over);
        #[cfg(feature = "test-util")]
        let update = match &self.interceptor {
            Some(interceptor) => interceptor(update).await,
            None => update,
        };

        let operation = "updating delivery state";
        let modifications = bson::serialize_to_bson(&update.update)
            .map_err(|error| self.error(operation, error.into()))?;
        let statement =
            doc! { "q": update.filter, "u": modifications, "multi": true, "hint": { "_id": 1 } };
        run_update(&self.rows(), operation, statement).await
    }
}

fn is_sequenced(mut key: Document, after: i64) -> Document {
    // These types compare equal to a string, but are not valid keys.
    key.insert("$not", doc! { "$type": ["array", "symbol"] });
    doc! { "published": false, "key": key, "seq": { "$gt": after }, "notBefore": null }
}

fn has_delivery(sink: &str, matchers: &[&str]) -> Document {
    let not_replayed = doc! { "$not": { "$gt": 0 } };
    doc! { "$elemMatch": { "sink": sink, "label": { "$in": matchers }, "replays": not_replayed } }
}
