//! Ordered sinks dead-letter poison rows, but not rows that fail because of an outage.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
};

use test_support::store_test;
use toa_outbox::{BatchError, Limits, Message, Outcome, RetryPolicy};

use super::*;

const POISON: &str = "poison";

/// Delivers many rows with [`POISON`] among them, then more rows through an outage. Asserts that
/// only the poison row is dead-lettered, after `attempts`.
async fn run_with_poison(
    sink: &RecordingSink,
    options: SinkOptions,
    attempts: i64,
) -> (Library, Service) {
    let (library, count) = (library().await, if is_soak() { 10_000 } else { 2_000 });
    // Start the sink first, so that all rows come from the stream.
    let service = open(&library, sink, options).await;
    wait_for_stream(&library).await;
    let mut rows = changes(&library, count);
    rows[count / 3].insert("_id", POISON);
    let event = rows[count / 3].get_document("event").unwrap().clone();
    let mut order = library.insert_all(rows).await;
    order.remove(count / 3);
    sink.wait_for(order.len()).await;
    sink.is_down.store(true, Relaxed);
    sink.single_failures.lock().unwrap().clear();
    order.extend(library.write(count).await);
    // The head row exhausts its attempts, then the next row is probed and fails too.
    eventually(long_timeout(), "two rows have failed", async || {
        let failures = sink.single_failures.lock().unwrap();
        failures.iter().any(|(row, _)| *row != failures[0].0)
    })
    .await;
    sink.is_down.store(false, Relaxed);
    sink.wait_for(order.len()).await;
    library.wait_published().await;
    assert!(sink.rows() == order, "expected each row once, in order");
    assert_eq!(dead_letters(&library).await, [(POISON.into(), attempts)]);
    assert_eq!(library.dead().await[0].event, event);
    (library, service)
}

