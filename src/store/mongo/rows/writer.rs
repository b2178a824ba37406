//! The per-key counters that number the rows of an ordered outbox.
//!
//! `<outbox>_keys` holds one `{ _id: key, seq, lane }` per key. Transactions that increment the
//! same counter conflict, so sequence order equals commit order. Counters never expire, because a
//! restarted sequence would overtake the rows that are still outstanding.

use std::sync::Arc;

use bson::{RawDocumentBuf, doc};
use mongodb::{
    ClientSession, Collection, Database,
    options::{ReturnDocument, WriteConcern},
};

use crate::{
    error::{Error, Result},
    model::row::{Sequence, random_lane},
    settings::Settings,
    store::{
        Store,
        mongo::{
            MongoStore, codec,
            schema::{access, access::WriteKind},
            timed,
        },
    },
};

const NAMESPACE_EXISTS: i32 = 48;

pub(crate) struct KeyCounters {
    database: Database,
    pub(crate) counters: Collection<RawDocumentBuf>,
}

impl KeyCounters {
    pub(crate) fn new(store: &MongoStore) -> Self {
        let name = format!("{}_keys", store.collection());
        Self {
            database: store.database(),
            counters: store.database().collection(&name),
        }
    }

    /// Checks the writer's privileges at startup and, with `auto_migrate`, creates the collection.
    /// The `insert` privilege, which the counters need anyway, also allows creating it.
    pub(crate) async fn prepare(&self, settings: &Settings) -> Result<()> {
        access::check(&self.database, self.counters.name(), WriteKind::Upsert).await?;
        if settings.auto_migrate {
            self.create().await?;
        }
        Ok(())
    }

    /// Creates the collection if it is missing. Transactions that create it conflict at commit.
    pub(crate) async fn create(&self) -> Result<()> {
        let create = self.database.create_collection(self.counters.name());
        // The first commit that uses the collection waits for a majority.
        let create = create.write_concern(WriteConcern::nodes(1));
        match timed(&self.counters, "creating the key counters", create).await {
            Err(error) if error.has_code(NAMESPACE_EXISTS) => Ok(()),
            result => result,
        }
    }

    /// Shards the collection by hashed `_id`, unless it is sharded by `_id` already.
    pub(crate) async fn shard(&self) -> Result<()> {
        MongoStore::new(&self.database, self.counters.name())
            .shard_by_id(None)
            .await
    }

    /// Increments the counter of `key` in the transaction, and returns the number and the lane.
    pub(crate) async fn increment(
        &self,
        session: &mut ClientSession,
        key: Arc<str>,
    ) -> Result<(Sequence, u8)> {
        let update = doc! {
            "$inc": { "seq": 1_i64 },
            "$setOnInsert": { "lane": i32::from(random_lane()) },
        };
        let request = self
            .counters
            .find_one_and_update(doc! { "_id": &*key }, update)
            .upsert(true)
            .return_document(ReturnDocument::After)
            .session(session);
        let to_error = |error| {
            let collection = self.counters.namespace().to_string();
            Error::store("incrementing a key counter", collection, error)
        };
        let counter = request.await.map_err(to_error)?;
        let fields = counter.and_then(|counter| {
            let number = codec::get_i64(&counter, "seq").filter(|&number| number > 0)?;
            Some((number, codec::decode_lane(&counter)?))
        });
        let Some((number, lane)) = fields else {
            return Err(Error::Unsupported {
                database: self.database.name().to_owned(),
                problem: format!(
                    "the counter {key:?} in {} is malformed; restore its positive `seq` and its \
                     `lane` from the key's latest row",
                    self.counters.name()
                ),
            });
        };
        Ok((Sequence { key, number }, lane))
    }
}
