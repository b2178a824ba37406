//! What is counted, and when to worry. Only this file names a metric. What reads them is the application's to install
//! before it opens an outbox: the handles are made then, and those made without a recorder count nothing for ever.
//!
//! Labels are bounded: `component`, `sink` and `label` by what is declared, `kind` by [`Failure`]. Handles are made once a
//! component and sink, since looking one up by name costs more than all else that is done here for a row.

#[cfg(feature = "sidecar")]
pub(crate) mod prometheus;

use std::time::{Duration, Instant};

pub(crate) use metrics::Counter;
use metrics::{Gauge, Histogram, counter, gauge, histogram};

/// Why a message of a row is still owed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The connection, the channel or the right to the lane ended under it; the message is as good as any.
    Interrupted,
    /// The exchange or a queue does not take it, or no answer came; or another sink failed.
    Unavailable,
    /// It will never be taken, for example because it is too large.
    Refused,
    /// The label could not be rendered.
    Render,
}

const KINDS: [(FailureKind, &str); 4] = [
    (FailureKind::Interrupted, "interrupted"),
    (FailureKind::Unavailable, "unavailable"),
    (FailureKind::Refused, "refused"),
    (FailureKind::Render, "unrendered"),
];

/// The handles of one component and one sink.
pub(crate) struct SinkMetrics {
    labels: Vec<Option<LabelMetrics>>,
    /// Rows that the tail or a sweep met while this process was at them already, and left alone. Usual; worry when it is as
    /// much as is published for long: then the interval is too short for the load.
    pub(crate) deduplicated: Counter,
    marked: Counter,
    /// Rows that were read and that nobody can publish; again each time one is read. Worry about any: it is never published.
    pub(crate) malformed: Counter,
    in_flight: Gauge,
    poll_duration: Histogram,
    commit_to_confirm: Histogram,
    /// Sweeps that were left out, because this replica owned no lane. Some, at a start or while members come and
    /// go; worry where every replica of a component counts them for more than a minute: then nobody delivers.
    pub(crate) unassigned: Counter,
    lanes: Gauge,
    /// Messages that failed for themselves and are tried again. Worry when it is a good part of what is published for long.
    pub(crate) retried: Counter,
    /// Messages that were given up, and whose rows are kept as dead letters. Worry about any.
    pub(crate) dead_lettered: Counter,
}

struct LabelMetrics {
    published: Counter,
    /// In the order of [`KINDS`].
    failed: [Counter; 4],
}

impl SinkMetrics {
    /// Those of what `component` owes `sink`, with these labels, in the order in which they are numbered here; none where the
    /// number is that of another sink's.
    pub(crate) fn new<'a>(
        component: &str,
        sink: &str,
        labels: impl Iterator<Item = Option<&'a str>>,
    ) -> Self {
        let tags = sink_tags(component, sink);
        Self {
            labels: labels
                .map(|label| Some(LabelMetrics::new(&tags, label?)))
                .collect(),
            deduplicated: counter!(DEDUPLICATED, &tags),
            marked: counter!(MARKED, &tags),
            malformed: counter!(MALFORMED, &tags),
            in_flight: gauge!(IN_FLIGHT, &tags),
            poll_duration: histogram!(POLL_DURATION, &tags),
            commit_to_confirm: histogram!(COMMIT_TO_CONFIRM, &tags),
            unassigned: counter!(UNASSIGNED, &tags),
            lanes: gauge!(LANES, &tags),
            retried: counter!(RETRIED, &tags),
            dead_lettered: counter!(DEAD_LETTERED, &tags),
        }
    }

    /// A message of the label with this number was confirmed, and how long after its row was made, by the clocks
    /// of its writer and of this machine; none if the id does not tell. The age of an ObjectId is in whole seconds.
    /// Worry when it is zero while there is a backlog.
    pub(crate) fn record_published(&self, label: usize, age: Option<i64>) {
        if let Some(Some(counters)) = self.labels.get(label) {
            counters.published.increment(1);
        }
        // A writer whose clock is ahead would otherwise take seconds off the sum.
        if let Some(age) = age {
            let age = Duration::from_millis(age.try_into().unwrap_or(0));
            self.commit_to_confirm.record(age);
        }
    }

    /// A message was not sent, and will be tried again. Some of [`Failure::Interrupted`], when the broker restarts;
    /// worry about any other.
    pub(crate) fn record_failed(&self, label: usize, failure: FailureKind) {
        let counters = self.labels.get(label).and_then(Option::as_ref);
        if let Some(counter) = counters.and_then(|counters| counters.failed.get(failure as usize)) {
            counter.increment(1);
        }
    }

    /// Rows owe the sink nothing any more, and say so. Worry when it stays behind what is published: then each is sent again
    /// after a restart.
    pub(crate) fn record_marked(&self, rows: usize) {
        self.marked.increment(rows as u64);
    }

    /// A row is on its way until what is returned is dropped. Worry when it stays at `TOA_OUTBOX_MAX_IN_FLIGHT`.
    pub(crate) fn track_in_flight(&self) -> InFlightGuard {
        self.in_flight.increment(1);
        InFlightGuard(self.in_flight.clone())
    }

    /// A cycle lasts until what is returned is dropped. Worry when most take longer than the interval: then the
    /// backlog is larger than what a cycle carries off.
    pub(crate) fn time_poll(&self) -> Timer {
        Timer(self.poll_duration.clone(), Instant::now())
    }

    /// How many lanes this replica owns. Worry when the sum over all replicas is not 128 for more than a minute.
    pub(crate) fn set_lanes(&self, owned: usize) {
        self.lanes.set(owned as f64);
    }
}

