//! Deletes the rows that a copy has inherited.
//!
//! No field holds the time at which a row was written. It follows from `pending` and the id.

use async_trait::async_trait;
use bson::{Bson, RawBsonRef, RawDocument, RawDocumentBuf, doc};
use futures::TryStreamExt;
use mongodb::{Cursor, options::Hint};
use toa_outbox_core::{
    error::Result,
    store::{
        BATCH_SIZE, StoredId,
        inherited::{CopyTime, InheritedRows},
    },
};

use crate::{
    codec,
    collection::MongoStore,
    connection::request::{majority_collection, timed},
};

const READ_OPERATION: &str = "looking for inherited rows";

/// How far a writer that sends its own rows is assumed to set `pending` ahead, in milliseconds. An
/// id that is older than that was taken from something else, such as an entity.
const MAX_GAP: i64 = 5 * 60 * 1000;

#[derive(Debug, PartialEq)]
enum Origin {
    Inherited,
    Own,
    Undated,
}

impl Origin {
    fn of(row: &RawDocument, copied: CopyTime) -> Self {
        let CopyTime::At(copied_at) = copied else {
            return Self::Inherited;
        };

        // `pending` is never earlier than the write, but later in a scheduled or reserved row.
        let pending = pending(row);
        if pending.is_some_and(|pending| pending < copied_at.0) {
            return Self::Inherited;
        }

        let id_time = codec::stored_id(row)
            .and_then(StoredId::into_valid)
            .and_then(|id| id.timestamp_millis());
        let not_before = row.get_datetime("notBefore").ok();
        let unscheduled = pending
            .filter(|&pending| not_before.is_none_or(|due| due.timestamp_millis() < pending));
        let written_at = match unscheduled {
            Some(pending) => id_time
                .filter(|&time| time >= pending.saturating_sub(MAX_GAP))
                .or(Some(pending)),
            None => id_time,
        };

        match written_at {
            Some(time) if time < copied_at.0 => Self::Inherited,
            Some(_) => Self::Own,
            // No relay finishes a row in the copy, so this one was finished in the original, or
            // discarded.
            None if row.get_bool("published").unwrap_or(false) => Self::Inherited,
            None => Self::Undated,
        }
    }
}

fn pending(row: &RawDocument) -> Option<i64> {
    match row.get("pending").ok()?? {
        RawBsonRef::Int32(time) => Some(time.into()),
        RawBsonRef::Int64(time) => Some(time),
        RawBsonRef::Double(time) => Some(time as i64),
        _ => None,
    }
}

/// A scan of all rows, which yields the ids of those with one origin.
struct OriginScan<'a> {
    store: &'a MongoStore,
    rows: Cursor<RawDocumentBuf>,
    origin: Origin,
    copied: CopyTime,
}

impl<'a> OriginScan<'a> {
    async fn open(store: &'a MongoStore, origin: Origin, copied: CopyTime) -> Result<Self> {
        let collection = &store.rows();
        // The hint is for a server that forbids collection scans.
        let query = collection
            .find(doc! {})
            .projection(doc! { "pending": 1, "notBefore": 1, "published": 1 })
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .batch_size(BATCH_SIZE as u32);
        Ok(Self {
            store,
            rows: timed(collection, READ_OPERATION, query).await?,
            origin,
            copied,
        })
    }

    /// Returns up to [`BATCH_SIZE`] ids, and none at the end.
    async fn next_batch(&mut self) -> Result<Vec<StoredId>> {
        let collection = &self.store.rows();
        let mut ids = Vec::new();
        while ids.len() < BATCH_SIZE as usize
            && let Some(row) = timed(collection, READ_OPERATION, self.rows.try_next()).await?
        {
            if Origin::of(&row, self.copied) == self.origin {
                ids.extend(codec::stored_id(&row));
            }
        }
        Ok(ids)
    }
}

#[async_trait]
impl InheritedRows for MongoStore {
    /// Returns only the first [`BATCH_SIZE`].
    async fn find_undated(&self, copied: CopyTime) -> Result<Vec<StoredId>> {
        let mut scan = OriginScan::open(self, Origin::Undated, copied).await?;
        scan.next_batch().await
    }

    async fn delete_inherited(&self, copied: CopyTime) -> Result<u64> {
        let collection = &majority_collection(&self.database(), &self.collection);
        let mut scan = OriginScan::open(self, Origin::Inherited, copied).await?;
        let mut deleted = 0;
        loop {
            let batch = scan.next_batch().await?;
            if batch.is_empty() {
                return Ok(deleted);
            }

            let ids: Vec<Bson> = batch.iter().map(StoredId::to_bson).collect();
            let delete = collection.delete_many(doc! { "_id": { "$in": ids } });
            let result = timed(collection, "deleting inherited rows", delete).await?;
            deleted += result.deleted_count;
        }
    }
}

#[cfg(test)]
mod tests {
    use bson::{DateTime, Document, oid::ObjectId};
    use toa_outbox_core::model::row::Date;

    use super::*;

    const COPIED_AT: u32 = 1_700_000_000;

    /// Returns the time that is `seconds` after the copy.
    fn at(seconds: i32) -> i64 {
        (i64::from(COPIED_AT) + i64::from(seconds)) * 1000
    }

    fn id(seconds: i32) -> ObjectId {
        ObjectId::from_parts(COPIED_AT.saturating_add_signed(seconds), [0; 5], [0; 3])
    }

    fn origin(row: Document) -> Origin {
        let row = RawDocumentBuf::try_from(&row).unwrap();
        Origin::of(&row, CopyTime::At(Date(at(0))))
    }

    #[test]
    fn id_dates_a_row_only_if_it_fits_the_due_time() {
        for (id, pending, expected) in [
            (Bson::from("text"), -1, Origin::Inherited),
            ("text".into(), 1, Origin::Own),
            (id(-1).into(), 14, Origin::Inherited),
            (id(1).into(), 16, Origin::Own),
            (id(-3600).into(), 1, Origin::Own),
        ] {
            let row = doc! { "_id": &id, "pending": at(pending) };
            assert_eq!(origin(row), expected, "{id} {pending}");
        }
    }

    #[test]
    fn scheduled_row_needs_an_id_with_a_time() {
        for (id, is_published, expected) in [
            (Bson::from(id(-3600)), false, Origin::Inherited),
            (id(1).into(), false, Origin::Own),
            ("text".into(), false, Origin::Undated),
            ("text".into(), true, Origin::Inherited),
        ] {
            let due = at(86_400);
            let row = doc! {
                "_id": &id,
                "pending": due,
                "notBefore": DateTime::from_millis(due),
                "published": is_published,
            };
            assert_eq!(origin(row), expected, "{id}");
        }
    }
}
