//! The definition of every [`Transition`], as a pure function of a row's state and the time.
//!
//! - A row's first transition lists an outstanding delivery for each route in the registry. The row
//!   is *published* once none is outstanding.
//! - A delivered route has no entry. Otherwise a delivery ends as dead or skipped.
//! - A skipped delivery is *dropped* if it had no consumer. A delivery is *unconfirmed* if another
//!   program marked the row as published, so that its result is unknown.
//! - A row may expire once no delivery is outstanding, dead or
//!   [waiting](SkippedDelivery::waits_in).
//!
//! See the [glossary](crate::glossary) for *route*, *delivery* and *outstanding*.

use super::{
    Attempt, DeadDelivery, DeliveryUpdate, PARKED, PendingDelivery, RegisteredRoutes, SkipCause,
    SkippedDelivery, Transition, Waiting,
    history::{Attempted, History, HistoryEntry, TimelineKind},
};
use crate::{
    model::{
        event::EventKind,
        failure::{Fault, Reason},
        route::RouteId,
        row::Date,
    },
    util::clock::millis,
};

/// The delivery state of a row, and the other fields that transitions read.
#[derive(Clone, Debug, PartialEq)]
pub struct RowState {
    /// `None` if the event is malformed.
    pub kind: Option<EventKind>,
    /// `None` if it is not a number.
    pub pending: Option<i64>,
    /// When a scheduled row is due.
    pub not_before: Option<Date>,
    /// Only Toa may change the row.
    pub is_toa_managed: bool,
    /// Another writer stored something other than a list as the dead letters.
    pub has_malformed_dead: bool,
    pub is_published: bool,
    /// `None` on an unpublished row means outstanding on every registered route.
    pub deliveries: Option<Vec<PendingDelivery>>,
    pub dead: Vec<DeadDelivery>,
    pub skipped: Vec<SkippedDelivery>,
    /// The routes that were ever replayed or backfilled, with their replay counts.
    pub reopened: Vec<(RouteId, u32)>,
    /// The fingerprints of the routes that were registered when the row was routed.
    pub routed: Option<Vec<i32>>,
    pub published_at: Option<Date>,
    /// The first `published_at`, once a later transition has changed that.
    pub first_published_at: Option<Date>,
    pub history: History,
}

