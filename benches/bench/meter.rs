//! Measures the rate and the costs of a relay, in the same way for every relay.

use std::time::{Duration, Instant};

use test_support::{cpu_time, eventually, peak_memory};
use tokio::time::sleep;

use crate::{
    TIMEOUT,
    destination::Destination,
    progress::Progress,
    report::Samples,
    sidecar::Sidecar,
    store::{Store, Usage},
};

/// The longest that a drain is measured.
const MAX_DURATION: Duration = Duration::from_secs(30);

/// A relay that takes longer to deliver its first event has stalled, for example to reconnect.
const MAX_STARTUP: Duration = Duration::from_secs(2);

/// One measurement.
#[derive(Clone, Copy)]
pub struct Run {
    /// Events per second.
    pub rate: f64,
    /// Statements per 1,000 events.
    statements: f64,
    /// Bytes of WAL or oplog per event.
    log_bytes: f64,
    /// CPU microseconds per event.
    pub database_cpu: f64,
    broker_cpu: f64,
    pub relay_cpu: f64,
    /// Peak resident memory of the relay's process, in MiB.
    peak_memory: f64,
}

/// Returns the median costs of `runs`, as the figures of a metric.
pub fn costs(runs: &[Run]) -> [(&'static str, f64); 5] {
    let median = |get: fn(&Run) -> f64| {
        let samples: Vec<f64> = runs.iter().map(get).collect();
        Samples::from(samples).median()
    };
    [
        ("statements_per_1000", median(|run| run.statements)),
        ("log_bytes", median(|run| run.log_bytes)),
        ("database_cpu_us", median(|run| run.database_cpu)),
        ("broker_cpu_us", median(|run| run.broker_cpu)),
        ("relay_cpu_us", median(|run| run.relay_cpu)),
    ]
}

/// Returns the highest peak memory of `runs`, as a figure of a metric.
pub fn memory(runs: &[Run]) -> (&'static str, f64) {
    let peak = runs.iter().map(|run| run.peak_memory).fold(0.0, f64::max);
    ("peak_memory_mib", peak)
}

/// What a sidecar and its database use over a period, whatever the number of events.
pub struct Load {
    /// In percent of a core.
    pub database: f64,
    pub relay: f64,
    /// Per second.
    pub statements: f64,
    /// In MiB, at the end.
    pub memory: f64,
}

impl Load {
    pub async fn measure(store: &impl Store, sidecar: &Sidecar, window: Duration) -> Self {
        let before = store.usage().await;
        let relay_cpu = sidecar.cpu_time();
        sleep(window).await;
        let after = store.usage().await;

        Self {
            database: percent_of_core(before.cpu, after.cpu, window),
            relay: percent_of_core(relay_cpu, sidecar.cpu_time(), window),
            statements: (after.statements - before.statements) as f64 / window.as_secs_f64(),
            memory: sidecar.memory(),
        }
    }
}

/// Measures [`Load::database`] while no sidecar runs.
pub async fn database_load(store: &impl Store, window: Duration) -> f64 {
    let before = store.usage().await;
    sleep(window).await;
    percent_of_core(before.cpu, store.usage().await.cpu, window)
}

fn percent_of_core(before: Duration, after: Duration, window: Duration) -> f64 {
    after.saturating_sub(before).div_duration_f64(window) * 100.0
}

/// Watches the process `pid` relay events from `store` to `destination`.
pub struct Meter<'a, S, D> {
    store: &'a S,
    destination: &'a D,
    pid: u32,
    marked: Option<&'a Progress>,
}

/// The counters at one time.
struct Reading {
    at: Instant,
    events: usize,
    database: Usage,
    broker_cpu: Duration,
    relay_cpu: Duration,
}

impl<'a, S: Store, D: Destination> Meter<'a, S, D> {
    pub fn new(store: &'a S, destination: &'a D, pid: u32) -> Self {
        Self {
            store,
            destination,
            pid,
            marked: None,
        }
    }

    /// Counts an event only once it is also marked in the database. Otherwise a relay that sends
    /// ahead of its updates would seem faster than it can stay.
    pub fn marked(mut self, marked: &'a Progress) -> Self {
        self.marked = Some(marked);
        self
    }

    /// Measures a whole backlog of `rows`. The relay must be just about to read it.
    ///
    /// A window within the drain would omit the work on the thousands of rows that a relay reads
    /// ahead, and so favour the relay with the larger buffers.
    pub async fn drain(&self, rows: usize) -> Run {
        self.drain_within(rows, MAX_DURATION).await
    }

    /// Like [`drain`](Self::drain), but measures for up to `limit`.
    pub async fn drain_within(&self, rows: usize, limit: Duration) -> Run {
        let start = self.read(0).await;
        self.wait_for(1).await;
        let startup = start.at.elapsed();
        if startup > MAX_STARTUP {
            println!("warning: the first event took {startup:.1?}");
        }

        let end = self.read_at(rows, limit).await;
        self.between(&start, &end)
    }

    /// Measures for `duration`.
    pub async fn during(&self, duration: Duration) -> Run {
        let start = self.read(self.events().await).await;
        sleep(duration).await;
        self.between(&start, &self.read(self.events().await).await)
    }

    pub async fn wait_for(&self, events: usize) {
        eventually(TIMEOUT, "the events are delivered", async || {
            self.events().await >= events
        })
        .await;
    }

    async fn events(&self) -> usize {
        let queued = self.destination.len().await;
        self.marked.map_or(queued, |it| queued.min(it.total()))
    }

    /// Reads the counters once `events` are delivered, or at the first delivery after `limit`.
    async fn read_at(&self, events: usize, limit: Duration) -> Reading {
        let (start, mut previous) = (Instant::now(), usize::MAX);
        loop {
            let current = self.events().await;
            if current >= events || (start.elapsed() > limit && current > previous) {
                // Duplicates do not count.
                return self.read(current.min(events)).await;
            }
            assert!(start.elapsed() < TIMEOUT, "stalled at {current} events");
            previous = current;
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn read(&self, events: usize) -> Reading {
        Reading {
            at: Instant::now(),
            events,
            broker_cpu: D::broker_cpu_time().await,
            relay_cpu: cpu_time(self.pid),
            database: self.store.usage().await,
        }
    }

    fn between(&self, start: &Reading, end: &Reading) -> Run {
        let events = (end.events - start.events) as f64;
        let micros = |start, end: Duration| end.saturating_sub(start).as_secs_f64() * 1e6 / events;
        let (before, after) = (&start.database, &end.database);
        Run {
            rate: events / (end.at - start.at).as_secs_f64(),
            statements: (after.statements - before.statements) as f64 * 1000.0 / events,
            log_bytes: (after.log_bytes - before.log_bytes) as f64 / events,
            database_cpu: micros(before.cpu, after.cpu),
            broker_cpu: micros(start.broker_cpu, end.broker_cpu),
            relay_cpu: micros(start.relay_cpu, end.relay_cpu),
            peak_memory: peak_memory(self.pid) as f64 / 1024.0,
        }
    }
}
