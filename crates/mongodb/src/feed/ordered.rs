//! Reads the rows of an ordered sink: the backlog, then the change stream.
//!
//! The stream misses some outstanding rows: those that were malformed, had an unknown matcher, were
//! reset by hand, or predate its start. To find them, the feed lists the outstanding rows every
//! interval and then reads the cluster time as a fence. Once the stream passes the fence, it
//! reports the listed rows as passed.
//!
//! The sink's cursor also stores its [phase](toa_outbox_core::store::feed::ordered::Phase), which
//! decides what the feed reads. See the [glossary](toa_outbox_core::glossary) for *cursor*.

use std::{collections::HashMap, time::Duration};

use async_trait::async_trait;
use bson::{RawDocument, RawDocumentBuf, Timestamp, doc};
use futures::{stream, stream::BoxStream};
use mongodb::{Cursor as Rows, options::ReadConcern};
use toa_outbox_core::{
    error::Result,
    model::{route::RouteId, row::RowRef, transition::Transition},
    store::{
        Fetched, StoredId,
        feed::{
            change_stream::has_passed,
            ordered::{
                FeedEntry, FeedError, FeedOptions, FeedStart, OrderedFeed, OrderedRows, Phase,
                Retained, SNAPSHOT_OPERATION, StoredRow, Unsent, cursor_id,
            },
        },
        id::stored_refs,
        state,
    },
};
use tokio::time::Instant;

use super::{
    change_stream,
    change_stream::ChangeEvent,
    pointers::{Pointer, PointerStream},
    sink_rows::{IdScan, READ_OPERATION, SinkRows},
};
use crate::{
    codec::{self, ref_projection},
    connection::request::{fetch_all, start_transaction, timed},
    rows::update::{RowUpdate, is_one_of},
};

/// Clock skew between writers and MongoDB beyond which a backlog row may be delivered twice.
const MAX_SKEW_MS: i64 = 60_000;

/// How long the stream may stay empty without advancing, while rows are waiting for it. Even an
/// idle shard writes to its oplog every 20 seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

const MAX_DEDUP_ROWS: usize = 100_000;

#[async_trait]
impl OrderedRows for SinkRows {
    fn feed<'a>(&'a self, start: FeedStart, options: FeedOptions<'a>) -> Box<dyn OrderedFeed + 'a> {
        Box::new(Feed {
            store: self,
            start,
            options,
            backlog: None,
            dedup: BacklogDedup::default(),
            stream: None,
            sweep: Sweep {
                scan: None,
                next_scan: Instant::now(),
                fenced: None,
            },
            last_position: None,
            advanced_at: Instant::now(),
        })
    }

