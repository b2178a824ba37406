//! Metric handles. The names and help texts are in `catalog.rs`.
//!
//! Handles are cached, because a lookup by name would dominate the per-row cost. The application
//! must install its recorder before opening an outbox, or they remain no-ops. Label cardinality is
//! bounded by the configuration and [`MAX_EVENT_NAMES`].

mod catalog;

use std::{
    hash::{BuildHasher, RandomState},
    sync::{LazyLock, OnceLock},
    time::{Duration, Instant},
};

pub use metrics::Counter;
use metrics::{Gauge, Histogram, counter, gauge, histogram};

pub use catalog::describe;
use catalog::*;

/// The names of the histograms, which all measure seconds.
pub const HISTOGRAMS: [&str; 3] = [POLL_DURATION, PUBLISH_LATENCY, COMMIT_TO_CONFIRM];

/// The `kind` label of a failed delivery attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The connection, channel or lease was lost during the send.
    Interrupted,
    /// The sink failed, refused the message temporarily, or timed out.
    Unavailable,
    /// The sink rejected the message permanently, for example as too large.
    Rejected,
    /// The message could not be rendered.
    Render,
}

pub const KINDS: [(FailureKind, &str); 4] = [
    (FailureKind::Interrupted, "interrupted"),
    (FailureKind::Unavailable, "unavailable"),
    (FailureKind::Rejected, "rejected"),
    (FailureKind::Render, "render"),
];

/// The number of event names per component and sink that get their own series.
pub const MAX_EVENT_NAMES: usize = 100;

/// Stands for all further event names in the metric label `event`. No event name can contain `*`.
const OTHER_EVENT_NAMES: &str = "*other";

/// The name and value of a metric label.
type Tag = (&'static str, String);

/// Delivery metrics of one component and sink.
pub struct SinkMetrics {
    labels: Vec<Option<EventCounters>>,
    names: NameMetrics,
    pub deduplicated: Counter,
    completed: Counter,
    pub malformed: Counter,
    in_flight: Gauge,
    poll_duration: Histogram,
    commit_to_confirm: Histogram,
    pub unassigned: Counter,
    lanes: Gauge,
    pub retried: Counter,
    pub dead_lettered: Counter,
    pub unroutable: Counter,
}

struct EventCounters {
    published: Counter,
    /// In the order of [`KINDS`].
    failed: [Counter; 4],
}

/// The counters of named events. Writers choose the names, so each is registered on first use.
struct NameMetrics {
    tags: [Tag; 2],
    /// Filled in order and never cleared, so looking up a known name takes no lock.
    slots: Vec<OnceLock<Box<(String, EventCounters)>>>,
    other: OnceLock<EventCounters>,
}

impl SinkMetrics {
    /// `labels` is indexed by route, with `None` for named events and the routes of other sinks.
    pub fn new<'a>(
        component: &str,
        sink: &str,
        labels: impl Iterator<Item = Option<&'a str>>,
    ) -> Self {
        let tags = sink_tags(component, sink);
        Self {
            labels: labels
                .map(|label| Some(EventCounters::new(&tags, label?)))
                .collect(),
            deduplicated: counter!(DEDUPLICATED, &tags),
            completed: counter!(COMPLETED, &tags),
            malformed: counter!(MALFORMED, &tags),
            in_flight: gauge!(IN_FLIGHT, &tags),
            poll_duration: histogram!(POLL_DURATION, &tags),
            commit_to_confirm: histogram!(COMMIT_TO_CONFIRM, &tags),
            unassigned: counter!(UNASSIGNED, &tags),
            lanes: gauge!(LANES, &tags),
            retried: counter!(RETRIED, &tags),
            dead_lettered: counter!(DEAD_LETTERED, &tags),
            unroutable: counter!(UNROUTABLE, &tags),
            names: NameMetrics::new(tags),
        }
    }

    /// Returns the counters of the event `name`, or those of `route` for an entity change.
    fn counters(&self, route: usize, name: Option<&str>) -> Option<&EventCounters> {
        match name {
            Some(name) => Some(self.names.get(name)),
            None => self.labels.get(route)?.as_ref(),
        }
    }

    /// Records a delivery. `age` is the milliseconds since the timestamp in the row id, if it has
    /// one. It includes clock skew, and an `ObjectId` has one-second resolution.
    pub fn record_published(&self, route: usize, name: Option<&str>, age: Option<i64>) {
        if let Some(counters) = self.counters(route, name) {
            counters.published.increment(1);
        }

        // The age is negative if the writer's clock is ahead, so clamp it to zero.
        if let Some(age) = age {
            let age = Duration::from_millis(age.try_into().unwrap_or(0));
            self.commit_to_confirm.record(age);
        }
    }

    pub fn record_failed(&self, route: usize, name: Option<&str>, failure: FailureKind) {
        if let Some(counters) = self.counters(route, name) {
            counters.failed[failure as usize].increment(1);
        }
    }

    pub fn record_completed(&self, rows: usize) {
        self.completed.increment(rows as u64);
    }

    /// Returns a guard that counts rows as in flight until it is dropped.
    pub fn track_in_flight(&self) -> InFlightGuard {
        InFlightGuard {
            gauge: self.in_flight.clone(),
            rows: 0,
        }
    }

    pub fn time_poll(&self) -> Timer {
        Timer {
            histogram: self.poll_duration.clone(),
            started_at: Instant::now(),
        }
    }

    pub fn set_lanes(&self, owned: usize) {
        self.lanes.set(owned as f64);
    }
}