impl Transition<'_> {
    /// Returns the row's next state, or `None` if the transition does not match the row.
    pub fn apply(&self, row: &RowState, now: Date) -> Option<RowState> {
        if row.is_toa_managed || !self.matches(row, now) {
            return None;
        }

        let mut row = row.clone();
        if row.is_published && row.deliveries.is_none() && !matches!(self, Self::DiscardRow(_)) {
            row.first_published_at = row.first_published_at.or(row.published_at);
        }
        if let Some(registry) = self.registry()
            && !row.is_routed()
        {
            row.route(registry, now);
        }
        self.change(&mut row, now);
        if !matches!(self, Self::RenewTtl) {
            row.finalize(now);
        }
        Some(row)
    }

    /// Makes the change that is specific to this transition. [`apply`](Self::apply) has checked
    /// that it matches `row`, and updates the row's overall state afterwards.
    fn change(&self, row: &mut RowState, now: Date) {
        match *self {
            // The relay's transitions.
            // `Publish` means that every route was delivered, so none stays outstanding.
            Self::Publish { .. } => row.deliveries = None,
            // Some routes have a result, such as a success or a failed attempt.
            Self::Complete { updates, .. } => row.complete(updates, now),
            // No instance has run the route's handler for its grace period, so the delivery becomes
            // a dead letter.
            Self::DeadLetterAbandoned { route, .. } => row.abandon(route, now),
            // Backfills an ordered sink, by making an existing row outstanding on its routes.
            Self::AddRoutes { routes, .. } => routes.iter().for_each(|route| row.add_route(route)),
            // Moves a delivery from one event pattern of a sink to others, with its attempts and
            // schedule.
            Self::Reassign { from, to } => row.reassign(from, to),
            // The route was removed from the registry.
            Self::Cancel { route, .. } => row.skip_delivery(route, SkipCause::Cancelled, now),
            Self::SkipOutstanding { route, cause, .. } => row.skip_delivery(route, cause, now),
            // Gives up the sink's dead letters that are older than `before`.
            Self::PruneDead {
                sink,
                before,
                cause,
            } => row.skip_dead(|dead| dead.predates(sink, before), cause, now),
            // Retention counts from `published_at`, so this restarts it.
            Self::RenewTtl => row.published_at = Some(now),
            // An ordered sink's cursor has passed the row without sending it, so make it due.
            Self::Schedule(route) => {
                if let Some(entry) = row.delivery_mut(route) {
                    entry.next_attempt_at = Some(now.0);
                }
            }
            Self::Resume(waiting) => {
                for entry in row.waiting(waiting) {
                    row.note_skipped(&entry.route);
                    row.clear(&entry.route);
                    row.push_delivery(&entry.route, Some(now.0), entry.replays);
                }
            }
            Self::StopWaiting(waiting) => {
                for entry in row.waiting(waiting) {
                    row.skip(entry.route, entry.replays, entry.cause, now);
                }
            }

            // An operator sends a delivery again: a dead letter (`Replay`), a delivered or skipped
            // one (`Reopen`), or an unconfirmed one.
            Self::Replay(route, _) | Self::ReopenUnconfirmed(route) => row.reopen(route, now),
            Self::Reopen(route) => {
                row.note_first_success(route, now);
                row.reopen(route, now);
            }
            // Retry a failed delivery now. `min` keeps the time of one that is due already.
            Self::ClearBackoff(route) => {
                if let Some(entry) = row.delivery_mut(route) {
                    entry.next_attempt_at = entry.next_attempt_at.min(Some(now.0));
                }
            }

            // An operator gives up a dead letter.
            Self::Discard(route, _) => {
                row.skip_dead(|dead| dead.route == *route, SkipCause::Discarded, now);
            }
            // The row records no result for the route, and so no replay count either.
            Self::DiscardUnconfirmed(route) => {
                row.clear(route);
                row.skip(route.clone(), 0, SkipCause::Discarded, now);
            }
            // Replaces the skipped entry, so that health reports no longer count it as dropped.
            Self::DiscardDropped(route) => {
                let replays = row.dropped(route).map_or(0, |entry| entry.replays);
                row.note_skipped(route);
                row.skip(route.clone(), replays, SkipCause::Discarded, now);
            }
            // Finishes the whole row, whatever its state, and lists `routes` as discarded.
            Self::DiscardRow(routes) => row.discard_all(routes, now),
        }
    }

    fn registry(&self) -> Option<&RegisteredRoutes> {
        match *self {
            Self::Publish { registry }
            | Self::Complete { registry, .. }
            | Self::DeadLetterAbandoned { registry, .. }
            | Self::AddRoutes { registry, .. }
            | Self::SkipOutstanding { registry, .. } => Some(registry),
            _ => None,
        }
    }

    /// Returns `true` if the precondition of the transition holds for `row` at `now`. It keeps a
    /// delayed or repeated write from changing a row that has moved on.
    fn matches(&self, row: &RowState, now: Date) -> bool {
        // A transition that can route the row carries the registered routes. Refuse it if they
        // have expired, because it could miss a new sink.
        let is_fresh = |expires_at: i64| now.0 < expires_at;
        if let Some(registry) = self.registry()
            && !is_fresh(registry.expires_at)
        {
            return false;
        }

        // Before its time, a scheduled row can only be discarded.
        let is_early = !row.is_routed() && row.not_before.is_some_and(|due| due > now);
        if is_early && !matches!(self, Self::DiscardRow(_)) {
            return false;
        }

        let has_dead_or_skipped = !row.dead.is_empty() || !row.skipped.is_empty();
        match *self {
            // The relay's transitions. `Publish` marks a new row as delivered on every route. It
            // does not update dead letters or skipped entries, so the row must have none, nor a
            // malformed list of dead letters.
            Self::Publish { .. } => {
                !row.is_routed() && !has_dead_or_skipped && !row.has_malformed_dead
            }
            // These record results. On a published row, a late success can still clear a dead
            // letter or a skipped entry.
            Self::Complete { .. } | Self::DeadLetterAbandoned { .. } => {
                !row.is_published || has_dead_or_skipped
            }
            // Backfilling a sink also applies to published rows.
            Self::AddRoutes { .. } => true,
            // Moves an outstanding delivery from the event pattern `from` to other patterns.
            Self::Reassign { from, .. } => row.delivery(from).is_some(),
            // Skips the delivery of a removed route. Once that knowledge has expired, the route may
            // have been registered again.
            Self::Cancel { route, expires_at } => {
                is_fresh(expires_at) && row.delivery(route).is_some()
            }
            // A row that is not routed yet is outstanding on every route.
            Self::SkipOutstanding { route, .. } => {
                !row.is_published && (!row.is_routed() || row.delivery(route).is_some())
            }
            // Gives up the sink's dead letters that are older than `before`.
            Self::PruneDead { sink, before, .. } => {
                row.is_routed() && row.dead.iter().any(|dead| dead.predates(sink, before))
            }
            // Restarts the retention period, which only a finished row has.
            Self::RenewTtl => row.is_finished(),
            // Makes a delivery due that was left to an ordered sink's cursor, and therefore has no
            // time for its next attempt.
            Self::Schedule(route) => {
                let is_unscheduled = |entry: &PendingDelivery| entry.next_attempt_at.is_none();
                !row.is_published && row.delivery(route).is_some_and(is_unscheduled)
            }
            Self::Resume(waiting) | Self::StopWaiting(waiting) => {
                row.is_routed() && row.skipped.iter().any(|entry| waiting.selects(entry))
            }

            // An operator's transitions. These two resend or give up one dead letter.
            Self::Replay(route, times) | Self::Discard(route, times) => {
                // The time tells the dead letter that the operator saw from a later one.
                let is_same =
                    |dead: &DeadDelivery| dead.route == *route && times.contains(&dead.at);
                row.is_routed() && row.dead.iter().any(is_same)
            }
            // Resends a delivered or skipped delivery, so it must be neither outstanding nor dead.
            Self::Reopen(route) => row.is_routed() && !row.is_unfinished(route),
            // The row may still list an unconfirmed delivery as outstanding, so allow that.
            Self::ReopenUnconfirmed(route) | Self::DiscardUnconfirmed(route) => {
                row.is_routed() && !row.is_dead(route)
            }
            // Retries at once a delivery that is waiting after a failure.
            Self::ClearBackoff(route) => {
                !row.is_published
                    && row
                        .delivery(route)
                        .is_some_and(PendingDelivery::is_backing_off)
            }
            Self::DiscardDropped(route) => row.is_routed() && row.dropped(route).is_some(),
            // A published row lacks `published_at` if it has dead or waiting deliveries.
            Self::DiscardRow(_) => !row.is_published || row.published_at.is_none(),
        }
    }
}

