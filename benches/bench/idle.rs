//! Resource usage of an idle relay.

use std::time::Duration;

use bson::{Document, doc};
use futures::{TryStreamExt, future::join_all};
use test_support::eventually;
use tokio::time::{Instant, sleep};

use crate::{
    Scale, TIMEOUT,
    broker::{Queue, broker},
    destination::Destination,
    env_seconds,
    meter::Load,
    mongo::{Mongo, MongoDb, integer},
    report::Metric,
    sidecar::{Launch, Sidecar},
    store::{Db, Store},
    workload::Event,
};

const OUTBOXES: usize = 200;

/// How often `status` and the first start are timed.
const REPEATS: usize = 3;

/// Measures CPU usage and the documents that polls examine when all rows are published.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let db = store.create_db(&Launch::new()).await;
    let rows = size.rows(100_000, 2_000_000);
    let rabbit = &broker().await.rabbit;
    let cpu_time = || [store.server.cpu_time(), rabbit.cpu_time()];
    db.seed_history(rows).await;
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    profile(&db, 2).await;
    let (before, own_cpu) = (cpu_time(), sidecar.cpu_time());
    let window = Duration::from_secs(size.seconds(20, 60));
    sleep(window).await;
    let (after, own_cpu) = (cpu_time(), sidecar.cpu_time() - own_cpu);
    profile(&db, 0).await;
    let reads = profiled_reads(&db).await;
    let examined: i64 = reads
        .iter()
        .map(|read| integer(read, &["docsExamined"]))
        .sum();
    let percent = |cpu: Duration| cpu.as_secs_f64() / window.as_secs_f64() * 100.0;
    let metric = Metric::from_samples("idle", "% of a core", vec![percent(own_cpu)]);
    vec![metric.note(format!(
        "{} queries examined {examined} documents with {rows} published rows; CPU: MongoDB {:.1} %, broker {:.1} %",
        reads.len(),
        percent(after[0] - before[0]),
        percent(after[1] - before[1])
    ))]
}

/// Measures poll latency after draining a large backlog. Index scans must skip the deleted keys
/// until the storage engine reclaims them.
pub async fn after_drain(size: &Scale) -> Vec<Metric> {
    let backlogs: &[usize] = if size.is_full() {
        &[50_000, 1_000_000]
    } else {
        &[50_000]
    };
    let mut metrics = Vec::new();
    for &rows in backlogs {
        let store = Mongo::start().await;
        let db = store.create_db(&Launch::new()).await;
        db.seed(rows).await;
        let sidecar = Launch::new().start(db.url()).await;
        sidecar.wait_completed(rows).await;
        profile(&db, 2).await;
        let start = Instant::now();
        sleep(Duration::from_secs(size.seconds(30, 300))).await;
        profile(&db, 0).await;
        let millis: Vec<f64> = profiled_reads(&db)
            .await
            .iter()
            .map(|read| integer(read, &["millis"]) as f64)
            .collect();
        let max = millis.iter().copied().fold(0.0, f64::max);
        let metric =
            Metric::from_samples(format!("idle-after-{}k", rows / 1000), "ms/query", millis);
        metrics.push(metric.note(format!("max {max} ms over {:.0?}", start.elapsed())));
    }
    metrics
}

/// Measures the cost of many idle outboxes, and the first start on a new database.
///
/// `WARMUP` and `WINDOW` are in seconds. `BASELINE` idles at the same time, on another server.
pub async fn many<S: Store>(size: &Scale) -> Vec<Metric> {
    let warmup = env_seconds("WARMUP", 40);
    let window = env_seconds("WINDOW", size.seconds(60, 300));

    let relays = join_all(Launch::binaries().into_iter().map(IdleRelay::<S>::start)).await;
    sleep(warmup).await;
    let loads = relays
        .iter()
        .map(|relay| Load::measure(&relay.store, &relay.sidecar, window));
    let loads = join_all(loads).await;

    let mut statuses = vec![Vec::new(); relays.len()];
    let mut first_sends = vec![Vec::new(); relays.len()];
    for _ in 0..REPEATS {
        for (side, relay) in relays.iter().enumerate() {
            let status = relay.launch.time_status(relay.db.url()).await;
            statuses[side].push(status.as_secs_f64());
            first_sends[side].push(relay.time_first_send().await.as_secs_f64());
        }
    }

    let metric = |name: &str, unit, sides: &[Vec<f64>]| {
        Metric::from_sides(format!("{}{name}", S::PREFIX), unit, sides)
    };
    let load = |name: &str, unit, get: fn(&Load) -> f64| {
        let sides: Vec<_> = loads.iter().map(|load| vec![get(load)]).collect();
        metric(name, unit, &sides)
    };
    vec![
        load("idle-many-database", "% of a core", |load| load.database),
        load("idle-many-relay", "% of a core", |load| load.relay),
        load("idle-many-statements", "per s", |load| load.statements),
        load("idle-many-memory", "MiB", |load| load.memory),
        metric("idle-many-status", "s", &statuses),
        metric("first-send", "s", &first_sends),
    ]
}

/// A sidecar with its own server, which has delivered one event from each of [`OUTBOXES`].
struct IdleRelay<S: Store> {
    sidecar: Sidecar,
    launch: Launch,
    db: S::Db<Queue>,
    store: S,
}

impl<S: Store> IdleRelay<S> {
    async fn start(launch: Launch) -> Self {
        let store = S::start().await;
        let db = store.create_db(&launch).await;
        db.seed(1).await;

        let event = Event::new(0);
        let names: Vec<String> = (1..OUTBOXES).map(|n| format!("orders{n}")).collect();
        db.add_outboxes(&launch, &names, &event).await;
        let queue = db.destination();
        for n in 1..OUTBOXES {
            let component = format!("{}{n}", queue.component());
            queue.bind_event(&component, event.name).await;
        }

        let sidecar = launch.start(db.url()).await;
        sidecar.wait_completed(OUTBOXES).await;
        assert!(queue.len().await >= OUTBOXES, "events were not routed");
        Self {
            sidecar,
            launch,
            db,
            store,
        }
    }

    /// Times the start of another sidecar until its first message, on a database with one outbox
    /// that no relay has used.
    async fn time_first_send(&self) -> Duration {
        // Otherwise the database would get a lease group, as if a relay had run.
        let without_sinks = Launch {
            sinks: Vec::new(),
            ..self.launch.clone()
        };
        let db = self.store.create_db(&without_sinks).await;
        db.seed(1).await;

        let start = Instant::now();
        let sidecar = self.launch.start(db.url()).await;
        let has_arrived = async || db.destination().len().await > 0;
        eventually(TIMEOUT, "the first event arrives", has_arrived).await;
        let elapsed = start.elapsed();

        sidecar.stop().await;
        db.delete().await;
        elapsed
    }
}

/// Sets the MongoDB profiler level: 2 records every operation and 0 disables it.
async fn profile(db: &MongoDb, level: i32) {
    let command = doc! { "profile": level };
    db.database.run_command(command).await.unwrap();
}

/// Returns the profiler entries for queries on the outbox.
async fn profiled_reads(db: &MongoDb) -> Vec<Document> {
    let namespace = db.rows().namespace().to_string();
    let profile = db.database.collection::<Document>("system.profile");
    let filter = doc! { "ns": namespace, "op": "query" };
    let cursor = profile.find(filter).await.unwrap();
    cursor.try_collect().await.unwrap()
}
