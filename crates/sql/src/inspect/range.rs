//! The index ranges that a query reads, and the places of their rows.
//!
//! [`RowQuery::select`] decides. An index selects by [state](crate::schema::columns::State) and
//! time, and the server drops the rows of other keys and events. `LIMIT` does not bound such a
//! statement, so it covers only one slice.

use std::collections::BTreeSet;

use toa_outbox_core::{
    error::Result,
    model::{
        route::NAMED_PREFIX,
        row::{Date, now_millis},
    },
    store::{
        id::value_candidates,
        inspect::{
            ListOrder, MAX_ROUND, Place, PrimaryKey, RowQuery, Slice, SliceRequest, StateFilter,
        },
        state::NEVER,
    },
    util::variant::unknown_variant,
};

use crate::{
    connection::{driver::list, record::Record},
    rows::{
        scan::{Place as Entry, Scan, entry},
        table::Table,
    },
    schema::columns::State::{self, Dead, Finished, New, Partial},
};

/// The rows of a query that one index covers.
#[derive(Clone)]
pub(super) struct Range<'a> {
    table: &'a Table,
    scan: Scan,
    /// See [`Scan::between`]. The scan has no other bounds, because SQLite uses only one per side.
    after: Option<Entry>,
    before: Option<Entry>,
    access: Access,
}

/// How a range yields the order of the list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Its index has that order.
    ByTime,
    /// It is the whole table.
    ById,
    /// Each request sorts all of it by this expression, and then by id.
    Sorting(&'static str),
}

/// Returns the states of the rows that may match, in the order in which a row passes through them.
fn states(filter: &RowQuery) -> &'static [State] {
    #[deny(clippy::wildcard_enum_match_arm)]
    match filter.state() {
        StateFilter::Backlog | StateFilter::Pending => &[New, Partial],
        // Malformed rows are also looked for among those with only dead letters.
        StateFilter::Unreadable => &[New, Partial, Dead],
        StateFilter::Scheduled => &[New],
        StateFilter::Retrying => &[Partial],
        // Dead letters are found through their own index.
        StateFilter::Dead => &[],
        StateFilter::Delivered if filter.sink.is_none() => &[Finished],
        // One sink may have delivered or skipped a row that is unfinished for another.
        StateFilter::Delivered | StateFilter::Skipped => &[Partial, Dead, Finished],
        StateFilter::All => &[New, Partial, Dead, Finished],
        _ => unknown_variant(),
    }
}

impl Table {
    /// Returns the ranges that yield the order of `filter` at the least cost.
    pub(super) async fn ranges(&self, filter: &RowQuery) -> Result<Vec<Range<'_>>> {
        if let Some(ids) = filter.endpoint_ids(&self.name) {
            let mut range = self.range(self.scan_ids(ids), filter, None, None);
            range.access = Access::Sorting("0");
            return Ok(vec![range]);
        }

        let by_key = self.key_scans(filter).await?;
        let has_key_index = by_key.is_some();
        let mut ranges = self.state_ranges(filter, by_key);
        if filter.order() != ListOrder::PrimaryKey {
            return Ok(ranges);
        }

        // The indexes by state are not in this order, so they help only if they have few rows.
        let has_period = filter.since.or(filter.until).is_some();
        if !has_key_index && (!has_period || any_exceeds(&ranges, MAX_ROUND).await?) {
            let mut range = self.range(self.scan_all(), filter, None, None);
            range.access = Access::ById;
            return Ok(vec![range]);
        }

