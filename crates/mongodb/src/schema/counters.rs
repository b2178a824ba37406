//! The per-key counters that number the rows of an ordered outbox.
//!
//! `<outbox>_keys` holds one `{ _id: key, seq, lane }` per key. Transactions that increment the
//! same counter conflict, so sequence order equals commit order. Counters never expire, because a
//! restarted sequence would overtake the rows that are still outstanding.
//!
//! `check` compares the counters with the rows, and `init` raises them.
//! A counter that is behind its rows, as after a restore of the outbox alone, would give new events
//! numbers that put them before older ones. A counter that is ahead only leaves a gap.

use std::{collections::HashMap, sync::Arc, time::Instant};

use bson::{RawDocumentBuf, doc};
use futures::{StreamExt, TryStreamExt};
use mongodb::{
    Collection, Cursor,
    action::{Action, FindOne},
    options::WriteConcern,
};
use toa_outbox_core::{
    error::{Result, mongo::codes::NAMESPACE_EXISTS},
    model::raw_event::fields::Fields,
    store::{
        BATCH_SIZE,
        check::{Drift, DriftKind},
        inspect::SCAN_TIMEOUT,
    },
};

use super::ddl::KEYS_INDEX;
use crate::{
    codec,
    collection::MongoStore,
    connection::request::{fetch_all, majority_collection, primary, timed, upsert, with_hint},
    error::MongoErrorExt,
};

const OPERATION: &str = "comparing the key counters with the rows";

/// An outbox without counters is unordered if this many of its newest rows are unnumbered, and so
/// are all outstanding ones.
const SAMPLE_SIZE: i64 = 20;

const CONCURRENCY: usize = 8;

/// The highest number of each key, with the lane of that row.
type Latest = HashMap<Arc<str>, (i64, u8)>;

impl MongoStore {
    pub(crate) fn counters(&self) -> Collection<RawDocumentBuf> {
        self.database()
            .collection(&format!("{}_keys", self.collection))
    }

    /// Creates the collection if it is missing. Transactions that create it conflict at commit.
    pub(super) async fn create_counters(&self) -> Result<()> {
        let database = self.database();
        let counters = self.counters();
        let create = database.create_collection(counters.name());
        // The first commit that uses the collection waits for a majority.
        let create = create.write_concern(WriteConcern::nodes(1));
        match timed(&counters, "creating the key counters", create).await {
            Err(error) if error.has_code(NAMESPACE_EXISTS) => Ok(()),
            result => result,
        }
    }

    /// Looks at the newest rows for up to [`SCAN_TIMEOUT`].
    pub(super) async fn counter_drift(&self) -> Result<Option<Drift>> {
        let counters = self.counters();
        let started = Instant::now();
        let Some(mut rows) = self.numbered_rows().await? else {
            return Ok(None);
        };

        while started.elapsed() < SCAN_TIMEOUT
            && let Some(behind) = self.next_behind(&mut rows).await?
        {
            if behind.is_empty() {
                continue;
            }

            // Without any counter, the writers may have numbered the rows in their own way.
            let first = timed(&counters, OPERATION, counters.find_one(doc! {})).await?;
            let kind = if first.is_some() {
                DriftKind::Broken
            } else {
                DriftKind::Stale
            };
            return Ok(Some(Drift::counters_behind(
                kind,
                counters.name(),
                &self.collection,
            )));
        }
        Ok(None)
    }

    /// Raises each counter to the highest number of its key. Safe while writers run.
    pub(super) async fn raise_counters(&self) -> Result<()> {
        let Some(mut rows) = self.numbered_rows().await? else {
            return Ok(());
        };

        let counters = &majority_collection(&self.database(), self.counters().name());
        while let Some(behind) = self.next_behind(&mut rows).await? {
            let mut updates = Vec::new();
            for (key, (seq, lane)) in behind {
                let filter = doc! { "_id": &*key };
                let update =
                    doc! { "$max": { "seq": seq }, "$setOnInsert": { "lane": i32::from(lane) } };
                updates.push(upsert(counters, "raising a key counter", filter, update));
            }

            futures::stream::iter(updates)
                .buffer_unordered(CONCURRENCY)
                .try_collect::<Vec<_>>()
                .await?;
        }
        Ok(())
    }

    /// Opens a cursor over the key, number and lane of each row, from the highest id down.
    ///
    /// Returns `None` if the outbox does not seem to be ordered, or if this user may not read the
    /// counters, which only writers need.
    async fn numbered_rows(&self) -> Result<Option<Cursor<RawDocumentBuf>>> {
        let collection = &self.rows();
        let counters = self.counters();
        let has_counters = match timed(&counters, OPERATION, counters.find_one(doc! {})).await {
            Err(error) if error.is_unauthorized() => return Ok(None),
            result => result?.is_some(),
        };

        let rows = || {
            collection
                .find(doc! {})
                .sort(doc! { "_id": -1 })
                .projection(doc! { "key": 1, "seq": 1, "lane": 1 })
        };
        // The counters may have been lost, so also look for a numbered row: among the newest rows,
        // and among the outstanding ones.
        if !has_counters {
            let newest = fetch_all(collection, OPERATION, rows().limit(SAMPLE_SIZE)).await?;
            let outstanding = with_hint(Some(KEYS_INDEX), |hint| {
                let filter = doc! { "published": false, "seq": { "$gt": 0 } };
                collection
                    .find_one(filter)
                    .optional(hint, FindOne::hint)
                    .projection(doc! { "_id": 1 })
            });
            let outstanding = timed(collection, OPERATION, outstanding).await?;
            if latest(&newest).is_empty() && outstanding.is_none() {
                return Ok(None);
            }
        }

        timed(collection, OPERATION, rows()).await.map(Some)
    }

    /// Returns the keys of the next rows whose counters are behind, or `None` after the last row.
    async fn next_behind(&self, rows: &mut Cursor<RawDocumentBuf>) -> Result<Option<Latest>> {
        let page = rows.take(BATCH_SIZE as usize).try_collect::<Vec<_>>();
        let page = timed(&self.rows(), OPERATION, page).await?;
        let mut behind = latest(&page);

        let counters = self.counters();
        // Counters only rise, so reading them after the rows needs no snapshot.
        let keys: Vec<_> = behind.keys().map(|key| &**key).collect();
        let query = counters
            .find(doc! { "_id": { "$in": keys } })
            .selection_criteria(primary());
        for counter in fetch_all(&counters, OPERATION, query).await? {
            if let Ok(key) = counter.get_str("_id")
                && let Some(seq) = codec::get_i64(&counter, "seq")
                && behind.get(key).is_some_and(|&(highest, _)| highest <= seq)
            {
                behind.remove(key);
            }
        }

        Ok((!page.is_empty()).then_some(behind))
    }
}

fn latest(rows: &[RawDocumentBuf]) -> Latest {
    let mut latest = Latest::new();
    for row in rows {
        if let Ok(fields) = Fields::read(row)
            && let Ok(Some(sequence)) = codec::decode_sequence(&fields)
            && let Some(lane) = codec::decode_lane(row)
        {
            let entry = latest.entry(sequence.key).or_default();
            *entry = (sequence.number, lane).max(*entry);
        }
    }
    latest
}
