//! Reads the rows of a query in the order of their [places](Place), on every store.
//!
//! A walk proceeds in *rounds*. A round lists the places that follow the previous one, from each
//! index in turn, and the rows are then read by primary key. Nothing stays open between requests,
//! so the consumer may take any time, and may change the rows that it has received.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    mem,
    sync::Arc,
};

use async_trait::async_trait;
use futures::{
    StreamExt,
    stream::{BoxStream, try_unfold},
};

use super::{ListOrder, Mark, Place, PrimaryKey, RowMatch, RowQuery, SCAN_WINDOW, StateFilter};
use crate::{error::Result, model::row::Date};

/// The most places that a walk holds. An index in another order than the list is read once for
/// this many rows.
pub const MAX_ROUND: usize = 100_000;

/// The most rows that a walk reads ahead of its consumer.
pub(super) const READ_AHEAD: usize = 1000;

/// One query on one outbox, as a store executes it.
#[async_trait]
pub trait Search: Send + Sync {
    /// Returns the number of index ranges that together have all matching rows.
    ///
    /// They are listed in this order. If a row can move from one to another while it matches, the
    /// other must come later, so that the row is found in at least one.
    fn ranges(&self) -> usize;

    /// Lists the places of the rows that may match, in one slice of a range.
    async fn list(&self, range: usize, request: SliceRequest<'_>) -> Result<Slice>;

    /// Returns `true` if a range has more than `entries` entries.
    async fn exceeds(&self, entries: usize) -> Result<bool>;

    /// Returns those of the rows that the query [selects](RowQuery::select), in any order.
    async fn read(&self, keys: &[&PrimaryKey]) -> Result<Vec<(PrimaryKey, RowMatch)>>;
}

#[derive(Clone, Copy)]
pub struct SliceRequest<'a> {
    pub after: Option<&'a Place>,
    /// About how many index entries to examine, if the range is in the order of the list.
    pub entries: usize,
    /// The number of places after which the slice may end.
    pub places: usize,
}

pub struct Slice {
    /// All places up to `end`. They may include earlier ones than were asked for.
    pub places: Vec<Place>,
    /// The last place that the slice covers, or `None` at the end of the range.
    pub end: Option<Place>,
}

/// Where a walk starts, and how far it may go.
#[derive(Clone, Debug, Default)]
pub struct Start {
    pub mark: Mark,
    /// When the list was first read, by the server's clock.
    pub started: Option<Date>,
    /// Stops the walk once it has examined this many entries of a range.
    pub window: Option<usize>,
}

/// A step of a walk.
pub struct Visit {
    /// `None` if the walk stops here because of its [window](Start::window).
    pub row: Option<RowMatch>,
    /// Where another walk continues after this step.
    pub mark: Mark,
}

/// Whether a walk has more places to list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Listing,
    Complete,
    Stopped,
}

pub(super) struct Walk<'a> {
    search: Arc<dyn Search + 'a>,
    filter: RowQuery,
    started: Option<Date>,
    window: Option<usize>,
    /// The last place to visit.
    end: Option<Place>,
    phase: Phase,
    /// The number of places that the next round asks each range for.
    round: usize,
    /// The last place that the rounds have covered.
    covered: Option<Place>,
    /// The number of examined entries of each range.
    examined: Vec<usize>,
    listed: VecDeque<Place>,
    read: VecDeque<(Place, RowMatch)>,
    /// The places of the further dead letters of visited rows. One of those becomes the row's place
    /// if the consumer replays or discards only the first.
    visited: BTreeSet<Place>,
}

impl<'a> Walk<'a> {
    pub(super) fn new(search: Arc<dyn Search + 'a>, filter: RowQuery, start: Start) -> Self {
        let round = match filter.max_rows() {
            // Only the client can tell which rows are unreadable, and few are.
            _ if filter.state() == StateFilter::Unreadable => SCAN_WINDOW,
            Some(rows) => MAX_ROUND.min(rows as usize),
            None => READ_AHEAD,
        };

        Self {
            examined: vec![0; search.ranges()],
            search,
            filter,
            started: start.started,
            window: start.window,
            end: None,
            phase: Phase::Listing,
            round,
            covered: start.mark.after,
            listed: VecDeque::new(),
            read: VecDeque::new(),
            visited: BTreeSet::new(),
        }
    }

    /// Makes the walk end with the place `end`, if there is one.
    pub(super) fn ending_at(self, end: Option<Place>) -> Self {
        Self { end, ..self }
    }

