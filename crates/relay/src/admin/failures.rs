//! Groups failed deliveries by sink and cause, to distinguish poison messages from outages.

pub mod page;

use std::collections::BTreeSet;

use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    model::{
        failure::{Fault, Streak},
        sink::IssueScope,
    },
    store::inspect::{FailureStats, StateFilter, cause, merge_by_cause},
    util::text::plural,
};

use super::OutboxHandle;
use crate::{
    health::{
        Observations,
        sink::{MAX_COUNT, SinkStatus, is_truncated},
    },
    registry::ReportedIssue,
};

/// These statuses find fault with a message, so their responses differ by cause even in an outage.
const MESSAGE_STATUSES: [&str; 3] = ["400", "409", "422"];

/// Deliveries with the same sink, cause and state, across all outboxes. At most [`MAX_COUNT`]
/// failed rows are counted per outbox.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct FailureSummary {
    #[serde(flatten)]
    pub reason: FailureStats,
    /// What selects the deliveries. A blocked sink holds up its whole backlog.
    pub state: StateFilter,
    /// Whether counting stopped at the limit.
    pub truncated: bool,
    pub components: BTreeSet<String>,
    pub likely_cause: LikelyCause,
    /// Whether the whole sink is paused or unavailable, which few rows record.
    #[serde(skip)]
    pub is_blocked: bool,
    /// Whether the sink is registered for none of the outboxes, so that nothing can be sent to it.
    #[serde(skip)]
    pub is_unregistered: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LikelyCause {
    /// The sink is paused, by an operator or at the destination's request.
    Paused,
    /// The relay cannot read the rows or record their results.
    Database,
    /// No relay ran the sink for too long, so the deliveries were never attempted.
    Relay,
    /// An ordered sink has met an unreadable row.
    Row,
    /// A template, filter or expression fails, so nothing was sent.
    Configuration,
    /// The destination appears to be down, or is throttling these deliveries.
    Destination,
    /// The sink delivers other messages.
    Message,
    /// There is too little traffic to decide.
    Unknown,
}

/// Groups the failures recorded in rows and the sink-wide issues, largest group first.
///
/// Leaves out the outboxes that were `observed` to be unreadable. If the errors in `observed` are
/// masked, `mask` must be the function that did it.
pub async fn failure_groups(
    outboxes: &[OutboxHandle],
    observed: &Observations,
    mask: Option<fn(&str) -> String>,
) -> Result<Vec<FailureSummary>> {
    let mut groups = Vec::new();
    for outbox in outboxes {
        let reasons = match observed.outbox(outbox.name()) {
            Some(seen) if seen.error.is_some() => continue,
            Some(seen) if seen.is_idle => Vec::new(),
            _ => outbox.store.failure_stats(MAX_COUNT).await?,
        };
        groups.extend(outbox_groups(outbox, reasons, &observed.sinks, mask));
    }

    let mut groups = merge_groups(groups);
    if let Some(mask) = mask {
        for FailureSummary { reason, .. } in groups.iter_mut().filter(|group| !group.is_blocked) {
            reason.error = mask(&reason.error);
            reason.cause = mask(&reason.cause);
        }
    }
    Ok(groups)
}

/// Returns a warning if counting stopped before the last failed row, so that causes may be missing.
pub fn uncounted_note(failures: &[FailureSummary]) -> Option<String> {
    let is_cut = |group: &FailureSummary| group.truncated && !group.is_blocked;
    failures.iter().any(is_cut).then(|| {
        format!(
            "Only {MAX_COUNT} dead and {MAX_COUNT} retrying rows of an outbox are counted. The \
             others may have further causes, which appear as these are resolved."
        )
    })
}

