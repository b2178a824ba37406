//! Decides what a replay or a discard does to each delivery of a row.
//!
//! A delivery is *unattempted* while no relay has recorded anything in its row. It is *unconfirmed*
//! if something other than a relay marked the row as finished, so that it may never have been sent.
//! `Terms` has the names of the options that error messages mention.
//!
//! A `Step` is the change to one delivery. In a replay, `Resend` makes a delivered one outstanding
//! again, and `Unskip` a skipped one. `Dead` and `Unconfirmed` replay or discard a delivery in that
//! state, depending on the operation. `Skip` changes nothing, and tells the operator why.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route* and *delivery*.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use toa_outbox_core::{
    model::{route::RouteId, row::Row, transition::SkipCause},
    store::inspect::{DeliveryState, RouteState, RowMatch, RowQuery, StateFilter},
};

use super::RowAction;
use crate::{
    admin::{OutboxHandle, Terms, preview::render},
    registry::RegistrySnapshot,
};

/// The time that is allowed for the update of one batch.
const UPDATE_MILLIS: i64 = 10_000;

#[derive(Clone, Deserialize, Serialize)]
pub(super) enum Step {
    /// Replay or discard a dead letter.
    Dead {
        /// When it was dead-lettered, in Unix milliseconds.
        at: i64,
    },
    /// Make a delivered delivery outstanding again.
    Resend,
    /// Make a skipped delivery outstanding again.
    Unskip,
    /// Replay or discard a delivery whose row someone else has finished.
    Unconfirmed,
    /// Retry an outstanding delivery now.
    ClearBackoff,
    /// Leave a due delivery unchanged. It can only be waiting for the backoff of its sink.
    RetrySink,
    DiscardOutstanding {
        /// When the backoff of a failed delivery ends, in Unix milliseconds.
        retry_at: Option<i64>,
    },
    DiscardDropped,
    /// Discard all unfinished deliveries in one update. Every step of the row is of this kind.
    DiscardRow,
    Skip(SkipReason),
}

impl Step {
    pub(super) fn discards_outstanding(&self) -> bool {
        matches!(self, Self::DiscardOutstanding { .. } | Self::DiscardRow)
    }

    /// Returns `true` if the step discards a delivery that a relay may have read by `now`, or may
    /// read before the update.
    pub(super) fn needs_hold(&self, now: i64) -> bool {
        let Self::DiscardOutstanding { retry_at } = self else {
            return false;
        };
        retry_at.is_none_or(|at| at <= now + UPDATE_MILLIS)
    }

    /// Returns `true` if a replay sends a message that was not outstanding.
    pub(super) fn sends_again(&self) -> bool {
        matches!(
            self,
            Self::Dead { .. } | Self::Resend | Self::Unskip | Self::Unconfirmed
        )
    }

    /// Returns `true` if the step reopens a delivered or skipped delivery.
    pub(super) fn is_resend(&self) -> bool {
        matches!(self, Self::Resend | Self::Unskip)
    }
}

/// Why a selected delivery is left unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize, thiserror::Error)]
pub enum SkipReason {
    #[error("already in the backlog; it is not due yet, or its sink is paused or has no relay")]
    Outstanding,
    #[error(
        "the sink no longer selects this event; start a relay whose `events` select it, and replay again"
    )]
    Orphaned,
    #[error("the row is unreadable: {0}")]
    Unreadable(String),
    /// Has the [term](Terms::sink) for the sink filter, as does the next variant.
    #[error(
        "scheduled and not due yet; cancel the event, or discard it for all sinks by omitting {0}"
    )]
    Scheduled(String),
    #[error("the row is unreadable or too large; discard it for all sinks by omitting {0}")]
    NeedsWholeRow(String),
    #[error(
        "the row belongs to Toa; once Toa has published it, unset its `outstanding` field and try again"
    )]
    ToaManaged,
    #[error("its state changed concurrently")]
    Conflict,
}

