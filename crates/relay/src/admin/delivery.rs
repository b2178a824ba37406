//! The state of one event on one sink, as operators see it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *matcher* and *label*.

use std::time::SystemTime;

use serde::Serialize;
use toa_outbox_core::{
    model::{
        failure::ABANDONED,
        route::RouteId,
        row::Row,
        transition::{
            Attempt, DeadDelivery, PARKED, PendingDelivery, SkipCause, SkippedDelivery,
            history::{Attempted, HistoryEntry},
        },
    },
    store::inspect::{DeliveryState, RouteState, RowSummary},
};

use super::{
    Date,
    preview::Rendered,
    timeline::{self, TimelineEntry, TimelineKind},
};

/// The state of one event on one sink.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Delivery {
    /// For a named event, the event name replaces the matcher.
    #[serde(flatten)]
    #[doc(hidden)]
    pub route: RouteId,
    /// The stored matcher of a named event's route: `*` or `*:<pattern>`.
    #[serde(rename = "pattern", skip_serializing_if = "Option::is_none")]
    pub(super) route_matcher: Option<String>,
    #[doc(hidden)]
    pub state: DeliveryState,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub next_attempt_at: Option<Date>,
    /// Whether the delivery waits for an earlier row of its key, and so has no next attempt.
    #[serde(skip)]
    #[doc(hidden)]
    pub is_parked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_at: Option<Date>,
    /// When it was delivered, at the latest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) finished_at: Option<Date>,
    /// A [`SkipCause`], or `filtered` if the route does not apply to the row.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub skip_reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped_at: Option<Date>,
    /// The last error, or the reason why the delivery was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub error: Option<String>,
    /// Whether it is outstanding, and no instance serves its route.
    #[serde(rename = "orphaned", skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub is_orphaned: bool,
    /// A health issue of the partition or, while the delivery is outstanding, of the sink.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub issue: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[doc(hidden)]
    pub timeline: Vec<TimelineEntry>,
}

pub(super) const CONDITION_UNMET: &str = "the label's condition does not match";
pub(super) const FILTER_UNMET: &str = "the sink's filter does not match";

/// Describes a row that is skipped without listing a delivery.
pub const NO_SINK: &str = "no sink selected this event";

/// Describes a parked delivery.
pub const WAITING_FOR_KEY: &str = "waiting for an earlier row of its key";

impl Delivery {
    /// Returns the name of the sink or handler.
    pub fn sink(&self) -> &str {
        &self.route.sink
    }

    /// Returns the event's name, or the label of an entity change.
    pub fn event(&self) -> &str {
        &self.route.matcher
    }

    /// Returns how far the delivery has come.
    pub fn state(&self) -> DeliveryState {
        self.state
    }

    /// Returns how often it was attempted, including a success and the attempts before a replay.
    pub fn attempts(&self) -> u32 {
        self.attempt.attempts
    }

    /// Returns the last error, even after a success, or why it was skipped.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Returns why it was skipped, as a stable word such as `discarded`, `expired` or `unroutable`.
    pub fn skip_reason(&self) -> Option<&str> {
        self.skip_reason
    }

    /// Returns when the next attempt is due, unless it has ended or waits for an earlier row.
    pub fn next_attempt_at(&self) -> Option<SystemTime> {
        self.next_attempt_at.map(Into::into)
    }

    /// Returns when it was dead-lettered, skipped or delivered. The time of a first-time success
    /// may be [approximate](TimelineEntry::is_approximate).
    pub fn ended_at(&self) -> Option<SystemTime> {
        let ended = self.dead_at.or(self.skipped_at).or(self.finished_at);
        ended.map(Into::into)
    }

    /// Returns what happened so far, oldest first. Only [`Admin::show`](super::Admin::show) loads
    /// it.
    pub fn timeline(&self) -> &[TimelineEntry] {
        &self.timeline
    }

