//! One sidecar for many tenants, against one for a single database that gets the same events.
//!
//! Each side has its own server, and each case starts new sidecars. All cases share the tenants,
//! which are slow to create. `CASES` selects among `idle`, `wake`, `steady` and `drain`.

mod deployment;
mod traffic;

use std::time::{Duration, Instant};

use futures::StreamExt;
use test_support::unique;
use tokio::{sync::oneshot, time::sleep};

use crate::{
    Scale, TIMEOUT,
    broker::{Queue, Subscription},
    destination::Destination,
    drain::{VERIFIED_ROWS, check, compare, is_selected},
    env_number, env_seconds,
    meter::{Load, Meter, Run, costs, database_load, memory},
    report::Metric,
    sidecar::Sidecar,
    store::{Db, TenantStore},
    workload::Event,
};
use deployment::Deployment;
use traffic::{Commit, Latency, commit_all, paced, receive};

const TENANTS: usize = 1000;
const BACKLOG_ROWS: usize = 500_000;

/// One period of the sweep, and of MongoDB's checkpoints and TTL monitor.
const WINDOW_SECONDS: u64 = 60;
const WARMUP_SECONDS: u64 = 9;

const WOKEN_TENANTS: usize = 300;

/// Does not divide a second, so that the commits fall in every phase of PostgreSQL's polls.
const WAKE_PERIOD: Duration = Duration::from_millis(67);

/// How many tenants commit one event per second in `steady`, and during a drain.
const STEADY_TENANTS: usize = 200;
const BYSTANDERS: usize = 20;

/// The name of the bystanders' events. It has its own queue, in which they pass the backlog.
const BYSTANDER_EVENT: &str = "observed";

const CONNECTION_SAMPLE_PERIOD: Duration = Duration::from_millis(500);

pub async fn run<S: TenantStore>(size: &Scale) -> Vec<Metric> {
    let count = env_number("TENANTS").unwrap_or(TENANTS);
    assert!(count >= 2, "TENANTS must be at least 2");

    let start = Instant::now();
    let comparison = Comparison::<S> {
        tenants: Deployment::with_tenants(count).await,
        single: Deployment::single().await,
        warmup: env_seconds("WARMUP", WARMUP_SECONDS),
        window: env_seconds("WINDOW", WINDOW_SECONDS),
    };
    eprintln!("  created {count} tenants in {:.0?}", start.elapsed());

    let mut metrics = vec![comparison.first_start().await];
    for case in ["idle", "wake", "steady", "drain"] {
        if !is_selected(case) {
            continue;
        }

        let start = Instant::now();
        metrics.extend(match case {
            "idle" => comparison.idle().await,
            "wake" => comparison.wake().await,
            "steady" => comparison.steady().await,
            _ => {
                comparison
                    .drain(size.rows(BACKLOG_ROWS, BACKLOG_ROWS))
                    .await
            }
        });
        eprintln!("  {case} took {:.0?}", start.elapsed());
    }

    comparison.tenants.queue().delete().await;
    comparison.single.queue().delete().await;
    metrics
}

struct Comparison<S: TenantStore> {
    tenants: Deployment<S>,
    single: Deployment<S>,
    warmup: Duration,
    window: Duration,
}

/// What one side uses while its sidecar runs.
struct Footprint {
    load: Load,
    /// The most connections to the database in any sample.
    connections: f64,
    /// In MiB, since the sidecar started.
    peak_memory: f64,
}

struct Steady {
    footprint: Footprint,
    /// The database's CPU without a sidecar, in percent of a core.
    writers_cpu: f64,
    latency: Latency,
}

struct Drain {
    run: Run,
    /// The latencies of the bystanders' events, in the order of the commits.
    latencies: Vec<Duration>,
}

impl<S: TenantStore> Comparison<S> {
    fn name(name: &str) -> String {
        format!("{}tenants-{name}", S::PREFIX)
    }

    /// Compares one quantity of two `sides`, of which the tenants are the first.
    fn metric<T>(name: &str, unit: &'static str, sides: &[T; 2], get: fn(&T) -> f64) -> Metric {
        Metric::from_pairs(Self::name(name), unit, &[(get(&sides[0]), get(&sides[1]))])
    }

    fn latency_metrics(name: &str, sides: &[&Latency; 2]) -> [Metric; 2] {
        let figures = [("events", sides[0].events), ("max_ms", sides[0].max)];
        [
            Self::metric(&format!("{name}-p50"), "ms", sides, |side| side.p50),
            Self::metric(&format!("{name}-p99"), "ms", sides, |side| side.p99).figures(figures),
        ]
    }

    /// Returns `limit`, or the number of tenants if that is less.
    fn at_most(&self, limit: usize) -> usize {
        self.tenants.writers.len().min(limit)
    }

