//! The row query behind `list`, `replay`, `discard` and the console.
//!
//! A row lists its outstanding, dead and skipped deliveries, but not those that succeeded, and none
//! until it is routed. See the [glossary](crate::glossary) for *route*, *delivery* and *routed*.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bson::Document;
use serde::Serialize;

use super::{DeliveryState, RouteState, RowSummary, StateFilter, cause};
use crate::{
    model::{
        event::EventKind,
        route::RouteId,
        row::{Date, RowRef},
        sink::endpoint::{delivery_ids, is_fanout},
        transition::{DeadDelivery, SkipCause, SkippedDelivery},
    },
    routing::routes::matches_name,
    store::StoredId,
};

/// The most entries in a slice of an index. A long search examines one slice per request, so that
/// none times out. A console page and a [bounded](RowQuery::is_bounded) query stop after this many.
pub const SCAN_WINDOW: usize = 10_000;

/// The rows that a query examines. The coverage of several outboxes is the maximum of theirs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    Complete,
    Partial,
}

/// Counts the slices that a query has examined. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<AtomicUsize>);

impl Progress {
    pub(crate) fn add_slice(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of examined rows, to within a slice per index.
    pub fn rows(&self) -> usize {
        self.0.load(Ordering::Relaxed) * SCAN_WINDOW
    }
}

/// Selects rows, and deliveries within them.
#[derive(Clone, Debug, Default)]
pub struct RowQuery {
    /// Row ids, as printed by `list`.
    pub ids: Vec<String>,
    /// Only rows in this state.
    pub state: Option<StateFilter>,
    /// Only deliveries to this sink.
    pub sink: Option<String>,
    /// Only deliveries of events with one of these event names.
    pub event_names: Vec<String>,
    /// Only deliveries with exactly this last error or skip reason, or with this cause from
    /// `status`.
    pub reason: Option<String>,
    /// Only rows with a message that waits for a consumer of this exchange.
    pub partition: Option<String>,
    /// Only rows that became due, dead or delivered at or after this time.
    pub since: Option<Date>,
    /// Only rows that became due, dead or delivered before this time.
    pub until: Option<Date>,
    /// Only rows in this lane.
    pub lane: Option<u8>,
    /// Only rows with this ordering key, event key or entity id, in sequence order.
    pub key: Option<String>,
    /// Only the deliveries to the endpoint with this id.
    pub endpoint: Option<String>,
    /// Only those that it got while it belonged to this tenant.
    pub endpoint_tenant: Option<String>,
    /// Only rows that match this MongoDB filter.
    pub condition: Option<Document>,
    /// Maximum number of rows, or 0 for no limit; ignored if ids are given.
    pub limit: u32,
    /// Start with the newest row.
    pub newest: bool,
    /// If not empty, only these dead letters, each as outbox, row id and displayed route.
    pub dead_letters: Vec<(String, String, RouteId)>,
    /// Makes the result a *sample* from only [`SCAN_WINDOW`] entries of each index.
    pub is_bounded: bool,
    /// The server-side time limit of each query.
    pub timeout: Option<Duration>,
    /// Makes [`StateFilter::Delivered`] keep rows on which some of the selected routes are skipped.
    pub allows_skipped: bool,
    pub progress: Progress,
}

#[derive(Serialize)]
pub struct RowMatch {
    pub component: String,
    pub outbox: String,
    #[serde(flatten, serialize_with = "RowSummary::serialize_with_name")]
    pub row: RowSummary,
    /// Set by [`with_routes`](Self::with_routes).
    pub state: DeliveryState,
    /// When the deliveries to the filter's sink and event names ended, if it names any and they
    /// have.
    #[serde(rename = "endedAt", skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Date>,
    /// Why the row is unreadable. Checked only if the filter
    /// [asks for it](RowQuery::needs_validation).
    pub problem: Option<String>,
    pub bytes: u64,
    #[serde(skip)]
    pub stored: RowRef<StoredId>,
    #[serde(skip)]
    pub is_toa_managed: bool,
    #[serde(skip)]
    pub kind: EventKind,
    /// Whether a registered route carries the event. Set by [`with_routes`](Self::with_routes).
    #[serde(skip)]
    pub has_sink: bool,
    /// The routes that were added after the row, and that the filter does not ask for.
    #[serde(skip)]
    pub later_routes: Vec<RouteId>,
}

/// A route by which a query interprets the rows, which do not list the routes that delivered them.
#[derive(Clone)]
pub struct KnownRoute {
    pub route: RouteId,
    /// When it was registered, or `None` for a pattern that its sink no longer has.
    pub since: Option<Date>,
}

impl RowMatch {
    /// Shows the row as skipped on those of `routes` that never had it, and sets its state. They
    /// are as for [`Inspector::query`](super::Inspector::query).
    pub fn with_routes(mut self, routes: &[KnownRoute], filter: &RowQuery) -> Self {
        let carriers: Vec<_> = routes
            .iter()
            .filter(|known| self.is_carried_by(&known.route))
            .collect();
        let shows_later = self.shows_later_routes(&carriers, filter);

        for &KnownRoute { route, since } in &carriers {
            let Some(since) = *since else { continue };

            // All patterns of a sink share one message, so an earlier one may have taken it on.
            let skip_cause = |route| self.row.evidence.skip_cause(route, since);
            let is_later = skip_cause(route) == Some(SkipCause::BeforeStart);
            let was_taken_on = self.kind == EventKind::Named
                && is_later
                && carriers.iter().any(|other| {
                    other.route.sink == route.sink && skip_cause(&other.route).is_none()
                });
            if was_taken_on {
                continue;
            }

            if !is_later || (shows_later && filter.matches_route(&self.row, route)) {
                self.row.skip_unless_sent(route, since);
            } else {
                self.later_routes.push(route.clone());
            }
        }

        // Without any route, the sinks that had the row were removed.
        self.has_sink = routes.is_empty() || routes.iter().any(|known| self.had_route(known));
        self.state = self.derive_state(routes, filter);
        if filter.sink.is_some() || !filter.event_names.is_empty() {
            self.ended_at = self.derive_end(routes, filter);
        }
        self
    }