    /// Returns the deliveries that `row` lists. A named event is listed under each pattern of a
    /// sink that selects it, of which this keeps the first.
    pub(super) fn undelivered(row: &RowSummary) -> Vec<Self> {
        let outstanding = row.outstanding.iter().flatten().map(Self::from_pending);
        let dead = row.dead.iter().map(Self::from_dead);
        let skipped = row.skipped.iter().map(Self::from_skipped);

        let mut deliveries = Vec::<Self>::new();
        for mut delivery in outstanding.chain(dead).chain(skipped) {
            delivery.count_attempts(&history(row, &delivery.route));
            delivery.route = row.display_route(&delivery.route);
            if deliveries.iter().all(|known| known.route != delivery.route) {
                deliveries.push(delivery);
            }
        }
        deliveries
    }

    fn new(route: &RouteId, state: DeliveryState, attempt: Attempt, error: Option<&str>) -> Self {
        Self {
            route: route.clone(),
            route_matcher: None,
            state,
            attempt,
            next_attempt_at: None,
            is_parked: false,
            dead_at: None,
            finished_at: None,
            skip_reason: None,
            skipped_at: None,
            error: error.map(str::to_owned),
            is_orphaned: false,
            issue: None,
            timeline: Vec::new(),
        }
    }

    fn from_pending(pending: &PendingDelivery) -> Self {
        let error = pending.error.as_deref();
        let state = DeliveryState::in_backlog(error);
        let next_attempt_at = pending.next_attempt_at;
        Self {
            next_attempt_at: next_attempt_at.filter(|&at| at != PARKED).map(Date),
            is_parked: next_attempt_at == Some(PARKED),
            ..Self::new(&pending.route, state, pending.attempt, error)
        }
    }

    fn from_dead(dead: &DeadDelivery) -> Self {
        let error = Some(&*dead.error);
        Self {
            dead_at: Some(dead.at),
            ..Self::new(&dead.route, DeliveryState::Dead, dead.attempt, error)
        }
    }

    fn from_skipped(skipped: &SkippedDelivery) -> Self {
        // A skipped entry stores how often it was replayed, but not its failed attempts.
        let attempt = Attempt {
            replays: skipped.replays,
            attempts: 0,
        };
        let mut error = explain(skipped.cause);
        if skipped.waits_in().is_some() {
            error += "; the message waits for one";
        }
        Self {
            skip_reason: Some(skipped.cause.as_str()),
            skipped_at: Some(skipped.at),
            ..Self::new(
                &skipped.route,
                DeliveryState::Skipped,
                attempt,
                Some(&error),
            )
        }
    }

    fn count_attempts(&mut self, history: &[HistoryEntry]) {
        let recorded = history.last().map_or(0, |entry| entry.attempts);
        self.attempt.attempts = self.attempt.attempts.max(recorded);
    }

    /// Adds the timeline, and what the state alone does not tell.
    pub(super) fn add_history(&mut self, row: &RowSummary, route: &RouteId, written: &Row) {
        let history = history(row, route);
        self.count_attempts(&history);
        self.timeline = timeline::build(written, &history, has_own_time(row, route));

        let mut last_error = None;
        for entry in &mut self.timeline {
            if entry.kind == TimelineKind::Skipped {
                // A cause that is never stored is the current one.
                let is_cause = |cause: &SkipCause| entry.error.as_deref() == Some(cause.as_str());
                let cause = SkipCause::ALL.into_iter().find(is_cause);
                entry.error = cause.map(explain).or_else(|| self.error.clone());
            } else {
                last_error = entry.error.clone().or(last_error);
            }
        }

        // Only the state tells whether the message still waits.
        let last = self.timeline.last_mut();
        if self.state == DeliveryState::Skipped
            && let Some(entry) = last.filter(|entry| entry.kind == TimelineKind::Skipped)
        {
            entry.error.clone_from(&self.error);
        }

        if self.state == DeliveryState::Delivered {
            self.error = last_error;
            self.finished_at = self.timeline.last().and_then(|entry| entry.at);
        }
    }

    /// Returns `true` if the event does not meet the label's condition, so there is no message.
    #[doc(hidden)]
    pub fn is_unmatched(&self) -> bool {
        self.state == DeliveryState::Skipped && self.skipped_at.is_none()
    }
}