impl LabelMetrics {
    fn new(base: &[(&'static str, String)], label: &str) -> Self {
        let tags = |extra: &[(&'static str, String)]| {
            [base, &[("label", label.to_owned())], extra].concat()
        };
        Self {
            published: counter!(PUBLISHED, &tags(&[])),
            failed: KINDS.map(|(_, kind)| counter!(FAILED, &tags(&[("kind", kind.to_owned())]))),
        }
    }
}

/// See [`Meters::flying`].
pub(crate) struct InFlightGuard(Gauge);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Recorded when it is dropped.
pub(crate) struct Timer(Histogram, Instant);

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.record(self.1.elapsed());
    }
}

/// The handles of a connection to the broker.
pub(crate) struct ConnectionMetrics {
    connected: Gauge,
    blocked: Gauge,
    /// How long after a message was handed over the broker took it. Worry when it grows: the broker, its disk or the network
    /// is slow.
    pub(crate) publish_latency: Histogram,
}

impl ConnectionMetrics {
    pub(crate) fn new() -> Self {
        Self {
            connected: gauge!(CONNECTED),
            blocked: gauge!(BLOCKED),
            publish_latency: histogram!(PUBLISH_LATENCY),
        }
    }

    /// Connections came (1) or went (-1), and likewise those that are blocked. Worry when none is there, or one is
    /// blocked, for longer than a restart of the broker takes.
    pub(crate) fn adjust(&self, connected: i8, blocked: i8) {
        self.connected.increment(connected);
        self.blocked.increment(blocked);
    }
}

/// An exchange came (1) among those that keep their messages waiting, or those that have no queue, or it went (-1). Worry about any:
/// the first is in the way of its messages, and what goes to the second is lost.
pub(crate) fn exchange(exchange: &str, is_backoff: bool, delta: i8) {
    let name = if is_backoff {
        EXCHANGE_BACKOFF
    } else {
        UNBOUND
    };
    gauge!(name, "exchange" => exchange.to_owned()).increment(delta);
}

/// How many outbox collections there are that cannot be followed. Worry about any: their rows wait.
pub(crate) fn set_unfollowed(collections: usize) {
    gauge!(UNFOLLOWED).set(collections as f64);
}

/// How many members a group has, this one included. Worry when it is not the number of replicas that run.
pub(crate) fn members(group: &str, members: usize) {
    gauge!(MEMBERS, "group" => group.to_owned()).set(members as f64);
}

/// How old the row is that an ordered sink is at, by the clocks of its writer and of its owner; nothing once it has all. Worry
/// when it grows: the sink is too slow, or does not take what is next.
pub(crate) fn set_cursor_lag(component: &str, sink: &str, lag: Duration) {
    gauge!(CURSOR_LAG, &sink_tags(component, sink)).set(lag.as_secs_f64());
}

/// The labels of what is counted by component and sink.
fn sink_tags(component: &str, sink: &str) -> [(&'static str, String); 2] {
    [
        ("component", component.to_owned()),
        ("sink", sink.to_owned()),
    ]
}

/// The handles of what waits in one collection, whoever has to publish it.
pub(crate) struct BacklogMetrics {
    /// How many rows wait.
    pub(crate) unpublished: Gauge,
    /// For how long the oldest row may have been due: while MongoDB does not say, that grows too. **The one to alert on**: it grows
    /// whatever the fault is. Worry when it exceeds a minute.
    pub(crate) oldest: Gauge,
}

impl BacklogMetrics {
    pub(crate) fn new(component: &str) -> Self {
        let tags = [("component", component.to_owned())];
        Self {
            unpublished: gauge!(UNPUBLISHED, &tags),
            oldest: gauge!(OLDEST, &tags),
        }
    }
}

/// The handle of the rows of one component that the tail took. Worry when it is zero while rows are published: then they wait for a sweep.
pub(crate) fn streamed_counter(component: &str) -> Counter {
    counter!(STREAMED, "component" => component.to_owned())
}

/// The tail was opened again, for all components. Some, when MongoDB elects a primary; worry about more than one a
/// minute.
pub(crate) fn record_reopen() {
    counter!(REOPENED).increment(1);
}

/// The handles of what one component owes to a sink that is registered, whoever serves it. All replicas count the same.
pub(crate) struct SinkBacklogMetrics {
    /// How many rows are kept for it. Worry when it grows for minutes.
    pub(crate) outstanding: Gauge,
    /// For how long the oldest of them has been due. Worry when it exceeds a minute: no row is reaped before its sinks have it.
    pub(crate) oldest: Gauge,
    /// How many deliveries are tried again.
    pub(crate) retrying: Gauge,
    /// How many deliveries were given up. Worry about any.
    pub(crate) dead: Gauge,
    /// Whether it is paused. Worry when it is for longer than is meant.
    pub(crate) paused: Gauge,
    orphaned: Gauge,
    expires_in: Gauge,
}

impl SinkBacklogMetrics {
    pub(crate) fn new(component: &str, sink: &str) -> Self {
        let tags = sink_tags(component, sink);
        Self {
            outstanding: gauge!(SINK_BACKLOG, &tags),
            oldest: gauge!(SINK_OLDEST, &tags),
            retrying: gauge!(RETRYING, &tags),
            dead: gauge!(DEAD, &tags),
            paused: gauge!(PAUSED, &tags),
            orphaned: gauge!(ORPHANED, &tags),
            expires_in: gauge!(EXPIRES_IN, &tags),
        }
    }

    /// In how long the first of its labels that nobody serves is given up, with all rows that owe it; none: all are served. Worry when
    /// nobody serves one for longer than a deploy takes.
    pub(crate) fn set_orphaned(&self, expires_in: Option<Duration>) {
        self.orphaned.set(u8::from(expires_in.is_some()));
        self.expires_in
            .set(expires_in.map_or(f64::INFINITY, |remaining| remaining.as_secs_f64()));
    }

    /// It is registered no more.
    pub(crate) fn reset(&self) {
        self.outstanding.set(0);
        self.oldest.set(0);
        self.retrying.set(0);
        self.dead.set(0);
        self.paused.set(0);
        self.set_orphaned(None);
    }
}

const UNPUBLISHED: &str = "toa_outbox_unpublished_rows";
const OLDEST: &str = "toa_outbox_oldest_unpublished_seconds";
const PUBLISHED: &str = "toa_outbox_published_total";
const FAILED: &str = "toa_outbox_failed_total";
const DEDUPLICATED: &str = "toa_outbox_duplicates_avoided_total";
const MARKED: &str = "toa_outbox_marked_total";
const MALFORMED: &str = "toa_outbox_malformed_rows_total";
const IN_FLIGHT: &str = "toa_outbox_in_flight_rows";
const POLL_DURATION: &str = "toa_outbox_cycle_duration_seconds";
const PUBLISH_LATENCY: &str = "toa_outbox_publish_latency_seconds";
const COMMIT_TO_CONFIRM: &str = "toa_outbox_commit_to_confirm_seconds";
const UNASSIGNED: &str = "toa_outbox_unassigned_cycles_total";
const LANES: &str = "toa_outbox_owned_lanes";
const RETRIED: &str = "toa_outbox_retried_total";
const DEAD_LETTERED: &str = "toa_outbox_dead_total";
const CURSOR_LAG: &str = "toa_outbox_cursor_lag_seconds";
const SINK_BACKLOG: &str = "toa_outbox_sink_owed_rows";
const SINK_OLDEST: &str = "toa_outbox_sink_oldest_owed_seconds";
const RETRYING: &str = "toa_outbox_sink_retrying_deliveries";
const DEAD: &str = "toa_outbox_sink_dead_deliveries";
const PAUSED: &str = "toa_outbox_sink_paused";
const ORPHANED: &str = "toa_outbox_sink_unserved";
const EXPIRES_IN: &str = "toa_outbox_sink_given_up_seconds";
const UNFOLLOWED: &str = "toa_outbox_unfollowed_collections";
const MEMBERS: &str = "toa_outbox_members";
const STREAMED: &str = "toa_outbox_tail_rows_total";
const REOPENED: &str = "toa_outbox_tail_reopenings_total";
const CONNECTED: &str = "toa_outbox_connected";
const EXCHANGE_BACKOFF: &str = "toa_outbox_exchange_resting";
const UNBOUND: &str = "toa_outbox_exchange_without_queue";
const BLOCKED: &str = "toa_outbox_blocked";

#[cfg(test)]
mod tests {
    /// What somebody is to watch with.
    const EXAMPLES: [&str; 2] = [
        include_str!("../../examples/deploy/alerts.yaml"),
        include_str!("../../examples/deploy/grafana.json"),
    ];

    #[test]
    fn alerts_and_dashboard_name_metrics_that_exist() {
        let is_name_char = |c: char| c.is_ascii_lowercase() || c == '_';
        let mut count = 0;
        for text in EXAMPLES {
            for (start, _) in text.match_indices("toa_outbox_") {
                let end = text[start..].find(|c| !is_name_char(c));
                let name = &text[start..start + end.expect("something after it")];
                // A histogram has buckets.
                let name = name.strip_suffix("_bucket").unwrap_or(name);
                // This file alone names them.
                assert!(
                    include_str!("metrics.rs").contains(&format!("\"{name}\"")),
                    "{name}"
                );
                count += 1;
            }
        }
        assert!(count > 20, "{count}");
    }
}