    /// Times the first sidecar of all tenants, each of which has one event waiting.
    async fn first_start(&self) -> Metric {
        self.single.deliver_first_events().await;
        let (elapsed, peak_memory) = self.tenants.deliver_first_events().await;
        Metric::from_samples(Self::name("first-start"), "s", vec![elapsed.as_secs_f64()])
            .figures([("peak_memory_mib", peak_memory)])
    }

    /// Measures a restart, and then the cost of tenants that are all asleep.
    ///
    /// The window has included a sweep of each tenant if it is longer than `sweep_age_s`.
    async fn idle(&self) -> Vec<Metric> {
        let (sidecar, tenants_startup) = self.tenants.start_idle().await;
        sleep(self.warmup).await;
        let tenants = measure(&self.tenants, &sidecar, self.window).await;
        let sweep_age = self
            .tenants
            .gauge("toa_outbox_tenant_sweep_age_seconds")
            .await;
        sidecar.stop().await;

        // A server spends time on its databases even if nothing queries them.
        let (sidecar, single_startup) = self.single.start_idle().await;
        sleep(self.warmup).await;
        let (single, server_cpu) = tokio::join!(
            measure(&self.single, &sidecar, self.window),
            database_load(&self.tenants.store, self.window),
        );
        sidecar.stop().await;

        let startups = [tenants_startup, single_startup];
        let sides = [tenants, single];
        vec![
            Self::metric("ready", "s", &startups, |side| side.ready.as_secs_f64()),
            Self::metric("first-sweep", "s", &startups, |side| {
                side.swept.as_secs_f64()
            }),
            Self::metric("idle-memory", "MiB", &sides, |side| side.load.memory)
                .figures([("peak_memory_mib", sides[0].peak_memory)]),
            Self::metric("idle-connections", "at most", &sides, |side| {
                side.connections
            }),
            Self::metric("idle-database", "% of a core", &sides, |side| {
                side.load.database
            })
            .figures([
                ("without_sidecar_percent", server_cpu),
                ("sweep_age_s", sweep_age),
            ]),
            Self::metric("idle-relay", "% of a core", &sides, |side| side.load.relay),
            Self::metric("idle-statements", "per s", &sides, |side| {
                side.load.statements
            }),
        ]
    }

    /// Measures the latency of one event in each of many sleeping tenants.
    async fn wake(&self) -> Vec<Metric> {
        let count = self.at_most(WOKEN_TENANTS);
        let tenants = wake(&self.tenants, count).await;
        let single = wake(&self.single, count).await;
        Self::latency_metrics("wake", &[&tenants, &single]).into()
    }

    /// Measures many tenants with one event per second each.
    async fn steady(&self) -> Vec<Metric> {
        let rate = self.at_most(STEADY_TENANTS);
        let sides = [
            steady(&self.tenants, rate, self.warmup, self.window).await,
            // It has no sweep, and few files to checkpoint.
            steady(&self.single, rate, self.warmup / 3, self.window / 3).await,
        ];

        let Footprint {
            load,
            connections,
            peak_memory,
        } = &sides[0].footprint;
        let database = Self::metric(
            "steady-database",
            "% of a core, beyond the writers'",
            &sides,
            |side| side.footprint.load.database - side.writers_cpu,
        );
        let mut metrics = vec![
            database.figures([
                ("writers_percent", sides[0].writers_cpu),
                ("statements_with_writers_per_s", load.statements),
                ("connections", *connections),
            ]),
            Self::metric("steady-relay", "% of a core", &sides, |side| {
                side.footprint.load.relay
            })
            .figures([("peak_memory_mib", *peak_memory)]),
        ];
        metrics.extend(Self::latency_metrics(
            "steady",
            &[&sides[0].latency, &sides[1].latency],
        ));
        metrics
    }

    /// Measures the drain of one tenant's backlog, and the latency of other tenants meanwhile.
    async fn drain(&self, rows: usize) -> Vec<Metric> {
        let bystanders = BYSTANDERS.min(self.tenants.writers.len() - 1);
        let deployments = [&self.tenants, &self.single];
        for deployment in deployments {
            // This also warms up the servers.
            drain(deployment, VERIFIED_ROWS, bystanders).await;
        }

        let mut runs = [Vec::new(), Vec::new()];
        let mut latencies = [Vec::new(), Vec::new()];
        let mut awake = Vec::new();
        // A round takes minutes.
        for round in 0..env_number("PAIRS").unwrap_or(1) {
            for side in [round % 2, 1 - round % 2] {
                let drain = drain(deployments[side], rows, bystanders).await;
                if deployments[side].has_tenants() {
                    // The first event of each tenant has to wake it.
                    awake.extend(drain.latencies.iter().skip(bystanders));
                }
                runs[side].push(drain.run);
                latencies[side].extend(drain.latencies);
            }
        }

        let [tenants, single] = latencies.map(|side| Latency::of(&side));
        let [p50, p99] = Self::latency_metrics("drain-others", &[&tenants, &single]);
        vec![
            compare(Self::name("drain"), &runs[0], &runs[1])
                .figures(costs(&runs[0]))
                .figures([memory(&runs[0])]),
            p50,
            p99.figures([("p99_once_awake_ms", Latency::of(&awake).p99)]),
        ]
    }
}

