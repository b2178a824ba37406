//! Splits a [`Scan`] into slices, so that each request examines a bounded number of rows.
//!
//! The indexes by time lack the `_id`, so rows with equal times share a slice. Where a slice ends
//! affects only the cost: without its index, a scan is one slice.

use std::ops::RangeInclusive;

use bson::{Bson, DateTime, Document, RawDocumentBuf, doc};
use mongodb::{action::Action, options::Hint};
use toa_outbox_core::{
    error::{
        Error, Result,
        mongo::codes::{BAD_HINT, INDEX_NOT_FOUND, NO_QUERY_EXECUTION_PLANS},
    },
    model::row::now_millis,
    store::{
        inspect::{Place, PrimaryKey, RowQuery, SliceRequest},
        state,
    },
};

use super::{
    scan::{Scan, SortField, has_dead_letter},
    summary::primary_key,
};
use crate::{codec, collection::MongoStore, connection::request::fetch_all, error::MongoErrorExt};

/// Returns `true` if a hint matches no index, several, or one that cannot answer the query.
pub(super) fn is_unusable_hint(error: &Error) -> bool {
    [BAD_HINT, INDEX_NOT_FOUND, NO_QUERY_EXECUTION_PLANS]
        .into_iter()
        .any(|code| error.has_code(code))
}

/// Returns the exclusive bound for the ids that follow `key`. No request can hold a key that is not
/// UTF-8, so the ids that precede such a key are within its bound too.
pub(super) fn bound_after(key: &PrimaryKey, is_descending: bool) -> Bson {
    match key.as_opaque() {
        Some(_) => last_key(!is_descending),
        None => key.to_bson(),
    }
}

/// Returns the key that follows all others in this direction.
fn last_key(is_descending: bool) -> Bson {
    if is_descending {
        Bson::MinKey
    } else {
        Bson::MaxKey
    }
}

pub(super) struct Slicer<'a> {
    pub(super) store: &'a MongoStore,
    pub(super) filter: &'a RowQuery,
    pub(super) scan: &'a Scan,
}

