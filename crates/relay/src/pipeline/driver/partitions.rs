//! The partitions of a sink. Their names can come from event data, so their number is bounded.
//!
//! [`WHOLE_SINK`] is the unnamed default. Within a partition, single event names can fail while the
//! others work.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*.

use std::{sync::Arc, time::Duration};

use hashbrown::HashMap;
use toa_outbox_core::{
    model::{
        failure::Reason,
        sink::{HealthIssue, IssueScope},
    },
    routing::{format::Format, message::Message},
    sink::Limits,
    telemetry::metrics::{self, PartitionLabel},
    util::text::plural,
};
use tokio::time::Instant;

use super::{WHOLE_SINK, call::SendResult, partition::Partition};

/// From this many partitions, the healthy ones that are idle are evicted.
const MAX_PARTITIONS: usize = 1024;

/// From this many, failing ones are evicted too. One that returns starts with a closed breaker.
const MAX_FAILING_PARTITIONS: usize = 16_384;

const EVICTED_AT_ONCE: usize = MAX_PARTITIONS / 4;

/// The most failing partitions that are reported by name.
const MAX_ISSUES: usize = 100;

pub(super) struct Partitions {
    pub(super) by_name: HashMap<String, Partition>,
    sink: Arc<str>,
    limits: Limits,
    timeout: Duration,
    max_backoff: Duration,
    /// Only the first [`MAX_PARTITIONS`] get metrics, because a time series cannot be removed.
    created: usize,
    /// The number of partitions at which the next eviction happens.
    evict_at: usize,
    /// Whether the sink's destination is a template that reads more than the event's name.
    names_quote_events: bool,
}

