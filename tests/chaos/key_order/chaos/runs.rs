//! Sinks with several rows of a key in flight, with hot keys, kills and refused messages.

mod brokers;
#[cfg(feature = "kafka")]
mod kafka;
mod webhook;

use std::{collections::HashSet, fs};

use bson::{DateTime, Document, doc};
use futures::{StreamExt, stream};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde_json::Value;
use test_support::{Progress, Sidecar, TIMEOUT, eventually, id, state, store_test};

use super::{SINK, assert_no_violations, seeds};
use crate::key_order::{
    oracle::{self, Repeats, Violation},
    outbox::{KeyedOutbox, key, numbered},
    writers::{EVENTS, key_name},
};

const KILLS: usize = 3;

/// Before each kill, one more of them is blocked. The last one keeps flowing.
const HOT_KEYS: usize = KILLS + 1;
const KEYS: usize = 30;

/// The batch size of files, Kafka and the webhook, and so their default limit of a run.
const BATCH_SIZE: usize = 500;

/// The padding of a row that is always rejected.
const POISON_BYTES: usize = 250_000;

/// Writes rows whose payload tells a receiver how to treat them.
struct Writer<'a> {
    outbox: &'a KeyedOutbox,
    rng: StdRng,
    counters: [i64; KEYS],
    uncommitted: Vec<Document>,
    /// The ids of the rows that are always rejected.
    poison: HashSet<String>,
}

impl<'a> Writer<'a> {
    fn new(outbox: &'a KeyedOutbox, seed: u64) -> Self {
        Self {
            outbox,
            rng: StdRng::seed_from_u64(seed),
            counters: [0; KEYS],
            uncommitted: Vec::new(),
            poison: HashSet::new(),
        }
    }

    fn push(&mut self, key: usize, verdict: &str, padding: usize) {
        self.counters[key] += 1;
        // Consecutive rows share a name, because a run can end where the destination changes.
        let name = EVENTS[self.counters[key] as usize / 5 % EVENTS.len()];
        let payload = doc! { "verdict": verdict, "padding": "x".repeat(padding) };
        let row = numbered(&key_name(key), self.counters[key], name, payload);
        if verdict == "rejected" {
            self.poison.insert(id(&row));
        }
        self.uncommitted.push(row);
    }

    fn push_valid(&mut self, key: usize, count: usize) {
        (0..count).for_each(|_| self.push(key, "accepted", 0));
    }

    async fn commit(&mut self) {
        self.outbox.commit(&self.uncommitted).await;
        self.uncommitted.clear();
    }

    /// Commits rows for every key. Each hot key gets one that a webhook refuses at first, and the
    /// hot key `poisoned` also one that is always rejected.
    async fn commit_wave(&mut self, poisoned: Option<usize>) {
        let mut keys = Vec::from_iter(0..KEYS);
        keys.shuffle(&mut self.rng);
        for key in keys {
            if key < HOT_KEYS {
                let [first, second] = [(); 2].map(|()| self.rng.random_range(20..60));
                self.push_valid(key, first);
                if poisoned == Some(key) {
                    self.push(key, "rejected", POISON_BYTES);
                }
                self.push_valid(key, second);
                self.push(key, "retry", 0);
            }
            self.push_valid(key, 3);
        }
        self.commit().await;
    }

    /// Waits until each poisoned key has failed `attempts` times and everything else has arrived.
    /// Asserts that nothing has passed a rejected row.
    async fn assert_blocked(&self, attempts: i64, log: impl AsyncFn() -> Vec<String>, seed: u64) {
        let commits = self.outbox.commits().await;
        let mut blocked = HashSet::new();
        let waiting = commits.iter().filter(|commit| {
            if self.poison.contains(&commit.row) {
                blocked.insert(&commit.key);
            }
            blocked.contains(&commit.key)
        });
        let waiting = waiting.count();
        eventually(TIMEOUT, "only the poisoned keys wait", async || {
            let mut failed = self.outbox.failed().await;
            failed.retain(|it| self.poison.contains(&it.row) && it.attempts >= attempts);
            let (missing, violations): (Vec<_>, Vec<_>) =
                oracle::check(&commits, &log().await, Repeats::Any)
                    .into_iter()
                    .partition(|it| matches!(it, Violation::Missing(_)));
            assert_no_violations(&violations, SINK, seed);
            let (found, expected) = ((failed.len(), missing.len()), (blocked.len(), waiting));
            Progress {
                remaining: (found.0.abs_diff(expected.0) + found.1.abs_diff(expected.1)) as u64,
                observed: format!(
                    "SEED={seed}: {found:?} rows have failed and are missing, not {expected:?}"
                ),
            }
        })
        .await;
        self.outbox.wait_unpublished(waiting as u64).await;
    }
}

