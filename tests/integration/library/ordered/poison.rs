//! Ordered sinks dead-letter poison rows, but not rows that fail because of an outage.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bson::doc;
use test_support::{CommitLog, eventually, state};
use toa_outbox::{
    BatchError, Label, Limits, Message, Outbox, Outcome, RetryPolicy, Sink, SinkOptions,
};

use super::{
    RecordingSink, SINK, cursor, dead_letters, dead_row_id, fixture, long_timeout, open,
    wait_for_stream, write_rows,
};
use crate::library::fixture::{Fixture, TIMEOUT, is_soak};

/// Delivers many rows with one poison row, then more rows through an outage. Asserts that only the
/// poison row is dead-lettered. `poison_set` selects how the sink fails it.
async fn run_with_poison(
    poison_set: impl Fn(&RecordingSink) -> &Mutex<BTreeSet<String>>,
) -> (Fixture, RecordingSink, Outbox, String) {
    let fixture = fixture().await;
    let count: i64 = if is_soak() { 10_000 } else { 2_000 };
    let sink = RecordingSink::default();
    // Start the sink first, so that all rows come from the change stream.
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    wait_for_stream(&fixture).await;
    let commits = CommitLog::start(&fixture.rows()).await;
    let poison_id = uuid::Uuid::now_v7();
    poison_set(&sink)
        .lock()
        .unwrap()
        .insert(poison_id.to_string());
    fixture
        .seed(count, |row, index| {
            if index == count / 3 {
                row.insert("_id", bson::Uuid::from_bytes(*poison_id.as_bytes()));
            }
        })
        .await;
    sink.wait_for(count as usize - 1).await;
    sink.0.is_down.store(true, Relaxed);
    sink.0.single_failures.lock().unwrap().clear();
    fixture.seed(count, |_, _| {}).await;
    // The head row exhausts its attempts, then the next row is probed and fails too.
    eventually(
        long_timeout(),
        "two different rows have failed",
        async || {
            let failures = sink.0.single_failures.lock().unwrap();
            failures
                .iter()
                .map(|(row, _)| row)
                .collect::<BTreeSet<_>>()
                .len()
                > 1
        },
    )
    .await;
    sink.0.is_down.store(false, Relaxed);
    sink.wait_for(2 * count as usize - 1).await;
    fixture.drained().await;
    let mut order = commits.collect(2 * count as usize, long_timeout()).await;
    order.retain(|row| *row != poison_id.to_string());
    assert_eq!(
        sink.rows(),
        order,
        "expected each row once, in commit order"
    );
    let dead = dead_letters(&fixture).await;
    let rows: Vec<String> = dead.iter().map(dead_row_id).collect();
    assert_eq!(rows, [poison_id.to_string()]);
    assert!(dead[0].event.contains_key("state"));
    (fixture, sink, outbox, poison_id.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_dead_letters_but_outage_does_not() {
    let (fixture, _, outbox, _) = run_with_poison(|sink| &sink.0.rejected).await;
    assert_eq!(dead_letters(&fixture).await[0].attempts, 1);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_row_is_dead_lettered_and_replayable() {
    let (fixture, sink, outbox, row) = run_with_poison(|sink| &sink.0.failing).await;
    let dead_letter = dead_letters(&fixture).await.remove(0);
    // Five attempts, and one each before and after the next row.
    assert_eq!(dead_letter.attempts, 7);
    // Fix the sink and replay the dead letter.
    sink.0.failing.lock().unwrap().clear();
    state::replay(&fixture.rows(), &dead_letter.row, &dead_letter.route).await;
    eventually(TIMEOUT, "the row is replayed", async || {
        let records = sink.0.records.borrow();
        records
            .last()
            .is_some_and(|last| last.row == row && last.is_replay && last.position.is_none())
    })
    .await;
    eventually(TIMEOUT, "the dead letter is removed", async || {
        state::failed(&fixture.rows()).await.is_empty()
    })
    .await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_count_survives_owner_change() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let poison_id = uuid::Uuid::now_v7();
    sink.0.failing.lock().unwrap().insert(poison_id.to_string());
    fixture
        .seed(40, |row, index| {
            if index == 20 {
                row.insert("_id", bson::Uuid::from_bytes(*poison_id.as_bytes()));
            }
        })
        .await;
    for attempt in 1..5_i64 {
        let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
        eventually(long_timeout(), "another failure is recorded", async || {
            let cursor = cursor(&fixture).await;
            cursor.is_some_and(|cursor| cursor.failures >= attempt)
        })
        .await;
        outbox.shutdown().await;
    }
    let outbox = open(&fixture, &sink, SinkOptions::commit_order()).await;
    sink.wait_for(39).await;
    fixture.drained().await;
    let dead = dead_letters(&fixture).await;
    assert_eq!(
        (dead.len(), dead_row_id(&dead[0])),
        (1, poison_id.to_string())
    );
    assert_eq!(dead[0].attempts, 7);
    let attempts: Vec<u32> = sink
        .0
        .single_failures
        .lock()
        .unwrap()
        .iter()
        .map(|failure| failure.1)
        .collect();
    let expected = (1..=dead[0].attempts).map(|attempt| attempt as u32);
    assert_eq!(
        attempts,
        expected.collect::<Vec<_>>(),
        "attempt numbers must not restart"
    );
    // The cursor is saved after the rows are marked.
    eventually(TIMEOUT, "the failure count is cleared", async || {
        cursor(&fixture).await.unwrap().failures == 0
    })
    .await;
    outbox.shutdown().await;
}

/// Starts testing the next row after the first failure, without waiting for the schedule.
fn single_attempt() -> SinkOptions {
    let policy = RetryPolicy::schedule([Duration::from_secs(3600)]).max_attempts(1);
    SinkOptions::commit_order().retry(policy)
}

/// Inserts a row that always fails, and returns its id.
async fn seed_failing(fixture: &Fixture, sink: &RecordingSink) -> String {
    let id = uuid::Uuid::now_v7();
    sink.0.failing.lock().unwrap().insert(id.to_string());
    fixture
        .seed(1, |row, _| {
            row.insert("_id", bson::Uuid::from_bytes(*id.as_bytes()));
        })
        .await;
    id.to_string()
}

/// Waits until the cursor records a failure of the head row.
async fn wait_for_failure(fixture: &Fixture) {
    eventually(TIMEOUT, "the head row has failed", async || {
        let cursor = cursor(fixture).await;
        cursor.is_some_and(|cursor| cursor.failures > 0)
    })
    .await;
}

/// Writes a healthy row, whose delivery identifies `failing` as poison, and expects a dead letter.
async fn assert_dead_lettered(
    fixture: &Fixture,
    sink: &RecordingSink,
    outbox: &Outbox,
    failing: String,
) {
    write_rows(outbox, 1).await;
    sink.wait_for(1).await;
    fixture.drained().await;
    let dead = dead_letters(fixture).await;
    assert_eq!((dead.len(), dead_row_id(&dead[0])), (1, failing));
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_detection_skips_unrouted_rows() {
    let mut fixture = fixture().await;
    fixture.component = fixture.bare_component().labels([Label::created()]);
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, single_attempt()).await;
    let failing = seed_failing(&fixture, &sink).await;
    // Rows that match no label, more than the owner's read-ahead buffer holds.
    fixture
        .seed(500, |row, _| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("origin", doc! { "material": "clay" });
        })
        .await;
    assert_dead_lettered(&fixture, &sink, &outbox, failing).await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn last_backlog_row_dead_letters_after_next_commit() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let failing = seed_failing(&fixture, &sink).await;
    let outbox = open(&fixture, &sink, single_attempt()).await;
    wait_for_failure(&fixture).await;
    assert_dead_lettered(&fixture, &sink, &outbox, failing).await;
    outbox.shutdown().await;
}

/// The next row succeeds because the outage ended, which does not make the first row poison.
#[tokio::test(flavor = "multi_thread")]
async fn row_failing_during_outage_is_not_dead_lettered() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, single_attempt()).await;
    sink.0.is_down.store(true, Relaxed);
    write_rows(&outbox, 1).await;
    wait_for_failure(&fixture).await;
    sink.0.is_down.store(false, Relaxed);
    write_rows(&outbox, 1).await;
    fixture.drained().await;
    assert!(dead_letters(&fixture).await.is_empty());
    assert_eq!(sink.rows().len(), 2);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_restarts_behind_failing_row() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, single_attempt()).await;
    seed_failing(&fixture, &sink).await;
    wait_for_failure(&fixture).await;
    fixture.rows().drop().await.unwrap();
    fixture
        .database
        .create_collection(fixture.rows().name())
        .await
        .unwrap();
    write_rows(&outbox, 1).await;
    sink.wait_for(1).await;
    fixture.drained().await;
    outbox.shutdown().await;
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
        let throttled = Outcome::Throttled {
            reason: "one at a time".into(),
            retry_after: None,
        };
        let mut outcomes = vec![throttled; batch.len()];
        outcomes[0] = Outcome::Delivered;
        Ok(outcomes)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_count_resets_between_rows() {
    let fixture = fixture().await;
    let policy = RetryPolicy::schedule([Duration::from_secs(1)]);
    let options = SinkOptions::commit_order().retry(policy);
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink_with(SINK, ["*"], FlakySink::default(), options);
    let outbox = builder.open().await.unwrap();
    write_rows(&outbox, 1).await;
    wait_for_failure(&fixture).await;
    write_rows(&outbox, 3).await;
    fixture.drained().await;
    assert!(dead_letters(&fixture).await.is_empty());
    outbox.shutdown().await;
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
        Limits {
            batch_size: 1,
            ..Limits::default()
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn split_row_dead_letters_only_failed_label() {
    let mut fixture = fixture().await;
    let labels = Label::defaults().into_iter().chain([Label::sync()]);
    fixture.component = fixture.bare_component().labels(labels);
    let ids: Vec<_> = (0..6).map(|_| uuid::Uuid::now_v7()).collect();
    fixture
        .seed(6, |row, index| {
            let id = *ids[index as usize].as_bytes();
            row.insert("_id", bson::Uuid::from_bytes(id));
        })
        .await;
    let sink = UnbatchedSink(Arc::default(), ids[2].to_string());
    let options = SinkOptions::commit_order().retry(RetryPolicy::backoff().max_attempts(1));
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink_with(SINK, ["*"], sink.clone(), options);
    let outbox = builder.open().await.unwrap();
    fixture.drained().await;
    outbox.shutdown().await;
    let both_labels = |row: usize| [(row, "created"), (row, "sync")];
    let mut expected = [both_labels(0), both_labels(1)].concat();
    // Row 3 is the probe that identifies row 2 as poison. Its second label waits for row 2.
    expected.extend([(3, "created"), (2, "sync"), (3, "sync")]);
    expected.extend([both_labels(4), both_labels(5)].concat());
    let expected = expected.into_iter();
    let expected = expected.map(|(row, label)| (ids[row].to_string(), label.to_owned()));
    assert_eq!(*sink.0.lock().unwrap(), expected.collect::<Vec<_>>());
    let dead = dead_letters(&fixture).await;
    assert_eq!((dead.len(), dead_row_id(&dead[0])), (1, ids[2].to_string()));
}
