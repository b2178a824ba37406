//! Randomized runs: 16 writers in three languages, and three sidecars that deliver to a broker and
//! a flaky webhook while they are killed in turn.
//!
//! Each test runs one seed, or 25 with `SOAK=1`. `SEEDS` sets another number, and `SEED` repeats
//! the workload of one run.

mod destination;
#[cfg(any(feature = "kafka", feature = "nats"))]
mod log_brokers;
mod runs;
mod sql;
#[cfg(feature = "aws")]
mod sqs;

use std::{collections::HashSet, ops::Range, sync::Mutex};

use rand::{Rng, SeedableRng, rngs::StdRng};
use test_support::{
    Rabbit, ReplicaSet, Reply, Sidecar, TIMEOUT, WebhookServer, eventually, is_soak,
    ledger::Outcome, store_test,
};

use self::destination::{Broker, Destination, SINK};
use crate::key_order::{
    oracle::{self, Commit, Repeats, Violation},
    outbox::{Config, KeyedOutbox, accepted, accepted_from},
    writers::{KEYS, Writers},
};

const INSTANCES: usize = 3;

/// Enough transactions to cycle through all keys.
const COMMITS_PER_100_KEYS: usize = 220;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    /// With `max_in_flight_per_key = 1`, so that only the latest row of a key may be repeated.
    Kills,
    /// Also a broker restart, which may repeat no more than a kill, and then a broker freeze.
    #[cfg_attr(
        not(any(feature = "aws", feature = "kafka", feature = "nats")),
        expect(dead_code)
    )]
    Broker,
    /// Also a broker restart and an election.
    All,
}

#[store_test(mongodb, nightly, serial, workers = 2)]
async fn kills_keep_order_without_late_repeats() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(1), Rabbit::start());
    for seed in seeds() {
        run(&mongo, Broker::Rabbit(&rabbit), seed, Faults::Kills).await;
    }
}

#[store_test(mongodb, rotating, workers = 2)]
async fn kills_broker_restart_and_election_keep_order() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(3), Rabbit::start());
    for seed in seeds() {
        run(&mongo, Broker::Rabbit(&rabbit), seed, Faults::All).await;
    }
}

fn seeds() -> Range<u64> {
    test_support::seeds(if is_soak() { 25 } else { 1 })
}

async fn run(mongo: &ReplicaSet, broker: Broker<'_>, seed: u64, faults: Faults) {
    println!("SEED={seed}, faults: {faults:?}");
    let mut outbox = KeyedOutbox::on_mongo(mongo).await;
    outbox.add_settings(broker.settings());
    fail_randomly(&outbox.hook, seed);
    let destination = Destination::create(broker, &outbox.name).await;
    let mut sink = destination.sink();
    if faults == Faults::Kills {
        sink += "\nmax_in_flight_per_key = 1";
    }
    let spawn = |instance: usize| {
        outbox.spawn(Config {
            instance,
            order: "key",
            settings: "",
            component: "",
            sink: &sink,
        })
    };
    let mut sidecars: Vec<Sidecar> = (0..INSTANCES).map(spawn).collect();
    // The Rust writers store no rows until a sink is registered.
    for sidecar in &sidecars {
        sidecar.wait_for_log("acquired lanes").await;
    }
    let writers = Writers::start(&outbox, seed).await;

    let kills = async {
        for instance in 0..INSTANCES {
            wait_for_flow(&outbox.hook, &writers, instance).await;
            sidecars.remove(0).kill();
            sidecars.push(spawn(instance));
        }
    };
    let mut logs_after_kills = Vec::new();
    match faults {
        Faults::Kills => kills.await,
        Faults::Broker => {
            tokio::join!(kills, destination.kill());
            destination.wait_for_flow().await;
            logs_after_kills = logs(&destination, &outbox.hook).await;
            destination.freeze().await;
        }
        Faults::All => {
            tokio::join!(kills, destination.kill());
            wait_for_flow(&outbox.hook, &writers, INSTANCES - 1).await;
            force_election(mongo).await;
        }
    }
    wait_for_flow(&outbox.hook, &writers, INSTANCES - 1).await;
    wait_for_all_keys(&writers, KEYS).await;
    let outcomes = writers.stop().await;
    outbox.hook.respond_with(|_| Reply::status(204));
    outbox.wait_drained().await;
    let logs = logs(&destination, &outbox.hook).await;

    assert_outcomes_stored(&outbox, &outcomes).await;
    let commits = outbox.commits().await;
    let repeats = match faults {
        Faults::Kills => Repeats::Latest,
        Faults::Broker | Faults::All => Repeats::Any,
    };
    assert_ordered(&commits, KEYS, logs, &outbox.hook, repeats, seed);
    assert_no_late_repeats(&commits, logs_after_kills, destination.limit(), seed);
}