/// Plans what `operation` does to `row`: one step for each delivery that `filter` selects. A
/// delivery that is selected but cannot be changed gets [`Step::Skip`].
pub(super) fn select_steps(
    operation: RowAction,
    filter: &RowQuery,
    outbox: &OutboxHandle,
    row: &RowMatch,
    registry: &RegistrySnapshot,
    terms: &Terms,
) -> Vec<(RouteId, Step)> {
    let routes = row_routes(row, registry);
    let mut steps: Vec<_> = routes
        .iter()
        .filter_map(|&route| {
            let step = match operation {
                RowAction::Discard => discard_step(filter, row, route, terms),
                RowAction::Replay => replay_step(filter, row, route, registry),
            };
            Some((route.clone(), step?))
        })
        .collect();

    // An unreadable or scheduled row can be discarded only as a whole, in one update.
    if operation == RowAction::Discard
        && let Some(whole_row) = discard_whole_row(filter, outbox, row, registry, &routes, &steps)
    {
        steps = whole_row;
    }

    // The Toa framework wrote this row and delivers it itself, so only Toa may change it.
    if row.is_toa_managed {
        let refuse = |(route, _)| (route, Step::Skip(SkipReason::ToaManaged));
        return steps.into_iter().map(refuse).collect();
    }
    steps
}

/// Returns `true` if the filter selects deliveries, rather than only rows.
fn is_explicit(filter: &RowQuery) -> bool {
    filter.state.is_some() || filter.sink.is_some() || !filter.event_names.is_empty()
}

/// Returns the routes that the row lists, and the registered ones that carry its event.
fn row_routes<'a>(stored: &'a RowMatch, registry: &'a RegistrySnapshot) -> BTreeSet<&'a RouteId> {
    registry
        .route_ids(&stored.outbox)
        .chain(stored.row.skipped.iter().map(|skipped| &skipped.route))
        .filter(|route| stored.is_carried_by(route) && !stored.later_routes.contains(route))
        .chain(stored.row.unfinished().map(|(_, route, _)| route))
        .collect()
}

/// Returns `true` if the row is unreadable and not finished.
fn is_unreadable(stored: &RowMatch) -> bool {
    stored.problem.is_some() && !stored.row.is_settled()
}

/// Returns `true` if a discard with `filter` applies to the row's deliveries in `state`.
fn discards(filter: &RowQuery, stored: &RowMatch, state: StateFilter) -> bool {
    match (filter.state, state) {
        (Some(StateFilter::Unreadable), _) => state != StateFilter::Skipped,
        (Some(StateFilter::Backlog), _) => state.is_backlog(),
        (Some(requested), _) => requested == state || requested == StateFilter::All,
        // An id alone never takes a message from a sink that may still deliver it.
        (None, StateFilter::Pending | StateFilter::Retrying) => {
            filter.sink.is_some() || is_unreadable(stored)
        }
        // Nor does it discard more when the command is repeated.
        (None, StateFilter::Skipped) => {
            let has_discarded = stored
                .row
                .skipped
                .iter()
                .any(|skipped| skipped.cause == SkipCause::Discarded);
            stored.row.unfinished().next().is_none() && !has_discarded
        }
        (None, _) => true,
    }
}