        // A replay moves a row back to the outstanding ones, so those are listed once more.
        if states(filter).contains(&Partial) {
            let scan = self.scan_state(Partial);
            ranges.push(self.range(scan, filter, filter.since, filter.until));
        }
        for range in &mut ranges {
            range.access = Access::Sorting("0");
        }
        Ok(ranges)
    }

    /// Scans the finished rows of the filter's key, if the optional index by key exists.
    async fn key_scans(&self, filter: &RowQuery) -> Result<Option<Vec<Scan>>> {
        let keys = bindable_keys(filter).filter(|_| states(filter).contains(&Finished));
        let Some(keys) = keys else {
            return Ok(None);
        };

        let index = self.database.find_key_index(&self.name).await?;
        Ok(index.map(|index| {
            keys.iter()
                .map(|key| self.scan_history(&index, key))
                .collect()
        }))
    }

    /// Returns the ranges that cover the selected state and time range.
    fn state_ranges(&self, filter: &RowQuery, by_key: Option<Vec<Scan>>) -> Vec<Range<'_>> {
        let states = states(filter);
        let unfinished = states.iter().filter(|&&state| state != Finished);
        let mut scans: Vec<_> = unfinished.map(|&state| self.scan_state(state)).collect();

        // Add what the scans by state do not cover.
        let mut since = filter.since;
        match filter.state() {
            StateFilter::Dead => scans.push(self.scan_dead(filter.sink.as_deref())),
            // Rows that were finished by hand may lack the time by which finished rows are scanned.
            StateFilter::Skipped | StateFilter::All => scans.push(self.scan_undated()),
            // A scheduled row is a new one whose time is in the future.
            StateFilter::Scheduled => since = since.max(Some(Date(now_millis() + 1))),
            _ => {}
        }

        let mut ranges: Vec<_> = scans
            .into_iter()
            .map(|scan| self.range(scan, filter, since, filter.until))
            .collect();
        if !states.contains(&Finished) {
            return ranges;
        }

        // The rows with a message that waits for a consumer follow the finished ones. Their time is
        // not the one that the filter compares, so they get a range of their own.
        let may_wait = filter.state() != StateFilter::Delivered
            || filter.allows_skipped
            || filter.restricts_routes();
        let until = filter.until.map_or(NEVER, |until| until.min(NEVER));

        for scan in by_key.unwrap_or_else(|| vec![self.scan_state(Finished)]) {
            if may_wait {
                let mut waiting = self.range(scan.clone(), filter, Some(NEVER), None);
                waiting.access = Access::Sorting("pending");
                ranges.push(waiting);
            }
            ranges.push(self.range(scan, filter, since, Some(until)));
        }
        ranges
    }

    fn range(
        &self,
        mut scan: Scan,
        filter: &RowQuery,
        since: Option<Date>,
        until: Option<Date>,
    ) -> Range<'_> {
        // A position in an index is a time and an id. This one precedes every row of its time.
        let start_of = |time: Date| (time.0, -i64::MAX);
        // The bounds are in the direction of the scan, which is backwards for newest first.
        let (after, before) = if filter.newest {
            (until, since)
        } else {
            (since, until)
        };

        scan.is_descending = filter.newest;
        Range {
            table: self,
            scan,
            after: after.map(start_of),
            before: before.map(start_of),
            access: Access::ByTime,
        }
    }
}