impl EventCounters {
    fn new(sink_tags: &[Tag], event_name: &str) -> Self {
        let tags = |extra: &[Tag]| [sink_tags, &[("event", event_name.to_owned())], extra].concat();
        Self {
            published: counter!(DELIVERED, &tags(&[])),
            failed: KINDS.map(|(_, kind)| counter!(FAILED, &tags(&[("kind", kind.to_owned())]))),
        }
    }
}

impl NameMetrics {
    fn new(tags: [Tag; 2]) -> Self {
        Self {
            tags,
            slots: (0..MAX_EVENT_NAMES).map(|_| OnceLock::new()).collect(),
            other: OnceLock::new(),
        }
    }

    /// Returns the counters of `name`. A new name takes the first free slot, if one is left.
    fn get(&self, name: &str) -> &EventCounters {
        let register = |event_name: &str| EventCounters::new(&self.tags, event_name);

        for slot in &self.slots {
            let (owner, counters) =
                &**slot.get_or_init(|| Box::new((name.to_owned(), register(name))));
            if owner == name {
                return counters;
            }
        }

        self.other.get_or_init(|| register(OTHER_EVENT_NAMES))
    }
}

/// Adds `rows` to the gauge until it is dropped.
pub struct InFlightGuard {
    gauge: Gauge,
    rows: usize,
}

impl InFlightGuard {
    pub fn resize(&mut self, rows: usize) {
        self.gauge.increment(rows as f64 - self.rows as f64);
        self.rows = rows;
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Records the elapsed time on drop.
pub struct Timer {
    histogram: Histogram,
    started_at: Instant,
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.histogram.record(self.started_at.elapsed());
    }
}

/// Metrics of the RabbitMQ connections.
pub struct ConnectionMetrics {
    connected: Gauge,
    blocked: Gauge,
    pub publish_latency: Histogram,
}

impl ConnectionMetrics {
    pub fn register() -> Self {
        Self {
            connected: gauge!(CONNECTED),
            blocked: gauge!(BLOCKED),
            publish_latency: histogram!(PUBLISH_LATENCY),
        }
    }

    /// Adds deltas to the numbers of open and blocked connections.
    pub fn adjust(&self, connected: i8, blocked: i8) {
        self.connected.increment(connected);
        self.blocked.increment(blocked);
    }
}

pub fn set_build_info() {
    gauge!(BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1);
}

pub fn set_failed_outboxes(outboxes: usize) {
    gauge!(FAILED_OUTBOXES).set(outboxes as f64);
}

/// Sets the number of this instance's tenants in one state.
pub fn set_tenants(state: &'static str, tenants: usize) {
    gauge!(TENANTS, "state" => state).set(tenants as f64);
}

pub fn set_failing_tenants(tenants: usize) {
    gauge!(FAILING_TENANTS).set(tenants as f64);
}

pub fn set_sweep_age(age: Duration) {
    gauge!(SWEEP_AGE).set(age);
}

pub fn set_issues(kind: String, severity: String, count: u32) {
    gauge!(ISSUES, &[("kind", kind), ("severity", severity)]).set(count);
}

/// The name of a sink's partition, as a metric may show it.
#[derive(Default)]
pub struct PartitionLabel(String);

impl PartitionLabel {
    /// Masks a name that `may_quote_event`, because reading metrics needs no token. The mask is
    /// keyed, so that a reader cannot confirm a guess.
    pub fn new(name: &str, may_quote_event: bool) -> Self {
        static MASK_KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);

        if may_quote_event && !name.is_empty() {
            Self(format!("hidden-{:016x}", MASK_KEY.hash_one(name)))
        } else {
            Self(name.to_owned())
        }
    }
}

fn partition_tags(sink: &str, partition: &PartitionLabel) -> [Tag; 2] {
    [
        ("sink", sink.to_owned()),
        ("partition", partition.0.clone()),
    ]
}