impl Attempt {
    /// Returns the attempt that follows a failure of this one.
    fn next(self) -> Self {
        Self {
            attempts: self.attempts + 1,
            ..self
        }
    }
}

impl DeliveryUpdate {
    /// Returns the attempt that has failed at `now`, and its entry for the history.
    pub fn failure(&self, now: Date) -> Option<(Attempt, HistoryEntry)> {
        let (kind, attempt, error, attempted) = match self {
            Self::FailedEarlier { attempt, entry } => return Some((*attempt, entry.clone())),
            Self::Failed { attempt, error, .. } => {
                (TimelineKind::Failed, attempt, error, Attempted::Yes)
            }
            Self::FailedInOrder { error } => (
                TimelineKind::Failed,
                &Attempt::default(),
                error,
                Attempted::Yes,
            ),
            Self::Dead { attempt, error } => {
                (TimelineKind::DeadLettered, attempt, error, Attempted::Yes)
            }
            // Handing a delivery over to the pump is no failure.
            Self::Postponed {
                attempt,
                error,
                is_sent,
                ..
            } if error.fault != Some(Fault::PassedOver) => (
                TimelineKind::Failed,
                attempt,
                error,
                Attempted::from(*is_sent),
            ),
            _ => return None,
        };
        Some((
            *attempt,
            HistoryEntry::new(kind, Some(error), Some(now), attempted),
        ))
    }