    fn scan(&self, class: Retained<'_>) -> BoxStream<'_, Result<Vec<StoredId>>> {
        let scan = self.scan_retained(class);
        Box::pin(stream::try_unfold(scan, |mut scan| async move {
            let ids = scan.next_batch(codec::stored_id).await?;
            Ok(ids.map(|ids| (ids, scan)))
        }))
    }

    /// Applies `transition` to `rows` in a transaction during which the cursor stays in the
    /// snapshot phase. Returns the number of matched rows, or `None` in any other phase.
    async fn apply_in_snapshot(
        &self,
        rows: &[RowRef<StoredId>],
        transition: &Transition<'_>,
    ) -> Result<Option<u64>> {
        let cursors = &self.cursors();
        let collection = &self.outbox.rows();
        let id = cursor_id(&self.outbox.collection, &self.sink);
        let cursor = doc! { "_id": id, "phase": Phase::Snapshot.as_str() };

        let transaction = async {
            let mut session = cursors.client().start_session().await?;
            start_transaction(&mut session).await?;

            // Writing to the cursor makes this transaction conflict with a concurrent phase change.
            let update = doc! { "$inc": { "snapshotBatches": 1_i64 } };
            let lock = cursors.update_one(cursor, update);
            if lock.session(&mut session).await?.matched_count == 0 {
                session.abort_transaction().await?;
                return Ok(None);
            }

            // The rows that the Toa framework delivers itself must not be modified.
            let RowUpdate { filter, update } = RowUpdate::new(rows, transition)
                .exclude_toa_managed(self.outbox.options.takes_over);
            let request = collection.update_many(filter, update);
            let count = request.session(&mut session).await?.matched_count;
            session.commit_transaction().await?;
            Ok(Some(count))
        };
        timed(cursors, SNAPSHOT_OPERATION, transaction).await
    }

    async fn filter(&self, rows: &[RowRef], class: Unsent<'_>) -> Result<Vec<RowRef>> {
        let mut filter = match class {
            Unsent::Queued(routes) => doc! {
                "published": false,
                "$or": [
                    { "deliveries": null, "notBefore": { "$not": { "$type": "date" } } },
                    { "deliveries": self.unscheduled_filter(routes) },
                ],
            },
            Unsent::Scheduled => {
                doc! { "published": false, "deliveries": null, "notBefore": { "$type": "date" } }
            }
        };
        filter.extend(is_one_of(&stored_refs(rows)));

        let collection = &self.outbox.rows();
        let query = collection
            .find(self.outbox.exclude_toa_managed(filter))
            .read_concern(ReadConcern::majority())
            .projection(ref_projection());
        let rows = fetch_all(&self.cursors(), READ_OPERATION, query).await?;
        Ok(rows.iter().filter_map(|row| codec::read_ref(row)).collect())
    }

    /// Reads the primary's latest data, because a secondary or the majority snapshot of a new
    /// primary may lack the row, which would pass for a deletion.
    async fn reload(&self, row: &RowRef, routes: &[RouteId]) -> Result<StoredRow> {
        let collection = &self.outbox.rows();
        let query = collection
            .find_one(is_one_of(&stored_refs(std::slice::from_ref(row))))
            .read_concern(ReadConcern::local());
        let raw = timed(&self.cursors(), READ_OPERATION, query).await?;

        Ok(match raw {
            None => StoredRow::Deleted,
            Some(raw) if self.outbox.is_toa_managed(&raw) => {
                StoredRow::Unfinished(self.outbox.decode(&raw))
            }
            Some(raw) if !state::was_routed_to(&raw, routes) => StoredRow::Unrouted,
            Some(raw) if matches!(raw.get_bool("published"), Ok(true)) => StoredRow::Published,
            Some(raw) => StoredRow::Unfinished(self.outbox.decode(&raw)),
        })
    }

    async fn find_existing(&self, rows: &[RowRef]) -> Result<Vec<(RowRef, Vec<RouteId>)>> {
        let collection = &self.outbox.rows();
        let filter = is_one_of(&stored_refs(rows));
        let mut projection = ref_projection();
        projection.insert("skipped", 1);
        let query = collection.find(filter).projection(projection);
        let rows = fetch_all(&self.cursors(), READ_OPERATION, query).await?;

        let parse =
            |raw: &RawDocumentBuf| Some((codec::read_ref(raw)?, state::discarded(raw, &self.sink)));
        Ok(rows.iter().filter_map(parse).collect())
    }
}

struct Feed<'a> {
    store: &'a SinkRows,
    start: FeedStart,
    options: FeedOptions<'a>,
    backlog: Option<Rows<RawDocumentBuf>>,
    dedup: BacklogDedup,
    stream: Option<PointerStream<'a>>,
    sweep: Sweep<'a>,
    /// The cluster time of the idle stream at `advanced_at`.
    last_position: Option<Timestamp>,
    /// When the stream was last known not to be stalled.
    advanced_at: Instant,
}

