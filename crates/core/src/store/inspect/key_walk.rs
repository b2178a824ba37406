//! Reads the rows of one key in sequence order.
//!
//! No index has that order. A *pass* therefore [walks](Walk) over all rows of the key, and keeps
//! the places of the first ones that remain. If the walk stops at its window, the rows up to there
//! are sorted on their own, and those beyond follow.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use futures::{
    StreamExt,
    stream::{BoxStream, try_unfold},
};

use super::{
    Mark, Place, RowMatch, RowQuery, Search, Start, StateFilter, Visit,
    cursor::{KeyMark, KeyPlace},
    walk::{MAX_ROUND, READ_AHEAD, Walk},
};
use crate::error::Result;

impl RowQuery {
    /// Returns the query that finds the rows of the key. They are sorted afterwards, so its
    /// direction only decides which of them lie within a window.
    pub(super) fn to_key_scan(&self) -> Self {
        Self {
            limit: 0,
            newest: !self.state().is_backlog() && self.state() != StateFilter::Scheduled,
            ..self.clone()
        }
    }
}

pub(super) struct KeyWalk<'a> {
    /// Executes [`RowQuery::to_key_scan`].
    search: Arc<dyn Search + 'a>,
    filter: RowQuery,
    /// The start of each pass.
    start: Start,
    /// The end of each pass, once a window has stopped one.
    end: Option<Place>,
    /// The last place that a pass has kept.
    last: Option<KeyPlace>,
    needs_pass: bool,
    listed: VecDeque<KeyPlace>,
    read: VecDeque<(KeyPlace, RowMatch)>,
}

impl<'a> KeyWalk<'a> {
    pub(super) fn new(search: Arc<dyn Search + 'a>, filter: RowQuery, mut start: Start) -> Self {
        let mark = start.mark.in_key.take();
        let (end, last) = mark.map_or((None, None), |mark| (mark.end, Some(mark.last)));
        Self {
            search,
            filter,
            start,
            end,
            last,
            needs_pass: true,
            listed: VecDeque::new(),
            read: VecDeque::new(),
        }
    }

    pub(super) fn into_stream(self) -> BoxStream<'a, Result<Visit>> {
        let visits = try_unfold(self, |mut walk| async move {
            Ok(walk.next().await?.map(|visit| (visit, walk)))
        });
        visits.boxed()
    }

    async fn next(&mut self) -> Result<Option<Visit>> {
        loop {
            if let Some((last, row)) = self.read.pop_front() {
                let end = self.end.clone();
                let mark = Mark {
                    after: self.start.mark.after.clone(),
                    in_key: Some(KeyMark { end, last }),
                };
                let row = Some(row);
                return Ok(Some(Visit { row, mark }));
            } else if !self.listed.is_empty() {
                self.read_batch().await?;
            } else if self.needs_pass {
                self.pass().await?;
            } else {
                return Ok(self.end.take().map(|end| {
                    let mark = Mark {
                        after: Some(end),
                        in_key: None,
                    };
                    Visit { row: None, mark }
                }));
            }
        }
    }

    /// Fills `listed` with the places that follow `last`.
    async fn pass(&mut self) -> Result<()> {
        let filter = &self.filter;
        let size = filter.max_rows().map_or(MAX_ROUND, |rows| rows as usize);
        let size = size.min(MAX_ROUND);
        let keep_first = |places: &mut Vec<KeyPlace>| {
            places.sort_by(|a, b| filter.compare(a, b));
            places.truncate(size);
        };

        // Only the first pass decides how far the search goes. The others must cover the same rows.
        let start = Start {
            window: self.start.window.filter(|_| self.last.is_none()),
            ..self.start.clone()
        };
        let scan = filter.to_key_scan();
        let mut walk = Walk::new(self.search.clone(), scan, start).ending_at(self.end.clone());

        let mut places = Vec::new();
        while let Some((Place { key, .. }, matched)) = walk.next().await? {
            let time = matched.row.pending.map_or(Place::UNDATED, |due| due.0);
            let place = KeyPlace {
                seq: matched.row.seq.unwrap_or(i64::MAX),
                due: Place { time, key },
            };
            let last = self.last.as_ref();
            if last.is_none_or(|last| filter.compare(last, &place).is_lt()) {
                places.push(place);
            }
            if places.len() >= 2 * size {
                keep_first(&mut places);
            }
        }
        keep_first(&mut places);

        self.end = self.end.take().or(walk.stop());
        self.needs_pass = places.len() == size;
        self.last = places.last().cloned();
        self.listed = places.into();
        Ok(())
    }

    /// Moves the first listed places to `read`, with their rows if these still match.
    async fn read_batch(&mut self) -> Result<()> {
        let count = self.listed.len().min(READ_AHEAD);
        let places: Vec<_> = self.listed.drain(..count).collect();
        let keys: Vec<_> = places.iter().map(|place| &place.due.key).collect();
        let mut rows: BTreeMap<_, _> = self.search.read(&keys).await?.into_iter().collect();

        for place in places {
            if let Some(row) = rows.remove(&place.due.key) {
                self.read.push_back((place, row));
            }
        }
        Ok(())
    }
}