    /// Returns `true` if `filter` asks for routes that were added after the row: it names a sink or
    /// reason, and selects either skipped deliveries or no earlier route.
    fn shows_later_routes(&self, carriers: &[&KnownRoute], filter: &RowQuery) -> bool {
        let is_earlier = |known: &&KnownRoute| {
            let skip_cause = |since| self.row.evidence.skip_cause(&known.route, since);
            known.since.and_then(skip_cause) != Some(SkipCause::BeforeStart)
                && self.had_route(known)
                && filter.matches(&self.row, &known.route, None)
        };
        (filter.sink.is_some() || filter.reason.is_some())
            && (filter.state() == StateFilter::Skipped || !carriers.iter().any(is_earlier))
    }

    /// Returns `true` if `known` carries the row's event or, if it was removed, has delivered it.
    fn had_route(&self, known: &KnownRoute) -> bool {
        self.is_carried_by(&known.route)
            && !self.later_routes.contains(&known.route)
            && (known.since.is_some() || self.row.is_delivered_on(&known.route))
    }

    /// Returns the state of the least advanced delivery to the sink and event names of `filter`.
    fn derive_state(&self, routes: &[KnownRoute], filter: &RowQuery) -> DeliveryState {
        let row = &self.row;
        let is_selected = |route| filter.matches_route(row, route);
        let mut backlog = row
            .outstanding
            .iter()
            .flatten()
            .filter(|entry| is_selected(&entry.route));
        let is_new = !row.is_published && row.outstanding.as_ref().is_none_or(Vec::is_empty);
        let is_skipped = row.skipped.iter().any(|entry| is_selected(&entry.route))
            && !self.is_only_filtered(routes, filter);

        if !row.is_published && self.problem.is_some() {
            DeliveryState::Unreadable
        } else if row.scheduled_for().is_some() {
            DeliveryState::Scheduled
        } else if backlog.clone().any(|entry| entry.error.is_some()) {
            DeliveryState::Retrying
        } else if is_new || backlog.next().is_some() {
            // Every valid row has a due time.
            row.pending
                .map_or(DeliveryState::Unreadable, |_| DeliveryState::Pending)
        } else if row.dead.iter().any(|dead| is_selected(&dead.route)) {
            DeliveryState::Dead
        } else if row.was_relayed() && !is_skipped && self.has_sink {
            DeliveryState::Delivered
        } else {
            DeliveryState::Skipped
        }
    }