fn start(outbox: &KeyedOutbox, sink: &str) -> Sidecar {
    let component = outbox.declaration("");
    outbox.start_with(&format!(
        "heartbeat = '1s'\ninterval = '200ms'\n{component}{sink}"
    ))
}

/// Runs the seeds together, because each mostly waits for the leases of killed sidecars.
async fn for_each_seed(test: impl AsyncFn(KeyedOutbox, u64)) {
    let test = &test;
    let run = |seed| async move { test(KeyedOutbox::new().await, seed).await };
    stream::iter(seeds()).for_each_concurrent(5, run).await;
}

/// Calls [`run_with_limit`] with a limit that depends on the seed, and returns it.
async fn run(
    outbox: &KeyedOutbox,
    sink: &str,
    give_up: &str,
    log: impl AsyncFn() -> Vec<String>,
    seed: u64,
) -> usize {
    let limit = [BATCH_SIZE, 4, 7, 16, 50][seed as usize % 5];
    let sink = match limit {
        BATCH_SIZE => sink.to_owned(),
        _ => format!("{sink}\nmax_in_flight_per_key = {limit}"),
    };
    run_with_limit(outbox, &sink, limit, give_up, log, seed).await;
    limit
}

/// Kills sidecars that retry forever, so that any row which passes a rejected one is an overtake.
/// The last sidecar gets the keys `give_up` instead, and dead-letters the rejected rows.
///
/// `log` returns the ids of the rows that `sink` has delivered, and `limit` is its
/// `max_in_flight_per_key`.
async fn run_with_limit(
    outbox: &KeyedOutbox,
    sink: &str,
    limit: usize,
    give_up: &str,
    log: impl AsyncFn() -> Vec<String>,
    seed: u64,
) {
    let mut writer = Writer::new(outbox, seed);
    let forever = format!("{sink}\nretry = 'forever'");
    for key in 0..KILLS {
        let before = log().await.len();
        writer.commit_wave(Some(key)).await;
        let sidecar = start(outbox, &forever);
        eventually(TIMEOUT, "rows flow", async || {
            log().await.len() > before + KEYS
        })
        .await;
        sidecar.kill();
    }
    let sidecar = start(outbox, &forever);
    writer.assert_blocked(1, &log, seed).await;
    sidecar.stop().await;

    outbox.reschedule_retries(DateTime::now(), None).await;
    let sidecar = start(outbox, &format!("{sink}\n{give_up}"));
    sidecar.wait_for_log("acquired lanes").await;
    writer.commit_wave(Some(KILLS)).await;
    outbox.wait_published().await;
    let dead = HashSet::from_iter(outbox.dead().await.into_iter().map(|it| it.row));
    assert_eq!(writer.poison, dead, "SEED={seed}");

    let (mut commits, log) = (outbox.commits().await, log().await);
    commits.retain(|commit| !dead.contains(&commit.row));
    println!(
        "SEED={seed}: {} deliveries of {} rows",
        log.len(),
        commits.len()
    );
    assert_no_violations(
        &oracle::check(&commits, &log, Repeats::Run(limit)),
        SINK,
        seed,
    );
    assert_sent_runs(outbox).await;
}

/// Without runs, a row is sent only once its predecessor is stored as finished, so no update
/// finishes two rows of a key. The rows of one update are recognized by their timestamp.
async fn assert_sent_runs(outbox: &KeyedOutbox) {
    let rows = outbox.rows().await;
    let finished = rows
        .iter()
        .filter_map(|row| Some((key(row), state::published_at(row)?)));
    let finished = Vec::from_iter(finished);
    let (rows, runs) = (
        finished.len(),
        finished.iter().collect::<HashSet<_>>().len(),
    );
    assert!(runs < rows * 9 / 10, "{rows} rows were sent in {runs} runs");
}

#[store_test(mongodb, sql, nightly)]
async fn file_keeps_order() {
    for_each_seed(async |outbox, seed| {
        let path = outbox.dir().join("events.jsonl");
        let sink = format!(
            "[[sink]]\nname = '{SINK}'\nkind = 'file'\npath = {path:?}\norder = 'key'\n\
             filter = 'payload.verdict != \"rejected\" || payload.missing'"
        );
        let log = async || {
            let text = fs::read_to_string(&path).unwrap_or_default();
            let lines = text.split_inclusive('\n').filter(|it| it.ends_with('\n'));
            Vec::from_iter(lines.map(|line| row_id(&serde_json::from_str(line).unwrap())))
        };
        run(&outbox, &sink, "max_attempts = 1", log, seed).await;
    })
    .await;
}

fn row_id(message: &Value) -> String {
    message["row"].as_str().unwrap().to_owned()
}
