//! Reads ahead what an ordered sink is given, and makes messages of it: what it is owed by id, or the change stream.
//!
//! **What the stream has passed.** Some rows owe something to the sink that the stream will not bring, or not again: one that could not be
//! read at first, one of a label that no replica knew then, one that somebody set back by hand, and where the sink begins now all that was
//! there before. To find them, it reads each interval which rows owe something to the sink, and asks the server for a point in the order
//! of all commits. Once the stream is past that point, it has brought those of them that it ever will; whoever delivers takes care of what is
//! still owed then.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bson::{Bson, RawDocument, Timestamp};
use tokio::{sync::mpsc, time::Instant};

use super::{Ended, Item, Stream};
use crate::{
    error::Error,
    model::{clock::Term, row::RowId},
    relay::{completer::Subject, source::is_past, worker::add_message},
    sink::Answer,
    store::{
        Attempt,
        change_stream::{self, Feed},
        cursors::{Cursor, Phase},
        row_id,
    },
    telemetry::metrics::Failure,
};

/// How long after its commit a row is new. As long as the window of what is not: who takes over from an owner that died gives what came
/// meanwhile without a limit, and it is no more than was written in a minute.
const NEW: Duration = Duration::from_secs(60);

/// The clocks of services and MongoDB may differ by so many milliseconds before a row is given to the sink twice.
const SKEW: i64 = 60_000;

/// The most rows that are remembered because the stream may bring them again.
const MOST_GIVEN: usize = 100_000;

impl Stream {
    /// Reads the backlog, if the cursor is there, and then the stream, until nobody wants more.
    pub(super) async fn read(
        self,
        mut cursor: Cursor,
        term: Term,
        items: mpsc::Sender<Item>,
    ) -> Result<(), Ended> {
        let (mut given, began) = (Given::default(), i64::from(cursor.start.time) * 1000);
        if cursor.phase == Phase::Backlog {
            let batch = u32::try_from(self.order.batch).unwrap_or(u32::MAX);
            let mut rows = self.cursors.backlog(&cursor, batch).await?;
            while self.cursors.advance(&mut rows).await? {
                let item = self.item(Phase::Backlog, rows.current(), None, &term);
                if let Some(row) = &item.row
                    && item.made.is_none_or(|made| made > began - SKEW)
                {
                    given.add(row);
                }
                if items.send(item).await.is_err() {
                    return Ok(());
                }
            }
            cursor.phase = Phase::Stream;
        }
        self.read_stream(cursor, given, &term, &items).await
    }

    /// Passes over what is `given` already.
    async fn read_stream(
        &self,
        mut cursor: Cursor,
        mut given: Given,
        term: &Term,
        items: &mpsc::Sender<Item>,
    ) -> Result<(), Ended> {
        let after = cursor.token.as_ref().map(change_stream::place).transpose();
        let after = after.map_err(Ended::Lost)?;
        let store = &self.dispatcher.store;
        let lost = |error: Error, is_over| match is_over || error.is_lost_history() {
            true => Ended::Lost(error.to_string()),
            false => Ended::Failed(error),
        };
        let mut feed = Feed::of_one_from(store, cursor.start, after)
            .await
            .map_err(|error| lost(error, false))?;
        let own = self.routes().ids(self.sink.routes);
        let (mut owing, mut look) = (self.cursors.owing(&own), Instant::now());
        // What owed something when the point was asked for that the stream is to pass.
        let mut owed: Option<(Vec<RowId>, Timestamp)> = None;
        loop {
            if owed.is_none() && look <= Instant::now() {
                match owing.next_rows().await {
                    Ok(Some(rows)) => owed = Some((rows, change_stream::fence_of(store).await?)),
                    ended => {
                        match ended {
                            // Rows that were there before owe nothing more to a sink that begins now.
                            Ok(_) => cursor.phase = Phase::Stream,
                            Err(error) => {
                                tracing::debug!(%error, "what an ordered sink is owed is looked for anew");
                            }
                        }
                        (owing, look) = (
                            self.cursors.owing(&own),
                            Instant::now() + self.dispatcher.interval,
                        );
                    }
                }
            }
            let inserted = match feed.next().await {
                Ok(inserted) => inserted,
                // The collection was dropped, or renamed.
                Err(error) => return Err(lost(error, feed.is_over)),
            };
            let read = feed.at();
            let reached = owed.take_if(|(_, point)| is_past(*point, inserted.as_ref(), read));
            if let Some((passed, _)) = reached {
                let item = Item {
                    passed,
                    ..Item::new(cursor.phase, None, None)
                };
                if items.send(item).await.is_err() {
                    return Ok(());
                }
            }
            let item = match &inserted {
                Some(inserted) => {
                    let Some(row) = inserted.row() else { continue };
                    let now = self.dispatcher.registry.now();
                    match row_id(row).is_some_and(|id| given.passes(&id)) {
                        true => Item::new(cursor.phase, None, inserted.token()),
                        false => Item {
                            new_until: inserted.at().and_then(|at| new_until(now, at)),
                            ..self.item(cursor.phase, row, inserted.token(), term)
                        },
                    }
                }
                None => Item::new(cursor.phase, None, feed.token()),
            };
            if items.send(item).await.is_err() {
                return Ok(());
            }
        }
    }

