//! Every kind of sink against a real or faulty destination, and the conformance suite.

mod amqp;
#[cfg(feature = "aws")]
pub mod aws;
mod conformance;
mod custom;
mod defaults;
mod file;
mod harness;
mod http;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;
mod stdout;

use std::ops::Range;

use bson::{Bson, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually, features::seeded::keyed, now_millis,
    state::FailedDelivery, with,
};
use toa_outbox::{Event, RetryPolicy, SinkOptions};

use crate::common::{LogCapture, Service};

fn retry_forever() -> SinkOptions {
    SinkOptions::new().retry(RetryPolicy::forever())
}

/// Commits one event per number, which is its key and the `n` of its payload.
async fn emit(outbox: &Service, numbers: Range<usize>) {
    for n in numbers {
        let event = Event::named(EVENT, doc! { "n": n as i64 }).key(n.to_string());
        outbox.commit(vec![event]).await.unwrap();
    }
}

/// Returns the row of an event with the number `n`, and `padding` bytes of text.
fn numbered(name: &str, key: impl Into<Bson>, n: usize, padding: usize) -> Document {
    let payload = doc! { "n": n as i32, "text": "x".repeat(padding) };
    keyed(event(name, payload), key)
}

/// Inserts one two-minute-old row per size, with that many bytes of text. They are numbered from 0.
async fn seed(fixture: &Fixture, sizes: impl IntoIterator<Item = usize>) {
    fixture.create_table().await;
    let start = now_millis() - 120_000;
    let rows = sizes.into_iter().enumerate().map(|(n, size)| {
        let fields = doc! { "lane": n as i32 % 128, "pending": start + n as i64 };
        with(numbered(EVENT, n.to_string(), n, size), fields)
    });
    fixture.insert_all(rows.collect()).await;
}

/// Returns the number of a message in JSON: the id of its entity, or the key of its event.
fn number(message: &Value) -> usize {
    let entity = message["entity"].to_string();
    entity.trim_matches('"').parse().unwrap()
}

/// Returns the number and the attempts of each dead letter, sorted. All must be those of `sink`.
async fn dead_letters(fixture: &Fixture, sink: &str) -> Vec<(usize, i64)> {
    let summarize = |dead: &FailedDelivery| {
        assert!(dead.route.starts_with(&format!("{sink}/")), "{dead:?}");
        let number = match dead.event.get_document("state") {
            Ok(state) => state.get_i64("_id").unwrap() as usize,
            Err(_) => dead.event.get_str("key").unwrap().parse().unwrap(),
        };
        (number, dead.attempts)
    };
    let mut dead = Vec::from_iter(fixture.dead().await.iter().map(summarize));
    dead.sort_unstable();
    dead
}

/// Counts the log lines with both `scope`, which identifies the test, and `text`.
fn count_logs(log: &LogCapture, scope: &str, text: &str) -> usize {
    let lines = log.crate_lines(scope);
    lines.iter().filter(|line| line.contains(text)).count()
}

/// Waits for such a line, and returns the first.
async fn wait_log(log: &LogCapture, scope: &str, text: &str) -> String {
    eventually(TIMEOUT, &format!("{scope} logs {text:?}"), async || {
        let mut lines = log.crate_lines(scope).into_iter();
        lines.find(|line| line.contains(text))
    })
    .await
}
