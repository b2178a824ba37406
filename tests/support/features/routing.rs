//! Helpers for the tests in `routing`.

use bson::{Bson, Document, doc};
use lapin::{ExchangeKind, message::BasicGetMessage};

use crate::{BrokerAdmin, TIMEOUT, event, eventually, with};

/// The ordering modes. A test that covers them all has a sink of each name.
pub const ORDERS: [&str; 4] = ["none", "key", "commit", "audit"];

/// Returns the row of a named event with this id and key, but without a sequence number.
pub fn keyed(id: &str, name: &str, key: &str, payload: impl Into<Bson>) -> Document {
    let mut row = with(event(name, payload), doc! { "_id": id });
    row.get_document_mut("event").unwrap().insert("key", key);
    row
}

/// Numbers a row as a MongoDB writer does. A SQL store does that itself.
pub fn numbered(row: Document, key: &str, lane: usize, seq: usize) -> Document {
    with(
        row,
        doc! { "key": key, "lane": lane as i32, "seq": seq as i64 },
    )
}

/// Binds a new queue to the topic exchange for each of `keys`, and returns their names.
pub async fn bind_topic(admin: &BrokerAdmin, exchange: &str, keys: &[&str]) -> Vec<String> {
    let mut queues = Vec::new();
    for key in keys {
        queues.push(admin.bind_queue(exchange, ExchangeKind::Topic, key).await);
    }
    queues
}

/// Waits until `queue` holds at least `count` messages, then removes and returns all of them.
pub async fn drain(admin: &BrokerAdmin, queue: &str, count: usize) -> Vec<BasicGetMessage> {
    eventually(TIMEOUT, "the messages reach the queue", async || {
        admin.depth(queue).await as usize >= count
    })
    .await;
    let mut messages = Vec::new();
    while let Some(message) = admin.get(queue).await {
        messages.push(message);
    }
    messages
}
