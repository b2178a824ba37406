//! Reports exchanges that drop messages because no queue is bound.

use std::{
    collections::BTreeMap,
    sync::Mutex,
    time::{Duration, Instant},
};

use super::addressing::QUEUE_PREFIX;
use crate::{
    model::sink::{HealthIssue, IssueScope},
    sink::Outcome,
    telemetry::{log::LogThrottle, metrics},
    util::lock::lock,
};

/// How long an exchange that routes by key or header is reported at least. Delivering one message
/// does not show that the binding for another was added.
const MIN_REPORT_TIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Unrouted(Mutex<State>);

#[derive(Default)]
struct State {
    /// The reason for each exchange, and the time from which a delivery clears it.
    issues: BTreeMap<String, (&'static str, Instant)>,
    log_throttle: LogThrottle,
}

impl Unrouted {
    /// Records the outcomes of a batch for `exchange`.
    pub(super) fn observe(&self, exchange: &str, is_selective: bool, outcomes: &[Outcome]) {
        let (state, now) = (&mut *lock(&self.0), Instant::now());
        if outcomes.contains(&Outcome::Unroutable) {
            let (reason, until) = if is_selective {
                let reason = "it has no queue for some routing keys or headers";
                (reason, now + MIN_REPORT_TIME)
            } else if exchange.starts_with(QUEUE_PREFIX) {
                ("it has no queue", now)
            } else {
                // An existing exchange need not be the fanout that the sink assumes.
                (
                    "it has no queue (or only some that need a `routing_key`)",
                    now,
                )
            };
            let previous = state.issues.insert(exchange.to_owned(), (reason, until));
            if previous.is_none() {
                metrics::adjust_exchange_without_queue(exchange, 1);
                state.log_throttle.log(exchange, |count| {
                    tracing::warn!(
                        reason,
                        count,
                        "exchange {exchange} has no queue, messages are dropped; bind a queue, or \
                         set `mandatory` to keep them"
                    );
                });
            }
        } else if let Some((_, until)) = state.issues.get(exchange)
            && *until <= now
            && outcomes.contains(&Outcome::Delivered)
        {
            state.issues.remove(exchange);
            metrics::adjust_exchange_without_queue(exchange, -1);
        }
    }

    pub(super) fn health_issues(&self) -> Vec<HealthIssue> {
        let state = lock(&self.0);
        let issues = state.issues.iter();
        let issues = issues.map(|(exchange, (reason, _))| HealthIssue {
            scope: IssueScope::Dropping(exchange.clone()),
            reason: format!("exchange {exchange}: {reason}, its messages are dropped"),
        });
        issues.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_clears_the_issue_of_a_fanout_only() {
        for (is_selective, remaining) in [(false, 0), (true, 1)] {
            let unrouted = Unrouted::default();
            unrouted.observe(
                "tea",
                is_selective,
                &[Outcome::Delivered, Outcome::Unroutable],
            );
            assert_eq!(unrouted.health_issues().len(), 1);
            unrouted.observe("tea", is_selective, &[Outcome::Delivered]);
            assert_eq!(unrouted.health_issues().len(), remaining);
        }
    }
}