    /// Returns `true` if it advances the delivery's [`Attempt`], and so cannot apply twice.
    pub fn uses_attempt(&self) -> bool {
        matches!(self, Self::Failed { .. } | Self::Dead { .. })
    }
}

impl PendingDelivery {
    fn is_backing_off(&self) -> bool {
        self.error.is_some() && self.next_attempt_at.is_some()
    }

    /// Returns `true` until the backoff ends. A failure in that time was reported twice.
    fn is_waiting(&self, now: Date) -> bool {
        self.error.is_some() && self.next_attempt_at > Some(now.0)
    }
}

impl DeadDelivery {
    /// Returns `true` for a dead letter of `sink` that is older than `time`.
    fn predates(&self, sink: &str, time: Date) -> bool {
        *self.route.sink == *sink && self.at < time
    }
}

impl RowState {
    fn is_routed(&self) -> bool {
        self.is_published || self.deliveries.is_some()
    }

    fn is_finished(&self) -> bool {
        self.is_published
            && self.deliveries.is_none()
            && self.dead.is_empty()
            && self.published_at.is_some()
    }

    /// Returns `true` if the delivery on `route` is outstanding or dead.
    pub fn is_unfinished(&self, route: &RouteId) -> bool {
        self.delivery(route).is_some() || self.is_dead(route)
    }

    /// Returns `true` if any delivery is outstanding, dead or waiting.
    fn has_work(&self) -> bool {
        self.deliveries.iter().flatten().next().is_some()
            || !self.dead.is_empty()
            || self.skipped.iter().any(|entry| entry.waits_in().is_some())
    }

    fn was_reopened(&self, route: &RouteId) -> bool {
        self.reopened.iter().any(|(other, _)| other == route)
    }

    fn is_dead(&self, route: &RouteId) -> bool {
        self.dead.iter().any(|dead| dead.route == *route)
    }

    fn dropped(&self, route: &RouteId) -> Option<&SkippedDelivery> {
        self.skipped
            .iter()
            .find(|entry| entry.route == *route && SkipCause::DROPPED.contains(&entry.cause))
    }

    fn waiting(&self, waiting: Waiting<'_>) -> Vec<SkippedDelivery> {
        let entries = self.skipped.iter().filter(|entry| waiting.selects(entry));
        entries.cloned().collect()
    }

    fn delivery(&self, route: &RouteId) -> Option<&PendingDelivery> {
        self.deliveries
            .iter()
            .flatten()
            .find(|entry| entry.route == *route)
    }

    fn delivery_mut(&mut self, route: &RouteId) -> Option<&mut PendingDelivery> {
        self.deliveries
            .iter_mut()
            .flatten()
            .find(|entry| entry.route == *route)
    }

    /// Returns the delivery on `route`, unless it has moved on since `attempt` was made.
    fn delivery_at(&mut self, route: &RouteId, attempt: Attempt) -> Option<&mut PendingDelivery> {
        // The stored count may be lower, because an ordered sink counts attempts in its cursor.
        self.delivery_mut(route).filter(|entry| {
            entry.attempt.replays == attempt.replays && entry.attempt.attempts <= attempt.attempts
        })
    }