/// The name of each sink, and the row ids that it has received, in arrival order.
type Logs = Vec<(&'static str, Vec<String>)>;

async fn logs(destination: &Destination<'_>, webhook: &WebhookServer) -> Logs {
    vec![
        (SINK, destination.rows().await),
        ("hook", accepted(webhook)),
    ]
}

/// Asserts that the run covered most keys and some retries, and that both sinks satisfy the oracle.
fn assert_ordered(
    commits: &[Commit],
    key_count: usize,
    logs: Logs,
    webhook: &WebhookServer,
    repeats: Repeats,
    seed: u64,
) {
    let keys: HashSet<&str> = commits.iter().map(|commit| commit.key.as_str()).collect();
    assert!(keys.len() > key_count * 4 / 5, "only {} keys", keys.len());
    assert!(!webhook.requests_with_status(500).is_empty());

    for (sink, log) in logs {
        println!("{sink}: {} deliveries of {} rows", log.len(), commits.len());
        assert_no_violations(&oracle::check(commits, &log, repeats), sink, seed);
    }
}

/// Checks logs that end before the writers stopped. The broker may repeat `limit` rows of a key,
/// and the webhook only the latest.
fn assert_no_late_repeats(commits: &[Commit], logs: Logs, limit: usize, seed: u64) {
    for (sink, log) in logs {
        let repeats = match sink {
            SINK => Repeats::Run(limit),
            _ => Repeats::Latest,
        };
        let mut violations = oracle::check(commits, &log, repeats);
        violations.retain(|violation| !matches!(violation, Violation::Missing(_)));
        assert_no_violations(&violations, sink, seed);
    }
}

fn assert_no_violations(violations: &[Violation], sink: &str, seed: u64) {
    let examples = &violations[..violations.len().min(10)];
    assert!(
        violations.is_empty(),
        "{} violations at {sink} with SEED={seed}: {examples:#?}",
        violations.len()
    );
}

/// Makes the webhook fail 3% of the first attempts.
fn fail_randomly(webhook: &WebhookServer, seed: u64) {
    let rng = Mutex::new(StdRng::seed_from_u64(seed));
    webhook.respond_with(move |request| {
        let is_first = request.header("toa-attempt") == "1";
        let should_fail = is_first && rng.lock().unwrap().random_ratio(3, 100);
        Reply::status(if should_fail { 500 } else { 204 })
    });
}

/// Waits until writers commit and `instance` delivers, so that the next fault hits rows in flight.
async fn wait_for_flow(webhook: &WebhookServer, writers: &Writers, instance: usize) {
    const ROWS: usize = 20;

    let (committed, accepted) = (writers.committed(), accepted_from(webhook, instance));
    let description = format!("rows flow through instance {instance}");
    eventually(TIMEOUT * 2, &description, async || {
        writers.committed() >= committed + ROWS
            && accepted_from(webhook, instance) >= accepted + ROWS
    })
    .await;
}

async fn wait_for_all_keys(writers: &Writers, keys: usize) {
    eventually(TIMEOUT * 2, "the writers have used all keys", async || {
        writers.committed() >= keys * COMMITS_PER_100_KEYS / 100
    })
    .await;
}

/// Kills the primary, and restarts it once another member has been elected.
async fn force_election(mongo: &ReplicaSet) {
    let primary = mongo.primary_index().await;
    mongo.kill(primary).await;
    assert_ne!(mongo.primary_index().await, primary);
    mongo.restart(primary).await;
}

/// Asserts that the outbox has the rows of every acknowledged transaction, and of no rollback.
async fn assert_outcomes_stored(outbox: &KeyedOutbox, outcomes: &[(String, Outcome)]) {
    let rows = outbox.rows().await;
    let mut stored = HashSet::new();
    for row in &rows {
        let payload = row.get_document("event").unwrap().get_document("payload");
        stored.insert(payload.unwrap().get_str("job").unwrap());
    }
    for (job, outcome) in outcomes {
        if *outcome != Outcome::Unknown {
            let is_committed = *outcome == Outcome::Committed;
            assert_eq!(stored.contains(job.as_str()), is_committed, "job {job}");
        }
    }
    assert!(outcomes.iter().any(|(_, it)| *it == Outcome::RolledBack));
}
