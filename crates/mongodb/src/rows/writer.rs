//! The requests of the application that writes rows, most of them in its own transaction.

use std::{sync::Arc, time::Duration};

use bson::{RawDocumentBuf, doc};
use mongodb::{
    ClientSession,
    options::{Hint, ReadConcern, ReturnDocument},
};
use toa_outbox_core::{
    error::Result,
    model::row::{RowId, RowRef, Sequence, random_lane},
    store::{
        Fetched,
        backlog::RowFilter,
        id::{self, stored_refs},
    },
    util::clock::millis,
};

use super::update;
use crate::{
    codec,
    collection::MongoStore,
    connection::request::{primary, timed},
    error::store_error,
    rows::backlog::class_filter,
};

/// The milliseconds before each read of a row that may not have reached a majority yet.
const REPLICATION_DELAYS: [u64; 6] = [0, 5, 20, 75, 200, 700];

const LIFETIME_PARAMETER: &str = "transactionLifetimeLimitSeconds";

const DEFAULT_LIFETIME: Duration = Duration::from_secs(60);

/// The server looks for expired transactions every half lifetime, and at least this often.
const MAX_ABORT_INTERVAL: Duration = Duration::from_secs(60);

impl MongoStore {
    /// Increments the counter of `key` in the transaction, and returns the number and the lane.
    ///
    /// The counter keeps the lane that it was created with, so that all rows of a key share a lane
    /// and one instance sends them in order.
    pub async fn next_sequence(
        &self,
        session: &mut ClientSession,
        key: Arc<str>,
    ) -> Result<(Sequence, u8)> {
        let counters = &self.counters();
        let update = doc! {
            "$inc": { "seq": 1_i64 },
            "$setOnInsert": { "lane": i32::from(random_lane()) },
        };
        let counter = counters
            .find_one_and_update(doc! { "_id": &*key }, update)
            .upsert(true)
            .return_document(ReturnDocument::After)
            .session(session)
            .await
            .map_err(|error| {
                let collection = counters.namespace().to_string();
                store_error("incrementing a key counter", collection, error)
            })?;

        let fields = counter.and_then(|counter| {
            let number = codec::get_i64(&counter, "seq").filter(|&number| number > 0)?;
            Some((number, codec::decode_lane(&counter)?))
        });
        let Some((number, lane)) = fields else {
            return Err(self.unsupported(format!(
                "the counter {key:?} in {} is malformed; restore its positive `seq` and its \
                 `lane` from the key's latest row",
                counters.name()
            )));
        };
        Ok((Sequence { key, number }, lane))
    }

    pub async fn insert(&self, session: &mut ClientSession, row: &RawDocumentBuf) -> Result<()> {
        self.rows()
            .insert_one(row)
            .session(session)
            .await
            .map(drop)
            .map_err(|error| self.error("inserting a row", error))
    }

    pub async fn find_by_id(
        &self,
        session: &mut ClientSession,
        id: &RowId,
    ) -> Result<Option<Fetched>> {
        let row = self
            .rows()
            .find_one(doc! { "_id": id::to_bson(id) })
            .session(session)
            .await
            .map_err(|error| self.error("reading a row", error))?;
        Ok(row.map(|row| self.decode(&row)))
    }

    /// Waits briefly for a new row to be majority-committed. Returns `false` if it is not, or if it
    /// has been routed already.
    pub async fn wait_durable(&self, row: &RowRef) -> Result<bool> {
        let collection = &self.rows();
        let mut filter = update::is_one_of(&stored_refs(std::slice::from_ref(row)));
        filter.extend(class_filter(RowFilter::New));

        for delay in REPLICATION_DELAYS {
            if delay > 0 {
                tokio::time::sleep(Duration::from_millis(delay)).await;
            }
            let query = collection
                .find_one(filter.clone())
                .projection(doc! { "_id": 1 })
                .hint(Hint::Keys(doc! { "_id": 1 }))
                .read_concern(ReadConcern::majority());
            if timed(collection, "reading a row", query).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns how long a transaction can stay open before the server aborts it. Assumes the
    /// default limit if the server does not reveal its own.
    pub async fn max_transaction_duration(&self) -> Result<Duration> {
        let admin = self.database().client().database("admin");
        let command = admin
            .run_command(doc! { "getParameter": 1, LIFETIME_PARAMETER: 1 })
            .selection_criteria(primary());
        let operation = "reading the transaction lifetime limit";
        let seconds = match timed(&self.rows(), operation, command).await {
            Ok(reply) => reply.get(LIFETIME_PARAMETER).and_then(|limit| {
                let seconds = limit.as_i64().or(limit.as_i32().map(i64::from))?;
                u64::try_from(seconds).ok()
            }),
            Err(error) if error.is_refused() => None,
            Err(error) => return Err(error),
        };

        let lifetime = seconds.map_or(DEFAULT_LIFETIME, Duration::from_secs);
        Ok(lifetime + (lifetime / 2).min(MAX_ABORT_INTERVAL))
    }

    /// Deletes the row `id` if it is scheduled for more than `margin` after the server's current
    /// time. Returns `true` if it did.
    pub async fn delete_scheduled(
        &self,
        session: &mut ClientSession,
        id: &RowId,
        margin: Duration,
    ) -> Result<bool> {
        let filter = doc! {
            "_id": id::to_bson(id),
            "notBefore": { "$type": "date" },
            "$expr": { "$gt": ["$notBefore", { "$add": ["$$NOW", millis(margin)] }] },
        };

        let result = self
            .rows()
            .delete_one(self.exclude_toa_managed(filter))
            .session(session)
            .await
            .map_err(|error| self.error("cancelling a scheduled row", error))?;
        Ok(result.deleted_count > 0)
    }
}
