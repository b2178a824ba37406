//! Commit-ordered sinks under owner crashes, row expiry, sink failures and lost oplog history.

mod backfill;
mod history;
mod modes;
mod order;
mod outage;
mod poison;
mod scheduled;
mod unblock;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use test_support::{
    eventually, id,
    state::{self, Cursor, FailedDelivery},
};
use toa_outbox::{BatchError, Label, Message, Outbox, Outcome, Sink, SinkOptions};
use tokio::sync::watch;

use crate::library::fixture::{Fixture, TIMEOUT, is_soak};

const SINK: &str = "warehouse";

/// Returns the timeout for waits that involve many rows.
fn long_timeout() -> Duration {
    if is_soak() { TIMEOUT * 20 } else { TIMEOUT * 2 }
}

/// Records every delivered message. Clones share the records; the number identifies the instance.
#[derive(Clone, Default)]
struct RecordingSink(Arc<Inner>, usize);

#[derive(Default)]
struct Inner {
    records: watch::Sender<Vec<Record>>,
    is_down: AtomicBool,
    failing: Mutex<BTreeSet<String>>,
    /// The row id and attempt number of each failed single-message batch.
    single_failures: Mutex<Vec<(String, u32)>>,
    rejected: Mutex<BTreeSet<String>>,
    calls: AtomicUsize,
    /// The number of the instance that called the sink most recently.
    last_caller: AtomicUsize,
    /// The number of concurrent `send` calls.
    in_flight: AtomicUsize,
    max_in_flight: AtomicUsize,
}

#[derive(Clone, Debug)]
struct Record {
    row: String,
    position: Option<String>,
    body: Vec<u8>,
    is_replay: bool,
}

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let inner = &self.0;
        inner.calls.fetch_add(1, Relaxed);
        inner.last_caller.store(self.1, Relaxed);
        let guard = InFlightGuard::new(inner);
        tokio::task::yield_now().await;
        drop(guard);
        let contains_any = |rows: &Mutex<BTreeSet<String>>| {
            let rows = rows.lock().unwrap();
            batch.iter().any(|message| rows.contains(message.row_id()))
        };
        if inner.is_down.load(Relaxed) || contains_any(&inner.failing) {
            if let [message] = batch {
                let attempt = (message.row_id().to_owned(), message.attempt());
                inner.single_failures.lock().unwrap().push(attempt);
            }
            return Err(BatchError::failed("injected failure"));
        }
        let rejected = inner.rejected.lock().unwrap();
        let respond = |message: &Message| {
            if rejected.contains(message.row_id()) {
                return Outcome::Reject("injected rejection".into());
            }
            let record = Record::from_message(message);
            inner.records.send_modify(|records| records.push(record));
            Outcome::Delivered
        };
        Ok(batch.iter().map(respond).collect())
    }
}

/// Counts a `send` call as in flight until it returns or is cancelled.
struct InFlightGuard<'a>(&'a Inner);

impl<'a> InFlightGuard<'a> {
    fn new(inner: &'a Inner) -> Self {
        let in_flight = inner.in_flight.fetch_add(1, Relaxed) + 1;
        inner.max_in_flight.fetch_max(in_flight, Relaxed);
        Self(inner)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

impl Record {
    fn from_message(message: &Message) -> Self {
        Self {
            row: message.row_id().to_owned(),
            position: message.position().map(ToOwned::to_owned),
            body: message.body().to_owned(),
            is_replay: message.is_replay(),
        }
    }
}

impl RecordingSink {
    fn rows(&self) -> Vec<String> {
        let records = self.0.records.borrow();
        records.iter().map(|record| record.row.clone()).collect()
    }

    fn distinct(&self) -> BTreeSet<String> {
        self.rows().into_iter().collect()
    }

    async fn wait_for(&self, rows: usize) {
        let mut records = self.0.records.subscribe();
        let wait = records.wait_for(|records| {
            let distinct: BTreeSet<&str> = records.iter().map(|record| &*record.row).collect();
            distinct.len() >= rows
        });
        let result = tokio::time::timeout(long_timeout(), wait).await;
        assert!(result.is_ok(), "{} of {rows} rows", self.distinct().len());
    }
}

/// Returns a fixture with no broker and only the label `sync`.
async fn fixture() -> Fixture {
    let mut fixture = Fixture::shared().await;
    fixture.settings.amqp.clear();
    fixture.component = fixture.bare_component().labels([Label::sync()]);
    fixture
}

async fn open(fixture: &Fixture, sink: &RecordingSink, options: SinkOptions) -> Outbox {
    try_open(fixture, sink, options).await.unwrap()
}

async fn try_open(
    fixture: &Fixture,
    sink: &RecordingSink,
    options: SinkOptions,
) -> toa_outbox::Result<Outbox> {
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    builder
        .sink_with(SINK, ["*"], sink.clone(), options)
        .open()
        .await
}

async fn write_rows(outbox: &Outbox, count: usize) {
    for _ in 0..count {
        outbox
            .create(doc! { "material": "clay" }, Document::new())
            .await
            .unwrap();
    }
}

/// Loads the stored cursor of the ordered sink.
async fn cursor(fixture: &Fixture) -> Option<Cursor> {
    state::cursor(&fixture.rows(), SINK).await
}

/// Waits for the stream phase. Rows committed earlier may be delivered from the backlog, without a
/// position or resume token.
async fn wait_for_stream(fixture: &Fixture) {
    eventually(TIMEOUT, "the sink follows the change stream", async || {
        cursor(fixture)
            .await
            .is_some_and(|cursor| cursor.is_streaming)
    })
    .await;
}

async fn dead_letters(fixture: &Fixture) -> Vec<FailedDelivery> {
    state::dead(&fixture.rows()).await
}

fn dead_row_id(dead: &FailedDelivery) -> String {
    id(&doc! { "_id": &dead.row })
}