/// Returns `true` if one of `ranges` has more than `entries` entries.
pub(super) async fn any_exceeds(ranges: &[Range<'_>], entries: usize) -> Result<bool> {
    for range in ranges {
        let scan = range.between(range.after, None);
        if range.find_nth(scan, entries).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Range<'_> {
    /// See [`Search::list`](toa_outbox_core::store::inspect::Search::list).
    pub(super) async fn list(&self, filter: &RowQuery, request: SliceRequest<'_>) -> Result<Slice> {
        let after = request.after.map(to_entry);
        if let Access::Sorting(time) = self.access {
            return self.list_sorting(filter, time, after, request.places).await;
        }

        let starts = after.into_iter().chain(self.after);
        let after = starts.max_by(|a, b| filter.compare(a, b));
        let beyond = self
            .find_nth(self.between(after, None), request.entries)
            .await?;

        let scan = self.narrow(self.between(after, beyond), filter);
        let params = scan.params.clone();
        let sql = scan.select_places(self.table.dialect(), request.places);
        let records = self.table.fetch("listing rows", &sql, &params).await?;

        // Unless it is full, the slice ends just before the entry that is beyond it.
        let step = if filter.newest { -1 } else { 1 };
        let end = beyond.map(|(time, id)| (time, id.saturating_sub(step)));
        self.to_slice(&records, request.places, end)
    }

    async fn list_sorting(
        &self,
        filter: &RowQuery,
        time: &str,
        after: Option<Entry>,
        places: usize,
    ) -> Result<Slice> {
        let dialect = self.table.dialect();
        let scan = self.narrow(self.between(self.after, None), filter);
        let columns = format!("id, {time} AS sorted_by");
        let rows = scan
            .resumed(dialect)
            .select(&columns, filter.window().unwrap_or(usize::MAX));

        let (operator, direction) = if filter.newest {
            ('<', "DESC")
        } else {
            ('>', "ASC")
        };
        let follows = after.map_or("TRUE".into(), |after| {
            dialect.compare(("sorted_by", "id"), operator, after)
        });
        let sql = format!(
            "SELECT id, NULL AS bytes, sorted_by FROM ({rows}) listed WHERE {follows} \
             ORDER BY sorted_by {direction}, id {direction} LIMIT {places}"
        );
        let records = self.table.fetch("listing rows", &sql, &scan.params).await?;
        self.to_slice(&records, places, None)
    }

    /// Keeps the entries strictly between `after` and `before`, or else the end of the range.
    fn between(&self, after: Option<Entry>, before: Option<Entry>) -> Scan {
        if self.access != Access::ById {
            let before = before.or(self.before);
            return self.scan.between(self.table.dialect(), after, before);
        }

        let operators = if self.scan.is_descending {
            ['<', '>']
        } else {
            ['>', '<']
        };
        let bounds = [after, before].into_iter().zip(operators);
        bounds
            .filter_map(|(bound, operator)| Some(format!("id {operator} {}", bound?.1)))
            .fold(self.scan.clone(), Scan::and)
    }

    /// Returns the entry at `offset` of `scan`, if there is one.
    async fn find_nth(&self, scan: Scan, offset: usize) -> Result<Option<Entry>> {
        let sql = scan.select_nth(self.table.dialect(), offset);
        let entries = self
            .table
            .fetch("listing rows", &sql, &self.scan.params)
            .await?;

        let to_entry = |record| self.scan.place_of(record, entry::TIME, entry::ID);
        entries.first().map(to_entry).transpose()
    }

    /// Returns a slice that ends with its last record if it has `limit`, and otherwise at `end`.
    fn to_slice(&self, records: &[Record], limit: usize, mut end: Option<Entry>) -> Result<Slice> {
        if let Some(last) = records.get(limit - 1) {
            end = Some(self.scan.place_of(last, entry::TIME, entry::ID)?);
        }

        let to_place = |(time, id): Entry| Place {
            time: if self.access == Access::ById { 0 } else { time },
            key: PrimaryKey::Serial(id),
        };
        let read_place = |record: &Record| {
            // Keep a fractional time before the entry that `place_of` continues from.
            let (time, id) = self.scan.place_of(record, entry::TIME, entry::ID)?;
            let time = match id {
                i64::MAX => time.saturating_add(1),
                id if id == -i64::MAX => time.saturating_sub(1),
                _ => time,
            };
            Ok(to_place((time, record.int(entry::ID)?)))
        };

        Ok(Slice {
            places: records.iter().map(read_place).collect::<Result<_>>()?,
            end: end.map(to_place),
        })
    }

    /// Drops the rows that plainly do not match. A lax collation only lets more rows through.
    fn narrow(&self, mut scan: Scan, filter: &RowQuery) -> Scan {
        let mut conditions = Vec::new();
        if self.access == Access::ById {
            // The addition keeps PostgreSQL from choosing an index by state.
            conditions.push(format!("state + 0 IN ({})", list(states(filter))));

            let time = format!(
                "CASE WHEN state + 0 >= {Dead} AND done_at <> {} THEN done_at ELSE pending END",
                NEVER.0
            );
            conditions.extend(filter.since.map(|since| format!("{time} >= {}", since.0)));
            conditions.extend(filter.until.map(|until| format!("{time} < {}", until.0)));
        }

        if let Some(keys) = bindable_keys(filter) {
            conditions.push(format!("msg_key IN ({})", scan.params.bind_all(keys)));
        }

        let is_name = |name: &String| is_bindable(name) && !name.starts_with(NAMED_PREFIX);
        if !filter.event_names.is_empty() && filter.event_names.iter().all(is_name) {
            // The name as it is listed, or else any stored matcher that is not a pattern.
            conditions.push(format!(
                "(substr(name, 1, 129) IN ({}) \
                 OR replace(delivery, '\"label\":\"{NAMED_PREFIX}', '') LIKE '%\"label\"%')",
                scan.params.bind_all(&filter.event_names)
            ));
        }

        let on_row = |condition: String| match filter.state() {
            StateFilter::Dead if filter.endpoint.is_none() => {
                format!("{} IS NOT NULL", self.table.lookup_if("id", &condition))
            }
            _ => condition,
        };
        conditions.into_iter().map(on_row).fold(scan, Scan::and)
    }
}

fn to_entry(place: &Place) -> Entry {
    (place.time, serial(&place.key))
}

/// A key of another type can only come from the cursor of another store, and follows all rows.
pub(super) fn serial(key: &PrimaryKey) -> i64 {
    match key {
        PrimaryKey::Serial(id) => *id,
        PrimaryKey::Stored(_) => i64::MAX,
    }
}

/// Returns the texts that the filter's key may be stored as, such as a UUID without hyphens.
pub(super) fn key_spellings(filter: &RowQuery) -> BTreeSet<String> {
    let values = filter.key.iter().flat_map(|key| value_candidates(key));
    values
        .filter_map(|value| value.as_str().map(str::to_owned))
        .collect()
}

fn bindable_keys(filter: &RowQuery) -> Option<BTreeSet<String>> {
    let keys = key_spellings(filter);
    (!keys.is_empty() && keys.iter().all(|key| is_bindable(key))).then_some(keys)
}

/// PostgreSQL rejects null characters.
fn is_bindable(text: &str) -> bool {
    !text.contains('\0')
}
