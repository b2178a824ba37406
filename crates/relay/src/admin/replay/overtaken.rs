//! Finds out whether replayed events will arrive after later events of their keys.

use std::{
    collections::{HashMap, HashSet},
    slice,
    sync::Arc,
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::{retention::Retention, route::RouteId},
    store::inspect::{
        Coverage, RouteState, RowMatch, RowQuery, RowSummary, SCAN_WINDOW, StateFilter,
    },
};

use super::item::RouteStep;
use crate::{
    admin::{
        Date, OutboxHandle,
        rows::{coverage, scan},
    },
    registry::RegistrySnapshot,
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A later event can have an earlier time, if its writer's clock is behind.
const CLOCK_SKEW_MS: i64 = 60_000;

/// The place of an event among those of its key.
#[derive(Clone, Copy)]
struct Position {
    seq: Option<i64>,
    due: Option<Date>,
}

impl Position {
    fn of(row: &RowSummary) -> Self {
        Self {
            seq: row.seq,
            due: row.pending,
        }
    }
}

/// The latest of some events of one key. Two events compare by number if both have one, and
/// otherwise by time.
#[derive(Default)]
struct Latest {
    seq: Option<i64>,
    due: Option<Date>,
    unnumbered_due: Option<Date>,
}

impl Latest {
    fn add(&mut self, event: Position) {
        self.seq = self.seq.max(event.seq);
        self.due = self.due.max(event.due);
        if event.seq.is_none() {
            self.unnumbered_due = self.unnumbered_due.max(event.due);
        }
    }

    fn is_after(&self, event: Position) -> bool {
        if event.seq.is_some() {
            self.seq > event.seq || self.unnumbered_due > event.due
        } else {
            self.due > event.due
        }
    }
}

/// How far one sink has come with one key.
#[derive(Default)]
struct KeyProgress {
    received: Latest,
    under_way: Latest,
}

/// A keyed event that is about to be sent again.
struct Replayed {
    id: String,
    key: String,
    position: Position,
    sinks: Vec<Arc<str>>,
}

/// The keyed events that a replay sends again from one outbox.
#[derive(Default)]
pub(super) struct ReplayedEvents {
    /// The first [`SCAN_WINDOW`] events. The history that is read could not include more.
    examined: Vec<Replayed>,
    others: u64,
}

impl ReplayedEvents {
    /// Adds `row` if it has a key. At least one of its `steps` must send it again.
    pub(super) fn add(&mut self, row: &RowSummary, steps: &[RouteStep]) {
        let Some(key) = &row.key else { return };
        if self.examined.len() == SCAN_WINDOW {
            self.others += 1;
            return;
        }

        let sends = steps.iter().filter(|planned| planned.step.sends_again());
        self.examined.push(Replayed {
            id: row.id.clone(),
            key: key.clone(),
            position: Position::of(row),
            sinks: sends.map(|planned| planned.route.sink.clone()).collect(),
        });
    }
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
        events: &ReplayedEvents,
    ) {
        self.possible += events.others;
        let events = &events.examined;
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

        let progress = history.progress(registry.route_ids(outbox.name()).collect(), events);
        // Finished rows from before this time may have been deleted. `None` means that none are.
        let expired_before = registry
            .retention(outbox.name())
            .and_then(Retention::period)
            .map(|period| Date(registry.now() - period.as_millis() as i64));

        for event in events {
            let mut sinks = event
                .sinks
                .iter()
                .filter_map(|sink| progress.get(&(&*event.key, &**sink)));
            let position = event.position;

            // A later event may also be among the rows that were not read, or that have expired.
            if sinks.clone().any(|sink| sink.received.is_after(position)) {
                self.certain += 1;
            } else if sinks.any(|sink| sink.under_way.is_after(position))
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
    rows: Vec<RowMatch>,
    is_complete: bool,
}

impl History {
    /// Returns how far each sink of `routes` has come, by key and sink, once `events` are replayed.
    fn progress<'a>(
        &'a self,
        routes: Vec<&'a RouteId>,
        events: &[Replayed],
    ) -> HashMap<(&'a str, &'a str), KeyProgress> {
        let replayed: HashSet<_> = events
            .iter()
            .flat_map(|event| event.sinks.iter().map(|sink| (&*event.id, &**sink)))
            .collect();

        let mut progress = HashMap::<_, KeyProgress>::new();
        for matched in &self.rows {
            let row = &matched.row;
            let key = row.key.as_deref().unwrap_or_default();
            let carriers = routes
                .iter()
                .filter(|route| matched.is_carried_by(route))
                .filter(|route| !matched.later_routes.contains(route));

            for route in carriers {
                let sink = progress.entry((key, &*route.sink)).or_default();
                let latest = match row.state(route) {
                    RouteState::Delivered => &mut sink.received,
                    // A new row is about to be sent, unless it is scheduled for later.
                    RouteState::Unattempted if row.scheduled_for().is_some() => continue,
                    RouteState::Unattempted | RouteState::Outstanding(_) => &mut sink.under_way,
                    // An event that has ended is under way again if it is part of this replay,
                    // because replays are not ordered among themselves.
                    _ if replayed.contains(&(&*row.id, &*route.sink)) => &mut sink.under_way,
                    _ => continue,
                };
                latest.add(Position::of(row));
            }
        }
        progress
    }

    /// Reads the rows that share a key with one of `events`, from the time of the earliest event.
    /// The history is incomplete if the scan reaches its limit.
    async fn load(
        outbox: &OutboxHandle,
        registry: &RegistrySnapshot,
        events: &[Replayed],
    ) -> Result<Self> {
        let keys: HashSet<_> = events.iter().map(|event| &event.key).collect();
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
            key: (keys.len() == 1).then(|| events[0].key.clone()),
            limit: SCAN_WINDOW as u32,
            // Examine at most `SCAN_WINDOW` index entries, even if few of them match.
            is_bounded: true,
            timeout: Some(QUERY_TIMEOUT),
            ..RowQuery::default()
        };

        let outboxes = slice::from_ref(outbox);
        let mut examined = 0;
        let mut rows = Vec::new();
        let mut matches = scan(outboxes, registry, &filter).await?;
        while let Some((_, matched)) = matches.next().await? {
            examined += 1;
            if matched
                .row
                .key
                .as_ref()
                .is_some_and(|key| keys.contains(key))
            {
                rows.push(matched);
            }
        }

        // The scan can stop at either limit: that of matching rows, or that of index entries.
        let is_complete = examined < SCAN_WINDOW
            && coverage(outboxes, registry, &filter).await? == Coverage::Complete;
        Ok(Self { rows, is_complete })
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn latest_is_after_an_event_if_any_of_its_events_is() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut position = || Position {
            seq: rng.random_bool(0.7).then(|| rng.random_range(0..5)),
            due: rng.random_bool(0.9).then(|| Date(rng.random_range(0..5))),
        };

        for size in (0..4).cycle().take(2000) {
            let event = position();
            let others: Vec<_> = (0..size).map(|_| position()).collect();
            let mut latest = Latest::default();
            others.iter().for_each(|other| latest.add(*other));

            let is_later = |other: &Position| match (other.seq, event.seq) {
                (Some(theirs), Some(ours)) => theirs > ours,
                _ => other.due > event.due,
            };
            assert_eq!(latest.is_after(event), others.iter().any(is_later));
        }
    }
}
