//! Randomized runs: a sidecar and a service share the sinks of a sharded and an unsharded outbox,
//! while processes are killed and data moves between shards.
//!
//! The test runs one seed, or 25 with `SOAK=1`. `SEED` repeats the faults and workload.

use std::{
    os::unix::process::ExitStatusExt,
    path::Path,
    time::{Duration, Instant},
};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Client, Collection};
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use rustix::process::Signal;
use tempfile::NamedTempFile;
use test_support::{
    CommitLog, Reply, ShardedCluster, TIMEOUT, eventually, id, is_soak, seeds, store_test,
};

use crate::{
    key_order::oracle::{self, Commit, Repeats, Violation},
    sharding::{
        app::{App, private_cluster},
        service::{HOOKS, Service, jobs},
    },
};

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillShard,
    KillRouter,
    KillSidecar,
    KillService,
    Migrate,
    /// Switches between a hashed and a ranged `_id`.
    Reshard,
}

/// Every run injects all of these, in a random order. Each one asserts that it took effect.
const FAULTS: [Fault; 8] = [
    Fault::KillShard,
    Fault::KillRouter,
    Fault::KillSidecar,
    Fault::KillService,
    Fault::Migrate,
    Fault::Migrate,
    Fault::Reshard,
    Fault::Reshard,
];

/// Keeps requests in flight when a fault hits.
const WEBHOOK_DELAY: Duration = Duration::from_millis(10);

#[store_test(mongodb, rotating, workers = 2)]
async fn kills_migrations_and_resharding_lose_nothing() {
    let cluster = private_cluster().await;
    for seed in seeds(if is_soak() { 25 } else { 1 }) {
        run(&cluster, seed).await;
    }
}

async fn run(cluster: &ShardedCluster, seed: u64) {
    println!("SEED={seed}");
    let started = Instant::now();
    let app = App::new(cluster, &HOOKS).await;
    let (pots, cups) = (app.collection(), app.outbox("cups").collection());
    // A transaction that spans shards cannot create a collection.
    let entities = format!("{}_pots", app.name);
    app.mongo().create_collection(entities).await.unwrap();
    app.run(&["init", "--shard", "--ordered", pots.name()])
        .await;
    app.hook
        .respond_with(|_| Reply::Delayed(WEBHOOK_DELAY, Box::new(Reply::status(204))));
    let commit_log = CommitLog::start(&cups).await;
    let journal = NamedTempFile::new().unwrap();
    let journal = journal.path();

    let mut sidecar = app.start();
    let mut service = Service::spawn(&app, journal, seed);
    wait_for_both_relays(&app).await;
    // Resharding needs rows to sample.
    wait_for_flow(&app, journal, 20).await;

    let mut faults = FAULTS;
    faults.shuffle(&mut StdRng::seed_from_u64(seed));
    let outbox = pots.namespace();
    for fault in faults {
        println!("{:.1?}: {fault:?}", started.elapsed());
        match fault {
            Fault::KillShard => {
                // Consecutive seeds alternate between the primary shard and the other one.
                let shard = &cluster.shards[(seed % 2) as usize];
                let pid = server_pid(shard.client().await).await;
                shard.kill(0).await;
                shard.restart(0).await;
                assert_ne!(server_pid(shard.client().await).await, pid);
            }
            Fault::KillRouter => {
                let pid = server_pid(cluster.client().await).await;
                cluster.router.kill().await;
                cluster.router.restart().await;
                assert_ne!(server_pid(cluster.client().await).await, pid);
            }
            Fault::KillSidecar => {
                sidecar.signal(Signal::KILL);
                assert_eq!(sidecar.wait().await.signal(), Some(Signal::KILL.as_raw()));
                sidecar = app.start();
                // A sidecar exits if the next fault interrupts its startup.
                sidecar.wait_for_log("acquired lanes").await;
            }
            Fault::KillService => {
                service.kill().await;
                service = Service::spawn(&app, journal, seed);
            }
            Fault::Migrate => cluster.migrate(&outbox).await,
            Fault::Reshard => {
                let hashed = doc! { "_id": "hashed" };
                let is_hashed = cluster.shard_key(&outbox).await.as_ref() == Some(&hashed);
                let key = if is_hashed {
                    doc! { "_id": 1 }
                } else {
                    hashed
                };
                cluster.reshard(&outbox, key).await;
            }
        }
        wait_for_flow(&app, journal, 5).await;
    }
    wait_for_both_relays(&app).await;
    service.stop_writing(journal).await;

    for sink in ["unordered", "key"] {
        assert_delivered(&app, sink, async || by_key(&pots).await).await;
    }
    assert_delivered(&app, "commit", async || {
        let count = read_rows(&cups).await.len();
        let order = commit_log.clone().collect(count, TIMEOUT).await;
        // With a single key, the oracle checks the total order.
        let commit = |row| Commit {
            row,
            key: String::new(),
        };
        order.into_iter().map(commit).collect()
    })
    .await;
    assert_outcomes_stored(&pots, journal, 2).await;
    assert_outcomes_stored(&cups, journal, 1).await;
    println!("{:.1?}: done", started.elapsed());
}

