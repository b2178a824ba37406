//! Groups failed deliveries by sink and cause, to distinguish poison messages from outages.

use std::collections::BTreeSet;

use serde::Serialize;

use super::OutboxHandle;
use crate::{
    error::Result,
    health::{
        SinkHealth,
        sink::{MAX_COUNT, SinkStatus, is_truncated},
    },
    model::{
        row::{Date, now_millis},
        sink::IssueScope,
    },
    store::inspect::{FailureStats, cause, merge_by_cause},
};

/// A destination counts as healthy if a row was published after a failure or this long before it.
const RECENT_WINDOW_MS: i64 = 60_000;

/// Deliveries with the same sink, cause and state, across all outboxes. At most [`MAX_COUNT`]
/// failed rows are counted per outbox.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FailureSummary {
    #[serde(flatten)]
    pub(crate) reason: FailureStats,
    /// Whether counting stopped at the limit.
    pub(crate) truncated: bool,
    pub(crate) components: BTreeSet<String>,
    pub(crate) likely_cause: LikelyCause,
    /// Whether the whole sink is paused or unavailable, which is not recorded in rows.
    #[serde(skip)]
    pub(crate) is_blocked: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LikelyCause {
    /// The sink is paused, by an operator or at the destination's request.
    Paused,
    /// The relay cannot read the rows or record their results.
    Database,
    /// The destination appears to be down, or is throttling these deliveries.
    Destination,
    /// Other rows were delivered to every sink after the failure or shortly before it.
    Message,
    /// There is too little traffic to decide.
    Unknown,
}

/// Groups the failures recorded in rows and the sink-wide issues in `sinks`, largest group first.
///
/// If the errors in `sinks` are masked, `mask` must be the function that did it.
pub(crate) async fn failure_groups(
    outboxes: &[OutboxHandle],
    sinks: &[SinkHealth],
    mask: Option<fn(&str) -> String>,
) -> Result<Vec<FailureSummary>> {
    let mut groups = Vec::new();
    for outbox in outboxes {
        let mut reasons = outbox.store.failure_stats(MAX_COUNT).await?;
        let last_delivered = if reasons.is_empty() {
            None
        } else {
            outbox.store.last_published_at().await?
        };
        let failure = |reason: FailureStats, truncated, is_blocked| FailureSummary {
            likely_cause: likely_cause(&reason, last_delivered, now_millis()),
            components: [outbox.component.id()].into(),
            reason,
            truncated,
            is_blocked,
        };
        let start = groups.len();
        let in_outbox = |sink: &&SinkStatus| sink.outbox == outbox.name();
        for sink in sinks.iter().map(|it| &it.status).filter(in_outbox) {
            let blockers = blocking_reasons(sink, mask.is_some()).into_iter();
            groups.extend(blockers.map(|(likely_cause, reason)| FailureSummary {
                likely_cause,
                ..failure(reason, sink.outstanding_more, true)
            }));
        }
        // If the count hit `MAX_COUNT`, the uncounted rows could belong to any of these groups.
        let truncated = [false, true].map(|is_dead| {
            let same_state = reasons.iter().filter(|reason| reason.is_dead == is_dead);
            is_truncated(same_state.map(|reason| reason.deliveries).sum())
        });
        // Avoid double counting: a sink-wide group already includes rows with the same error.
        reasons.retain(|reason| {
            let cause = mask.map_or_else(|| reason.cause.clone(), |mask| mask(&reason.error));
            let mut blockers = groups[start..].iter().map(|group| &group.reason);
            reason.is_dead
                || !blockers.any(|it| it.sink == reason.sink && cause::covers(&cause, &it.cause))
        });
        groups.extend(reasons.into_iter().map(|reason| {
            let truncated = truncated[usize::from(reason.is_dead)];
            failure(reason, truncated, false)
        }));
    }
    let mut groups = merge_groups(groups);
    if let Some(mask) = mask {
        for FailureSummary { reason, .. } in groups.iter_mut().filter(|it| !it.is_blocked) {
            (reason.error, reason.cause) = (mask(&reason.error), mask(&reason.cause));
        }
    }
    Ok(groups)
}

