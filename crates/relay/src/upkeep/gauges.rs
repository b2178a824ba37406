//! Updates the backlog and health gauges of all outboxes from one task.
//!
//! Counts are indexed, capped and spaced out to keep database load low. While counting fails, the
//! age gauges keep growing from their last values, so an outage never looks like an empty backlog.
//! An outbox whose counts are all zero is not counted again while it is [idle](super::idle).
//!
//! The spacing protects the database, but must not preserve a state that has ended. An outbox is
//! therefore first assessed once this instance has its lanes, and a refresh comes early when the
//! evidence for the states changes.

use std::{
    collections::{BTreeMap, HashMap},
    mem,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream};
use toa_outbox_core::{
    error::{Error, Result},
    lease::group::snapshot::MembershipSnapshot,
    model::{
        issue::{Issue, IssueKind, Severity, SinkState},
        sink::IssueScope,
    },
    operations::{Operation, Operations},
    routing::outbox_name::OutboxNames,
    store::{
        StoreRef,
        backlog::OldestRow,
        inspect::{SAMPLE_ROWS, ScanDepth, UnreadableReport},
    },
    telemetry::{
        log::LogThrottle,
        metrics::{self, BacklogMetrics, SinkBacklogMetrics},
    },
    util::lock::lock,
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use crate::{
    health::{
        Observations, Report, assess,
        outbox::{Observation, OutboxObserver},
        probe::{Probe, UnreadableProbe},
        sink::{ConfiguredSink, LAG_AGE, OutboxCounts},
    },
    pipeline::{
        outbox_state::OutboxState, outboxes::Outboxes, pump_timer::Activity, stats::StatsCollector,
    },
    registry::{RegistrySnapshot, cache::RegistryCache},
};

/// Counting stops at this limit per outbox.
const MAX_ROWS: u64 = 100_000;

const MIN_INTERVAL: Duration = Duration::from_secs(5);
const MAX_INTERVAL: Duration = Duration::from_secs(30);

/// The delay after a refresh, as a multiple of its duration.
const IDLE_FACTOR: u32 = 50;

/// Shorter than typical alert thresholds, so the age gauges keep growing while MongoDB hangs.
const COUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest wait for the first lanes of an outbox. Longer than the default lease.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

const CONCURRENCY: usize = 4;

const OPERATION: &str = "counting the backlog";

/// The backlog gauges that a relay reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum GaugeScope {
    Sinks,
    /// Also the totals of each outbox.
    SinksAndOutboxes,
}

pub(crate) struct Gauges {
    cache: Arc<RegistryCache>,
    outboxes: Outboxes,
    stats: StatsCollector,
    scope: GaugeScope,
    min_interval: Duration,
    by_table: HashMap<String, OutboxGauges>,
    /// The latest that could be read.
    membership: MembershipSnapshot,
    /// Whether a sink was down at the last refresh.
    has_sink_down: bool,
    /// Keeps the series of resolved issues, which must return to zero.
    issues: BTreeMap<(IssueKind, Severity), u32>,
    /// Where the library's health report, which does no I/O, finds the issues that rows show.
    row_issues: Arc<Mutex<Vec<Issue>>>,
    operation: Operation,
    log_throttle: LogThrottle,
}

/// The gauges of one outbox, each with the age of its oldest due row as of `updated_at`.
struct OutboxGauges {
    component: String,
    backlog: Option<(BacklogMetrics, Duration)>,
    sinks: HashMap<String, (SinkBacklogMetrics, Duration)>,
    updated_at: Instant,
    /// The activity of the outbox before its last count, if that found nothing.
    clear_during: Option<Activity>,
}

impl OutboxGauges {
    fn sink(&mut self, name: &str) -> &mut (SinkBacklogMetrics, Duration) {
        let states = SinkState::OF_OUTBOX.map(|state| state.to_string());
        self.sinks.entry(name.to_owned()).or_insert_with(|| {
            let metrics = SinkBacklogMetrics::new(&self.component, name, &states);
            (metrics, Duration::ZERO)
        })
    }

    /// Advances the ages without a count. Assumes that the oldest row is still there, or that new
    /// rows have arrived.
    fn extrapolate(&self) {
        let elapsed = self.updated_at.elapsed();
        if let Some((metrics, age)) = &self.backlog {
            metrics.oldest.set(*age + elapsed);
        }
        for (metrics, age) in self.sinks.values() {
            metrics.oldest.set(*age + elapsed);
        }
    }
}