    /// Returns `true` if a sink that `filter` selects has received the row, and the others skipped
    /// it only because their own filters exclude it. Such a row has reached all who want it.
    fn is_only_filtered(&self, routes: &[KnownRoute], filter: &RowQuery) -> bool {
        let row = &self.row;
        let mut skipped = row
            .skipped
            .iter()
            .filter(|entry| filter.matches_route(row, &entry.route));

        // The patterns of a sink share one message, which is listed under only some of them.
        let is_same_message =
            |a: &RouteId, b: &RouteId| row.display_route(a) == row.display_route(b);
        let was_received = |known: &KnownRoute| {
            let route = &known.route;
            self.had_route(known)
                && filter.matches_route(row, route)
                && matches!(row.state(route), RouteState::Delivered)
                && !skipped
                    .clone()
                    .any(|entry| is_same_message(&entry.route, route))
        };
        routes.iter().any(was_received) && skipped.all(|entry| entry.cause == SkipCause::Filtered)
    }

    /// Returns when the last delivery to the sink and event names of `filter` reached the row's
    /// state.
    fn derive_end(&self, routes: &[KnownRoute], filter: &RowQuery) -> Option<Date> {
        let row = &self.row;
        let is_selected = |route: &RouteId| filter.matches_route(row, route);
        match self.state {
            DeliveryState::Delivered => routes
                .iter()
                .filter(|known| self.had_route(known) && is_selected(&known.route))
                .filter(|known| row.is_delivered_on(&known.route))
                .filter_map(|known| row.delivered_at(&known.route))
                .max(),
            DeliveryState::Dead => {
                let dead = row.dead.iter().filter(|dead| is_selected(&dead.route));
                dead.map(|dead| dead.at).max()
            }
            DeliveryState::Skipped => {
                let skipped = row.skipped.iter().filter(|skip| is_selected(&skip.route));
                skipped.map(|skip| skip.at).max()
            }
            _ => None,
        }
    }

    /// Returns when the row reached its final state or, until then, when it is due.
    pub fn state_time(&self) -> Option<Date> {
        let row = &self.row;
        let finished_at = self
            .ended_at
            .or(row.published_at.filter(|_| row.is_published));
        match self.state {
            DeliveryState::Delivered | DeliveryState::Skipped => finished_at.or(row.waits_since()),
            DeliveryState::Dead => finished_at.or(row.dead.last().map(|dead| dead.at)),
            _ => row.scheduled_for().or(row.due()),
        }
    }

    /// Returns `true` if `route` matches the row's event. Does not evaluate label conditions.
    pub fn is_carried_by(&self, route: &RouteId) -> bool {
        match (self.kind, &self.row.name) {
            (EventKind::Named, Some(name)) => matches_name(route, name),
            _ => route.kind() == self.kind,
        }
    }
}

impl RowQuery {
    /// Without ids or a state, an action selects dead letters.
    pub fn with_action_state(mut self) -> Self {
        if self.state.is_none() && self.ids.is_empty() {
            self.state = Some(StateFilter::Dead);
        }
        self
    }

    /// Without a state, a lookup by id, key, endpoint or field covers all of them, since the user
    /// does not know what became of the event. `replay` and `discard` have their own default.
    pub fn state(&self) -> StateFilter {
        let is_lookup = !self.ids.is_empty()
            || self.key.is_some()
            || self.endpoint.is_some()
            || self.condition.is_some();
        self.state.unwrap_or(if self.partition.is_some() {
            StateFilter::Skipped
        } else if is_lookup {
            StateFilter::All
        } else {
            StateFilter::Backlog
        })
    }

    pub fn max_rows(&self) -> Option<u32> {
        (self.limit > 0 && self.ids.is_empty()).then_some(self.limit)
    }

    /// Returns how many entries of each index a sample examines, or `None` if this is not one.
    pub fn window(&self) -> Option<usize> {
        (self.is_bounded && self.may_stop_early()).then_some(SCAN_WINDOW)
    }

    /// Returns `false` for ids and for dead letters, whose lists are always complete because
    /// operators act on them, and for an endpoint, whose rows are few enough to examine.
    pub fn may_stop_early(&self) -> bool {
        self.ids.is_empty() && self.endpoint.is_none() && self.state() != StateFilter::Dead
    }