#[async_trait]
impl OrderedFeed for Feed<'_> {
    async fn next(&mut self) -> Result<FeedEntry, FeedError> {
        if self.start.phase != Phase::Backlog || !self.advance_backlog().await? {
            return self.next_in_stream().await;
        }

        Ok(FeedEntry {
            phase: Phase::Backlog,
            row: self
                .backlog
                .as_ref()
                .map(|rows| self.store.outbox.decode(rows.current())),
            ..FeedEntry::default()
        })
    }
}

impl Feed<'_> {
    /// Moves to the next backlog row. At the end, enters the stream phase and returns `false`.
    async fn advance_backlog(&mut self) -> Result<bool> {
        let rows = match &mut self.backlog {
            Some(rows) => rows,
            None => {
                let query = self
                    .store
                    .read_backlog(&self.start, self.options.batch_size);
                self.backlog.insert(query.await?)
            }
        };

        // The change stream starts at this cluster time, which is in seconds.
        let start_ms = i64::from(self.start.time.time) * 1000;
        while self.store.advance(rows).await? {
            let raw = rows.current();
            // A row that is scheduled with `notBefore` may not be due yet. It is outside the order,
            // and the relay's polling sends it once it is due.
            if codec::is_scheduled(raw) {
                continue;
            }
            // The caller decodes the row from `self.backlog`. Here, only its identity is read.
            if let Some(row) = codec::read_ref(raw) {
                // The stream may repeat a row that was written around the cursor's start, so
                // remember such rows in order to drop the repeat. Their times come from the
                // writer's clock, hence the margin. A row without a time might be one of them.
                let created_at = row
                    .id
                    .timestamp_millis()
                    .or_else(|| codec::get_i64(raw, "pending"));
                if created_at.is_none_or(|at| at > start_ms - MAX_SKEW_MS) {
                    self.dedup.add(&row);
                }
            }
            return Ok(true);
        }

        self.backlog = None;
        self.start.phase = Phase::Stream;
        Ok(false)
    }

    /// Returns the entry for the next step of the change stream, which is opened on first use.
    async fn next_in_stream(&mut self) -> Result<FeedEntry, FeedError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let stream = PointerStream::open(&self.store.outbox, &self.start).await?;
                self.advanced_at = Instant::now();
                self.stream.insert(stream)
            }
        };

        self.sweep.advance(self.store, &self.options).await?;
        let pointer = stream.next().await?;
        self.check_progress(&pointer)?;
        Ok(self.build_entry(pointer))
    }

    /// Fails if rows have waited [`STALL_TIMEOUT`] for a stream that does not advance.
    fn check_progress(&mut self, pointer: &Pointer) -> Result<()> {
        let has_advanced = pointer.event.is_some() || pointer.position != self.last_position;
        if has_advanced || self.sweep.fenced.is_none() {
            self.last_position = pointer.position;
            self.advanced_at = pointer.received_at;
        } else if pointer.received_at >= self.advanced_at + STALL_TIMEOUT {
            return Err(change_stream::stalled_error(
                &self.store.outbox,
                STALL_TIMEOUT,
            ));
        }
        Ok(())
    }

    /// Returns the row that `pointer` refers to, with the listed rows whose fence it has passed.
    fn build_entry(&mut self, pointer: Pointer) -> FeedEntry {
        let event = pointer.event.as_ref();
        let passed = self.sweep.fenced.take_if(|(_, fence)| {
            has_passed(*fence, event.map(|event| event as _), pointer.position)
        });

        let stored = pointer.row.as_deref();
        let inserted = event.and_then(ChangeEvent::document);
        // Without `read_at`, the relay looks for discards before it sends the row.
        let is_checked =
            stored.is_some_and(|raw| state::discarded(raw, &self.store.sink).is_empty());

        FeedEntry {
            phase: self.start.phase,
            row: inserted.and_then(|inserted| self.resolve(inserted, stored)),
            read_at: is_checked.then_some(pointer.read_at),
            is_deleted_toa_row: stored.is_none() && inserted.is_some_and(codec::is_written_by_toa),
            token: pointer.token,
            passed_rows: passed.map(|(rows, _)| rows).unwrap_or_default(),
        }
    }

    /// Returns the `stored` row, with the routes that were outstanding when it was `inserted`.
    ///
    /// Its current routes would omit a sink that was registered later. They would also let a stream
    /// that repeats rows skip some, and so leave the sink with a stale state.
    fn resolve(&mut self, inserted: &RawDocument, stored: Option<&RawDocument>) -> Option<Fetched> {
        let outbox = &self.store.outbox;
        let Some(row) = codec::read_ref(inserted) else {
            // The id is unsupported, so this only reports the row as malformed.
            return Some(outbox.decode(inserted));
        };

        let stored = stored.filter(|_| !self.dedup.is_duplicate(&row))?;
        let with_routes =
            |(row, current)| (row, state::parse_remaining(inserted).unwrap_or(current));
        Some(outbox.decode(stored).map(with_routes))
    }
}

