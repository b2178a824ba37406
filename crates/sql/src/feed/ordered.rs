//! Feeds an ordered sink with its lowest outstanding ids.
//!
//! If one row was committed before another was inserted, it has the lower id, and every snapshot
//! that contains the second row contains the first. So it is delivered first. A row that commits
//! late stays outstanding and is never skipped, which is why the cursor holds no position.
//!
//! A new sink's cursor starts in the `Snapshot` phase, in which the existing rows are made
//! outstanding for it, and nothing is delivered yet.
//!
//! A row is *queued* if this feed must deliver it: it is new and not scheduled for later, or its
//! delivery has no time for a next attempt, which the table stores as `UNSCHEDULED`. A route is
//! *remote* if only other instances serve it. A [`Stamp`] tells a row from an earlier one with its
//! id.
//!
//! See the [glossary](toa_outbox_core::glossary) for *cursor*, *route* and *routed*.

use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    time::Duration,
};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use toa_outbox_core::{
    error::{Error, Result},
    model::{
        event::EventKind,
        route::RouteId,
        row::{RowRef, Stamp, now_millis},
        transition::Transition,
    },
    store::{
        BATCH_SIZE, StoredId,
        feed::ordered::{
            FeedEntry, FeedError, FeedOptions, FeedStart, OrderedFeed, OrderedRows, Phase,
            Retained, SNAPSHOT_OPERATION, StoredRow, Unsent, cursor_id,
        },
        id::stored_refs,
        state,
    },
    util::clock::next_tick,
};
use tokio::time::{Instant, sleep_until};

use super::{MAX_POLL_DELAY, MIN_POLL_DELAY, inserts};
use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        record::Record,
    },
    names::{META, REGISTRY, record_name},
    rows::{
        codec::{self, Projection, STAMP, column},
        scan::{Entry, Rows},
        table::Table,
        tail::Tail,
    },
    schema::columns::{
        State::{self, New},
        UNSCHEDULED,
    },
    text::parse_document,
};

const BATCHES_PER_POLL: usize = 8;

/// The ids above the first, up to and including the second.
type IdRange = (i64, i64);

/// The rows of one outbox for one ordered sink.
pub(crate) struct SinkRows {
    table: Table,
    sink: String,
}

impl SinkRows {
    pub(crate) fn new(table: &Table, sink: &str) -> Self {
        Self {
            table: table.clone(),
            sink: sink.to_owned(),
        }
    }

    /// Lists one page of the existing rows that a new sink may have to be added to. Returns their
    /// event ids and the rest of `range`, or `None` if `range` has no rows.
    ///
    /// The first call passes no `range`, and covers all rows that exist now. `skips_new` leaves out
    /// the new rows. It is set if the outbox has no other sink, for which a relay that does not
    /// know this sink yet could finish them.
    async fn next_page(
        &self,
        range: Option<IdRange>,
        skips_new: bool,
    ) -> Result<Option<(Vec<StoredId>, Option<IdRange>)>> {
        let table = &self.table;
        let (after, max_id) = match range {
            Some(range) => range,
            None => (0, table.max_id().await?),
        };

        let sql = format!(
            "SELECT id, event_id, state FROM {} WHERE id > {after} AND id <= {max_id} \
             ORDER BY id LIMIT {BATCH_SIZE}",
            table.quoted(),
        );
        let records = table.fetch(SNAPSHOT_OPERATION, &sql, NO_PARAMS).await?;
        let Some(last) = records.last() else {
            return Ok(None);
        };

        let is_new = |record: &Record| record.int(2).ok().and_then(State::from_number) == Some(New);
        let ids = records
            .iter()
            .filter(|record| !(skips_new && is_new(record)))
            .filter_map(|record| record.event_id(1))
            // An id that is not UTF-8 belongs to a malformed row, which cannot be delivered.
            .filter(|id| matches!(id, StoredId::Valid(_)))
            .collect();
        Ok(Some((ids, Some((last.int(0)?, max_id)))))
    }

    async fn filter_map<T>(
        &self,
        rows: &[RowRef],
        extract: impl Fn(&Record) -> Option<T>,
    ) -> Result<Vec<T>> {
        let rows = self
            .table
            .read_rows(&stored_refs(rows), Projection::Summary)
            .await?;
        Ok(rows.iter().filter_map(extract).collect())
    }
}