#[store_test(mongodb, sql, workers = 2)]
async fn rejection_dead_letters_but_outage_does_not() {
    let sink = RecordingSink::default();
    sink.rejected.lock().unwrap().insert(POISON.into());
    let policy = RetryPolicy::schedule([Duration::from_millis(200); 4]);
    let options = SinkOptions::commit_order().retry(policy);
    let (_library, service) = run_with_poison(&sink, options, 1).await;
    service.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn poison_row_is_dead_lettered_and_replayable() {
    let sink = failing_sink();
    // Five attempts, and one each before and after the next row.
    let (library, service) = run_with_poison(&sink, SinkOptions::commit_order(), 7).await;
    sink.failing.lock().unwrap().clear();
    library.replay(POISON, &library.dead().await[0].route).await;
    eventually(TIMEOUT, "the row is replayed", async || {
        let last = sink.messages().pop().unwrap();
        last.row_id() == POISON && last.is_replay() && last.position().is_none()
    })
    .await;
    let is_removed = async || library.failed().await.is_empty();
    eventually(TIMEOUT, "the dead letter is removed", is_removed).await;
    service.shutdown().await;
}

/// Returns a sink that always fails the row [`POISON`].
fn failing_sink() -> RecordingSink {
    let sink = RecordingSink::default();
    *sink.failing.lock().unwrap() = BTreeSet::from([POISON.into()]);
    sink
}

/// Waits until the cursor records at least `count` failures of the head row.
async fn wait_for_failures(fixture: &Fixture, count: i64) {
    wait_for_cursor(fixture, "the head row fails", |it| failures(it) >= count).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn failure_count_survives_owner_change() {
    let (library, sink) = (library().await, RecordingSink::default());
    let poison = library.write(40).await.remove(20);
    sink.failing.lock().unwrap().insert(poison.clone());
    for attempt in 1..5 {
        let service = open(&library, &sink, SinkOptions::commit_order()).await;
        wait_for_failures(&library, attempt).await;
        service.shutdown().await;
    }
    let service = open(&library, &sink, SinkOptions::commit_order()).await;
    sink.wait_for(39).await;
    library.wait_published().await;
    assert_eq!(dead_letters(&library).await, [(poison, 7)]);
    let single_failures = sink.single_failures.lock().unwrap().clone();
    let attempts = Vec::from_iter(single_failures.iter().map(|failure| failure.1));
    assert_eq!(attempts, Vec::from_iter(1..=7), "attempts must not restart");
    // The cursor is saved after the rows are marked.
    wait_for_cursor(&library, "the count is cleared", |it| failures(it) == 0).await;
    service.shutdown().await;
}

/// Starts testing the next row after the first failure, without waiting for the schedule.
fn single_attempt() -> SinkOptions {
    let policy = RetryPolicy::schedule([Duration::from_secs(3600)]).max_attempts(1);
    SinkOptions::commit_order().retry(policy)
}

/// Writes a healthy row, whose delivery identifies [`POISON`], and expects a dead letter.
async fn assert_dead_lettered(library: &Library, sink: &RecordingSink, service: Service) {
    commit(&service, 1).await;
    sink.wait_for(1).await;
    library.wait_published().await;
    assert_eq!(library.wait_dead(1).await[0].row, POISON);
    service.shutdown().await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn poison_detection_skips_unrouted_rows() {
    let (mut library, sink) = (library().await, failing_sink());
    library.component = library.bare_component().labels([Label::created()]);
    let patterns = ["*.created", &format!("*.{EVENT}")];
    let builder = library.builder();
    let builder = builder.sink_with(SINK, &patterns, sink.clone(), single_attempt());
    let service = builder.open().await.unwrap();
    library.insert(named_row(POISON)).await;
    // Rows that match no pattern or no label, more than the owner's read-ahead buffer holds.
    library.emit("ignored", 500).await;
    if library.store.is_mongo() {
        let update = doc! { "event": { "origin": {}, "state": {} } };
        library.insert_with(changes(&library, 500), update).await;
    }
    assert_dead_lettered(&library, &sink, service).await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn last_backlog_row_dead_letters_after_next_commit() {
    let (library, sink) = (library().await, failing_sink());
    library.insert(named_row(POISON)).await;
    let service = open(&library, &sink, single_attempt()).await;
    wait_for_failures(&library, 1).await;
    assert_dead_lettered(&library, &sink, service).await;
}

/// The next row succeeds because the outage ended, which does not make the first row poison.
#[store_test(mongodb, sql, workers = 2)]
async fn row_failing_during_outage_is_not_dead_lettered() {
    let (library, sink) = (library().await, RecordingSink::default());
    let service = open(&library, &sink, single_attempt()).await;
    sink.is_down.store(true, Relaxed);
    commit(&service, 1).await;
    wait_for_failures(&library, 1).await;
    sink.is_down.store(false, Relaxed);
    commit(&service, 1).await;
    library.wait_published().await;
    assert!(library.dead().await.is_empty());
    assert_eq!(sink.rows().len(), 2);
    service.shutdown().await;
}

#[store_test(mongodb, workers = 2)]
async fn stream_restarts_behind_failing_row() {
    let (library, sink) = (library().await, failing_sink());
    let service = open(&library, &sink, single_attempt()).await;
    library.insert(named_row(POISON)).await;
    wait_for_failures(&library, 1).await;
    recreate_collection(&library).await;
    commit(&service, 1).await;
    sink.wait_for(1).await;
    library.wait_published().await;
    service.shutdown().await;
}

/// Fails the first two single-message batches of distinct rows. Fails a larger batch unless its
/// head has failed before, in which case it accepts the head and throttles the rest.
#[derive(Clone, Default)]
struct FlakySink(Arc<Mutex<Vec<String>>>);

impl Sink for FlakySink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let mut failed = self.0.lock().unwrap();
        let first = batch[0].row_id().to_owned();
        let has_failed = failed.contains(&first);
        if batch.len() == 1 && !has_failed && failed.len() < 2 {
            failed.push(first);
            return Err(BatchError::failed("injected failure"));
        }
        if batch.len() > 1 && !has_failed {
            return Err(BatchError::failed("batch too large"));
        }
        let throttled = Outcome::throttled("one at a time", None);
        let mut outcomes = vec![throttled; batch.len()];
        outcomes[0] = Outcome::Delivered;
        Ok(outcomes)
    }
}

#[store_test(mongodb, sql, workers = 2)]
async fn failure_count_resets_between_rows() {
    let library = library().await;
    let policy = RetryPolicy::schedule([Duration::from_secs(1)]);
    let options = SinkOptions::commit_order().retry(policy);
    let service = open(&library, &FlakySink::default(), options).await;
    commit(&service, 1).await;
    wait_for_failures(&library, 1).await;
    commit(&service, 3).await;
    library.wait_published().await;
    assert!(library.dead().await.is_empty());
    service.shutdown().await;
}

/// Accepts one message per batch, and always fails the label `created` of the given row.
#[derive(Clone, Default)]
struct UnbatchedSink(Arc<Mutex<Vec<(String, String)>>>, String);

impl Sink for UnbatchedSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let [message] = batch else {
            return Err(BatchError::failed("expected a single message"));
        };
        if message.row_id() == self.1 && message.label() == "created" {
            return Err(BatchError::failed("injected failure"));
        }
        let delivery = (message.row_id().to_owned(), message.label().to_owned());
        self.0.lock().unwrap().push(delivery);
        Ok(vec![Outcome::Delivered])
    }

    fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        limits.batch_size = 1;
        limits
    }
}

#[store_test(mongodb, workers = 2)]
async fn split_row_dead_letters_only_failed_label() {
    let mut library = library().await;
    let labels = Label::defaults().into_iter().chain([Label::sync()]);
    library.component = library.bare_component().labels(labels);
    let ids = library.insert_all(changes(&library, 6)).await;
    let sink = UnbatchedSink(Arc::default(), ids[2].clone());
    let options = SinkOptions::commit_order().retry(RetryPolicy::backoff().max_attempts(1));
    let service = open(&library, &sink, options).await;
    library.wait_published().await;
    service.shutdown().await;
    let both_labels = |row: usize| [(row, "created"), (row, "sync")];
    let mut expected = [both_labels(0), both_labels(1)].concat();
    // Row 3 is the probe that identifies row 2 as poison. Its second label waits for row 2.
    expected.extend([(3, "created"), (2, "sync"), (3, "sync")]);
    expected.extend([both_labels(4), both_labels(5)].concat());
    let expected = expected.into_iter();
    let expected = expected.map(|(row, label)| (ids[row].clone(), label.to_owned()));
    assert_eq!(*sink.0.lock().unwrap(), Vec::from_iter(expected));
    assert_eq!(library.wait_dead(1).await[0].row, ids[2]);
}
