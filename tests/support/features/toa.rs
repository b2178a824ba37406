//! Helpers for the tests in `toa`.

use bson::doc;

use crate::Fixture;

/// Does what Toa does when it starts: drops every index that it does not know, and creates its own.
pub async fn start_toa(fixture: &Fixture, retention_secs: i32) {
    let names = fixture.collection().list_index_names().await;
    for name in names.unwrap_or_default() {
        if name != "_id_" && name != "outbox_pending" {
            fixture.collection().drop_index(name).await.unwrap();
        }
    }
    let indexes = [
        doc! {
            "name": "outbox_pending",
            "key": { "lane": 1, "pending": 1 },
            "partialFilterExpression": { "published": false },
        },
        doc! {
            "name": "outbox_published_at",
            "key": { "publishedAt": 1 },
            "expireAfterSeconds": retention_secs,
        },
    ];
    let create = doc! { "createIndexes": &fixture.outbox, "indexes": indexes.to_vec() };
    fixture.mongo().run_command(create).await.unwrap();
}