/// Returns the pause and the sink-wide issues that block `sink`. Rows do not record these.
fn blocking_reasons(sink: &SinkStatus, is_masked: bool) -> Vec<(LikelyCause, FailureStats)> {
    let paused = sink.paused.iter().map(|pause| {
        let reason = format!("sink is paused: {}", pause.reason);
        (reason, Some(pause.since))
    });
    let issues = sink.reported.iter().filter(|issue| !issue.is_partial());
    let reason = |(error, since): (String, _)| FailureStats {
        sink: sink.sink.clone(),
        // A mask already stands for a cause, and looks like an id.
        cause: if is_masked {
            error.clone()
        } else {
            cause::of(&error)
        },
        error,
        is_dead: false,
        deliveries: sink.outstanding,
        was_attempted: false,
        labels: sink.events.clone(),
        since,
        last: None,
        next_attempt: None,
        row: sink.oldest.as_ref().map(|oldest| oldest.row.clone()),
    };
    let paused = paused.map(|it| (LikelyCause::Paused, reason(it)));
    let issues = issues.map(|issue| {
        let likely_cause = match issue.scope {
            IssueScope::Sink => LikelyCause::Destination,
            _ => LikelyCause::Database,
        };
        (likely_cause, reason((issue.reason.clone(), issue.since)))
    });
    paused.chain(issues).collect()
}

fn likely_cause(reason: &FailureStats, last_delivered: Option<Date>, now: i64) -> LikelyCause {
    // Retrying deliveries do not record when they failed, so assume it was just now.
    let last = reason.last.map_or(now, |last| last.0);
    let is_healthy = last_delivered.is_some_and(|at| at.0 > last - RECENT_WINDOW_MS);
    if reason.was_attempted && is_healthy {
        LikelyCause::Message
    } else if !reason.was_attempted || reason.deliveries > 1 {
        LikelyCause::Destination
    } else {
        LikelyCause::Unknown
    }
}

impl FailureSummary {
    fn merge(&mut self, other: &Self) {
        self.reason.merge(&other.reason);
        self.truncated |= other.truncated;
        self.components.extend(other.components.iter().cloned());
        self.likely_cause = self.likely_cause.min(other.likely_cause);
    }
}

/// Merges matching groups from different outboxes and sorts them, largest first.
fn merge_groups(mut groups: Vec<FailureSummary>) -> Vec<FailureSummary> {
    merge_by_cause(&mut groups, |it| &it.reason, FailureSummary::merge);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_000_000;

    fn reason(deliveries: u64, at: Option<(i64, i64)>) -> FailureStats {
        FailureStats {
            sink: "hook".into(),
            error: "400 Bad Request".into(),
            cause: "400 Bad Request".into(),
            is_dead: at.is_some(),
            deliveries,
            was_attempted: true,
            labels: ["created".to_owned()].into(),
            since: at.map(|(first, _)| Date(first)),
            last: at.map(|(_, last)| Date(last)),
            next_attempt: None,
            row: Some("x".into()),
        }
    }

    #[test]
    fn message_is_likely_cause_when_others_succeed() {
        let cause = |deliveries, at, last_delivered: i64| {
            let last_delivered = Some(Date(last_delivered));
            likely_cause(&reason(deliveries, at), last_delivered, NOW)
        };
        let late = 10 * RECENT_WINDOW_MS;
        assert_eq!(cause(1, Some((late, late)), late + 5), LikelyCause::Message);
        assert_eq!(cause(9, Some((5, late)), late - 5), LikelyCause::Message);
        assert_eq!(cause(9, Some((late, late)), 5), LikelyCause::Destination);
        assert_eq!(cause(1, Some((late, late)), 5), LikelyCause::Unknown);
        assert_eq!(cause(9, None, NOW - 1000), LikelyCause::Message, "retrying");
        assert_eq!(
            cause(9, None, NOW - 2 * RECENT_WINDOW_MS),
            LikelyCause::Destination
        );
        assert_eq!(
            likely_cause(&reason(9, None), None, NOW),
            LikelyCause::Destination
        );
        let throttled = FailureStats {
            was_attempted: false,
            ..reason(1, None)
        };
        let last_delivered = Some(Date(NOW));
        assert_eq!(
            likely_cause(&throttled, last_delivered, NOW),
            LikelyCause::Destination,
            "throttled"
        );
    }

    #[test]
    fn groups_are_merged_and_sorted_by_size() {
        let group = |component: &str, deliveries, at| FailureSummary {
            reason: reason(deliveries, at),
            truncated: false,
            components: [component.to_owned()].into(),
            likely_cause: LikelyCause::Unknown,
            is_blocked: false,
        };
        let merged = merge_groups(vec![
            group("tea.pots", 3, None),
            group("tea.pots", 2, Some((7, 8))),
            group("tea.cups", 4, Some((5, 6))),
        ]);
        let actual: Vec<_> = merged
            .iter()
            .map(|group| (&group.reason, group.components.len()))
            .map(|(reason, components)| (reason.deliveries, components, reason.since, reason.last))
            .collect();
        let at = |millis| Some(Date(millis));
        assert_eq!(actual, [(6, 2, at(5), at(8)), (3, 1, None, None)]);
    }
}
