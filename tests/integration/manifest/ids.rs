//! Which MongoDB row a result applies to. `tests/sql` covers the other stores.

use std::time::Duration;

use bson::{Bson, DateTime, Document, Uuid, doc, oid::ObjectId};
use test_support::{Reply, TIMEOUT, eventually, store_test};

use super::fixture::{Fixture, OUTBOX, Store, collection};

/// Long enough to replace a row while its request is open.
const SLOW: Duration = Duration::from_secs(3);

fn row(id: &Bson, name: &str, pending: i64) -> Document {
    let event = doc! { "name": name, "payload": 1 };
    doc! { "_id": id, "lane": 0, "published": false, "pending": pending, "event": event }
}

/// Sends two rows that are due 1 ms apart in one request. While that is open, replaces the first
/// with one that is due `offset` milliseconds later.
async fn replace_in_flight(ids: [Bson; 2], offset: i64) {
    let mut fixture = Fixture::new().await;
    fixture.config += "batch_size = 2\n";
    let Store::Mongo(database) = &fixture.store else {
        panic!("expected MongoDB");
    };
    let (rows, hook) = (collection(database, OUTBOX), &fixture.hook);
    hook.respond_with(|request| match request.messages()[0]["label"].as_str() {
        Some("old") => Reply::Delayed(SLOW, Box::new(Reply::status(204))),
        _ => Reply::Hang,
    });
    let due = DateTime::now().timestamp_millis() - 1000;
    let old = [row(&ids[0], "old", due), row(&ids[1], "old", due + 1)];
    rows.insert_many(old).await.unwrap();
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "the rows are in flight", async || {
        !hook.requests().is_empty()
    })
    .await;

    let new = row(&ids[0], "new", due + offset);
    let replaced = rows.replace_one(doc! { "_id": &ids[0] }, new);
    replaced.await.unwrap();
    let is_finished = async |id: &Bson| {
        let finished = rows.count_documents(doc! { "_id": id, "published": true });
        finished.await.unwrap() == 1
    };
    eventually(TIMEOUT, "the result is recorded", async || {
        is_finished(&ids[1]).await
    })
    .await;
    assert!(
        !is_finished(&ids[0]).await,
        "no sink has acknowledged the new row"
    );
}

#[store_test(mongodb)]
#[tokio::test]
async fn result_does_not_apply_to_a_row_with_the_time_of_another() {
    let (uuids, text) = ([1, 2].map(|it| Uuid::from_bytes([it; 16])), ["1", "2"]);
    tokio::join!(
        replace_in_flight(text.map(Bson::from), 1),
        replace_in_flight(uuids.map(Bson::from), 1),
        replace_in_flight(uuids.map(|id| id.to_string().into()), 1),
    );
}

#[store_test(mongodb)]
#[tokio::test]
async fn result_does_not_apply_to_a_later_row_with_a_generated_id() {
    replace_in_flight([ObjectId::new().into(), ObjectId::new().into()], 2).await;
}

#[store_test(mongodb)]
#[tokio::test]
async fn result_applies_to_a_row_with_a_fractional_time() {
    let fixture = Fixture::new().await;
    let Store::Mongo(database) = &fixture.store else {
        panic!("expected MongoDB");
    };
    let (rows, _sidecar) = (collection(database, OUTBOX), fixture.start());
    for id in [Bson::from(ObjectId::new()), "1".into()] {
        let mut row = row(&id, "placed", 0);
        row.insert("pending", DateTime::now().timestamp_millis() as f64 - 0.5);
        rows.insert_one(row).await.unwrap();
        eventually(TIMEOUT, "the result is recorded", async || {
            let finished = rows.count_documents(doc! { "_id": &id, "published": true });
            finished.await.unwrap() == 1
        })
        .await;
    }
}