impl Gauges {
    pub(crate) fn new(
        cache: &Arc<RegistryCache>,
        outboxes: &Outboxes,
        stats: &StatsCollector,
        operations: &Operations,
        interval: Duration,
        scope: GaugeScope,
        row_issues: &Arc<Mutex<Vec<Issue>>>,
    ) -> Self {
        Self {
            cache: cache.clone(),
            outboxes: outboxes.clone(),
            stats: stats.clone(),
            scope,
            min_interval: interval.max(MIN_INTERVAL),
            by_table: HashMap::new(),
            membership: MembershipSnapshot::default(),
            has_sink_down: false,
            issues: BTreeMap::new(),
            row_issues: row_issues.clone(),
            operation: operations.add_for_all(OPERATION.into(), IssueScope::Auxiliary),
            log_throttle: LogThrottle::default(),
        }
    }

    /// Runs until cancelled. `assigned` is notified when this instance's lanes change.
    pub(crate) async fn run(mut self, mut assigned: watch::Receiver<()>) {
        loop {
            let outboxes = self.outboxes.list();
            self.wait_joined(&outboxes).await;

            assigned.mark_unchanged();
            let snapshot = self.cache.snapshot();
            let started = Instant::now();
            let delay = if self.refresh(outboxes, &snapshot).await {
                (started.elapsed() * IDLE_FACTOR)
                    .clamp(self.min_interval, MAX_INTERVAL.max(self.min_interval))
            } else {
                self.min_interval
            };

            // Either ends the wait.
            let _ = timeout(delay, self.wait_outdated(&snapshot, &mut assigned)).await;
        }
    }

    /// Waits until this instance has its lanes in the outboxes that were never assessed. Before
    /// that, it is missing from their groups, and its sinks look as if nothing served them.
    async fn wait_joined(&self, outboxes: &[Arc<OutboxState>]) {
        let assignments = outboxes
            .iter()
            .filter(|outbox| !self.by_table.contains_key(outbox.table()))
            .map(|outbox| outbox.wait_assigned());
        // An instance that cannot join is reported as it is.
        let _ = timeout(JOIN_TIMEOUT, join_all(assignments)).await;
    }

    /// Waits until the registry no longer agrees with the `assessed` snapshot, or a sink that was
    /// down may have gained an instance.
    async fn wait_outdated(&self, assessed: &RegistrySnapshot, assigned: &mut watch::Receiver<()>) {
        let mut snapshots = self.cache.subscribe();
        loop {
            tokio::select! {
                Ok(()) = snapshots.changed() => {}
                Ok(()) = assigned.changed() => {}
                // The cache owns the sender of `snapshots`.
                else => return,
            }

            if !self.cache.snapshot().has_same_health(assessed)
                || (self.has_sink_down && self.has_membership_changed().await)
            {
                return;
            }
        }
    }

    /// A failure is left to the next refresh, which reports it.
    async fn has_membership_changed(&self) -> bool {
        let current = MembershipSnapshot::load(self.cache.registry.database()).await;
        current.is_ok_and(|current| !current.has_same_live_members(&self.membership))
    }

    /// Counts the outboxes, and publishes their gauges and health issues. Returns `true` if every
    /// outbox was counted.
    async fn refresh(
        &mut self,
        outboxes: Vec<Arc<OutboxState>>,
        snapshot: &RegistrySnapshot,
    ) -> bool {
        let started = Instant::now();
        for outbox in &outboxes {
            self.add_outbox(outbox);
        }

        let components = self
            .by_table
            .iter()
            .map(|(table, gauges)| (table.clone(), gauges.component.clone()));
        let names = snapshot.names(components);
        let mut observed = Observations {
            is_new_database: outboxes.is_empty() && !snapshot.has_outboxes(),
            configured: self.configured_sinks(),
            ..Observations::default()
        };
        // `count` fills `observed`, and sets `updated_at` for each outbox that it has counted.
        let deadline = started + COUNT_TIMEOUT;
        let mut failure = self
            .count(outboxes, &names, snapshot, deadline, &mut observed)
            .await
            .err();

        // The outboxes that were not counted are still assessed, from the registry of sinks alone.
        // They count as timed out, unless `count` has already returned an error.
        for (outbox, gauges) in &self.by_table {
            if gauges.updated_at >= started {
                continue;
            }

            let observer = OutboxObserver {
                name: names.get(outbox),
                sinks: snapshot
                    .sinks_for(outbox)
                    .filter(|sink| !sink.is_removed())
                    .collect(),
                // The relay does not look for routes whose kind of event the outbox lacks.
                unused: &[],
                membership: &self.membership,
                registry: snapshot,
                samples_all: false,
            };
            let uncounted = observer.with_counts(Err(Error::store(OPERATION, outbox, "timed out")));
            failure = failure.or(uncounted.failure);
            observed.outboxes.push(uncounted.outbox);
            observed.sinks.extend(uncounted.sinks);
            // Let the age gauges grow from their last values.
            gauges.extrapolate();
        }

        let effect = "; the gauges are extrapolated, and do not show new hazards";
        match &failure {
            Some(error) => self.operation.fail(error, effect),
            None => self.operation.set_error(None),
        }

        observed.membership = self.membership.clone();
        self.publish(&assess(observed));
        failure.is_none()
    }