/// The periodic search for outstanding rows that the stream may never return.
struct Sweep<'a> {
    scan: Option<IdScan<'a>>,
    next_scan: Instant,
    /// Outstanding rows, and the fence that was read after listing them.
    fenced: Option<(Vec<RowRef>, Timestamp)>,
}

impl<'a> Sweep<'a> {
    /// Lists and fences the next batch, unless one still waits for the stream or no scan is due.
    async fn advance(&mut self, store: &'a SinkRows, options: &FeedOptions<'_>) -> Result<()> {
        if self.fenced.is_some() || self.next_scan > Instant::now() {
            return Ok(());
        }

        let scan = self.scan.get_or_insert_with(|| {
            let routes = [options.routes.clone(), (options.remote_routes)()].concat();
            store.scan_outstanding(&routes, (options.now)())
        });
        let batch = scan.next_batch(codec::read_ref).await.inspect_err(|error| {
            tracing::debug!(%error, "scan for outstanding rows failed, restarting it");
        });

        if let Ok(Some(rows)) = batch {
            self.fenced = Some((rows, change_stream::fence(&store.outbox).await?));
        } else {
            self.scan = None;
            self.next_scan = Instant::now() + options.interval;
        }
        Ok(())
    }
}

/// Backlog rows that were written around the cursor's start, which the stream may repeat.
#[derive(Default)]
struct BacklogDedup {
    positions: HashMap<RowRef, usize>,
    /// The backlog position of the last row that the stream repeated.
    last_position: usize,
}

impl BacklogDedup {
    fn add(&mut self, row: &RowRef) {
        if self.positions.len() < MAX_DEDUP_ROWS {
            self.positions.insert(row.clone(), self.positions.len());
        }
    }

    /// Returns `true` if the stream's next row can be skipped because the backlog included it.
    ///
    /// Deduplication ends at the first row that is new or out of id order. From there the sink
    /// receives every row in commit order, so that its final state is correct.
    fn is_duplicate(&mut self, row: &RowRef) -> bool {
        match self.positions.remove(row) {
            Some(position) if position >= self.last_position => {
                self.last_position = position;
                true
            }
            _ => {
                self.positions.clear();
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedup_skips_rows_while_order_matches() {
        let [a, b, c, d] = [0; 4].map(|_| RowRef::any(toa_outbox_core::model::row::RowId::new()));
        let new_dedup = || {
            let mut dedup = BacklogDedup::default();
            [&a, &b, &c].into_iter().for_each(|row| dedup.add(row));
            dedup
        };
        let duplicates = |rows: [&RowRef; 4]| {
            let mut dedup = new_dedup();
            rows.map(|row| dedup.is_duplicate(row))
        };

        assert_eq!(duplicates([&a, &b, &c, &d]), [true, true, true, false]);
        assert_eq!(duplicates([&b, &a, &c, &d]), [true, false, false, false]);
        assert_eq!(duplicates([&a, &d, &b, &c]), [true, false, false, false]);
    }
}