    fn take_delivery(&mut self, route: &RouteId) -> Option<PendingDelivery> {
        let deliveries = self.deliveries.as_mut()?;
        let index = deliveries.iter().position(|entry| entry.route == *route)?;
        Some(deliveries.remove(index))
    }

    fn push_delivery(&mut self, route: &RouteId, next_attempt_at: Option<i64>, replays: u32) {
        self.deliveries
            .get_or_insert_default()
            .push(PendingDelivery {
                route: route.clone(),
                next_attempt_at,
                attempt: Attempt {
                    replays,
                    attempts: 0,
                },
                error: None,
            });
    }

    /// Removes the route's outstanding, dead and skipped entries.
    fn clear(&mut self, route: &RouteId) {
        self.take_delivery(route);
        self.dead.retain(|dead| dead.route != *route);
        self.skipped.retain(|skipped| skipped.route != *route);
    }

    /// Makes a new row outstanding on the registered routes for its kind of event.
    fn route(&mut self, registry: &RegisteredRoutes, now: Date) {
        self.routed = Some(registry.fingerprints());

        let pending = self.pending.unwrap_or(now.0);
        for entry in &registry.routes {
            if self.kind.is_none_or(|kind| kind == entry.route.kind()) {
                let due = if entry.is_remote {
                    pending.min(now.0)
                } else {
                    pending
                };
                // A cursor skips scheduled rows, so the pump must find those.
                let is_polled = !entry.has_cursor || self.not_before.is_some();
                self.push_delivery(&entry.route, is_polled.then_some(due), 0);
            }
        }
    }

    /// Records `updates`. A success gets its own time in the history, unless the time at which the
    /// row first finishes tells it.
    fn complete(&mut self, updates: &[(RouteId, DeliveryUpdate)], now: Date) {
        let mut succeeded = Vec::new();
        for (route, update) in updates {
            if *update == DeliveryUpdate::Delivered && self.is_unfinished(route) {
                succeeded.push(route);
            }
            self.record(route, update, now);
        }

        let finishes = !self.has_work();
        for route in succeeded {
            let is_told = finishes && !self.was_reopened(route);
            if !is_told && !self.history.contains_key(route) {
                let entry =
                    HistoryEntry::new(TimelineKind::Delivered, None, Some(now), Attempted::Yes);
                self.note(route, entry);
            }
        }
    }

    /// Records the result of a delivery on `route`. A result that names an attempt is ignored if
    /// the delivery has ended or moved on to a later attempt. A success always applies.
    fn record(&mut self, route: &RouteId, update: &DeliveryUpdate, now: Date) {
        self.note_result(route, update, now);
        match update {
            DeliveryUpdate::Delivered | DeliveryUpdate::Unselected => self.clear(route),
            DeliveryUpdate::FailedEarlier { .. } => {}
            // The delivery waits for an earlier row of its key. `park` moves its next attempt far
            // into the future, so that polls do not read it.
            DeliveryUpdate::Parked => self.park(route),

            // The delivery stays outstanding. `Failed` uses up an attempt, and `Postponed` does
            // not.
            DeliveryUpdate::Failed {
                attempt,
                delay,
                error,
            }
            | DeliveryUpdate::Postponed {
                attempt,
                delay,
                error,
                ..
            } => {
                if let Some(entry) = self.delivery_at(route, *attempt) {
                    entry.next_attempt_at = Some(now.0 + millis(*delay));
                    entry.error = Some(error.clone());
                    if update.uses_attempt() {
                        entry.attempt = attempt.next();
                    }
                }
            }

            // Next to an error, a time would mean a backoff, so the delivery must have none.
            DeliveryUpdate::FailedInOrder { error } => {
                if let Some(entry) = self.delivery_at(route, Attempt::default())
                    && entry.next_attempt_at.is_none()
                {
                    entry.error = Some(error.clone());
                }
            }

            // The delivery has failed for good, and becomes a dead letter.
            DeliveryUpdate::Dead { attempt, error } => {
                if self.delivery_at(route, *attempt).is_some() {
                    self.take_delivery(route);
                    self.dead_letter(route, attempt.next(), error.clone(), now);
                }
            }
            DeliveryUpdate::Unroutable { attempt, waits_in } => {
                if self.delivery_at(route, *attempt).is_some() {
                    self.skip_unroutable(route, waits_in.as_deref(), now);
                }
            }
            // The sink's filter rejected the event, so nothing was sent.
            DeliveryUpdate::Filtered { attempt } => {
                if self.delivery_at(route, *attempt).is_some() {
                    self.skip_delivery(route, SkipCause::Filtered, now);
                }
            }
        }
    }

