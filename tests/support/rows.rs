//! Builds rows as an external writer would, and formats their ids as message ids.

use std::collections::HashSet;

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::Collection;
use uuid::Uuid;

/// Returns the row for a newly created entity, due now, in a random lane.
pub fn row(state: Document) -> Document {
    doc! {
        "_id": bson::Uuid::from_bytes(*Uuid::now_v7().as_bytes()),
        "lane": rand::random_range(0..128),
        "published": false,
        "pending": DateTime::now().timestamp_millis(),
        "event": { "origin": null, "state": state, "trailers": null, "input": null },
    }
}

/// Formats a row's `_id` as a message id.
pub fn id(row: &Document) -> String {
    match row.get("_id") {
        Some(Bson::Binary(binary)) => binary.to_uuid().expect("a UUID").to_string(),
        Some(Bson::String(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => panic!("a row without _id: {row}"),
    }
}

/// Returns the ids of the rows that match `filter`.
pub async fn ids(rows: &Collection<Document>, filter: Document) -> HashSet<String> {
    let cursor = rows.find(filter).await.expect("a cursor");
    let documents: Vec<Document> = cursor.try_collect().await.expect("rows");
    documents.iter().map(id).collect()
}
