//! Updates the backlog and health gauges of all outboxes from one task.
//!
//! Counts are indexed, capped and spaced out to keep database load low. While counting fails, the
//! age gauges keep growing from their last values, so an outage never looks like an empty backlog.

use std::{
    collections::{BTreeMap, HashMap},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{
    error::{Error, Result},
    health::{
        Observations, Report, assess,
        outbox::ObservedOutbox,
        probe::{Probe, UnreadableProbe},
        sink::{ConfiguredSink, LAG_AGE, OutboxCounts, SinkCounts, SinkStatus},
    },
    lease::group::snapshot::MembershipSnapshot,
    model::{
        issue::{IssueKind, Severity, SinkState},
        sink::IssueScope,
    },
    operations::{Operation, Operations},
    registry::{RegistrySnapshot, cache::RegistryCache},
    relay::pipeline::{
        dispatcher::{Dispatcher, Dispatchers},
        stats::StatsCollector,
    },
    routing::outbox_name::OutboxNames,
    store::inspect::{SAMPLE_ROWS, ScanDepth, UnreadableReport},
    telemetry::{
        log::LogThrottle,
        metrics::{self, BacklogMetrics, SinkBacklogMetrics},
    },
};

/// Counting stops at this limit per outbox.
const MAX_ROWS: u64 = 100_000;

const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// The delay after a refresh, as a multiple of its duration.
const IDLE_FACTOR: u32 = 50;

/// Shorter than typical alert thresholds, so the age gauges keep growing while MongoDB hangs.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

const CONCURRENCY: usize = 4;

const OPERATION: &str = "counting the backlog";

pub(crate) struct Gauges {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    stats: StatsCollector,
    /// Whether to report per-outbox totals in addition to the per-sink gauges.
    with_backlog: bool,
    min_interval: Duration,
    outboxes: HashMap<String, OutboxGauges>,
    /// The latest that could be read.
    membership: MembershipSnapshot,
    names: OutboxNames,
    /// Keeps the series of resolved issues, which must return to zero.
    issues: BTreeMap<(IssueKind, Severity), u32>,
    operation: Operation,
    log_throttle: LogThrottle,
}

/// The gauges of one outbox, each with the age of its oldest due row as of `updated_at`.
struct OutboxGauges {
    component: String,
    backlog: Option<(BacklogMetrics, Duration)>,
    sinks: HashMap<String, (SinkBacklogMetrics, Duration)>,
    updated_at: Instant,
}

/// Returns what is known about an outbox without counting its rows.
fn observe(outbox: &str, names: &OutboxNames, snapshot: &RegistrySnapshot) -> ObservedOutbox {
    ObservedOutbox {
        name: names.get(outbox),
        newer_format: snapshot.newer_format(outbox),
        ..ObservedOutbox::default()
    }
}

impl OutboxGauges {
    fn sink(&mut self, name: &str) -> &mut (SinkBacklogMetrics, Duration) {
        let states = SinkState::OF_OUTBOX.map(|state| state.to_string());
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
    pub(crate) fn new(
        cache: &Arc<RegistryCache>,
        dispatchers: &Dispatchers,
        stats: &StatsCollector,
        operations: &Operations,
        interval: Duration,
        with_backlog: bool,
    ) -> Self {
        Self {
            cache: cache.clone(),
            dispatchers: dispatchers.clone(),
            stats: stats.clone(),
            with_backlog,
            min_interval: interval.max(MIN_INTERVAL),
            outboxes: HashMap::new(),
            membership: MembershipSnapshot::default(),
            names: OutboxNames::default(),
            issues: BTreeMap::new(),
            operation: operations.add_for_all(OPERATION.into(), IssueScope::Auxiliary),
            log_throttle: LogThrottle::default(),
        }
    }

    pub(crate) async fn run(mut self) {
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
            let entry = self.outboxes.entry(dispatcher.store.outbox().to_owned());
            entry.or_insert_with(|| OutboxGauges {
                component: dispatcher.routes.component().to_owned(),
                backlog: self.with_backlog.then(|| (metrics(), Duration::ZERO)),
                sinks: HashMap::new(),
                updated_at: Instant::now(),
            });
        }
        let known = self.outboxes.iter();
        self.names = snapshot.names(known.map(|(table, it)| (table.clone(), it.component.clone())));
        let mut observed = Observations {
            is_new_database: dispatchers.is_empty() && !snapshot.has_outboxes(),
            ..Observations::default()
        };
        let deadline = started + COUNT_TIMEOUT;
        let count = self.count(dispatchers, &snapshot, deadline, &mut observed);
        let mut failure = count.await.err();
        let outboxes = self.outboxes.iter_mut();
        for (outbox, gauges) in outboxes.filter(|(_, gauges)| gauges.updated_at < started) {
            let timed_out = || Error::store(OPERATION, outbox, "timed out");
            failure.get_or_insert_with(timed_out);
            observed.outboxes.push(ObservedOutbox {
                error: Some("its rows were not counted in time".into()),
                ..observe(outbox, &self.names, &snapshot)
            });
            for sink in snapshot.sinks_for(outbox).filter(|it| !it.is_removed()) {
                let status = SinkStatus::new(
                    sink,
                    self.names.get(outbox),
                    &self.membership,
                    &snapshot,
                    SinkCounts::default(),
                );
                observed.sinks.push(status);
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
        let effect = "; the gauges are extrapolated, and do not show new hazards";
        match &failure {
            Some(error) => self.operation.fail(error, effect),
            None => self.operation.set_error(None),
        }
        observed.membership = self.membership.clone();
        let workers = self.dispatchers.workers.iter();
        observed
            .configured
            .extend(workers.map(|worker| ConfiguredSink {
                name: worker.name.to_string(),
                is_registered: true,
                patterns: Vec::new(),
            }));
        self.publish(&assess(observed));
        failure.is_none()
    }

    fn publish(&mut self, report: &Report) {
        for sink in &report.sinks {
            if let Some(gauges) = self.outboxes.get_mut(&sink.status.outbox) {
                let (metrics, _) = gauges.sink(&sink.status.sink);
                metrics.set_state(Some(&sink.state.to_string()));
            }
        }
        self.issues.values_mut().for_each(|count| *count = 0);
        for issue in &report.issues {
            *self.issues.entry((issue.kind, issue.severity)).or_default() += 1;
            // No other part of the relay notices that events go missing.
            if matches!(
                issue.kind,
                IssueKind::SourceDetached | IssueKind::RowsAtRisk | IssueKind::ToaManaged
            ) {
                self.log_throttle
                    .log(&issue.cause, |count| tracing::error!(count, "{issue}"));
            }
        }
        for ((kind, severity), count) in &self.issues {
            metrics::set_issues(kind.to_string(), severity.to_string(), *count);
        }
    }

    /// Observes the outboxes that can be counted before `deadline`, and updates their gauges.
    /// Returns the first error.
    async fn count(
        &mut self,
        dispatchers: Vec<Arc<Dispatcher>>,
        snapshot: &RegistrySnapshot,
        deadline: Instant,
        observed: &mut Observations,
    ) -> Result<()> {
        let load = MembershipSnapshot::load(self.cache.registry.database());
        let Ok(membership) = timeout_at(deadline, load).await else {
            return Ok(());
        };
        self.membership = membership?;
        let counts = stream::iter(dispatchers).map(|dispatcher| async {
            let sinks = Vec::from_iter(snapshot.sinks_for(dispatcher.store.outbox()));
            let store = &dispatcher.store;
            let result = async {
                let counts = OutboxCounts::load(store, snapshot, &sinks, MAX_ROWS).await?;
                let seen = ObservedOutbox {
                    detached_sources: store.detached_sources().await?,
                    hazards: store.hazards().await?,
                    ..ObservedOutbox::default()
                };
                // A few rows that stay behind may be unreadable, which is not lag.
                let mut unreadable = UnreadableReport::default();
                if counts.total.age() > LAG_AGE && counts.total.rows <= SAMPLE_ROWS.into() {
                    unreadable = store.scan_unreadable(ScanDepth::Sample).await?;
                }
                Ok::<_, Error>((counts, seen, unreadable))
            };
            let result = result.await;
            (dispatcher, result)
        });
        let counts = counts.buffer_unordered(CONCURRENCY);
        let mut counts = pin!(counts.take_until(sleep_until(deadline)));
        let mut failure = None;
        while let Some((dispatcher, result)) = counts.next().await {
            match result {
                Ok((counts, seen, report)) => {
                    let outbox = dispatcher.store.outbox();
                    let probe = UnreadableProbe {
                        name: self.names.get(outbox),
                        wording: self.cache.registry.database().capabilities().wording,
                        report,
                    };
                    observed.probes.push(Probe::Unreadable(Box::new(probe)));
                    self.record(outbox, counts, seen, snapshot, observed)
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn record(
        &mut self,
        outbox: &str,
        counts: OutboxCounts,
        seen: ObservedOutbox,
        snapshot: &RegistrySnapshot,
        observed: &mut Observations,
    ) {
        let Some(gauges) = self.outboxes.get_mut(outbox) else {
            return;
        };
        gauges.updated_at = Instant::now();
        if let Some((metrics, age)) = &mut gauges.backlog {
            *age = counts.total.age();
            metrics
                .unpublished
                .set(MAX_ROWS.min(counts.total.rows) as f64);
            metrics.oldest.set(*age);
        }
        for name in counts.unregistered_dead.keys() {
            gauges.sink(name);
        }
        gauges.sinks.retain(|name, (metrics, _)| {
            let is_registered = snapshot.sinks_for(outbox).any(|sink| sink.sink == *name);
            let dead = counts
                .unregistered_dead
                .get(name)
                .copied()
                .unwrap_or_default();
            if !is_registered {
                metrics.set_unregistered(dead);
            }
            is_registered || dead > 0
        });
        observed.outboxes.push(ObservedOutbox {
            unpublished: counts.total.rows,
            unregistered_dead: counts.unregistered_dead,
            detached_sources: seen.detached_sources,
            hazards: seen.hazards,
            ..observe(outbox, &self.names, snapshot)
        });
        for (sink, counts) in snapshot.sinks_for(outbox).zip(counts.sinks) {
            let (metrics, age) = gauges.sink(&sink.sink);
            *age = counts.outstanding.age();
            self.stats.record_lag(&sink.sink, *age);
            let status = SinkStatus::new(
                sink,
                self.names.get(outbox),
                &self.membership,
                snapshot,
                counts,
            );
            metrics.outstanding.set(status.outstanding as f64);
            metrics.oldest.set(*age);
            metrics.retrying.set(status.retrying as f64);
            metrics.dead.set(status.dead as f64);
            metrics.set_orphaned(!status.orphaned.is_empty());
            if sink.is_removed() {
                metrics.set_state(None);
            } else {
                observed.sinks.push(status);
            }
        }
    }
}