    /// Returns the next row. Not cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<(Place, RowMatch)>> {
        loop {
            if let Some(row) = self.read.pop_front() {
                return Ok(Some(row));
            } else if !self.listed.is_empty() {
                self.read_batch().await?;
            } else if self.phase == Phase::Listing {
                self.list_round().await?;
            } else {
                return Ok(None);
            }
        }
    }

    /// Returns the last place that was covered, if the window has ended the walk there.
    pub(super) fn stop(self) -> Option<Place> {
        self.covered.filter(|_| self.phase == Phase::Stopped)
    }

    pub(super) fn into_stream(self) -> BoxStream<'a, Result<Visit>> {
        let visit = |row, place| {
            let mark = Mark {
                after: Some(place),
                in_key: None,
            };
            Visit { row, mark }
        };

        let visits = try_unfold(Some(self), move |walk| async move {
            let Some(mut walk) = walk else {
                return Ok(None);
            };
            Ok(match walk.next().await? {
                Some((place, row)) => Some((visit(Some(row), place), Some(walk))),
                None => walk.stop().map(|place| (visit(None, place), None)),
            })
        });
        visits.boxed()
    }

    /// Fills `listed` with the next places, up to the one that all ranges have reached.
    async fn list_round(&mut self) -> Result<()> {
        let visited = mem::take(&mut self.visited).into_iter();
        self.visited = visited.filter(|place| self.is_ahead(place)).collect();

        let mut places = Vec::new();
        let mut horizon = self.end.clone();
        let mut is_exhausted = false;

        for range in 0..self.examined.len() {
            let slice = self.list_range(range, horizon.as_ref()).await?;
            places.extend(slice.places);
            if let Some(end) = slice.end
                && self.precedes(&end, horizon.as_ref())
            {
                horizon = Some(end);
                is_exhausted |= self.is_exhausted(range);
            }
        }

        let filter = &self.filter;
        let is_within = |place: &Place| {
            let horizon = horizon.as_ref();
            horizon.is_none_or(|horizon| filter.compare(place, horizon).is_le())
        };
        places.retain(is_within);
        places.sort_by(|a, b| filter.compare(a, b));
        places.dedup();
        self.listed = places.into();

        if horizon == self.end {
            self.phase = Phase::Complete;
        } else if is_exhausted {
            self.phase = Phase::Stopped;
        }
        self.covered = horizon;
        self.round = MAX_ROUND.min(self.round * 4);
        Ok(())
    }

    /// Lists slices of a range until they fill the round, or reach the `horizon` or the window.
    async fn list_range(&mut self, range: usize, horizon: Option<&Place>) -> Result<Slice> {
        let window = self.window.unwrap_or(SCAN_WINDOW);
        let mut places = Vec::new();
        let mut after = self.covered.clone();
        let mut entries = self.round;

        loop {
            let request = SliceRequest {
                after: after.as_ref(),
                entries: entries.min(window - self.examined[range] % window),
                places: self.round - places.len(),
            };
            let slice = self.search.list(range, request).await?;
            places.extend(
                slice
                    .places
                    .into_iter()
                    .filter(|place| self.is_ahead(place)),
            );
            let Some(end) = slice.end else {
                return Ok(Slice { places, end: None });
            };

            self.examined[range] += request.entries;
            if self.examined[range].is_multiple_of(SCAN_WINDOW) {
                self.filter.progress.add_slice();
            }

            let is_done = places.len() >= self.round
                || !self.precedes(&end, horizon)
                || (self.is_exhausted(range) && self.is_ahead(&end));
            if is_done {
                let end = Some(end);
                return Ok(Slice { places, end });
            }
            after = Some(end);
            entries = window.min(entries * 10);
        }
    }

    /// Moves the first listed places to `read`, with their rows if these match.
    async fn read_batch(&mut self) -> Result<()> {
        let count = self.listed.len().min(READ_AHEAD);
        let places: Vec<_> = self.listed.drain(..count).collect();
        let keys: Vec<_> = places.iter().map(|place| &place.key).collect();
        let mut rows: BTreeMap<_, _> = self.search.read(&keys).await?.into_iter().collect();

        for place in places {
            let is_visited = rows.get(&place.key).is_some_and(|row| {
                self.filter.order() != ListOrder::DeadLetter || self.visit_dead(&place, row)
            });
            if is_visited && let Some(row) = rows.remove(&place.key) {
                self.read.push_back((place, row));
            }
        }
        Ok(())
    }

    /// Returns `true` if `place`, which is that of one of its dead letters, is the row's own.
    ///
    /// That is the first one in the direction of the list, among those that existed when the list
    /// was started. A later dead letter therefore does not move the row.
    fn visit_dead(&mut self, place: &Place, matched: &RowMatch) -> bool {
        let letters = self.filter.dead_deliveries(matched);
        let (mut times, later): (Vec<_>, Vec<_>) = letters
            .map(|dead| dead.at.0)
            .partition(|&time| self.started.is_none_or(|started| time <= started.0));
        times.sort_by(|a, b| self.filter.compare(a, b));

        let Some((&first, others)) = times.split_first() else {
            // Without any dead letter, the list of them is malformed. A row that has died since the
            // start may have been visited before, if it shows traces of an action.
            let row = &matched.row;
            let is_untouched = row.reopened.is_empty() && row.skipped.is_empty();
            let earliest = later.into_iter().min();
            return earliest.is_none_or(|time| time == place.time && is_untouched);
        };
        if self.visited.remove(place) || first != place.time {
            return false;
        }

        if self.visited.len() < MAX_ROUND {
            let others = others.iter().filter(|&&time| time != first);
            self.visited.extend(others.map(|&time| Place {
                time,
                key: place.key.clone(),
            }));
        }
        true
    }

    /// Returns `true` if no round has covered `place`.
    fn is_ahead(&self, place: &Place) -> bool {
        let covered = self.covered.as_ref();
        covered.is_none_or(|covered| self.filter.compare(covered, place).is_lt())
    }

    /// Returns `true` if `place` comes before `horizon`. `None` is the end of the list.
    fn precedes(&self, place: &Place, horizon: Option<&Place>) -> bool {
        horizon.is_none_or(|horizon| self.filter.compare(place, horizon).is_lt())
    }

    fn is_exhausted(&self, range: usize) -> bool {
        self.window.is_some_and(|max| self.examined[range] >= max)
    }
}