/// Summarizes the failures of one outbox. Returns a group for each sink that is paused or down,
/// followed by one for each of the `reasons` recorded in rows that no such group accounts for.
///
/// `mask` is the function that has redacted the errors in `sinks`, if any. It is applied to
/// `reasons` only to compare the two.
fn outbox_groups(
    outbox: &OutboxHandle,
    reasons: Vec<FailureStats>,
    sinks: &[SinkStatus],
    mask: Option<fn(&str) -> String>,
) -> Vec<FailureSummary> {
    let sinks: Vec<_> = sinks
        .iter()
        .filter(|sink| sink.outbox == outbox.name())
        .collect();
    // Each group names its outbox, so that the groups of several outboxes can be merged later.
    let name = sinks.first().map(|sink| sink.title.to_string());
    let components = BTreeSet::from([name.unwrap_or_else(|| outbox.component.id())]);

    let mut groups = Vec::new();
    for sink in &sinks {
        if let Some((likely_cause, reason)) = blocker(sink, mask.is_some()) {
            groups.push(FailureSummary {
                reason,
                state: StateFilter::Backlog,
                truncated: sink.backlog_more,
                components: components.clone(),
                likely_cause,
                is_blocked: true,
                is_unregistered: false,
            });
        }
    }

    // If the count hit `MAX_COUNT`, the uncounted rows could belong to any group in that state.
    let is_capped = |is_dead| {
        let same_state = reasons.iter().filter(|reason| reason.is_dead == is_dead);
        is_truncated(same_state.map(|reason| reason.deliveries).sum())
    };
    let is_dead_capped = is_capped(true);
    let is_retrying_capped = is_capped(false);

    for reason in reasons {
        // `sink` is `None` if the rows name a sink that is no longer registered. Its `streak`
        // counts the messages that have failed since its last successful delivery.
        let sink = sinks.iter().find(|sink| sink.sink == reason.sink);
        let likely_cause = likely_cause(&reason, sink.map(|sink| sink.streak).unwrap_or_default());
        let cause = mask.map_or_else(|| reason.cause.clone(), |mask| mask(&reason.error));

        // A sink-wide group already includes the rows that its outage has failed. A response with
        // another status is a cause of its own, which masked errors cannot show.
        let status = cause::http_status(&reason.error).filter(|_| mask.is_none());
        let covers_reason = |group: &FailureSummary| {
            let is_alike = group.likely_cause == likely_cause
                && status.is_none_or(|status| !MESSAGE_STATUSES.contains(&status))
                && (status.is_none() || status == cause::http_status(&group.reason.error));
            is_alike || cause::leads_to(&cause, &group.reason.cause)
        };
        // A sink-wide group counts only outstanding rows, so dead letters always get their own.
        let blocked = groups
            .iter_mut()
            .take_while(|group| group.is_blocked)
            .find(|group| group.reason.sink == reason.sink)
            .filter(|_| !reason.is_dead);
        if !blocked.as_deref().is_some_and(covers_reason) {
            // Count each delivery for one failure.
            if let Some(group) = blocked
                && group.likely_cause == LikelyCause::Destination
                && group.reason.deliveries > reason.deliveries
            {
                group.reason.deliveries -= reason.deliveries;
            }

            let (state, truncated) = if reason.is_dead {
                (StateFilter::Dead, is_dead_capped)
            } else {
                (StateFilter::Retrying, is_retrying_capped)
            };
            groups.push(FailureSummary {
                state,
                truncated,
                components: components.clone(),
                reason,
                likely_cause,
                is_blocked: false,
                is_unregistered: sink.is_none(),
            });
        }
    }
    groups
}

/// Returns the likely cause and the statistics of the pause or the sink-wide issue that blocks
/// `sink`, or `None` if nothing does.
///
/// Several relays may report the same outage in different words, so this picks a single issue.
/// `is_masked` says that the errors in `sink` were replaced by hashes, for privacy.
fn blocker(sink: &SinkStatus, is_masked: bool) -> Option<(LikelyCause, FailureStats)> {
    let cause_of = |issue: &ReportedIssue| match issue.scope {
        // A `fault` means that the relay failed before it sent anything, such as on a template.
        IssueScope::Sink => issue.fault.map_or(LikelyCause::Destination, Into::into),
        // The other blocking issues are failures to read rows or to record their results.
        _ => LikelyCause::Database,
    };

    let (likely_cause, error, since) = if let Some(pause) = &sink.paused {
        let error = format!("sink is paused: {}", pause.reason);
        (LikelyCause::Paused, error, Some(pause.since))
    } else {
        // Ignore partial issues, which do not block the whole sink. Take the first cause in the
        // order of `LikelyCause`: the database, a row, the configuration, the destination. Among
        // equals, prefer an issue that affects all outboxes, so that their groups merge, and then
        // the oldest.
        let issue = sink
            .reported
            .iter()
            .filter(|issue| !issue.is_partial())
            .min_by_key(|issue| (cause_of(issue), issue.outbox.is_some(), issue.since))?;
        (cause_of(issue), issue.reason.clone(), issue.since)
    };

    let reason = FailureStats {
        sink: sink.sink.clone(),
        // `cause::of` strips ids and other varying values from an error, so that similar errors
        // group together. It would strip a masked error's hash too.
        cause: if is_masked {
            error.clone()
        } else {
            cause::of(&error)
        },
        error,
        fault: None,
        is_dead: false,
        deliveries: sink.backlog,
        was_attempted: false,
        event_names: sink.events.clone(),
        has_more_names: false,
        since,
        last: None,
        next_attempt: None,
        row: sink.oldest.as_ref().map(|oldest| oldest.row.clone()),
    };
    Some((likely_cause, reason))
}

