//! Finds out whether replayed events will arrive after later events of their keys.

use std::{
    collections::{HashMap, HashSet},
    slice,
    time::Duration,
};

use crate::{
    admin::{
        Date, OutboxHandle,
        rows::{coverage, scan},
    },
    error::Result,
    model::{retention::Retention, route::RouteId},
    registry::RegistrySnapshot,
    store::inspect::{
        Coverage, RouteState, RowMatch, RowQuery, RowSummary, SCAN_WINDOW, StateFilter,
    },
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A later event can have an earlier time, if its writer's clock is behind.
const CLOCK_SKEW_MS: i64 = 60_000;

/// The place of an event among those of its key.
#[derive(Clone, Copy)]
pub(super) struct Position {
    seq: Option<i64>,
    due: Option<Date>,
}

impl Position {
    pub(super) fn of(row: &RowSummary) -> Self {
        Self {
            seq: row.seq,
            due: row.pending,
        }
    }

    fn is_after(self, other: Self) -> bool {
        match (self.seq, other.seq) {
            (Some(ours), Some(theirs)) => ours > theirs,
            _ => self.due > other.due,
        }
    }
}

/// A keyed event that is about to be sent again.
pub(super) struct Replayed<'a> {
    pub(super) id: &'a str,
    pub(super) key: &'a str,
    pub(super) position: Position,
    pub(super) sinks: Vec<&'a str>,
}

/// The number of replayed events that arrive after later events of their keys.
#[derive(Default)]
pub(super) struct Overtaken {
    /// A sink has already received a later event.
    certain: u64,
    /// A later event is on its way too, or may be among the rows that could not be examined.
    possible: u64,
}

impl Overtaken {
    /// Counts the `events` of one outbox that a replay would deliver out of order, that is, after
    /// a later event with the same key.
    ///
    /// Finished rows may not be indexed by key, so only a bounded number of them is examined.
    ///
    /// Adds to `certain` if a sink has already received a later event, and to `possible` if one is
    /// under way or cannot be ruled out.
    pub(super) async fn add(
        &mut self,
        outbox: &OutboxHandle,
        registry: &RegistrySnapshot,
        events: &[Replayed<'_>],
    ) {
        if events.is_empty() {
            return;
        }

        // A warning must not prevent the replay. The default history is marked as incomplete, so
        // after an error every event counts as possibly out of order.
        let history = History::load(outbox, registry, events)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to read the later events of replayed keys");
                History::default()
            });

        let routes: Vec<_> = registry.route_ids(outbox.name()).collect();
        let replayed: HashSet<_> = events
            .iter()
            .flat_map(|event| event.sinks.iter().map(|sink| (event.id, *sink)))
            .collect();
        // Finished rows from before this time may have been deleted. `None` means that none are.
        let expired_before = match registry.retention(outbox.name()) {
            Some(Retention::For(period)) => Some(Date(registry.now() - period.as_millis() as i64)),
            Some(Retention::Forever) | None => None,
        };

        for event in events {
            // The deliveries of the key's later events to the sinks that get this one again.
            let mut deliveries = history.after(event).flat_map(|later| {
                routes
                    .iter()
                    .filter(move |route| {
                        event.sinks.contains(&&*route.sink)
                            && later.is_carried_by(route)
                            && !later.later_routes.contains(route)
                    })
                    .map(move |route| (&later.row, *route))
            });

            let is_received = |(row, route): (&RowSummary, &RouteId)| {
                matches!(row.state(route), RouteState::Delivered)
            };
            let is_under_way = |(row, route): (&RowSummary, &RouteId)| match row.state(route) {
                // A new row is about to be sent, unless it is scheduled for later.
                RouteState::Unattempted => row.scheduled_for().is_none(),
                RouteState::Outstanding(_) => true,
                // A later event that has ended is under way again if it is part of this replay,
                // because replays are not ordered among themselves.
                _ => replayed.contains(&(&*row.id, &*route.sink)),
            };

            // A later event may also be among the rows that were not read, or that have expired.
            if deliveries.clone().any(is_received) {
                self.certain += 1;
            } else if deliveries.any(is_under_way)
                || !history.is_complete
                || event.position.due < expired_before
            {
                self.possible += 1;
            }
        }
    }

    /// Returns a warning, unless all events keep their order. It names no key, which may be hidden.
    pub(super) fn warning(&self) -> Option<String> {
        let describe = |count, verb| match count {
            0 => None,
            1 => Some(format!(
                "1 event {verb} arrive after later events of its key"
            )),
            _ => Some(format!(
                "{count} events {verb} arrive after later events of their keys"
            )),
        };

        let parts = [
            describe(self.certain, "will"),
            describe(self.possible, "may"),
        ];
        parts
            .into_iter()
            .flatten()
            .reduce(|a, b| format!("{a}, and {b}"))
    }
}

/// The rows of some keys.
#[derive(Default)]
struct History {
    rows: HashMap<String, Vec<RowMatch>>,
    is_complete: bool,
}

impl History {
    /// Returns the rows that follow `event` in its key.
    fn after(&self, event: &Replayed<'_>) -> impl Iterator<Item = &RowMatch> + Clone {
        self.rows
            .get(event.key)
            .into_iter()
            .flatten()
            .filter(|other| Position::of(&other.row).is_after(event.position))
    }

    /// Reads the rows that share a key with one of `events`, from the time of the earliest event.
    /// The history is incomplete if the scan reaches its limit.
    async fn load(
        outbox: &OutboxHandle,
        registry: &RegistrySnapshot,
        events: &[Replayed<'_>],
    ) -> Result<Self> {
        let mut rows: HashMap<_, _> = events
            .iter()
            .map(|event| (event.key.to_owned(), Vec::new()))
            .collect();
        // `None` if an event has no due time, in which case the scan has no lower bound.
        let earliest = events
            .iter()
            .map(|event| event.position.due)
            .min()
            .flatten();
        let filter = RowQuery {
            state: Some(StateFilter::All),
            // Start earlier, because a later event's writer may have a clock that is behind.
            since: earliest.map(|due| Date(due.0.saturating_sub(CLOCK_SKEW_MS))),
            // A filter takes only one key. With several, read all rows and pick them out below.
            key: rows.keys().next().filter(|_| rows.len() == 1).cloned(),
            limit: SCAN_WINDOW as u32,
            // Examine at most `SCAN_WINDOW` index entries, even if few of them match.
            is_bounded: true,
            timeout: Some(QUERY_TIMEOUT),
            ..RowQuery::default()
        };

        let outboxes = slice::from_ref(outbox);
        let mut examined = 0;
        let mut matches = scan(outboxes, registry, &filter).await?;
        while let Some((_, matched)) = matches.next().await? {
            examined += 1;
            if let Some(rows) = matched.row.key.as_ref().and_then(|key| rows.get_mut(key)) {
                rows.push(matched);
            }
        }

        // The scan can stop at either limit: that of matching rows, or that of index entries.
        let is_complete = examined < SCAN_WINDOW
            && coverage(outboxes, registry, &filter).await? == Coverage::Complete;
        Ok(Self { rows, is_complete })
    }
}