/// Returns what a discard does to the delivery on `route`, or `None` if it does not select it.
fn discard_step(
    filter: &RowQuery,
    stored: &RowMatch,
    route: &RouteId,
    terms: &Terms,
) -> Option<Step> {
    let row = &stored.row;
    // Whether the filter asks to discard deliveries in a state, explicitly or by default.
    let selects = |state| discards(filter, stored, state);

    match row.state(route) {
        RouteState::Dead(dead) => {
            let is_selected = selects(StateFilter::Dead)
                && filter.dead_deliveries(stored).any(|other| other == dead);
            is_selected.then_some(Step::Dead { at: dead.at.0 })
        }
        RouteState::Outstanding(entry) => {
            let error = entry.error.as_deref();
            let is_selected = selects(DeliveryState::in_backlog(error).into())
                && filter.matches(row, route, error);
            // While a failed delivery backs off, no relay sends it, so the discard need not pause
            // its sink. `None` means that a relay may send it at any time.
            let retry_at = entry.next_attempt_at.filter(|_| error.is_some());
            is_selected.then_some(Step::DiscardOutstanding { retry_at })
        }
        // A scheduled row cannot be discarded for one sink. `discard_whole_row` replaces this step
        // if all sinks are selected. Otherwise the operator is told to omit the sink.
        RouteState::Unattempted if row.scheduled_for().is_some() => {
            let is_selected = selects(StateFilter::Scheduled) && filter.matches(row, route, None);
            is_selected.then_some(Step::Skip(SkipReason::Scheduled(terms.sink.to_owned())))
        }
        RouteState::Unattempted => {
            let is_selected = selects(StateFilter::Pending) && filter.matches(row, route, None);
            is_selected.then_some(Step::DiscardOutstanding { retry_at: None })
        }
        // A skipped delivery has already ended, but is reported as a problem if nobody chose to
        // skip it. Discarding acknowledges the loss.
        RouteState::Skipped(skipped) => {
            let step = match skipped.cause {
                // The broker had no queue for the message, or no instance ran its handler. The step
                // changes the cause to "discarded", so that health reports stop counting it.
                SkipCause::Unroutable | SkipCause::Abandoned => Step::DiscardDropped,
                // Another program finished the row, so the step records the delivery as discarded.
                // The caller refuses it if the Toa framework still manages the row.
                SkipCause::Unconfirmed | SkipCause::ToaManaged => Step::Unconfirmed,
                // The other causes are intentional, so there is nothing to acknowledge.
                _ => return None,
            };
            (selects(StateFilter::Skipped) && filter.matches_skipped(row, skipped)).then_some(step)
        }
        RouteState::Delivered => None,
    }
}

/// Returns steps that discard the row in a single update, to replace the per-route `steps`.
///
/// That is needed for an unreadable or scheduled row, which may reject the update of one route.
/// Returns `None` for other rows, or unless every unfinished delivery is selected.
fn discard_whole_row(
    filter: &RowQuery,
    outbox: &OutboxHandle,
    stored: &RowMatch,
    registry: &RegistrySnapshot,
    routes: &BTreeSet<&RouteId>,
    steps: &[(RouteId, Step)],
) -> Option<Vec<(RouteId, Step)>> {
    let row = &stored.row;
    // Discarding a scheduled row for all sinks cancels its event.
    let is_cancellation = row.scheduled_for().is_some() && filter.sink.is_none();
    if !is_unreadable(stored) && !is_cancellation {
        return None;
    }

    let mut unfinished: Vec<_> = routes
        .iter()
        .copied()
        .filter(|route| {
            !matches!(
                row.state(route),
                RouteState::Delivered | RouteState::Skipped(_)
            )
        })
        .collect();
    let is_selected = if unfinished.is_empty() {
        // The row does not tell which routes it is outstanding on. Assume all registered routes,
        // or the configured ones if none is registered yet.
        unfinished.extend(registry.route_ids(&stored.outbox));
        if unfinished.is_empty() {
            unfinished.extend(outbox.routes.list.iter().map(|route| &route.id));
        }
        // `steps` does not cover the assumed routes, so apply the filter to them here.
        discards(filter, stored, StateFilter::Pending)
            && unfinished
                .iter()
                .all(|route| filter.matches(row, route, None))
    } else {
        unfinished
            .iter()
            .all(|route| steps.iter().any(|(selected, _)| selected == *route))
    };

    let whole_row = unfinished
        .into_iter()
        .map(|route| (route.clone(), Step::DiscardRow));
    is_selected.then(|| whole_row.collect())
}