impl Slicer<'_> {
    /// Returns the condition for the index range of the requested slice, and its last place unless
    /// it is the rest of the scan.
    pub(super) async fn next(
        &self,
        request: SliceRequest<'_>,
    ) -> Result<(Document, Option<Place>)> {
        if !self.scan.is_sorted {
            return Ok((self.scan.base.clone(), None));
        }
        if self.scan.field == SortField::Id {
            return self.next_by_id(request).await;
        }

        // The slice starts within a time, unless the previous one has ended with that time.
        let last_key = PrimaryKey::from_bson(last_key(self.filter.newest));
        let next = request.after.map(|place| self.position(place.time) + 1);
        let is_within = request.after.is_some_and(|place| place.key != last_key);
        let first = next.map(|next| next - i128::from(is_within));

        let last = if self.scan.field == SortField::DeadAt {
            self.find_dead_end(next, request.entries).await?
        } else {
            self.find_end(next, request.entries).await?
        };
        let end = last.map(|last| Place {
            time: self.time_at(last),
            key: last_key,
        });
        Ok((self.condition(first, last), end))
    }

    async fn next_by_id(&self, request: SliceRequest<'_>) -> Result<(Document, Option<Place>)> {
        let is_descending = self.filter.newest;
        let (beyond, within) = if is_descending {
            ("$lt", "$gte")
        } else {
            ("$gt", "$lte")
        };
        // Unlike a plain comparison, an expression also orders ids of different types.
        let compare = |operator: &str, id: Bson| {
            doc! { "$expr": { operator: ["$_id", { "$literal": id }] } }
        };

        let rest = request.after.map_or_else(Document::new, |place| {
            compare(beyond, bound_after(&place.key, is_descending))
        });
        // The slice ends with an entry that another one follows.
        let rows = self.find_from(rest.clone(), request.entries - 1, 2).await?;
        let [last, _] = rows.as_slice() else {
            return Ok((rest, None));
        };

        let key = primary_key(last);
        if key.as_opaque().is_some() {
            return Ok((rest, None));
        }
        let slice = doc! { "$and": [rest, compare(within, key.to_bson())] };
        Ok((slice, Some(Place { time: 0, key })))
    }

    /// Returns the position of the time that follows `entries` entries from `first`.
    async fn find_end(&self, first: Option<i128>, entries: usize) -> Result<Option<i128>> {
        let rows = self
            .find_from(self.condition(first, None), entries, 1)
            .await?;
        let time = rows.first().and_then(|row| match self.scan.field {
            SortField::Pending => codec::get_i64(row, "pending"),
            _ => Some(row.get_datetime("publishedAt").ok()?.timestamp_millis()),
        });
        Ok(time.map(|time| self.position(time)))
    }

    /// Like [`find_end`](Self::find_end), for one to two times as many dead letters.
    ///
    /// The server cannot sort by an index on an array, but it can stop counting a period early. So
    /// this bisects the period, between a `near` end with too few rows and a `far` one with enough.
    async fn find_dead_end(&self, first: Option<i128>, entries: usize) -> Result<Option<i128>> {
        let origin = first.unwrap_or(self.position(now_millis()));
        let mut near = first.unwrap_or(i64::MIN.into()) - 1;
        let mut far = None;
        let mut guess = None;

        loop {
            let found = self.sample_dead(first, guess, 2 * entries).await?;
            match (found.get(entries - 1), guess) {
                (Some(&end), _) if found.len() < 2 * entries => return Ok(Some(end)),
                (Some(&end), _) => far = Some(end),
                (None, Some(guess)) => near = guess,
                (None, None) => {}
            }
            let Some(end) = far.filter(|far| far - near > 1) else {
                return Ok(far);
            };

            // The index yields the oldest entries of a sink first. Otherwise, find the magnitude of
            // the distance before its digits.
            let (low, high) = ((near - origin).max(1), end - origin);
            guess = Some(if !self.filter.newest {
                end - 1
            } else if high > 4 * low {
                origin + low.isqrt() * high.isqrt() + 1
            } else {
                near.midpoint(end)
            })
            .map(|guess| guess.clamp(near + 1, end - 1));
        }
    }

    /// Returns the sorted positions of any `limit` rows with a dead letter in the period.
    async fn sample_dead(
        &self,
        first: Option<i128>,
        last: Option<i128>,
        limit: usize,
    ) -> Result<Vec<i128>> {
        let collection = &self.store.rows();
        let query = collection
            .find(self.condition(first, last))
            .projection(doc! { "dead.sink": 1, "dead.label": 1, "dead.at": 1 })
            .limit(limit as i64)
            .optional(self.filter.timeout, |query, timeout| {
                query.max_time(timeout)
            })
            .hint(Hint::Name(self.scan.index.into()));
        let rows = match fetch_all(collection, "sampling dead letters", query).await {
            Err(error) if is_unusable_hint(&error) => Vec::new(),
            rows => rows?,
        };

        let period = self.period(first, last);
        let position = |row: &RawDocumentBuf| {
            let times = state::parse_dead(row).into_iter().map(|dead| dead.at.0);
            let times = times.filter(|time| period.contains(time));
            times.map(|time| self.position(time)).min()
        };
        let mut positions: Vec<_> = rows.iter().filter_map(position).collect();
        positions.sort_unstable();
        Ok(positions)
    }

    /// Returns the sort field of `limit` rows from `offset` on, among those that match `range`.
    ///
    /// Uses our index, or else another one on that field, and never scans the collection.
    async fn find_from(
        &self,
        range: Document,
        offset: usize,
        limit: i64,
    ) -> Result<Vec<RawDocumentBuf>> {
        let collection = &self.store.rows();
        let field = self.scan.field.name();
        let mut projection = doc! { "_id": 0 };
        projection.insert(field, 1);

        for hint in [
            Hint::Name(self.scan.index.into()),
            Hint::Keys(doc! { field: 1 }),
        ] {
            let query = collection
                .find(range.clone())
                .sort(doc! { field: if self.filter.newest { -1 } else { 1 } })
                .skip(offset as u64)
                .limit(limit)
                .projection(projection.clone())
                .optional(self.filter.timeout, |query, timeout| {
                    query.max_time(timeout)
                })
                .hint(hint);
            match fetch_all(collection, "finding the end of a slice", query).await {
                Err(error) if is_unusable_hint(&error) => {}
                rows => return rows,
            }
        }
        Ok(Vec::new())
    }

    /// Returns the *position* of a time, which grows in the direction of the list.
    fn position(&self, time: i64) -> i128 {
        if self.filter.newest {
            -i128::from(time)
        } else {
            time.into()
        }
    }

    fn time_at(&self, position: i128) -> i64 {
        let time = if self.filter.newest {
            -position
        } else {
            position
        };
        time.clamp(i64::MIN.into(), i64::MAX.into()) as i64
    }

    /// Returns the times from one position to another that are within the filter's time range.
    fn period(&self, first: Option<i128>, last: Option<i128>) -> RangeInclusive<i64> {
        let [first, last] = [first, last].map(|end| end.map(|position| self.time_at(position)));
        let (earliest, latest) = if self.filter.newest {
            (last, first)
        } else {
            (first, last)
        };

        let since = self.filter.since.map(|since| since.0);
        let until = self.filter.until.map(|until| until.0.saturating_sub(1));
        let latest = latest.into_iter().chain(until).min();
        earliest.max(since).unwrap_or(i64::MIN)..=latest.unwrap_or(i64::MAX)
    }

    /// Returns the condition for the index range from one position to another.
    fn condition(&self, first: Option<i128>, last: Option<i128>) -> Document {
        let (earliest, latest) = self.period(first, last).into_inner();
        let dates = doc! {
            "$gte": DateTime::from_millis(earliest),
            "$lte": DateTime::from_millis(latest),
        };

        let times = match self.scan.field {
            SortField::DeadAt => has_dead_letter(self.filter.sink.as_deref(), dates.into()),
            // A fraction counts towards the millisecond that it follows.
            SortField::Pending => {
                doc! { "pending": { "$gte": earliest, "$lt": latest.saturating_add(1) } }
            }
            field => doc! { field.name(): dates },
        };
        doc! { "$and": [&self.scan.base, times] }
    }
}