/// Judges a group by its error and its sink's `streak`, and never by the current time.
fn likely_cause(reason: &FailureStats, streak: Streak) -> LikelyCause {
    if let Some(fault) = reason.fault {
        return fault.into();
    }

    let is_outage = streak.failures >= Streak::OUTAGE;
    let predates_streak = reason.last.is_some() && reason.last < streak.since;
    // If the group is larger than the streak, a delivery has followed one of its failures.
    let is_isolated = streak.failures <= 1 || reason.deliveries > streak.failures.into();
    // A removed sink has no recorded results, which is no evidence that it never delivered.
    let has_only_failed = !streak.has_delivered && streak.failures > 0;

    if !reason.was_attempted {
        LikelyCause::Destination
    } else if streak.has_delivered && (predates_streak || (is_isolated && !is_outage)) {
        LikelyCause::Message
    } else if is_outage || (has_only_failed && reason.deliveries > 1) {
        LikelyCause::Destination
    } else {
        LikelyCause::Unknown
    }
}

impl From<Fault> for LikelyCause {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Configuration => Self::Configuration,
            Fault::Row | Fault::PassedOver => Self::Row,
            Fault::Abandoned => Self::Relay,
        }
    }
}

impl FailureSummary {
    /// Returns `6 dead`, `3 retrying` or `9 in the backlog`, for the formatted `count`.
    pub fn describe_count(&self, count: &str) -> String {
        match self.state {
            StateFilter::Backlog => format!("{count} in the backlog"),
            state => format!("{count} {}", state.as_str()),
        }
    }

    /// Returns the name of the outbox, or the number of outboxes if there are several.
    pub fn source(&self) -> String {
        match self.components.first() {
            Some(name) if self.components.len() == 1 => name.clone(),
            _ => plural(self.components.len(), "outbox"),
        }
    }

    fn merge(&mut self, other: &Self) {
        self.reason.merge(&other.reason);
        self.truncated |= other.truncated;
        self.is_unregistered &= other.is_unregistered;
        self.components.extend(other.components.iter().cloned());
        self.likely_cause = self.likely_cause.min(other.likely_cause);
    }
}

/// Merges matching groups from different outboxes and sorts them, largest first.
fn merge_groups(mut groups: Vec<FailureSummary>) -> Vec<FailureSummary> {
    merge_by_cause(&mut groups, |group| &group.reason, FailureSummary::merge);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::model::{failure::Reason, row::Date};

    fn reason(deliveries: u64, at: Option<(i64, i64)>) -> FailureStats {
        FailureStats {
            sink: "hook".into(),
            error: "400 Bad Request".into(),
            cause: "400 Bad Request".into(),
            fault: None,
            is_dead: at.is_some(),
            deliveries,
            was_attempted: true,
            event_names: ["created".to_owned()].into(),
            has_more_names: false,
            since: at.map(|(first, _)| Date(first)),
            last: at.map(|(_, last)| Date(last)),
            next_attempt: None,
            row: Some("x".into()),
        }
    }

    /// Takes a `d` for each delivery and an `f` for each failure, one millisecond apart.
    fn streak(results: &str) -> Streak {
        let results = (0..).zip(results.chars()).map(|(at, result)| match result {
            'd' => Streak::DELIVERED,
            _ => Streak::failed(Date(at)),
        });
        results.fold(Streak::default(), Streak::then)
    }

    #[test]
    fn likely_cause_follows_the_sinks_results() {
        use LikelyCause::*;
        for (results, deliveries, dead_at, expected) in [
            ("", 9, Some((0, 8)), Unknown),
            ("f", 1, None, Unknown),
            ("ff", 2, None, Destination),
            ("df", 1, None, Message),
            ("dff", 2, None, Unknown),
            ("fdff", 3, None, Message),
            ("ffffffd", 6, None, Message),
            ("fdffffff", 7, None, Destination),
            ("fdffffff", 6, Some((2, 7)), Destination),
            ("fdffffff", 1, Some((0, 0)), Message),
        ] {
            let actual = likely_cause(&reason(deliveries, dead_at), streak(results));
            assert_eq!(actual, expected, "{results} {deliveries}");
        }
    }

    #[test]
    fn unsent_deliveries_are_judged_by_their_error() {
        for (error, was_attempted, expected) in [
            (Reason::from("429"), false, LikelyCause::Destination),
            (Reason::abandoned(), false, LikelyCause::Relay),
            (Reason::passed_over(), false, LikelyCause::Row),
            (Reason::unbuildable("url"), true, LikelyCause::Configuration),
        ] {
            let reason = FailureStats {
                error: error.to_string(),
                fault: error.fault,
                was_attempted,
                ..reason(9, None)
            };
            for results in ["", "d", "fffff"] {
                assert_eq!(likely_cause(&reason, streak(results)), expected);
            }
        }
    }

    #[test]
    fn groups_are_merged_and_sorted_by_size() {
        let group = |component: &str, deliveries, at| FailureSummary {
            reason: reason(deliveries, at),
            state: StateFilter::Dead,
            truncated: false,
            components: [component.to_owned()].into(),
            likely_cause: LikelyCause::Unknown,
            is_blocked: false,
            is_unregistered: false,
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