    /// What a row has for the sink.
    pub(super) fn item(
        &self,
        phase: Phase,
        raw: &RawDocument,
        token: Option<Bson>,
        term: &Term,
    ) -> Item {
        let mut item = Item::new(phase, row_id(raw), token);
        let (meters, gives_up) = (&self.sink.meters, self.policy().gives_up());
        let (row, owes) = match self.dispatcher.store.decode(raw) {
            Ok(read) => read,
            // It goes on without the row, which is found when it is mended; what has no id of ours never can be.
            Err(malformed) if gives_up || item.row.is_none() || malformed.is_toa_managed => {
                self.dispatcher.unreadable(&malformed);
                return item;
            }
            Err(malformed) => {
                meters.malformed.increment(1);
                item.blocked = Some(malformed.to_string());
                return item;
            }
        };
        let event = Subject::of(&row.event);
        (item.made, item.event) = (Some(row.made()), Some(event));
        let (row, is_whole) = (Arc::new(row), self.order.is_whole);
        let position: Option<Arc<str>> = item.token.as_ref().and_then(position).map(Arc::from);
        // What it owes at a time of its own a sweep delivers.
        let owed = self.dispatcher.owed(&row, &owes, |due| due.is_none());
        let concerned = self.routes().concerning(&row.event);
        let own = self.sink.routes.intersection(concerned);
        for index in owed.routes.intersection(own).iter() {
            let Some(route) = self.routes().all.get(index) else {
                continue;
            };
            let first = |answer: Answer| (index, Attempt::default(), answer);
            match route.render(&row, is_whole, term) {
                Ok(None) => item.answers.push(first(Answer::Accepted)),
                Ok(Some(mut message)) => {
                    message.position = position.clone();
                    add_message(&mut item.left, index, message);
                }
                Err(unrendered) => {
                    meters.failed(index, Failure::Unrendered);
                    let reason = format!("label {}: {unrendered}", route.id.label);
                    match gives_up {
                        true => item.answers.push(first(Answer::Rejected(reason))),
                        false => item.blocked = Some(reason),
                    }
                }
            }
        }
        item
    }
}

/// Rows that the sink was given from the backlog, each with its place there. The stream may bring them again, since they were written as the sink
/// began.
#[derive(Default)]
struct Given {
    places: HashMap<RowId, usize>,
    /// The place of the last row that the stream has brought.
    last: usize,
}

impl Given {
    fn add(&mut self, row: &RowId) {
        if self.places.len() < MOST_GIVEN {
            self.places.insert(row.clone(), self.places.len());
        }
    }

    /// Whether the sink need not have this row again, which the stream brings next. The backlog came in the order of the ids. From the first row on that
    /// was committed in another order, or is not among them, the sink is given everything as it was committed, so that the last state is right.
    fn passes(&mut self, row: &RowId) -> bool {
        match self.places.remove(row) {
            Some(place) if place >= self.last => {
                self.last = place;
                true
            }
            _ => {
                self.places.clear();
                false
            }
        }
    }
}

/// Where it is in the order of all commits, as text.
fn position(token: &Bson) -> Option<&str> {
    token.as_document()?.get_str("_data").ok()
}

/// Until when a row that was committed then is new, if it is; `now` is the time of the server, in milliseconds since the epoch.
fn new_until(now: i64, committed: Timestamp) -> Option<Instant> {
    let ago = u64::try_from(now - i64::from(committed.time) * 1000).unwrap_or(0);
    let left = NEW.checked_sub(Duration::from_millis(ago));
    let left = left.filter(|left| !left.is_zero());
    left.map(|left| Instant::now() + left)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_sink_has_is_passed_over_as_long_as_the_order_is_that_of_the_commits() {
        let [a, b, c, d] = [0; 4].map(|_| RowId::new());
        let given = || {
            let mut given = Given::default();
            [&a, &b, &c].into_iter().for_each(|row| given.add(row));
            given
        };
        let passes = |rows: [&RowId; 4]| {
            let mut given = given();
            rows.map(|row| given.passes(row))
        };
        assert_eq!(passes([&a, &b, &c, &d]), [true, true, true, false]);
        assert_eq!(passes([&b, &a, &c, &d]), [true, false, false, false]);
        assert_eq!(passes([&a, &d, &b, &c]), [true, false, false, false]);
    }

    #[test]
    fn a_row_is_new_for_a_minute_after_its_commit() {
        let at = |time| Timestamp { time, increment: 1 };
        assert!(new_until(1_000_000, at(990)).is_some());
        assert!(new_until(1_050_000, at(990)).is_none());
        assert!(new_until(1_000_000, at(1001)).is_some(), "clocks differ");
    }
}