/// Returns the delivery of `row` on `route`. It counts as skipped if the event does not meet the
/// label's condition, unless it is a dead letter.
///
/// `rendered` is the result of rendering the row for `route`, which evaluates that condition.
pub(super) fn delivery_status(row: &RowSummary, route: &RouteId, rendered: &Rendered) -> Delivery {
    let unattempted = |state, reason| Delivery::new(route, state, Attempt::default(), reason);

    match row.state(route) {
        RouteState::Dead(dead) => Delivery::from_dead(dead),
        // The row does not record an unmet condition: the relay just completes the route without a
        // message. The stored state would wrongly read as delivered or outstanding.
        _ if matches!(rendered, Rendered::Unmatched) => Delivery {
            skip_reason: Some("filtered"),
            ..unattempted(DeliveryState::Skipped, Some(CONDITION_UNMET))
        },
        RouteState::Outstanding(pending) => Delivery::from_pending(pending),
        // No relay has recorded a result for the row yet. `row.pending` is when it is due.
        RouteState::Unattempted => {
            let state = if row.scheduled_for().is_some() {
                DeliveryState::Scheduled
            } else {
                DeliveryState::Pending
            };
            Delivery {
                next_attempt_at: row.pending,
                ..unattempted(state, None)
            }
        }
        RouteState::Skipped(skipped) => Delivery::from_skipped(skipped),
        RouteState::Delivered => {
            let attempt = Attempt {
                replays: row.replays(route).unwrap_or(0),
                attempts: 0,
            };
            Delivery::new(route, DeliveryState::Delivered, attempt, None)
        }
    }
}

/// Explains to an operator why a delivery was skipped.
fn explain(cause: SkipCause) -> String {
    let details = match cause {
        SkipCause::Discarded => "an operator discarded it",
        SkipCause::Expired => "the dead letter outlived its retention",
        SkipCause::Cancelled => "an operator removed or narrowed the sink",
        // The sink is an in-process handler that no instance ran during its grace period.
        SkipCause::Abandoned => ABANDONED,
        SkipCause::Unroutable => "no queue was bound",
        SkipCause::BeforeStart => "the row predates the sink or its current `events`",
        SkipCause::Filtered => FILTER_UNMET,
        SkipCause::Unconfirmed => "another pump or a person marked the row as finished",
        SkipCause::ToaManaged => {
            "the row records no deliveries; only commit and audit sinks get it, from their cursors"
        }
    };

    format!("{}: {details}", cause.as_str())
}

/// Returns `true` if the first step of `route` was stored when it happened. A replay stores a
/// first success afterwards, with the time at which the row finished or else with its own.
fn has_own_time(row: &RowSummary, route: &RouteId) -> bool {
    let history = row.history.get(route).map(Vec::as_slice);
    let Some((first, later)) = history.and_then(<[_]>::split_first) else {
        return false;
    };
    first.at.map(Date::from) != row.first_finished_at()
        && later.first().is_none_or(|next| next.at != first.at)
}

/// Returns the stored history of `route`, followed by the step that only its state tells.
fn history(row: &RowSummary, route: &RouteId) -> Vec<HistoryEntry> {
    let mut history = row.history.get(route).cloned().unwrap_or_default();
    let attempt = |kind, error, at| HistoryEntry::new(kind, error, at, Attempted::Yes);

    let current = match row.state(route) {
        RouteState::Dead(dead) => attempt(
            TimelineKind::DeadLettered,
            Some(&*dead.error),
            Some(dead.at),
        ),
        RouteState::Skipped(skipped) => HistoryEntry::skipped(skipped),
        RouteState::Delivered => attempt(TimelineKind::Delivered, None, row.delivered_at(route)),
        RouteState::Outstanding(PendingDelivery {
            error: Some(error), ..
        }) if history.is_empty() => attempt(TimelineKind::Failed, Some(&**error), None),
        RouteState::Outstanding(_) | RouteState::Unattempted => return history,
    };
    current.append_to(&mut history);
    history
}
