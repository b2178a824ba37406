//! Queries for the numbered rows that are outstanding for a key-ordered sink.

use std::sync::Arc;

use bson::{Document, RawDocument, doc};
use mongodb::options::{FindOptions, ReadConcern};

use crate::{
    error::Result,
    model::row::Sequence,
    store::{
        RowCursor,
        mongo::{
            codec,
            collection::MongoStore,
            connection::request::{fetch_all, timed, with_hint},
            schema::ddl::KEYS_INDEX,
        },
    },
};

/// The most rows that one page of a scan for keys returns.
const SCAN_PAGE_SIZE: i64 = 100;

impl MongoStore {
    pub(crate) async fn find_sequenced(
        &self,
        sink: &str,
        labels: &[&str],
        keys: &[Arc<str>],
        after: i64,
        limit: u32,
    ) -> Result<Box<dyn RowCursor>> {
        let collection = &self.rows();
        let keys = doc! { "$in": Vec::from_iter(keys.iter().map(|key| &**key)) };
        // Each clause is a complete index range, so that the server merges them without sorting.
        let mut new = self.exclude_toa_managed(is_sequenced(keys, after));
        let mut routed = new.clone();
        new.insert("deliveries.sink", bson::Bson::Null);
        routed.insert("deliveries", has_delivery(sink, labels));
        let filter = doc! { "$or": [new, routed] };
        let query = with_hint(Some(KEYS_INDEX), |hint| {
            let options = FindOptions::builder().hint(hint).build();
            let rows = collection.find(filter.clone()).with_options(options);
            let rows = rows.sort(doc! { "key": 1, "seq": 1 });
            let rows = rows.limit(limit.into()).batch_size(limit);
            rows.read_concern(ReadConcern::snapshot()).batch()
        });
        let cursor = timed(collection, "querying the next rows of keys", query).await?;
        Ok(self.batches(cursor))
    }

    pub(crate) async fn scan_keys(
        &self,
        sink: &str,
        labels: &[&str],
        after: &str,
    ) -> Result<Vec<(Sequence, Option<u8>)>> {
        let collection = &self.rows();
        let mut filter = self.exclude_toa_managed(is_sequenced(doc! { "$gt": after }, 0));
        filter.insert("deliveries", has_delivery(sink, labels));
        let query = with_hint(Some(KEYS_INDEX), |hint| {
            let options = FindOptions::builder().hint(hint).build();
            let rows = collection.find(filter.clone()).with_options(options);
            let rows = rows.sort(doc! { "key": 1, "seq": 1 }).limit(SCAN_PAGE_SIZE);
            rows.projection(doc! { "_id": 0, "key": 1, "seq": 1, "lane": 1 })
        });
        let rows = fetch_all(collection, "scanning for waiting keys", query).await?;
        let key_of =
            |row: &RawDocument| Some((codec::read_sequence(row)?, codec::decode_lane(row)));
        let mut keys: Vec<_> = rows.iter().filter_map(|row| key_of(row)).collect();
        keys.dedup_by(|(later, _), (first, _)| later.key == first.key);
        Ok(keys)
    }
}

fn is_sequenced(mut key: Document, after: i64) -> Document {
    // These types compare equal to a string, but are not valid keys.
    key.insert("$not", doc! { "$type": ["array", "symbol"] });
    doc! { "published": false, "key": key, "seq": { "$gt": after }, "notBefore": null }
}

fn has_delivery(sink: &str, labels: &[&str]) -> Document {
    let not_replayed = doc! { "$not": { "$gt": 0 } };
    doc! { "$elemMatch": { "sink": sink, "label": { "$in": labels }, "replays": not_replayed } }
}