async fn server_pid(client: Client) -> i64 {
    let admin = client.database("admin");
    let status = admin.run_command(doc! { "serverStatus": 1 }).await;
    status.unwrap().get_i64("pid").unwrap()
}

/// Waits for a new delivery from each relay.
async fn wait_for_both_relays(app: &App) {
    let seen = app.hook.requests().len();
    for relay in ["sidecar", "library"] {
        let prefix = format!("POST /key/{relay} ");
        eventually(TIMEOUT * 2, &format!("the {relay} delivers"), async || {
            let requests = app.hook.requests();
            let mut lines = requests[seen..].iter().map(|request| &request.request_line);
            lines.any(|line| line.starts_with(&prefix))
        })
        .await;
    }
}

/// Waits for `count` more commits and deliveries, so that the next fault hits a working system.
async fn wait_for_flow(app: &App, journal: &Path, count: usize) {
    let committed = || jobs(journal, "committed").len();
    let delivered = || app.hook.requests().len();
    let (commits, deliveries) = (committed() + count, delivered() + count);
    eventually(TIMEOUT * 2, "rows flow", async || {
        committed() >= commits && delivered() >= deliveries
    })
    .await;
}

async fn read_rows(rows: &Collection<Document>) -> Vec<Document> {
    eventually(TIMEOUT, "the outbox is readable", async || {
        let read = async { rows.find(doc! {}).await?.try_collect::<Vec<_>>().await };
        read.await.map_err(|error| error.to_string())
    })
    .await
}

fn event(row: &Document) -> &Document {
    row.get_document("event").unwrap()
}

fn payload(row: &Document) -> &Document {
    event(row).get_document("payload").unwrap()
}

/// Returns the rows, with those of each key in commit order.
async fn by_key(rows: &Collection<Document>) -> Vec<Commit> {
    let mut rows = read_rows(rows).await;
    rows.sort_by_key(|row| payload(row).get_i64("position").unwrap());
    let commit = |row: &Document| Commit {
        row: id(row),
        key: event(row).get_str("key").unwrap().to_owned(),
    };
    rows.iter().map(commit).collect()
}

/// Waits until `sink` has delivered all of `commits`. Asserts that it delivered nothing else, and
/// that an ordered sink kept the order.
async fn assert_delivered(app: &App, sink: &str, commits: impl AsyncFn() -> Vec<Commit>) {
    let description = format!("{sink} delivers every committed row");
    let mut violations = eventually(TIMEOUT * 2, &description, async || {
        // A transaction with an unknown outcome can still commit, so read the rows after the log.
        let log = app.sent(sink);
        let violations = oracle::check(&commits().await, &log, Repeats::Any);
        let is_missing = |violation: &&Violation| matches!(violation, Violation::Missing(_));
        let missing = violations.iter().filter(is_missing).count();
        if missing == 0 {
            Ok(violations)
        } else {
            Err(format!("{missing} rows are missing"))
        }
    })
    .await;
    if sink == "unordered" {
        violations.retain(|violation| !matches!(violation, Violation::Overtake { .. }));
    }
    assert!(violations.is_empty(), "{sink}: {violations:#?}");
}

/// Asserts that the outbox has `per_job` rows of every acknowledged commit, and none of a rollback.
async fn assert_outcomes_stored(rows: &Collection<Document>, journal: &Path, per_job: usize) {
    let rows = read_rows(rows).await;
    let stored = rows.iter().map(|row| payload(row).get_str("job").unwrap());
    let stored: Vec<&str> = stored.collect();
    for (outcome, expected) in [("committed", per_job), ("rolled-back", 0)] {
        let jobs = jobs(journal, outcome);
        assert!(!jobs.is_empty(), "no job was {outcome}");
        for job in jobs {
            let count = stored.iter().filter(|other| **other == job).count();
            assert_eq!(count, expected, "rows of {job}, which was {outcome}");
        }
    }
}