/// Returns `true` if the cursor has to deliver the row on one of `routes`.
fn is_queued(record: &Record, routes: &[RouteId]) -> bool {
    codec::is_outstanding(record, |entry| {
        entry.next_attempt_at.is_none() && routes.contains(&entry.route)
    })
}

#[async_trait]
impl OrderedRows for SinkRows {
    fn feed<'a>(&'a self, _: FeedStart, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a> {
        Box::new(Feed {
            table: &self.table,
            options,
            unread: None,
            buffer: VecDeque::new(),
            read_at: 0,
            returned: BTreeMap::new(),
            delay: Duration::ZERO,
            tail: None,
            drained_until: None,
            bypassing: None,
            next_scan: Instant::now(),
        })
    }

    fn scan(&self, class: Retained<'_>) -> BoxStream<'_, Result<Vec<StoredId>>> {
        match class {
            Retained::Expiring => Box::pin(stream::empty()),
            Retained::Lacking { skips_new, .. } => {
                let next_page = move |range| self.next_page(range, skips_new);
                Box::pin(stream::try_unfold(None, next_page))
            }
        }
    }

    /// Applies `transition`, a change of delivery state, to `rows`, but only while the sink's
    /// cursor is in the `Snapshot` phase.
    ///
    /// Returns the number of rows that met the transition's precondition, or `None` if the cursor
    /// is missing or in another phase.
    async fn apply_in_snapshot(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<Option<u64>> {
        let table = &self.table;
        let mut params = Params::default();
        // Read the cursor with a lock, which keeps its phase from changing until the commit.
        let sql = &format!(
            "SELECT body FROM {META} WHERE kind = '{REGISTRY}' AND name = {} {}",
            params.bind(record_name(&cursor_id(&table.name, &self.sink))),
            table.dialect().for_update(),
        );
        let params = &params;

        let transaction = || async move {
            let mut session = table.begin().await?;
            let records = session.query(sql, params).await?;
            let cursor = records
                .first()
                .and_then(|record| parse_document(record.text(0).ok()?));
            if cursor.is_none_or(|cursor| Phase::of(&cursor) != Phase::Snapshot) {
                return Ok(None);
            }

            let matched = table.transition_in(&mut session, rows, transition).await?;
            session.commit().await?;
            Ok(Some(matched))
        };

        // On SQLite, this makes large writes take turns, so that the application does not starve.
        table.write_batch(transaction).await
    }

    async fn filter(&self, rows: &[RowRef], class: Unsent<'_>) -> Result<Vec<RowRef>> {
        self.filter_map(rows, |record| {
            codec::read_ref(record).filter(|_| match class {
                Unsent::Queued(routes) => is_queued(record, routes),
                Unsent::Scheduled => codec::is_scheduled(record),
            })
        })
        .await
    }

    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow> {
        let rows = stored_refs(std::slice::from_ref(row));
        let mut rows = self.table.read_rows(&rows, Projection::Full).await?;
        let Some(record) = rows.pop() else {
            return Ok(StoredRow::Deleted);
        };

        Ok(
            if !state::was_routed_to(&codec::read_delivery(&record), routes) {
                StoredRow::Unrouted
            } else if codec::is_published(&record) {
                StoredRow::Published
            } else {
                StoredRow::Unfinished(self.table.decode(record))
            },
        )
    }

    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>> {
        self.filter_map(rows, |record| {
            let routes = state::discarded(&codec::read_delivery(record), &self.sink);
            Some((codec::read_ref(record)?, routes))
        })
        .await
    }
}

struct Feed<'a> {
    table: &'a Table,
    options: FeedOptions<'a>,
    /// The rest of the last poll.
    unread: Option<Rows>,
    buffer: VecDeque<Record>,
    /// When `buffer` was read, in Unix milliseconds.
    read_at: i64,
    /// The rows that were returned, and that were still outstanding at the last poll.
    returned: BTreeMap<i64, Option<RowRef>>,
    delay: Duration,
    /// Follows inserts while dead entries make polls expensive.
    tail: Option<Tail>,
    /// Until when only an insert is a reason for such a poll.
    drained_until: Option<Instant>,
    /// The running scan for rows that bypass the feed, and when to start the next one.
    bypassing: Option<Rows>,
    next_scan: Instant,
}

impl Feed<'_> {
    /// Polls, unless that is expensive and unlikely to find a row. A poll cannot start from a mark,
    /// because later rows would overtake one that is behind it.
    async fn poll_sparingly(&mut self) -> Result<Vec<Entry>> {
        let table = self.table;
        let drained_until = self.drained_until.take();
        let Some(mark) = table.marked_state(New).await?.mark else {
            self.tail = None;
            return self.poll().await;
        };

        let tail = match &mut self.tail {
            Some(tail) => tail,
            None => self.tail.insert(inserts::start_early(table).await?),
        };
        let has_inserts = !inserts::poll(table, tail).await?.is_empty();

        let mut entries = Vec::new();
        let started = Instant::now();
        if has_inserts || drained_until != Some(mark.expires_at) {
            entries = self.poll().await?;
            if !self.delay.is_zero() {
                self.delay = self.delay.max(started.elapsed() * 2);
            }
        } else {
            self.delay = MAX_POLL_DELAY.min(self.delay * 2);
            table.record_quiet();
        }

        self.drained_until = entries.is_empty().then_some(mark.expires_at);
        Ok(entries)
    }

