//! Baselines that use the MongoDB driver and the AMQP client directly.

use std::time::{Duration, Instant};

use bson::{Document, RawArrayBuf, RawBson, RawDocument, RawDocumentBuf, doc, rawdoc};
use futures::{Stream, StreamExt, channel::mpsc, stream};
use lapin::{
    BasicProperties, Channel, PublisherConfirm, options::BasicPublishOptions, types::FieldTable,
};
use test_support::unique;
use uuid::Uuid;

use crate::{
    fixture::{BenchDb, Fixture, row, state},
    progress::Progress,
};

/// Maximum number of unconfirmed messages. A larger window does not improve throughput.
pub const MAX_UNCONFIRMED: usize = 1000;

/// The number of rows in one cursor batch and in one update.
pub const BATCH_SIZE: usize = 1000;

/// A fanout exchange to publish to.
pub struct Target<'a> {
    channel: &'a Channel,
    exchange: &'a str,
}

impl<'a> Target<'a> {
    pub fn new(channel: &'a Channel, exchange: &'a str) -> Self {
        Self { channel, exchange }
    }

    /// Publishes one message and returns a future for its publisher confirm.
    pub async fn send(&self, row_id: &str, body: &[u8]) -> PublisherConfirm {
        let options = BasicPublishOptions::default();
        // Set the same properties as the relay, because each one costs the broker time.
        let properties = BasicProperties::default()
            .with_delivery_mode(2)
            .with_content_type("application/json".into())
            .with_headers(FieldTable::default())
            .with_message_id(row_id.into())
            .with_type("created".into())
            .with_app_id("bench0123456789ab.pots".into())
            .with_timestamp(1_700_000_000);
        let (exchange, key) = (self.exchange.into(), "".into());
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
    let confirm = Target::new(channel, exchange).send(row_id, &body()).await;
    assert!(confirm.await.unwrap().is_ack());
}

/// Returns the body of a 1 KB message.
pub fn body() -> Vec<u8> {
    serde_json::to_vec(&state()).expect("state is serializable")
}

/// Publishes `count` messages to a temporary exchange and returns the elapsed time.
pub async fn publish(fixture: &Fixture, count: usize) -> Duration {
    let exchange = unique("raw");
    fixture.declare_queue(&exchange).await;
    let elapsed = Target::new(&fixture.channel, &exchange)
        .publish(count)
        .await;
    fixture.delete(&exchange).await;
    elapsed
}

/// The bare pump: reads the due rows with one cursor, sends `concurrency` of them at a time, and
/// marks them in batches. Returns the progress of the marking.
///
/// `send` takes a message id and a JSON body. Buffers between the three stages let them overlap.
pub async fn pump(
    db: &BenchDb,
    concurrency: usize,
    send: impl AsyncFn(String, Vec<u8>),
) -> Progress {
    let lanes: Vec<i32> = (0..128).collect();
    let now = bson::DateTime::now().timestamp_millis();
    // The filter must imply that of the partial index.
    let filter = doc! {
        "published": false, "deliveries": null, "lane": { "$in": lanes }, "pending": { "$lte": now },
    };
    let outbox = db.rows().clone_with_type::<RawDocumentBuf>();
    let cursor = outbox.find(filter).batch_size(BATCH_SIZE as u32).await;
    let (read_tx, read_rx) = mpsc::channel(2 * BATCH_SIZE);
    let (sent_tx, sent_rx) = mpsc::channel(2 * BATCH_SIZE);
    let read = cursor.unwrap().map(|row| Ok(row.unwrap())).forward(read_tx);
    let send = &send;
    let sent = read_rx.map(|row: RawDocumentBuf| async move {
        let id = Uuid::from_slice(row.get_binary("_id").unwrap().bytes).unwrap();
        let state = row.get_document("event").unwrap().get_document("state");
        send(id.to_string(), serde_json::to_vec(&state.unwrap()).unwrap()).await;
        Ok(row_id(&row))
    });
    let sent = sent.buffer_unordered(concurrency).forward(sent_tx);
    let (read, sent, progress) = tokio::join!(read, sent, mark_all(db, sent_rx));
    read.and(sent).expect("the next stage is running");
    progress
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
            mark_all(db, ids).await;
        } else {
            ids.for_each(async |_| {}).await;
        }
        start.elapsed()
    };
    tokio::join!(insert(db, count), reader).1
}

fn row_id(row: &RawDocument) -> RawBson {
    RawBson::from(row.get("_id").unwrap().unwrap())
}

/// Marks rows published in batches, with two updates in flight.
async fn mark_all(db: &BenchDb, ids: impl Stream<Item = RawBson>) -> Progress {
    let progress = Progress::default();
    let updates = ids.chunks(BATCH_SIZE).map(async |ids| {
        let mut list = RawArrayBuf::new();
        ids.into_iter().for_each(|row_id| list.push(row_id));
        let filter = rawdoc! { "_id": { "$in": list }, "published": false };
        let filter = Document::try_from(filter).unwrap();
        let update =
            doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
        let result = db.rows().update_many(filter, update).await.unwrap();
        progress.add(result.modified_count as usize);
    });
    updates.buffer_unordered(2).for_each(async |()| {}).await;
    progress
}

/// Inserts `count` rows at full speed, in batches of 1000.
pub async fn insert(db: &BenchDb, count: usize) {
    let rows = db.rows();
    for first in (0..count).step_by(1000) {
        let chunk = (first..count.min(first + 1000)).map(|_| row());
        rows.insert_many(chunk).await.unwrap();
    }
}