pub fn set_circuit_open(sink: &str, partition: &PartitionLabel, is_open: bool) {
    gauge!(CIRCUIT_OPEN, &partition_tags(sink, partition)).set(u8::from(is_open));
}

pub fn set_concurrency_limit(sink: &str, partition: &PartitionLabel, limit: usize) {
    gauge!(CONCURRENCY_LIMIT, &partition_tags(sink, partition)).set(limit as f64);
}

pub fn set_members(sink: &str, members: usize) {
    gauge!(MEMBERS, "sink" => sink.to_owned()).set(members as f64);
}

pub fn set_cursor_lag(component: &str, sink: &str, lag: Duration) {
    gauge!(CURSOR_LAG, &sink_tags(component, sink)).set(lag.as_secs_f64());
}

fn sink_tags(component: &str, sink: &str) -> [Tag; 2] {
    [
        ("component", component.to_owned()),
        ("sink", sink.to_owned()),
    ]
}

/// Backlog gauges of one outbox, across all instances.
pub struct BacklogMetrics {
    pub unpublished: Gauge,
    /// Keeps growing while MongoDB is unreachable, so that it exposes any kind of failure.
    pub oldest: Gauge,
}

impl BacklogMetrics {
    pub fn new(component: &str) -> Self {
        let tags = [("component", component.to_owned())];
        Self {
            unpublished: gauge!(BACKLOG, &tags),
            oldest: gauge!(OLDEST, &tags),
        }
    }
}

pub fn streamed_counter(component: &str) -> Counter {
    counter!(STREAMED, "component" => component.to_owned())
}

pub fn record_reopen() {
    counter!(REOPENED).increment(1);
}

/// Backlog gauges of one component and registered sink. All instances report the same values.
pub struct SinkBacklogMetrics {
    pub outstanding: Gauge,
    pub oldest: Gauge,
    pub retrying: Gauge,
    pub dead: Gauge,
    pub waiting: Gauge,
    pub waiting_age: Gauge,
    states: Vec<(String, Gauge)>,
    orphaned: Gauge,
}

impl SinkBacklogMetrics {
    /// `states` names every state that a sink can have.
    pub fn new(component: &str, sink: &str, states: &[String]) -> Self {
        let tags = sink_tags(component, sink);
        let state_gauge = |state: String| {
            let tags = [&tags[..], &[("state", state.clone())]].concat();
            (state, gauge!(SINK_STATE, &tags))
        };

        Self {
            outstanding: gauge!(SINK_BACKLOG, &tags),
            oldest: gauge!(SINK_OLDEST, &tags),
            retrying: gauge!(RETRYING, &tags),
            dead: gauge!(DEAD, &tags),
            waiting: gauge!(WAITING, &tags),
            waiting_age: gauge!(WAITING_AGE, &tags),
            states: states.iter().cloned().map(state_gauge).collect(),
            orphaned: gauge!(ORPHANED, &tags),
        }
    }

    /// Sets the series of `current` to 1 and all others to 0. A removed sink has no state.
    pub fn set_state(&self, current: Option<&str>) {
        for (state, gauge) in &self.states {
            gauge.set(u8::from(current == Some(state)));
        }
    }

    pub fn set_orphaned(&self, has_orphaned_route: bool) {
        self.orphaned.set(u8::from(has_orphaned_route));
    }

    /// Clears the gauges of a sink that is no longer registered, except for its `dead` letters.
    pub fn set_unregistered(&self, dead: u64) {
        self.outstanding.set(0);
        self.oldest.set(0);
        self.retrying.set(0);
        self.waiting.set(0);
        self.waiting_age.set(0);
        self.dead.set(dead as f64);
        self.set_state(None);
        self.set_orphaned(false);
    }
}

#[cfg(test)]
mod tests {
    const EXAMPLES: [&str; 2] = [
        include_str!("../../../../examples/deploy/alerts.yaml"),
        include_str!("../../../../examples/deploy/grafana.json"),
    ];

    #[test]
    fn alerts_and_dashboard_name_metrics_that_exist() {
        let is_name_char = |c: char| c.is_ascii_lowercase() || c == '_';
        let mut count = 0;

        for text in EXAMPLES {
            for (start, _) in text.match_indices("toa_outbox_") {
                let end = text[start..].find(|c| !is_name_char(c));
                let name = &text[start..start + end.expect("name is followed by a delimiter")];
                let name = name.strip_suffix("_bucket").unwrap_or(name);
                assert!(
                    include_str!("metrics/catalog.rs").contains(&format!("\"{name}\"")),
                    "{name}"
                );
                count += 1;
            }
        }

        assert!(count > 20, "{count}");
    }
}