    /// Creates the gauges of an outbox, unless they exist.
    fn add_outbox(&mut self, outbox: &OutboxState) {
        let component = outbox.routes().component();
        self.by_table
            .entry(outbox.table().to_owned())
            .or_insert_with(|| OutboxGauges {
                component: component.to_owned(),
                backlog: (self.scope == GaugeScope::SinksAndOutboxes)
                    .then(|| (BacklogMetrics::new(component), Duration::ZERO)),
                sinks: HashMap::new(),
                updated_at: Instant::now(),
                clear_during: None,
            });
    }

    fn configured_sinks(&self) -> Vec<ConfiguredSink> {
        self.outboxes
            .workers()
            .iter()
            .map(|worker| ConfiguredSink {
                paused: None,
                name: worker.name.to_string(),
                is_registered: true,
                patterns: Vec::new(),
            })
            .collect()
    }

    /// Sets the gauges of the sinks' states, and of the number of issues.
    fn publish(&mut self, report: &Report) {
        self.has_sink_down = report.sinks.iter().any(|it| it.state == SinkState::Down);
        for sink in &report.sinks {
            if let Some(gauges) = self.by_table.get_mut(&sink.status.outbox) {
                let (metrics, _) = gauges.sink(&sink.status.sink);
                metrics.set_state(Some(&sink.state.to_string()));
            }
        }

        self.issues.values_mut().for_each(|count| *count = 0);
        let mut row_issues = Vec::new();
        for issue in &report.issues {
            *self.issues.entry((issue.kind, issue.severity)).or_default() += 1;
            // No other part of the relay notices that events go missing.
            if matches!(
                issue.kind,
                IssueKind::SourceDetached | IssueKind::RowsAtRisk | IssueKind::ToaManaged
            ) {
                self.log_throttle
                    .log(&issue.cause, |count| tracing::error!(count, "{issue}"));
            } else if issue.kind == IssueKind::Unselected && issue.severity > Severity::Note {
                self.log_throttle
                    .log(&issue.subject, |count| tracing::warn!(count, "{issue}"));
                row_issues.push(issue.clone());
            } else if issue.kind == IssueKind::Unroutable {
                // However old they are, unwanted events must not make every instance unready.
                row_issues.push(Issue {
                    severity: Severity::Warning,
                    ..issue.clone()
                });
            }
        }
        *lock(&self.row_issues) = row_issues;

        for ((kind, severity), count) in &self.issues {
            metrics::set_issues(kind.to_string(), severity.to_string(), *count);
        }
    }