impl Partitions {
    pub(super) fn new(
        sink: &str,
        format: &Format,
        limits: Limits,
        timeout: Duration,
        max_backoff: Duration,
    ) -> Self {
        let destination = format.destination.as_ref();
        Self {
            by_name: HashMap::new(),
            sink: sink.into(),
            limits,
            timeout,
            max_backoff,
            created: 0,
            evict_at: MAX_PARTITIONS,
            names_quote_events: destination.is_some_and(|it| !it.depends_only_on_name()),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Partition> {
        self.by_name.get(name)
    }

    /// Returns the partition `name`, creating it if necessary.
    pub(super) fn entry(&mut self, name: &str) -> &mut Partition {
        if self.by_name.len() >= self.evict_at && !self.by_name.contains_key(name) {
            self.evict();
        }

        self.by_name.entry_ref(name).or_insert_with(|| {
            let mut new =
                Partition::new(&self.limits, self.timeout, self.max_backoff, Instant::now());

            self.created += 1;
            new.has_metrics =
                self.created <= MAX_PARTITIONS && self.limits.total_concurrency.is_none();
            if new.has_metrics {
                new.label = PartitionLabel::new(name, self.names_quote_events);
                metrics::set_concurrency_limit(&self.sink, &new.label, new.concurrency.limit());
            }
            new
        })
    }

    /// Evicts some partitions: the healthy ones first, and those idle for longest.
    fn evict(&mut self) {
        let is_full = self.by_name.len() >= MAX_FAILING_PARTITIONS;
        let mut idle: Vec<_> = self
            .by_name
            .iter()
            .filter(|(name, partition)| {
                *name != WHOLE_SINK
                    && partition.concurrency.in_flight() == 0
                    && (is_full || !partition.is_failing())
            })
            .map(|(name, partition)| (partition.is_failing(), partition.progress_at, name.clone()))
            .collect();
        idle.sort_unstable();

        for (_, _, name) in idle.into_iter().take(EVICTED_AT_ONCE) {
            if let Some(partition) = self.by_name.remove(&name)
                && partition.has_metrics
            {
                metrics::set_circuit_open(&self.sink, &partition.label, false);
            }
        }
        self.evict_at = MAX_PARTITIONS.max(self.by_name.len() + EVICTED_AT_ONCE);
    }

    /// Records whether the partitions of `batch` may share the next one.
    pub(super) fn record_proof(&mut self, batch: &[Message], result: &SendResult) {
        let is_success = result
            .as_ref()
            .is_ok_and(|outcomes| outcomes.iter().all(|outcome| outcome.error().is_none()));

        for run in batch.chunk_by(|a, b| a.partition() == b.partition()) {
            if let Some(partition) = self.by_name.get_mut(run[0].partition()) {
                partition.is_proven = is_success;
            }
        }
    }

    pub(super) fn update_circuit_metric(&self, name: &str) {
        if let Some(partition) = self.get(name)
            && partition.has_metrics
        {
            metrics::set_circuit_open(&self.sink, &partition.label, partition.is_failing());
        }
    }

    /// Returns the issues of the failing partitions and events, sorted by name. There are at most
    /// [`MAX_ISSUES`], and the last one counts those that are omitted.
    pub(super) fn issues(&self, now: Instant) -> Vec<HealthIssue> {
        let mut failing = Vec::new();
        for (name, partition) in &self.by_name {
            match partition.issue(now) {
                Some(reason) => failing.push((&**name, reason)),
                // The failing events of the whole sink are listed by their own names.
                None if name == WHOLE_SINK => failing.extend(partition.event_issues(now)),
                // A named partition is listed once, with the reason of its first failing event.
                None => {
                    let first = partition.event_issues(now).min();
                    failing.extend(first.map(|(_, reason)| (&**name, reason)));
                }
            }
        }
        failing.sort_unstable();

        let omitted = failing.len().saturating_sub(MAX_ISSUES);
        let to_issue = |(index, (name, reason)): (usize, (&str, &Reason))| {
            if name == WHOLE_SINK {
                return HealthIssue::new(reason.clone());
            }

            let text = if omitted > 0 && index + 1 == MAX_ISSUES {
                format!("{name} and {}: {reason}", plural(omitted, "other"))
            } else {
                format!("{name}: {reason}")
            };
            HealthIssue {
                scope: IssueScope::Partition(name.to_owned()),
                reason: reason.with_text(text),
            }
        };
        failing
            .into_iter()
            .take(MAX_ISSUES)
            .enumerate()
            .map(to_issue)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::sink::fixtures::message;

    #[test]
    fn busy_and_failing_partitions_outlast_eviction() {
        let second = Duration::from_secs(1);
        let now = Instant::now();
        let format = Format::default();
        let mut partitions = Partitions::new("sink", &format, Limits::default(), second, second);

        let busy = partitions.entry("busy");
        busy.begin(&message("a", "{}"), 1, Default::default(), now);
        partitions
            .entry("failing")
            .open(&"refused".into(), None, now);

        for index in 0..MAX_PARTITIONS * 3 {
            partitions.entry(&index.to_string());
            assert!(partitions.by_name.len() <= MAX_PARTITIONS);
        }

        assert!(partitions.get("busy").is_some() && partitions.get("failing").is_some());
        assert!(!partitions.entry("late").has_metrics);
    }

    #[test]
    fn thousands_of_partitions_keep_their_breakers() {
        let second = Duration::from_secs(1);
        let format = Format::default();
        let mut partitions = Partitions::new("sink", &format, Limits::default(), second, second);

        for index in 0..5000 {
            let partition = partitions.entry(&index.to_string());
            partition.open(&"refused".into(), None, Instant::now());
        }
        assert_eq!(partitions.by_name.len(), 5000);
    }

    #[test]
    fn number_of_issues_is_bounded() {
        let second = Duration::from_secs(1);
        let now = Instant::now();
        let format = Format::default();
        let mut partitions = Partitions::new("sink", &format, Limits::default(), second, second);

        for index in 0..MAX_ISSUES + 5 {
            partitions
                .entry(&format!("t{index:03}"))
                .set_issue(&"missing".into(), now);
        }

        let issues = partitions.issues(now);
        assert_eq!(issues.len(), MAX_ISSUES);
        assert_eq!(
            &*issues[MAX_ISSUES - 1].reason,
            "t099 and 5 others: missing"
        );
    }
}
