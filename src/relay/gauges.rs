//! Updates the backlog and sink state gauges of all outboxes from one task.
//!
//! Counts are indexed, capped and spaced out to keep database load low. While counting fails, the
//! age gauges keep growing from their last values, so an outage never looks like an empty backlog.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::{
    Dispatchers, Relay, dispatcher::Dispatcher, registry::RegistryCache, stats::StatsCollector,
};
use crate::{
    error::Result,
    model::sink_state::SinkState,
    store::{
        backlog::{BacklogStats, RowFilter},
        members::snapshot::MembershipSnapshot,
        registry::{RegistrySnapshot, SinkRecord},
    },
    telemetry::{
        log::LogThrottle,
        metrics::{BacklogMetrics, SinkBacklogMetrics},
    },
};

/// Counting stops at these limits, per outbox and per sink.
const MAX_ROWS: u64 = 100_000;
const MAX_SINK_ROWS: u64 = 10_000;

const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// The delay after a refresh, as a multiple of its duration.
const IDLE_FACTOR: u32 = 50;

/// Shorter than typical alert thresholds, so the age gauges keep growing while MongoDB hangs.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

const CONCURRENCY: usize = 4;

pub(super) struct Gauges {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    stats: StatsCollector,
    /// Whether to report per-outbox totals in addition to the per-sink gauges.
    with_backlog: bool,
    min_interval: Duration,
    outboxes: HashMap<String, OutboxGauges>,
    log_throttle: LogThrottle,
}

/// The gauges of one outbox, each with the age of its oldest due row as of `updated_at`.
struct OutboxGauges {
    component: String,
    backlog: Option<(BacklogMetrics, Duration)>,
    sinks: HashMap<String, (SinkBacklogMetrics, Duration)>,
    updated_at: Instant,
}

impl OutboxGauges {
    fn sink(&mut self, name: &str) -> &mut (SinkBacklogMetrics, Duration) {
        let states = SinkState::ALL.map(SinkState::name);
        let metrics = || {
            (
                SinkBacklogMetrics::new(&self.component, name, &states),
                Duration::ZERO,
            )
        };
        self.sinks.entry(name.to_owned()).or_insert_with(metrics)
    }
}