async fn measure<S: TenantStore>(
    deployment: &Deployment<S>,
    sidecar: &Sidecar,
    window: Duration,
) -> Footprint {
    let store = &deployment.store;
    let sample = async {
        let end = Instant::now() + window;
        let mut most = 0;
        while Instant::now() < end {
            most = sidecar.connections_to(store.port()).max(most);
            sleep(CONNECTION_SAMPLE_PERIOD).await;
        }
        most
    };

    let (load, connections) = tokio::join!(Load::measure(store, sidecar, window), sample);
    Footprint {
        load,
        connections: connections as f64,
        peak_memory: sidecar.peak_memory(),
    }
}

/// Commits `count` events, each in a tenant of its own.
async fn wake<S: TenantStore>(deployment: &Deployment<S>, count: usize) -> Latency {
    let (sidecar, _) = deployment.start_idle().await;
    let mut subscription = Subscription::open(deployment.queue()).await;

    let commits = commit_all(&deployment.writers, paced(WAKE_PERIOD).take(count)).await;
    let latencies = receive(&mut subscription, &commits).await;

    sidecar.stop().await;
    subscription.close().await;
    Latency::of(&latencies)
}

/// Commits `rate` events per second, in as many tenants: first without a sidecar, then with one.
async fn steady<S: TenantStore>(
    deployment: &Deployment<S>,
    rate: usize,
    warmup: Duration,
    window: Duration,
) -> Steady {
    let period = period_of(rate);
    let count = (warmup + window).div_duration_f64(period) as usize;
    let write = async || {
        let commits = commit_all(deployment.last_writers(rate), paced(period).take(count)).await;
        check_pace(&commits, period);
        commits
    };

    let (backlog, writers_cpu) = tokio::join!(write(), async {
        sleep(warmup).await;
        database_load(&deployment.store, window).await
    });

    let mut subscription = Subscription::open(deployment.queue()).await;
    let sidecar = deployment.start().await;
    receive(&mut subscription, &backlog).await;

    let (commits, footprint) = tokio::join!(write(), async {
        sleep(warmup).await;
        measure(deployment, &sidecar, window).await
    });
    let latencies = receive(&mut subscription, &commits).await;

    sidecar.stop().await;
    subscription.close().await;
    Steady {
        footprint,
        writers_cpu,
        latency: Latency::of(&latencies[warmup.div_duration_f64(period) as usize..]),
    }
}

/// Drains `rows` from the first outbox after a restart, while `bystanders` other tenants commit one
/// event per second each. Checks each message of a small backlog, and counts those of a large one.
async fn drain<S: TenantStore>(
    deployment: &Deployment<S>,
    rows: usize,
    bystanders: usize,
) -> Drain {
    let queue = deployment.queue();
    let bystander_queue = Queue::create(unique("bystanders")).await;
    bystander_queue
        .bind_event(queue.component(), BYSTANDER_EVENT)
        .await;
    let mut subscription = Subscription::open(&bystander_queue).await;
    deployment.writers[0].db.seed(rows).await;

    let sidecar = deployment.start().await;
    sidecar.wait_for_lanes().await;
    let meter = Meter::new(&deployment.store, queue, sidecar.pid()).marked(sidecar.completed());
    let (draining, drained) = oneshot::channel::<()>();
    let run = async {
        let run = meter.drain_within(rows, TIMEOUT).await;
        drop(draining);
        run
    };
    let write = async {
        meter.wait_for(1).await;
        let events = paced(period_of(bystanders))
            .map(|event| Event {
                name: BYSTANDER_EVENT,
                ..event
            })
            .take_until(drained);
        commit_all(deployment.last_writers(bystanders), events).await
    };
    let (run, commits) = tokio::join!(run, write);

    let latencies = receive(&mut subscription, &commits).await;
    sidecar.wait_completed(rows + commits.len()).await;
    subscription.close().await;
    bystander_queue.delete().await;
    sidecar.stop().await;

    check(queue, rows, rows <= VERIFIED_ROWS).await;
    queue.purge().await;
    Drain { run, latencies }
}

/// Returns the time between two events at `rate` per second.
fn period_of(rate: usize) -> Duration {
    Duration::from_secs(1).div_f64(rate as f64)
}

/// Warns if the writers could not keep their rate, which would understate the load.
fn check_pace(commits: &[Commit<'_>], period: Duration) {
    let [first, .., last] = commits else {
        return;
    };
    let lag = (last.at - first.at).saturating_sub(period.mul_f64(commits.len() as f64));
    if lag > Duration::from_secs(1) {
        println!("warning: the writers fell {lag:.1?} behind");
    }
}