    /// Returns the range of ids that the filter's endpoint has in `outbox`. It is empty unless that
    /// is a fan-out outbox.
    pub fn endpoint_ids(&self, outbox: &str) -> Option<Range<String>> {
        let ids = delivery_ids(self.endpoint.as_deref()?, self.endpoint_tenant.as_deref());
        Some(if is_fanout(outbox) {
            ids
        } else {
            Range::default()
        })
    }

    /// Returns `true` if the filter selects by sink, event name or reason.
    pub fn restricts_routes(&self) -> bool {
        self.sink.is_some() || !self.event_names.is_empty() || self.reason.is_some()
    }

    /// Returns the row, [with its routes](RowMatch::with_routes), if the filter selects it.
    ///
    /// Every row of a query passes through here. The store has evaluated `ids`, `key` and
    /// `condition`, whose meaning depends on its value types.
    pub fn select(&self, matched: RowMatch, routes: &[KnownRoute]) -> Option<RowMatch> {
        let matched = matched.with_routes(routes, self);
        let row = &matched.row;

        // `publishedAt` may remain after an operator resets `published` by hand.
        let time = row
            .published_at
            .filter(|_| row.is_published)
            .or(row.pending);
        // A row without a time counts as older than any other.
        let is_too_old = self
            .since
            .is_some_and(|since| time.is_none_or(|time| time < since));
        let is_too_new = self
            .until
            .zip(time)
            .is_some_and(|(until, time)| time >= until);
        // The time range of dead letters applies to each entry instead.
        if (is_too_old || is_too_new) && self.state() != StateFilter::Dead {
            return None;
        }

        let has_partition = |skipped: &SkippedDelivery| skipped.partition == self.partition;
        let endpoint_ids = self.endpoint_ids(&matched.outbox);
        let is_selected = endpoint_ids
            .is_none_or(|ids| ids.contains(&matched.stored.id.to_string()))
            && self.lane.is_none_or(|lane| row.lane == Some(lane.into()))
            && (self.partition.is_none() || row.skipped.iter().any(has_partition))
            && self.has_state(&matched, routes);
        is_selected.then_some(matched)
    }

    /// Returns `true` if a delivery that the filter's sink, event names and reason select is in the
    /// filter's state. `routes` are those of the row's outbox.
    fn has_state(&self, matched: &RowMatch, routes: &[KnownRoute]) -> bool {
        let row = &matched.row;

        // New and delivered rows do not list their routes, so infer them: `implied` has the routes
        // that carry the row's event and that the filter selects. They have no error (`None`).
        // `is_implied` holds if there is one, or if the filter has no sink, event names or reason.
        let mut implied = routes
            .iter()
            .filter(|known| matched.had_route(known) && self.matches(row, &known.route, None))
            .map(|known| &known.route);
        let is_implied = !self.restricts_routes() || implied.clone().next().is_some();

        // The listed deliveries that the filter selects. An unfinished one is outstanding or
        // dead-lettered, and comes as `(is_dead, route, error)`.
        let mut unfinished = row
            .unfinished()
            .filter(|(_, route, error)| self.matches(row, route, *error));
        let mut skipped = row
            .skipped
            .iter()
            .filter(|skipped| self.matches_skipped(row, skipped));

        match self.state() {
            StateFilter::Pending if matched.problem.is_some() => false,
            // A new row, which has no list of outstanding deliveries.
            StateFilter::Backlog | StateFilter::Pending if row.outstanding.is_none() => {
                is_implied && row.scheduled_for().is_none()
            }
            StateFilter::Backlog => unfinished.any(|(is_dead, ..)| !is_dead),
            // A row is retrying once any of the selected deliveries has failed.
            StateFilter::Pending => {
                let mut backlog = unfinished.filter(|(is_dead, ..)| !is_dead).peekable();
                backlog.peek().is_some() && backlog.all(|(.., error)| error.is_none())
            }
            StateFilter::Scheduled => is_implied && row.scheduled_for().is_some(),
            StateFilter::Retrying => {
                unfinished.any(|(is_dead, _, error)| !is_dead && error.is_some())
            }
            StateFilter::Dead => self.dead_deliveries(matched).next().is_some(),

            // Delivered on a selected route, with none of them unfinished or, by default, skipped.
            StateFilter::Delivered if self.restricts_routes() => {
                implied.any(|route| matches!(row.state(route), RouteState::Delivered))
                    && unfinished.next().is_none()
                    && (self.allows_skipped || skipped.next().is_none())
            }
            // The whole row was finished by a relay, rather than by another program, and by default
            // it has reached a sink, and none of its deliveries was dropped or is unconfirmed.
            StateFilter::Delivered => {
                let is_skipped = |route: &RouteId| {
                    let mut entries = row.skipped.iter();
                    entries.any(|entry| entry.route.sink == route.sink)
                };
                let has_arrived = routes.is_empty() || !implied.all(is_skipped);
                row.is_settled()
                    && row.was_relayed()
                    && (self.allows_skipped || (has_arrived && !row.has_lost_delivery()))
            }

            StateFilter::Skipped => {
                let is_unwanted = row.published_at.is_some() && !matched.has_sink;
                // What one sink's filter kept from a delivered row is listed only on request.
                let is_requested = self.restricts_routes() || !self.ids.is_empty();
                let is_skipped = skipped.next().is_some()
                    && (is_requested || !matched.is_only_filtered(routes, self));
                is_skipped || (is_unwanted && !self.restricts_routes())
            }
            // `problem` says why the row is malformed, altered or too large. That matters only
            // while the row `is_stuck`: it is not finished, and has more left than dead letters.
            StateFilter::Unreadable => {
                // Its event may be what is malformed, so a row that lists no deliveries counts as
                // being for every route.
                let lists_none = row.outstanding.as_ref().is_none_or(Vec::is_empty);
                let selects = |known: &KnownRoute| self.matches(row, &known.route, None);
                let is_selected = !self.restricts_routes()
                    || unfinished.next().is_some()
                    || (lists_none && routes.iter().any(selects));
                row.is_stuck() && matched.problem.is_some() && is_selected
            }
            StateFilter::All => {
                is_implied || skipped.next().is_some() || unfinished.next().is_some()
            }
        }
    }