    /// Lists the id and size of the lowest queued rows that the feed has not returned yet. Also
    /// drops the delivered rows from `returned`, and sets the `delay` before the next poll.
    async fn poll(&mut self) -> Result<Vec<Entry>> {
        let started = Instant::now();
        // A returned row is listed again until it is delivered, so the limit leaves room for those.
        // To spread that cost, one poll covers several of the sink's batches.
        let limit = self.returned.len() + self.options.batch_size as usize * BATCHES_PER_POLL;
        let (sql, params) = self.select_outstanding(limit);
        let records = self
            .table
            .poll("querying the rows of an ordered sink", &sql, &params)
            .await?;
        // The polls of an outbox that stays idle are combined with those of other outboxes.
        self.table.record_activity(!records.is_empty());

        let mut lowest = BTreeMap::new();
        for record in &records {
            lowest.insert(record.int(0)?, record);
        }
        // The query is a union of the new rows and of each route's rows, each cut off at `limit`.
        // So the listing is complete only up to the id `end`.
        let end = lowest.keys().nth(limit - 1).copied().unwrap_or(i64::MAX);

        // Forget the returned rows that are no longer outstanding, and do not repeat the others.
        self.returned.retain(|id, row| {
            // A row above `end` may be outstanding although it is not listed.
            let Some(record) = lowest.get(id) else {
                return *id > end;
            };

            // A different stamp means that the id was reused, as after a truncation, so this row
            // was not returned. A malformed row has no stamp to compare.
            let stamp = record.int(2).ok().map(Stamp);
            let is_same_row = row.as_ref().is_none_or(|row| row.stamp == stamp);
            if is_same_row {
                lowest.remove(id);
            }
            is_same_row
        });
        lowest.retain(|id, _| *id <= end);

        self.delay = if lowest.is_empty() {
            // Back off while idle. A long-running transaction keeps old row versions in the index,
            // which makes even empty polls slow, so wait at least twice as long as this one took.
            (self.delay * 2)
                .clamp(MIN_POLL_DELAY, MAX_POLL_DELAY)
                .max(started.elapsed() * 2)
        } else if end < i64::MAX {
            // The listing was cut off, so more rows are waiting.
            Duration::ZERO
        } else {
            MIN_POLL_DELAY
        };

        // A row without a valid size is still read, so that decoding reports it.
        Ok(lowest
            .into_iter()
            .map(|(id, record)| (id, record.int(1).unwrap_or(0)))
            .collect())
    }

    /// Returns a query for the id, size and stamp of the first `limit` new rows, and of as many
    /// that are queued on each route.
    ///
    /// This must be one statement, or a row could be missed as it moves from new to routed.
    fn select_outstanding(&self, limit: usize) -> (String, Params) {
        let table = self.table;
        let mut params = Params::default();

        let columns = format!("id, size AS bytes, {STAMP} AS stamp");
        let new = table.scan_unscheduled().select(&columns, limit);
        let mut sql = format!("SELECT * FROM ({new}) part");

        // The size and stamp of a routed row come from subqueries on the outbox.
        let columns = format!(
            "row_id, {} AS bytes, {} AS stamp",
            table.lookup("size"),
            table.lookup(STAMP)
        );
        // The other kind of route is for entity changes, which only MongoDB outboxes have.
        for route in self
            .options
            .routes
            .iter()
            .filter(|route| route.kind() == EventKind::Named)
        {
            let sink = params.bind(&*route.sink);
            let matcher = params.bind(&*route.matcher);
            // `TRUE` adds no condition on the row. `UNSCHEDULED` sorts before every real time.
            let queued = table
                .scan_outstanding("TRUE")
                .and(format!("sink = {sink} AND label = {matcher}"))
                .and_time("<=", UNSCHEDULED)
                .select(&columns, limit);
            sql += &format!(" UNION ALL SELECT * FROM ({queued}) part");
        }

        (sql, params)
    }