    fn note(&mut self, route: &RouteId, entry: HistoryEntry) {
        entry.append_to(self.history.entry(route.clone()).or_default());
    }

    /// Adds a result to the history, before it changes the state.
    fn note_result(&mut self, route: &RouteId, update: &DeliveryUpdate, now: Date) {
        if *update == DeliveryUpdate::Delivered {
            self.note_skipped(route);
            if self.history.contains_key(route) {
                let entry =
                    HistoryEntry::new(TimelineKind::Delivered, None, Some(now), Attempted::Yes);
                self.note(route, entry);
            }
        } else if let Some((attempt, entry)) = update.failure(now)
            && let Some(delivery) = self.delivery_at(route, attempt)
            && (update.uses_attempt() || !delivery.is_waiting(now))
        {
            self.note(route, entry);
        }
    }

    /// Adds the route's skipped entry to the history, before it is replaced.
    fn note_skipped(&mut self, route: &RouteId) {
        if let Some(skipped) = self.skipped.iter().find(|entry| entry.route == *route) {
            self.note(route, HistoryEntry::skipped(skipped));
        }
    }

    /// Adds a delivery that succeeded at once to the history, with the latest time it can have.
    fn note_first_success(&mut self, route: &RouteId, now: Date) {
        let is_skipped = self.skipped.iter().any(|entry| entry.route == *route);
        if is_skipped || self.history.contains_key(route) {
            return;
        }

        let routed = self.routed.as_deref().unwrap_or_default();
        let at = if self.was_reopened(route) {
            // It was backfilled, perhaps after the row first finished.
            self.published_at
        } else if routed.contains(&route.fingerprint()) {
            self.first_published_at
        } else {
            return;
        };
        let entry = HistoryEntry::new(
            TimelineKind::Delivered,
            None,
            at.or(Some(now)),
            Attempted::Yes,
        );
        self.note(route, entry);
    }

    fn abandon(&mut self, route: &RouteId, now: Date) {
        if let Some(entry) = self.take_delivery(route) {
            let error = entry.error.unwrap_or_else(Reason::abandoned);
            let kind = TimelineKind::DeadLettered;
            self.note(
                route,
                HistoryEntry::new(kind, Some(&error), Some(now), Attempted::No),
            );
            self.dead_letter(route, entry.attempt, error, now);
        }
    }

    fn park(&mut self, route: &RouteId) {
        if let Some(entry) = self.delivery_mut(route)
            && entry.error.is_none()
            && entry.attempt.replays == 0
        {
            entry.next_attempt_at = Some(PARKED);
        }
    }

    fn dead_letter(&mut self, route: &RouteId, attempt: Attempt, error: Reason, at: Date) {
        self.dead.retain(|dead| dead.route != *route);
        self.dead.push(DeadDelivery {
            route: route.clone(),
            attempt,
            error,
            at,
        });
    }

    fn skip(&mut self, route: RouteId, replays: u32, cause: SkipCause, at: Date) {
        self.skipped.retain(|skipped| skipped.route != route);
        self.skipped.push(SkippedDelivery {
            route,
            replays,
            cause,
            partition: (cause == SkipCause::Abandoned).then(String::new),
            at,
        });
    }

    fn skip_delivery(&mut self, route: &RouteId, cause: SkipCause, now: Date) {
        if let Some(entry) = self.take_delivery(route) {
            self.skip(entry.route, entry.attempt.replays, cause, now);
        }
    }

