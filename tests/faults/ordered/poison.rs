//! A row that is to blame, and one that is not.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::Ordering::Relaxed},
    time::Duration,
};

use bson::doc;
use toa_outbox::{BoxError, Label, Message, Outbox, Policy, Sink, SinkOptions, Verdict};

use super::{Log, SINK, cursor, dead, dead_row, open, patience, rig, wait_for_stream, write};
use crate::{
    rig::{PATIENCE, Rig, soak},
    support::{Commits, eventually, state},
};

/// A good many rows with one that `bad` says, and an outage in the middle: just that row is dead.
async fn poison(bad: impl Fn(&Log) -> &Mutex<BTreeSet<String>>) -> (Rig, Log, Outbox, String) {
    let rig = rig().await;
    let count: i64 = if soak() { 10_000 } else { 2_000 };
    let log = Log::default();
    // In the stream.
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    let commits = Commits::of(&rig.rows()).await;
    let poisoned = uuid::Uuid::now_v7();
    bad(&log).lock().unwrap().insert(poisoned.to_string());
    rig.seed(count, |row, index| {
        if index == count / 3 {
            row.insert("_id", bson::Uuid::from_bytes(*poisoned.as_bytes()));
        }
    })
    .await;
    log.has(count as usize - 1).await;
    log.0.is_down.store(true, Relaxed);
    log.0.lone.lock().unwrap().clear();
    rig.seed(count, |_, _| {}).await;
    // The first row fails alone until it would be given up, and the next one fails, too.
    eventually(patience(), "the outage is felt", async || {
        let lone = log.0.lone.lock().unwrap();
        lone.iter()
            .map(|(row, _)| row)
            .collect::<BTreeSet<_>>()
            .len()
            > 1
    })
    .await;
    log.0.is_down.store(false, Relaxed);
    log.has(2 * count as usize - 1).await;
    rig.settled().await;
    let mut order = commits.all(2 * count as usize, patience()).await;
    order.retain(|row| *row != poisoned.to_string());
    assert_eq!(log.rows(), order, "each once, and in order");
    let dead = dead(&rig).await;
    let rows: Vec<String> = dead.iter().map(dead_row).collect();
    assert_eq!(rows, [poisoned.to_string()]);
    assert!(dead[0].event.contains_key("state"));
    (rig, log, pots, poisoned.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_is_rejected_is_parked_and_an_outage_parks_nothing() {
    let (rig, _, pots, _) = poison(|log| &log.0.rejected).await;
    assert_eq!(dead(&rig).await[0].attempts, 1);
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_fails_is_parked_once_its_neighbour_passes_and_is_replayed() {
    let (rig, log, pots, row) = poison(|log| &log.0.failing).await;
    let letter = dead(&rig).await.remove(0);
    assert_eq!(letter.attempts, 5);
    // As an operator asks for it.
    log.0.failing.lock().unwrap().clear();
    state::replay(&rig.rows(), &letter.row, &letter.route).await;
    eventually(PATIENCE, "it is replayed", async || {
        let taken = log.0.taken.borrow();
        taken
            .last()
            .is_some_and(|last| last.row == row && last.is_replay && last.position.is_none())
    })
    .await;
    eventually(PATIENCE, "it is forgotten", async || {
        state::failed(&rig.rows()).await.is_empty()
    })
    .await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn how_often_a_row_has_failed_is_known_to_whoever_is_the_owner() {
    let rig = rig().await;
    let log = Log::default();
    let poisoned = uuid::Uuid::now_v7();
    log.0.failing.lock().unwrap().insert(poisoned.to_string());
    rig.seed(40, |row, index| {
        if index == 20 {
            row.insert("_id", bson::Uuid::from_bytes(*poisoned.as_bytes()));
        }
    })
    .await;
    for times in 1..5_i64 {
        let pots = open(&rig, &log, SinkOptions::ordered()).await;
        eventually(patience(), "it fails once more", async || {
            let cursor = cursor(&rig).await;
            cursor.is_some_and(|cursor| cursor.failures >= times)
        })
        .await;
        pots.shutdown().await;
    }
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    log.has(39).await;
    rig.settled().await;
    let dead = dead(&rig).await;
    assert_eq!((dead.len(), dead_row(&dead[0])), (1, poisoned.to_string()));
    // One more if the fourth owner left right after the fifth attempt.
    assert!((5..=6).contains(&dead[0].attempts), "{}", dead[0].attempts);
    let attempts: Vec<u32> = log.0.lone.lock().unwrap().iter().map(|one| one.1).collect();
    let each = (1..=dead[0].attempts).map(|times| times as u32);
    assert_eq!(attempts, each.collect::<Vec<_>>(), "none anew");
    // The cursor is saved after the rows are marked.
    eventually(PATIENCE, "the failure count is cleared", async || {
        cursor(&rig).await.unwrap().failures == 0
    })
    .await;
    pots.shutdown().await;
}

/// Whether a row is to blame is asked after its first failure, and it is tried again only after an hour.
fn hasty() -> SinkOptions {
    let policy = Policy::schedule([Duration::from_secs(3600)]).attempts(1);
    SinkOptions::ordered().policy(policy)
}

/// Inserts a row that the sink never takes.
async fn seed_failing(rig: &Rig, log: &Log) -> String {
    let id = uuid::Uuid::now_v7();
    log.0.failing.lock().unwrap().insert(id.to_string());
    rig.seed(1, |row, _| {
        row.insert("_id", bson::Uuid::from_bytes(*id.as_bytes()));
    })
    .await;
    id.to_string()
}

/// Waits until the first row has failed, and no other has shown yet whether it is to blame.
async fn fails_alone(rig: &Rig) {
    eventually(PATIENCE, "a row fails alone", async || {
        let cursor = cursor(rig).await;
        cursor.is_some_and(|cursor| cursor.failures > 0)
    })
    .await;
}

/// Writes a row that the sink takes, which shows that the failing one is to blame.
async fn is_parked_for_the_next(rig: &Rig, log: &Log, pots: &Outbox, failing: String) {
    write(pots, 1).await;
    log.has(1).await;
    rig.settled().await;
    let dead = dead(rig).await;
    assert_eq!((dead.len(), dead_row(&dead[0])), (1, failing));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_fails_is_parked_however_many_follow_that_have_nothing_for_the_sink() {
    let mut rig = rig().await;
    rig.component = rig.bare().labels([Label::created()]);
    let log = Log::default();
    let pots = open(&rig, &log, hasty()).await;
    let failing = seed_failing(&rig, &log).await;
    // More than the sink's owner reads ahead.
    rig.seed(500, |row, _| {
        let event = row.get_document_mut("event").unwrap();
        event.insert("origin", doc! { "material": "clay" });
    })
    .await;
    is_parked_for_the_next(&rig, &log, &pots, failing).await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_row_of_a_backlog_is_parked_once_the_next_commit_passes() {
    let rig = rig().await;
    let log = Log::default();
    let failing = seed_failing(&rig, &log).await;
    let pots = open(&rig, &log, hasty()).await;
    fails_alone(&rig).await;
    is_parked_for_the_next(&rig, &log, &pots, failing).await;
    pots.shutdown().await;
}

/// The next row is taken because the outage is over, and not because the first was to blame.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_failed_in_an_outage_is_not_parked_for_the_next_one_after_it() {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, hasty()).await;
    log.0.is_down.store(true, Relaxed);
    write(&pots, 1).await;
    fails_alone(&rig).await;
    log.0.is_down.store(false, Relaxed);
    write(&pots, 1).await;
    rig.settled().await;
    assert!(dead(&rig).await.is_empty());
    assert_eq!(log.rows().len(), 2);
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_ends_behind_a_row_that_fails_begins_anew() {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, hasty()).await;
    seed_failing(&rig, &log).await;
    fails_alone(&rig).await;
    rig.rows().drop().await.unwrap();
    rig.database
        .create_collection(rig.rows().name())
        .await
        .unwrap();
    write(&pots, 1).await;
    log.has(1).await;
    rig.settled().await;
    pots.shutdown().await;
}

/// Fails the first two rows that come alone, each once. Of several it takes the first if that has failed before, and none otherwise.
#[derive(Clone, Default)]
struct Moody(Arc<Mutex<Vec<String>>>);

impl Sink for Moody {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        let mut failed = self.0.lock().unwrap();
        let first = batch[0].row().to_owned();
        let has_failed = failed.contains(&first);
        if batch.len() == 1 && !has_failed && failed.len() < 2 {
            failed.push(first);
            return Err("indigestible".into());
        }
        if batch.len() > 1 && !has_failed {
            return Err("too much".into());
        }
        let busy = Verdict::Busy {
            reason: "one at a time".into(),
            after: None,
        };
        let mut verdicts = vec![busy; batch.len()];
        verdicts[0] = Verdict::Accepted;
        Ok(verdicts)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_is_not_blamed_for_the_failures_of_the_one_before_it() {
    let rig = rig().await;
    let policy = Policy::schedule([Duration::from_secs(1)]);
    let options = SinkOptions::ordered().policy(policy);
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink_with(SINK, ["*"], Moody::default(), options);
    let pots = builder.open().await.unwrap();
    write(&pots, 1).await;
    fails_alone(&rig).await;
    write(&pots, 3).await;
    rig.settled().await;
    assert!(dead(&rig).await.is_empty());
    pots.shutdown().await;
}

/// Takes a label at a time, and of one row fails the first.
#[derive(Clone, Default)]
struct Narrow(Arc<Mutex<Vec<(String, String)>>>, String);

impl Sink for Narrow {
    async fn deliver(&self, batch: &[Message]) -> Result<Vec<Verdict>, BoxError> {
        let [message] = batch else {
            return Err("more than one".into());
        };
        if message.row() == self.1 && message.label() == "created" {
            return Err("indigestible".into());
        }
        let taken = (message.row().to_owned(), message.label().to_owned());
        self.0.lock().unwrap().push(taken);
        Ok(vec![Verdict::Accepted])
    }

    fn at_once(&self, _: &[Message]) -> usize {
        1
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_that_does_not_go_at_once_goes_in_parts_and_only_what_failed_of_it_is_parked() {
    let mut rig = rig().await;
    let labels = Label::system().into_iter().chain([Label::sync()]);
    rig.component = rig.bare().labels(labels);
    let ids: Vec<_> = (0..6).map(|_| uuid::Uuid::now_v7()).collect();
    rig.seed(6, |row, index| {
        let id = *ids[index as usize].as_bytes();
        row.insert("_id", bson::Uuid::from_bytes(id));
    })
    .await;
    let narrow = Narrow(Arc::default(), ids[2].to_string());
    let options = SinkOptions::ordered().policy(Policy::backoff().attempts(1));
    let builder = Outbox::builder(&rig.database, rig.component.clone(), rig.settings.clone());
    let builder = builder.sink_with(SINK, ["*"], narrow.clone(), options);
    let pots = builder.open().await.unwrap();
    rig.settled().await;
    pots.shutdown().await;
    let both = |row: usize| [(row, "created"), (row, "sync")];
    let mut expected = [both(0), both(1)].concat();
    // The neighbour shows who is to blame, and waits for the rest of it.
    expected.extend([(3, "created"), (2, "sync"), (3, "sync")]);
    expected.extend([both(4), both(5)].concat());
    let expected = expected.into_iter();
    let expected = expected.map(|(row, label)| (ids[row].to_string(), label.to_owned()));
    assert_eq!(*narrow.0.lock().unwrap(), expected.collect::<Vec<_>>());
    let dead = dead(&rig).await;
    assert_eq!((dead.len(), dead_row(&dead[0])), (1, ids[2].to_string()));
}