    /// Returns `true` if the sink and event names select the delivery on `route`.
    fn matches_route(&self, row: &RowSummary, route: &RouteId) -> bool {
        let name = row
            .name
            .as_ref()
            .filter(|_| route.kind() == EventKind::Named);
        let is_match = |wanted: &String| **wanted == *route.matcher || Some(wanted) == name;

        self.sink.as_ref().is_none_or(|sink| **sink == *route.sink)
            && (self.event_names.is_empty() || self.event_names.iter().any(is_match))
    }

    /// Returns `true` if the sink, event names and reason select a delivery on `route` with
    /// `error`.
    pub fn matches(&self, row: &RowSummary, route: &RouteId, error: Option<&str>) -> bool {
        self.matches_route(row, route)
            && self
                .reason
                .as_deref()
                .is_none_or(|reason| error.is_some_and(|error| cause::selects(reason, error)))
    }

    pub fn matches_skipped(&self, row: &RowSummary, skipped: &SkippedDelivery) -> bool {
        self.matches(row, &skipped.route, Some(skipped.cause.as_str()))
            && (self.partition.is_none() || self.partition == skipped.partition)
    }

    pub fn dead_deliveries<'a>(
        &'a self,
        matched: &'a RowMatch,
    ) -> impl Iterator<Item = &'a DeadDelivery> {
        matched.row.dead.iter().filter(move |dead| {
            let is_listed = |(outbox, id, route): &(String, String, RouteId)| {
                *outbox == matched.outbox
                    && *id == matched.row.id
                    && *route == matched.row.display_route(&dead.route)
            };
            self.selects_dead(&matched.row, dead)
                && (self.dead_letters.is_empty() || self.dead_letters.iter().any(is_listed))
        })
    }

    /// Returns `true` if the sink, event names, reason and time range select a dead letter.
    pub(super) fn selects_dead(&self, row: &RowSummary, dead: &DeadDelivery) -> bool {
        self.matches(row, &dead.route, Some(&dead.error))
            && self.since.is_none_or(|since| dead.at >= since)
            && self.until.is_none_or(|until| dead.at < until)
    }

    /// Returns `true` if rows are read with their events, so that they can be validated.
    pub fn needs_validation(&self) -> bool {
        matches!(
            self.state(),
            StateFilter::Backlog
                | StateFilter::Pending
                | StateFilter::Unreadable
                | StateFilter::All
        ) || !self.ids.is_empty()
            || self.state.is_none()
    }
}