    /// Returns the next batch of due rows that may be outstanding, but that this feed will not
    /// return from now on. Unless they are finished or about to be sent, the relay gives their
    /// deliveries a time, so that the ordinary poll for due retries finds them.
    ///
    /// Once per interval, reports the rows that the feed has `returned` and that are still
    /// outstanding, and starts a scan for scheduled rows that are due and for rows on remote
    /// routes. `bypassing` holds that scan between calls, and each call reads one batch of it.
    async fn passed_rows(&mut self) -> Result<Vec<RowRef>> {
        let table = self.table;
        let mut passed = Vec::new();
        if self.bypassing.is_none() && self.next_scan <= Instant::now() {
            self.next_scan = Instant::now() + self.options.interval;
            passed.extend(self.returned.values().flatten().cloned());

            // New rows whose time has come. On PostgreSQL, `marked` starts the scan after the index
            // entries that belong only to old row versions, which are slow to step over.
            let scheduled = table
                .marked(table.scan_new())
                .await?
                .and_time("<=", (self.options.now)());
            // If the index is mostly old row versions and few rows are outstanding, this is a
            // condition that names those rows, so the scan can look them up by id.
            let few_rows = table.few_outstanding().await?;
            // The deliveries without a time on each remote route. `UNSCHEDULED` sorts before every
            // real time, so `=` and `<=` below select the same entries.
            let remote = (self.options.remote_routes)()
                .into_iter()
                .map(|route| table.scan_route(&route.sink, &route.matcher))
                .map(|scan| match &few_rows {
                    Some(rows) => scan.and_time("=", UNSCHEDULED).and(rows),
                    None => scan.and_time("<=", UNSCHEDULED),
                });
            let rows = table.read(remote.chain([scheduled]), Projection::Summary);
            let routes = self.options.routes.clone();
            // A row that is also queued on one of our routes is returned by the feed itself.
            self.bypassing = Some(rows.filter(move |record| !is_queued(record, &routes)));
        }

        if let Some(mut scan) = self.bypassing.take()
            && let Some(rows) = scan.next().await?
        {
            passed.extend(rows.iter().filter_map(codec::read_ref));
            self.bypassing = Some(scan);
        }

        Ok(passed)
    }
}

#[async_trait]
impl OrderedFeed for Feed<'_> {
    /// Returns the next queued row. A poll lists ids into `unread`, and their rows are read into
    /// `buffer` one batch at a time.
    ///
    /// After the last row of a poll, returns an entry without a row, which reports the due rows
    /// that bypass this feed. The next call polls again.
    async fn next(&mut self) -> Result<FeedEntry, FeedError> {
        let mut entry = FeedEntry::default();

        loop {
            if let Some(record) = self.buffer.pop_front() {
                let id = record.int(column::ID).map_err(Error::from)?;
                // Later polls leave out the rows in `returned`.
                self.returned.insert(id, codec::read_ref(&record));
                // An operator may have discarded the row since it was listed.
                entry.row =
                    is_queued(&record, &self.options.routes).then(|| self.table.decode(record));
                entry.read_at = Some(self.read_at);
                return Ok(entry);
            }

            let mut unread = match take(&mut self.unread) {
                Some(unread) => unread,
                None => {
                    // Ticks are aligned, so that the polls of several feeds can be combined.
                    sleep_until(next_tick(Instant::now(), self.delay)).await;
                    // Polls, unless that would be slow and nothing was inserted since the last.
                    let entries = self.poll_sparingly().await?;
                    self.table.read_entries(entries, Projection::Full)
                }
            };

            // Tells the relay when the rows were last known to exist, and not to have been
            // discarded by an operator.
            self.read_at = now_millis();
            let Some(rows) = unread.next().await? else {
                entry.passed_rows = self.passed_rows().await?;
                return Ok(entry);
            };
            self.buffer = rows.into();
            self.unread = Some(unread);
        }
    }
}
