//! The wording of a delivery's timeline, for `show` and the console.

use toa_outbox_core::{
    model::{
        row::{Date, now_millis},
        transition::history::TimelineKind,
    },
    store::inspect::DeliveryState,
    util::{clock::format_millis, text::plural},
};
use toa_outbox_relay::admin::{Delivery, TimelineEntry, delivery::WAITING_FOR_KEY};

/// One line of a timeline.
pub(super) struct Line {
    /// `None` for what has not happened yet.
    pub(super) kind: Option<TimelineKind>,
    pub(super) at: Option<Date>,
    pub(super) title: String,
    pub(super) details: String,
}

impl Line {
    fn past(entry: &TimelineEntry) -> Self {
        let word = entry.kind.as_str();
        let title = match (entry.kind, entry.count) {
            (TimelineKind::Omitted, count) => format!("{} {word}", plural(count, "step")),
            (_, 1) => word.to_owned(),
            (_, count) => format!("{word} {count} times"),
        };

        let precision = match entry.at {
            Some(_) => "at this time or earlier",
            None => "the time was not recorded",
        };
        let details = [
            entry.is_approximate.then(|| precision.to_owned()),
            entry.last_at.map(|at| format!("last at {at}")),
            entry.error.clone(),
        ];
        let details: Vec<_> = details.into_iter().flatten().collect();

        Self {
            kind: Some(entry.kind),
            at: entry.at,
            title,
            details: details.join(": "),
        }
    }

    fn future(at: Option<Date>, title: &str, details: &str) -> Self {
        Self {
            kind: None,
            at,
            title: title.to_owned(),
            details: details.to_owned(),
        }
    }
}

/// Returns what follows the state of `delivery` in its heading, with a leading space.
pub(super) fn remark(delivery: &Delivery) -> String {
    // Counting the attempts of an event that was sent again would suggest that they had failed.
    let is_repeated = delivery.timeline().windows(2).any(|steps| {
        steps[0].kind == TimelineKind::Delivered && steps[1].kind == TimelineKind::Replayed
    });

    if delivery.is_unmatched() {
        format!(" because {}", delivery.error().unwrap_or_default())
    } else if is_repeated {
        " after a replay".into()
    } else if delivery.attempts() > 0 {
        format!(" after {}", plural(delivery.attempts(), "attempt"))
    } else {
        String::new()
    }
}

/// Returns what has happened to `delivery`, its next attempt, and what is in the way of that.
pub(super) fn lines(delivery: &Delivery) -> Vec<Line> {
    if delivery.is_unmatched() {
        return Vec::new();
    }

    let mut lines: Vec<_> = delivery.timeline().iter().map(Line::past).collect();

    // The timeline of a scheduled event already ends with its due time.
    if delivery.state != DeliveryState::Scheduled
        && let Some(due) = delivery.next_attempt_at
    {
        let delay = match due.0 - now_millis() {
            millis @ 1.. => format!("in {}", format_millis(millis)),
            _ => "due now".to_owned(),
        };
        lines.push(Line::future(Some(due), "next attempt", &delay));
    }
    if delivery.is_parked {
        lines.push(Line::future(None, "next attempt", WAITING_FOR_KEY));
    }

    // An issue often repeats the last error, after the name of its partition.
    let is_news = |issue: &&str| delivery.error().is_none_or(|error| !issue.ends_with(error));
    let issue = delivery.issue.as_deref().filter(is_news);
    let orphaned = delivery
        .is_orphaned
        .then_some("no instance serves this event");
    for note in [issue, orphaned].into_iter().flatten() {
        lines.push(Line::future(None, "note", note));
    }
    lines
}