    /// Counts the rows of the outboxes until `deadline`, updates their gauges and adds them to
    /// `observed`. Returns the first error.
    ///
    /// Reaching the deadline is not an error. The caller detects it by the gauges that were not
    /// updated.
    async fn count(
        &mut self,
        outboxes: Vec<Arc<OutboxState>>,
        names: &OutboxNames,
        snapshot: &RegistrySnapshot,
        deadline: Instant,
        observed: &mut Observations,
    ) -> Result<()> {
        // The membership tells which instances serve each sink. Keep a copy, with which the caller
        // assesses the outboxes that cannot be counted.
        let load = MembershipSnapshot::load(self.cache.registry.database());
        let Ok(membership) = timeout_at(deadline, load).await else {
            return Ok(());
        };
        let membership = membership?;
        self.membership = membership.clone();

        let membership = &membership;
        let clear: &HashMap<_, _> = &self
            .by_table
            .iter()
            .filter_map(|(outbox, gauges)| Some((outbox.clone(), gauges.clear_during?)))
            .collect();
        let counts = stream::iter(outboxes).map(|outbox| async move {
            let table = outbox.table();
            let observer = OutboxObserver {
                name: names.get(table),
                sinks: snapshot.sinks_for(table).collect(),
                // The relay does not look for routes whose kind of event the outbox lacks.
                unused: &[],
                membership,
                registry: snapshot,
                samples_all: false,
            };

            let activity = outbox.activity();
            if activity.is_idle() && clear.get(table) == Some(&activity) {
                let observation = observer.with_counts(Ok(OutboxCounts::default()));
                return (activity, Ok((observation, UnreadableReport::default())));
            }
            (activity, observe_and_scan(&observer, outbox.store()).await)
        });
        let mut counts = pin!(
            counts
                .buffer_unordered(CONCURRENCY)
                .take_until(sleep_until(deadline))
        );

        let mut failure = None;
        while let Some((activity, result)) = counts.next().await {
            match result {
                Ok((observation, report)) => {
                    // `report` lists rows that cannot be decoded. It is empty unless a few old rows
                    // stay behind, which makes `observe_and_scan` sample them.
                    let probe = UnreadableProbe {
                        name: observation.outbox.name.clone(),
                        wording: self.cache.registry.database().capabilities().wording,
                        report,
                    };
                    observed.probes.push(Probe::Unreadable(Box::new(probe)));
                    self.record(observation, activity, snapshot, observed)
                }
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Sets the gauges of an outbox and its sinks, and adds the observation to `observed`.
    fn record(
        &mut self,
        observation: Observation,
        activity: Activity,
        snapshot: &RegistrySnapshot,
        observed: &mut Observations,
    ) {
        let clear_during = observation.is_clear().then_some(activity);
        let mut outbox = observation.outbox;
        let table = &outbox.name.table;
        let Some(gauges) = self.by_table.get_mut(table) else {
            return;
        };
        gauges.updated_at = Instant::now();
        gauges.clear_during = clear_during;

        // The age of the oldest row goes to the gauge only. `take` zeroes it for the health
        // assessment, because only operator commands report old rows that wait for no known sink.
        let oldest_age = mem::take(&mut outbox.oldest_age);
        // `backlog` is `None` if the totals per outbox are not reported. The age is also kept, so
        // that it can be extrapolated while counting fails.
        if let Some((metrics, age)) = &mut gauges.backlog {
            *age = oldest_age;
            metrics
                .unpublished
                .set(MAX_ROWS.min(outbox.unpublished) as f64);
            metrics.oldest.set(*age);
        }

        // A sink that is no longer registered has gauges for as long as it has dead letters. Create
        // the missing ones, and then drop those that are no longer needed.
        for name in outbox.unregistered_dead.keys() {
            gauges.sink(name);
        }

        gauges.sinks.retain(|name, (metrics, _)| {
            let is_registered = snapshot.sinks_for(table).any(|sink| sink.sink == *name);
            let dead = outbox
                .unregistered_dead
                .get(name)
                .copied()
                .unwrap_or_default();
            if !is_registered {
                metrics.set_unregistered(dead);
            }
            is_registered || dead > 0
        });

        // The observation has one status for each registered sink, in the same order.
        for (sink, status) in snapshot.sinks_for(table).zip(observation.sinks) {
            let (metrics, age) = gauges.sink(&sink.sink);
            *age = status
                .oldest
                .as_ref()
                .map_or(Duration::ZERO, OldestRow::due_for);
            self.stats.record_lag(&sink.sink, *age);

            metrics.outstanding.set(status.backlog as f64);
            metrics.oldest.set(*age);
            metrics.retrying.set(status.retrying as f64);
            metrics.dead.set(status.dead as f64);
            metrics.waiting.set(status.unroutable.rows() as f64);
            metrics.waiting_age.set(status.unroutable.age());
            // A route is orphaned if it is registered, but no instance serves it.
            metrics.set_orphaned(!status.orphaned.is_empty());
            // A sink that an operator has removed has no health state, and is not assessed.
            if sink.is_removed() {
                metrics.set_state(None);
            } else {
                observed.sinks.push(status);
            }
        }
        observed.outboxes.push(outbox);
    }
}

/// Also scans the rows if a few stay behind. They may be unreadable, which is not lag.
async fn observe_and_scan(
    observer: &OutboxObserver<'_>,
    store: &StoreRef,
) -> Result<(Observation, UnreadableReport)> {
    let observation = observer.observe(store, MAX_ROWS).await;
    if let Some(error) = observation.failure {
        return Err(error);
    }

    let outbox = &observation.outbox;
    let mut unreadable = UnreadableReport::default();
    if outbox.oldest_age > LAG_AGE && outbox.unpublished <= SAMPLE_ROWS.into() {
        unreadable = store.scan_unreadable(ScanDepth::Sample).await?;
    }
    Ok((observation, unreadable))
}
