//! Baselines that use the MongoDB driver and the AMQP client directly.

use std::time::{Duration, Instant};

use bson::{Document, RawArrayBuf, RawBson, RawDocument, RawDocumentBuf, doc, rawdoc};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use lapin::{
    BasicProperties, Channel, PublisherConfirm, options::BasicPublishOptions, types::FieldTable,
};
use uuid::Uuid;

use crate::{
    fixture::{BenchDb, Fixture, row, state},
    support::unique,
};

/// Maximum number of unconfirmed messages. A larger window does not improve throughput.
const MAX_UNCONFIRMED: usize = 1000;

/// The exchange, routing key and headers to publish with.
pub struct Target<'a> {
    pub channel: &'a Channel,
    pub exchange: &'a str,
    pub key: &'a str,
    pub headers: FieldTable,
}

impl<'a> Target<'a> {
    pub fn plain(channel: &'a Channel, exchange: &'a str) -> Self {
        Self {
            channel,
            exchange,
            key: "",
            headers: FieldTable::default(),
        }
    }

    /// Publishes one message and returns a future for its publisher confirm.
    pub async fn send(&self, row_id: &str, body: &[u8]) -> PublisherConfirm {
        let options = BasicPublishOptions::default();
        // Set the same properties as the relay, because each one costs the broker time.
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_content_type("application/json".into())
            .with_headers(self.headers.clone())
            .with_message_id(row_id.into())
            .with_type("created".into())
            .with_app_id("bench0123456789ab.pots".into())
            .with_timestamp(1_700_000_000);
        let (exchange, key) = (self.exchange.into(), self.key.into());
        let publish = self
            .channel
            .basic_publish(exchange, key, options, body, properties);
        publish.await.unwrap()
    }

    /// Publishes `count` messages, pipelined, and returns the time until the last confirm.
    pub async fn publish(&self, count: usize) -> Duration {
        let body = body();
        let start = Instant::now();
        stream::iter(0..count)
            .map(|_| async {
                let row_id = Uuid::now_v7().to_string();
                self.send(&row_id, &body).await.await.unwrap()
            })
            .buffer_unordered(MAX_UNCONFIRMED)
            .for_each(async |confirm| assert!(confirm.is_ack()))
            .await;
        start.elapsed()
    }
}

/// Publishes one message and waits for its confirm.
pub async fn publish_one(channel: &Channel, exchange: &str, row_id: &str) {
    let confirm = Target::plain(channel, exchange).send(row_id, &body()).await;
    assert!(confirm.await.unwrap().is_ack());
}

fn body() -> Vec<u8> {
    serde_json::to_vec(&state()).expect("state is serializable")
}

/// Publishes `count` messages to a temporary exchange and returns the elapsed time.
pub async fn publish(fixture: &Fixture, count: usize, is_consumed: bool) -> Duration {
    let exchange = unique("raw");
    fixture.declare_queue(&exchange).await;
    let reader = if is_consumed {
        Some(fixture.consumer(&exchange).await)
    } else {
        None
    };
    let elapsed = Target::plain(&fixture.channel, &exchange)
        .publish(count)
        .await;
    if let Some(reader) = reader {
        reader.wait_for(count).await;
    }
    fixture.delete(&exchange).await;
    elapsed
}

/// Reads all unpublished rows with one cursor, marks them published, and returns the elapsed time.
pub async fn mark(db: &BenchDb) -> Duration {
    let lanes: Vec<i32> = (0..128).collect();
    let filter = doc! { "published": false, "lane": { "$in": lanes } };
    let start = Instant::now();
    let cursor = db.rows().find(filter).batch_size(200).await.unwrap();
    let rows = cursor.with_type::<RawDocumentBuf>();
    mark_all(db, rows.map(|row| row_id(&row.unwrap()))).await;
    start.elapsed()
}

/// A naive relay: fetches 100 rows, then publishes, confirms and updates them one at a time.
pub async fn naive_relay(fixture: &Fixture, db: &BenchDb) -> Duration {
    let rows = db.rows();
    let lanes: Vec<i32> = (0..128).collect();
    let filter = doc! { "published": false, "lane": { "$in": lanes } };
    let start = Instant::now();
    loop {
        let cursor = rows.find(filter.clone()).limit(100).await.unwrap();
        let batch: Vec<Document> = cursor.try_collect().await.unwrap();
        if batch.is_empty() {
            return start.elapsed();
        }
        for row in batch {
            let body = row.get_document("event").unwrap().get_document("state");
            let body = serde_json::to_vec(body.unwrap()).unwrap();
            let id = row.get("_id").unwrap();
            let confirm = Target::plain(&fixture.channel, &db.exchange)
                .send(&id.to_string(), &body)
                .await;
            assert!(confirm.await.unwrap().is_ack());
            let done = doc! { "published": true, "publishedAt": bson::DateTime::now() };
            let update = rows.update_one(doc! { "_id": id }, doc! { "$set": done });
            assert_eq!(update.await.unwrap().modified_count, 1);
        }
    }
}

/// Inserts `count` rows at full speed while reading them from a change stream. Returns the time
/// from the first insert to the last event, or to the last update if `is_marked`.
pub async fn watch(db: &BenchDb, count: usize, is_marked: bool) -> Duration {
    let inserts = [doc! { "$match": { "operationType": "insert" } }];
    let stream = db.rows().watch().pipeline(inserts).await.unwrap();
    let events = stream.with_type::<RawDocumentBuf>();
    let ids = events.map(|event| row_id(event.unwrap().get_document("fullDocument").unwrap()));
    let ids = ids.take(count);
    let start = Instant::now();
    let reader = async {
        if is_marked {
            mark_all(db, ids).await
        } else {
            ids.for_each(async |_| {}).await
        }
        start.elapsed()
    };
    tokio::join!(insert(db, count), reader).1
}

fn row_id(row: &RawDocument) -> RawBson {
    RawBson::from(row.get("_id").unwrap().unwrap())
}

/// Marks rows published in batches of 1000, reading the next batch while an update is in flight.
async fn mark_all(db: &BenchDb, ids: impl Stream<Item = RawBson>) {
    let updates = ids.chunks(1000).map(async |ids| {
        let mut list = RawArrayBuf::new();
        ids.into_iter().for_each(|row_id| list.push(row_id));
        let filter = rawdoc! { "_id": { "$in": list }, "published": false };
        let filter = Document::try_from(filter).unwrap();
        let update =
            doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
        let result = db.rows().update_many(filter, update).await.unwrap();
        assert!(result.modified_count > 0);
    });
    updates.buffer_unordered(2).for_each(async |()| {}).await;
}

/// Inserts `count` rows at full speed, in batches of 1000.
pub async fn insert(db: &BenchDb, count: usize) {
    let rows = db.rows();
    for first in (0..count).step_by(1000) {
        let chunk = (first..count.min(first + 1000)).map(|_| row());
        rows.insert_many(chunk).await.unwrap();
    }
}
