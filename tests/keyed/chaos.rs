//! Randomized runs: 16 writers in three languages, and three sidecars that deliver to RabbitMQ and
//! a flaky webhook while they are killed in turn.
//!
//! Each test runs five seeds, or 25 with `SOAK=1`. `SEEDS` sets another number, and `SEED` repeats
//! the workload of one run.

use std::{collections::HashSet, ops::Range, sync::Mutex};

use bson::{Document, doc};
use futures::TryStreamExt;
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    fixture::{Config, Fixture},
    oracle::{self, Repeats},
    process::{Sidecar, TIMEOUT},
    support::{Rabbit, ReplicaSet, Reply, TestConsumer, eventually, is_soak, seed},
    writers::{EVENTS, KEYS, Outcome, Writers},
};

const INSTANCES: usize = 3;

/// Enough transactions to cycle through all keys.
const MIN_COMMITS: usize = 1100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Faults {
    Kills,
    /// Also a broker restart and an election.
    All,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_keep_order_without_late_repeats() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(1), Rabbit::start());
    for seed in seeds() {
        run(&mongo, &rabbit, seed, Faults::Kills).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_broker_restart_and_election_keep_order() {
    let (mongo, rabbit) = tokio::join!(ReplicaSet::start(3), Rabbit::start());
    for seed in seeds() {
        run(&mongo, &rabbit, seed, Faults::All).await;
    }
}

fn seeds() -> Range<u64> {
    let count = match std::env::var("SEEDS") {
        Ok(count) => count.parse().expect("SEEDS should be a number"),
        Err(_) if std::env::var_os("SEED").is_some() => 1,
        Err(_) if is_soak() => 25,
        Err(_) => 5,
    };
    let first = seed();
    first..first + count
}

async fn run(mongo: &ReplicaSet, rabbit: &Rabbit, seed: u64, faults: Faults) {
    println!("SEED={seed}, faults: {faults:?}");
    let fixture = Fixture::new(mongo).await;
    fail_randomly(&fixture, seed);
    let broker = rabbit.uri();
    let exchanges = EVENTS.map(|name| format!("{}.pots.{name}", fixture.namespace));
    let exchanges = exchanges.each_ref().map(String::as_str);
    let queue = TestConsumer::queue_with_type(&broker, &exchanges, "classic").await;

    let sink = format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nurl = '{broker}'\norder = 'key'");
    let spawn = |instance: usize| {
        fixture.spawn(Config {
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
    let writers = Writers::start(&fixture, seed).await;

    let kills = async {
        for instance in 0..INSTANCES {
            wait_for_flow(&fixture, &writers, instance).await;
            sidecars.remove(0).kill();
            sidecars.push(spawn(instance));
        }
    };
    match faults {
        Faults::Kills => kills.await,
        Faults::All => {
            tokio::join!(kills, restart_broker(rabbit, &queue));
            wait_for_flow(&fixture, &writers, INSTANCES - 1).await;
            force_election(mongo).await;
        }
    }
    wait_for_flow(&fixture, &writers, INSTANCES - 1).await;
    eventually(TIMEOUT * 2, "the writers have used all keys", async || {
        writers.committed() >= MIN_COMMITS
    })
    .await;
    let outcomes = writers.stop().await;
    fixture.webhook.respond_with(|_| Reply::status(204));
    fixture.wait_published().await;
    queue.drain(&broker).await;

    assert_outcomes_stored(&fixture, &outcomes).await;
    let commits = fixture.commits().await;
    let keys: HashSet<&str> = commits.iter().map(|commit| commit.key.as_str()).collect();
    assert!(keys.len() > KEYS * 4 / 5, "only {} keys", keys.len());
    assert!(!fixture.webhook.requests_with_status(500).is_empty());

    let repeats = match faults {
        Faults::Kills => Repeats::Latest,
        Faults::All => Repeats::Any,
    };
    let queued = queue.received().into_iter();
    let queued: Vec<String> = queued.map(|message| message.message_id).collect();
    for (sink, log) in [("amqp", queued), ("hook", fixture.accepted())] {
        println!("{sink}: {} deliveries of {} rows", log.len(), commits.len());
        let violations = oracle::check(&commits, &log, repeats);
        let examples = &violations[..violations.len().min(10)];
        assert!(
            violations.is_empty(),
            "{} violations at {sink} with SEED={seed}: {examples:#?}",
            violations.len()
        );
    }
}

/// Makes the webhook fail 3% of the first attempts.
fn fail_randomly(fixture: &Fixture, seed: u64) {
    let rng = Mutex::new(StdRng::seed_from_u64(seed));
    fixture.webhook.respond_with(move |request| {
        let is_first = request.header("toa-attempt") == "1";
        let should_fail = is_first && rng.lock().unwrap().random_ratio(3, 100);
        Reply::status(if should_fail { 500 } else { 204 })
    });
}

/// Waits until writers commit and `instance` delivers, so that the next fault hits rows in flight.
async fn wait_for_flow(fixture: &Fixture, writers: &Writers, instance: usize) {
    const ROWS: usize = 20;

    let (committed, accepted) = (writers.committed(), fixture.accepted_from(instance));
    let description = format!("rows flow through instance {instance}");
    eventually(TIMEOUT * 2, &description, async || {
        writers.committed() >= committed + ROWS
            && fixture.accepted_from(instance) >= accepted + ROWS
    })
    .await;
}

async fn restart_broker(rabbit: &Rabbit, queue: &TestConsumer) {
    eventually(TIMEOUT, "rows reach the broker", async || {
        queue.drain(&rabbit.uri()).await;
        queue.count() >= 50
    })
    .await;
    rabbit.kill().await;
    rabbit.restart().await;
}

/// Kills the primary, and restarts it once another member has been elected.
async fn force_election(mongo: &ReplicaSet) {
    let primary = mongo.primary_index().await;
    mongo.kill(primary).await;
    assert_ne!(mongo.primary_index().await, primary);
    mongo.restart(primary).await;
}

/// Asserts that the outbox has the rows of every acknowledged transaction, and of no rollback.
async fn assert_outcomes_stored(fixture: &Fixture, outcomes: &[(String, Outcome)]) {
    let cursor = fixture.rows.find(doc! {}).await.unwrap();
    let rows: Vec<Document> = cursor.try_collect().await.unwrap();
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