    fn skip_unroutable(&mut self, route: &RouteId, waits_in: Option<&str>, now: Date) {
        self.skip_delivery(route, SkipCause::Unroutable, now);
        if let Some(entry) = self.skipped.last_mut() {
            entry.partition = waits_in.map(str::to_owned);
        }
    }

    fn skip_dead(&mut self, selects: impl Fn(&DeadDelivery) -> bool, cause: SkipCause, now: Date) {
        let selected: Vec<_> = self.dead.extract_if(.., |dead| selects(dead)).collect();
        for dead in selected {
            self.skip(dead.route, dead.attempt.replays, cause, now);
        }
    }

    fn discard_all(&mut self, routes: &[RouteId], now: Date) {
        self.deliveries = None;
        self.dead.clear();
        for route in routes {
            self.skip(route.clone(), 0, SkipCause::Discarded, now);
        }
    }

    fn add_route(&mut self, route: &RouteId) {
        if self.kind.unwrap_or(EventKind::Change) != route.kind() || self.is_unfinished(route) {
            return;
        }

        self.clear(route);
        self.push_delivery(route, None, 0);
        if !self.was_reopened(route) {
            self.reopened.push((route.clone(), 0));
        }
    }

    /// See [`Transition::Reassign`].
    fn reassign(&mut self, from: &RouteId, to: &[RouteId]) {
        let Some(entry) = self.delivery(from).cloned() else {
            return;
        };

        for route in to {
            if self.delivery(route).is_some() {
                continue;
            }
            let copy = PendingDelivery {
                route: route.clone(),
                ..entry.clone()
            };
            self.deliveries.get_or_insert_default().push(copy);
            if !self.was_reopened(route) {
                self.reopened.push((route.clone(), entry.attempt.replays));
            }
            if let Some(entries) = self.history.get(from).cloned() {
                self.history.entry(route.clone()).or_insert(entries);
            }
        }
        if !to.contains(from) {
            self.take_delivery(from);
        }

        let is_same = |route: &RouteId| route.sink == from.sink && route.kind() == EventKind::Named;
        self.dead.retain(|dead| !is_same(&dead.route));
        self.skipped.retain(|skipped| !is_same(&skipped.route));
    }

    /// Makes the route due now, with one replay more than any of its entries has.
    fn reopen(&mut self, route: &RouteId, now: Date) {
        let replays = self.replays(route) + 1;
        self.note_skipped(route);
        self.note(
            route,
            HistoryEntry::new(TimelineKind::Replayed, None, Some(now), Attempted::No),
        );

        self.clear(route);
        self.push_delivery(route, Some(now.0), replays);
        self.reopened.retain(|(other, _)| other != route);
        self.reopened.push((route.clone(), replays));
    }

    /// Returns the highest replay count among the route's entries in all lists.
    fn replays(&self, route: &RouteId) -> u32 {
        let outstanding = self
            .deliveries
            .iter()
            .flatten()
            .map(|entry| (&entry.route, entry.attempt.replays));
        let dead = self
            .dead
            .iter()
            .map(|entry| (&entry.route, entry.attempt.replays));
        let skipped = self
            .skipped
            .iter()
            .map(|entry| (&entry.route, entry.replays));
        let reopened = self.reopened.iter().map(|(route, count)| (route, *count));

        outstanding
            .chain(dead)
            .chain(skipped)
            .chain(reopened)
            .filter(|(other, _)| *other == route)
            .map(|(_, count)| count)
            .max()
            .unwrap_or(0)
    }

    /// Derives `is_published` and `published_at` from the lists.
    fn finalize(&mut self, now: Date) {
        self.deliveries.take_if(|deliveries| deliveries.is_empty());
        self.has_malformed_dead = false;
        self.is_published = self.deliveries.is_none();
        self.published_at = (!self.has_work()).then_some(now);
    }
}