/// Returns what a replay does to the delivery on `route`, or `None` if it does not select it.
fn replay_step(
    filter: &RowQuery,
    stored: &RowMatch,
    route: &RouteId,
    registry: &RegistrySnapshot,
) -> Option<Step> {
    let row = &stored.row;
    if !replays(filter, stored, route) {
        return None;
    }
    // A row with a `problem` cannot be decoded, so no relay could send it.
    if let Some(problem) = &stored.problem {
        return Some(Step::Skip(SkipReason::Unreadable(problem.clone())));
    }

    // A delivery is orphaned if no registered route of its sink selects the event any more, so that
    // no relay would send it. The dead letter of a sink that is not registered at all can still be
    // replayed, and then waits for that sink.
    let is_orphaned = registry
        .carriers(&stored.outbox, route, row.name.as_deref())
        .is_empty();
    let is_registered = registry.sinks_named(&route.sink).next().is_some();
    Some(match row.state(route) {
        RouteState::Dead(_) if is_orphaned && is_registered => Step::Skip(SkipReason::Orphaned),
        RouteState::Dead(dead) => Step::Dead { at: dead.at.0 },
        // The delivery has failed and is backing off, so make it due now.
        RouteState::Outstanding(entry)
            if entry.error.is_some()
                && entry.next_attempt_at.is_some_and(|at| at > registry.now()) =>
        {
            Step::ClearBackoff
        }
        // The delivery will be sent anyway, so the row needs no change.
        RouteState::Outstanding(_) | RouteState::Unattempted => Step::Skip(SkipReason::Outstanding),
        RouteState::Skipped(_) if is_orphaned => Step::Skip(SkipReason::Orphaned),
        // This needs its own update, since the row may still list the delivery as outstanding.
        RouteState::Skipped(skipped) if skipped.cause == SkipCause::Unconfirmed => {
            Step::Unconfirmed
        }
        RouteState::Skipped(_) => Step::Unskip,
        RouteState::Delivered => Step::Resend,
    })
}

/// Returns `true` if a replay with `filter` selects the delivery on `route`.
fn replays(filter: &RowQuery, stored: &RowMatch, route: &RouteId) -> bool {
    let row = &stored.row;
    let requested = filter.state();
    let selects = |state| [state, StateFilter::All, StateFilter::Unreadable].contains(&requested);
    // An id alone replays only unfinished deliveries, so other sinks get no duplicates.
    let may_reopen = is_explicit(filter) || row.unfinished().next().is_none();

    match row.state(route) {
        RouteState::Dead(dead) => {
            selects(StateFilter::Dead) && filter.dead_deliveries(stored).any(|other| other == dead)
        }
        RouteState::Outstanding(entry) => {
            let error = entry.error.as_deref();
            (selects(StateFilter::Backlog) || requested == DeliveryState::in_backlog(error).into())
                && filter.matches(row, route, error)
        }
        RouteState::Unattempted => {
            let is_new = matches!(requested, StateFilter::Pending | StateFilter::Scheduled);
            (selects(StateFilter::Backlog) || is_new) && filter.matches(row, route, None)
        }
        RouteState::Skipped(skipped) => {
            selects(StateFilter::Skipped) && may_reopen && filter.matches_skipped(row, skipped)
        }
        RouteState::Delivered => {
            selects(StateFilter::Delivered) && may_reopen && filter.matches(row, route, None)
        }
    }
}

/// Removes the resends that would send nothing or an unwanted duplicate. `event` is the decoded
/// row.
pub(super) fn drop_empty_resends(
    steps: &mut Vec<(RouteId, Step)>,
    filter: &RowQuery,
    outbox: &OutboxHandle,
    stored: &RowMatch,
    event: Option<&Arc<Row>>,
) {
    // If the event fails the label's condition or the sink's filter, the relay would complete the
    // delivery without sending anything, which would also pass for a successful canary. An
    // abandoned delivery is kept, because it would otherwise remain an issue.
    if let Some(event) = event {
        let is_abandoned = |route: &RouteId| match stored.row.state(route) {
            RouteState::Skipped(skipped) => skipped.cause == SkipCause::Abandoned,
            _ => false,
        };
        let is_empty = |route: &RouteId| render(outbox, event, route).is_empty();
        steps.retain(|(route, step)| !step.is_resend() || is_abandoned(route) || !is_empty(route));
    }

    // If the filter names no state, sink or event name, and the row has skipped deliveries, replay
    // just those. `Resend` would give duplicates to the sinks that have received the event.
    let is_skipped = |step: &Step| matches!(step, Step::Unskip | Step::Unconfirmed);
    if !is_explicit(filter) && steps.iter().any(|(_, step)| is_skipped(step)) {
        steps.retain(|(_, step)| !matches!(step, Step::Resend));
    }
}