impl Gauges {
    pub(super) fn new(relay: &Relay, with_backlog: bool) -> Self {
        Self {
            cache: relay.registry.clone(),
            dispatchers: relay.dispatchers.clone(),
            stats: relay.stats.clone(),
            with_backlog,
            min_interval: relay.settings.interval.max(MIN_INTERVAL),
            outboxes: HashMap::new(),
            log_throttle: LogThrottle::default(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            let started = Instant::now();
            let delay = if self.refresh().await {
                (started.elapsed() * IDLE_FACTOR)
                    .clamp(self.min_interval, MAX_INTERVAL.max(self.min_interval))
            } else {
                self.min_interval
            };
            sleep(delay).await;
        }
    }

    /// Returns `true` if every outbox was counted.
    async fn refresh(&mut self) -> bool {
        let (started, snapshot) = (Instant::now(), self.cache.snapshot());
        let dispatchers = self.dispatchers.list();
        for dispatcher in &dispatchers {
            let metrics = || BacklogMetrics::new(dispatcher.routes.component());
            let entry = self
                .outboxes
                .entry(dispatcher.store.collection().to_owned());
            entry.or_insert_with(|| OutboxGauges {
                component: dispatcher.routes.component().to_owned(),
                backlog: self.with_backlog.then(|| (metrics(), Duration::ZERO)),
                sinks: HashMap::new(),
                updated_at: Instant::now(),
            });
        }
        self.count(dispatchers, &snapshot, started + COUNT_TIMEOUT)
            .await;
        let mut is_complete = true;
        let outboxes = self.outboxes.iter_mut();
        for (collection, gauges) in outboxes.filter(|(_, gauges)| gauges.updated_at < started) {
            is_complete = false;
            for sink in snapshot.sinks_for(collection).filter(|it| !it.is_removed()) {
                let (metrics, _) = gauges.sink(&sink.sink);
                metrics.set_state(Some(snapshot.sink_state(sink, None).name()));
            }
            // Assume that the oldest row is still there, or that new rows have arrived.
            let elapsed = gauges.updated_at.elapsed();
            if let Some((metrics, age)) = &gauges.backlog {
                metrics.oldest.set(*age + elapsed);
            }
            for (metrics, age) in gauges.sinks.values() {
                metrics.oldest.set(*age + elapsed);
            }
        }
        if !is_complete {
            self.warn("some outboxes were not counted in time");
        }
        is_complete
    }

    /// Updates the gauges of the outboxes that can be counted before `deadline`.
    async fn count(
        &mut self,
        dispatchers: Vec<Arc<Dispatcher>>,
        snapshot: &RegistrySnapshot,
        deadline: Instant,
    ) {
        let load = MembershipSnapshot::load(self.cache.registry.database());
        let result = timeout_at(deadline, load).await;
        let membership = match result {
            Ok(Ok(membership)) => membership,
            Ok(Err(error)) => return self.warn(&error.to_string()),
            Err(_) => return,
        };
        let counts = stream::iter(dispatchers).map(|dispatcher| async {
            let result = count_backlog(&dispatcher, snapshot).await;
            (dispatcher, result)
        });
        let counts = counts.buffer_unordered(CONCURRENCY);
        let mut counts = pin!(counts.take_until(sleep_until(deadline)));
        while let Some((dispatcher, result)) = counts.next().await {
            match result {
                Ok((total, sinks)) => {
                    self.record(&dispatcher, &total, sinks, snapshot, &membership)
                }
                Err(error) => self.warn(&error.to_string()),
            }
        }
    }

    fn record(
        &mut self,
        dispatcher: &Dispatcher,
        total: &BacklogStats,
        sinks: Vec<SinkBacklog<'_>>,
        snapshot: &RegistrySnapshot,
        membership: &MembershipSnapshot,
    ) {
        let collection = dispatcher.store.collection();
        let Some(gauges) = self.outboxes.get_mut(collection) else {
            return;
        };
        gauges.updated_at = Instant::now();
        if let Some((metrics, age)) = &mut gauges.backlog {
            *age = total.age();
            metrics.unpublished.set(MAX_ROWS.min(total.rows) as f64);
            metrics.oldest.set(*age);
        }
        gauges.sinks.retain(|name, (metrics, _)| {
            let is_registered = snapshot
                .sinks_for(collection)
                .any(|sink| sink.sink == *name);
            if !is_registered {
                metrics.reset();
            }
            is_registered
        });
        for backlog in sinks {
            let (sink, outstanding) = (backlog.sink, backlog.outstanding);
            let (metrics, age) = gauges.sink(&sink.sink);
            *age = outstanding.age();
            self.stats.record_lag(&sink.sink, *age);
            metrics.outstanding.set(outstanding.rows as f64);
            metrics.oldest.set(*age);
            metrics.retrying.set(outstanding.failed as f64);
            metrics.dead.set(backlog.dead as f64);
            let counts = sink.counts(membership, &outstanding, backlog.dead);
            let state = snapshot.sink_state(sink, Some(counts));
            metrics.set_state((!sink.is_removed()).then_some(state.name()));
            let orphans = sink.orphans(membership).into_iter();
            metrics.set_orphaned(orphans.map(|it| it.grace.saturating_sub(it.age)).min());
        }
    }

    fn warn(&mut self, reason: &str) {
        self.log_throttle.log_similar(reason, |count| {
            tracing::warn!(
                reason,
                count,
                "cannot count the backlog, extrapolating gauges from their last values"
            );
        });
    }
}

struct SinkBacklog<'a> {
    sink: &'a SinkRecord,
    outstanding: BacklogStats,
    dead: u64,
}

async fn count_backlog<'a>(
    dispatcher: &Dispatcher,
    snapshot: &'a RegistrySnapshot,
) -> Result<(BacklogStats, Vec<SinkBacklog<'a>>)> {
    let store = &dispatcher.store;
    let mut total = store.backlog_stats(RowFilter::New, MAX_ROWS).await?;
    let partial = store.backlog_stats(RowFilter::Partial, MAX_ROWS).await?;
    let mut sinks = Vec::new();
    for sink in snapshot.sinks_for(store.collection()) {
        let name = &sink.sink;
        let mut outstanding = if partial.rows == 0 {
            BacklogStats::default()
        } else {
            let filter = RowFilter::OutstandingFor(name);
            store.backlog_stats(filter, MAX_SINK_ROWS).await?
        };
        // A row without `deliveries` is outstanding for every registered sink.
        if !sink.is_removed() {
            outstanding.merge(total.clone());
        }
        let dead = store.count_dead(name, MAX_SINK_ROWS).await?;
        sinks.push(SinkBacklog {
            sink,
            outstanding,
            dead,
        });
    }
    total.merge(partial);
    Ok((total, sinks))
}
