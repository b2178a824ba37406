//! The positions of ordered sinks: one registry document per outbox and sink.
//!
//! A cursor goes through the phases `snapshot`, `backlog` and `stream`. In a database without a
//! [`CommitLog`], it has no `backlog` phase.
//!
//! The *commit log* is MongoDB's oplog, which a sink reads as a change stream, its *feed*. In the
//! `snapshot` phase, the existing rows are made outstanding for the sink. In `backlog`, they are
//! delivered in id order, and in `stream`, new rows follow in commit order.
//!
//! *Rows of Toa* are written and expired by the Toa framework. The relay cannot record results in
//! them, so only the cursor knows which were delivered.

mod order_loss;
mod watermarks;

use std::{sync::Arc, time::Duration};

use bson::{Bson, DateTime, Document, Timestamp, doc};
use toa_outbox_core::{
    error::Result,
    model::{
        failure::{Fault, Reason},
        pause::Pause,
        route::RouteId,
        row::{Date, RowId, RowRef},
        sink::IssueScope,
    },
    store::{
        StoreRef, StoredId,
        documents::{Key, NO_DEADLINE},
        feed::ordered::{
            CommitLog, FeedOptions, FeedStart, OrderedFeed, OrderedRows, Phase, SAVE_OPERATION,
            cursor_id,
        },
        id, sanitize_error,
    },
    util::text::counted,
};

use super::{
    Registry, RegistrySnapshot, ReportedIssue,
    records::{
        DeletedRows, Failure, Lossless, Nullable, OrderLoss, SinkControls, StoredCursor, encode,
    },
};

pub(crate) use watermarks::Watermarks;

/// How long lost order and lost rows are still reported once the sink has recovered.
const REPORT_PERIOD: Duration = Duration::from_hours(24);

const PAUSE_REASON: &str = "commit order was lost with the change stream history; resuming \
                            delivers the backlog in id order, then returns to commit order";

/// The cursor of one sink in one outbox, and the rows that it has to deliver.
#[derive(Clone)]
pub struct SinkCursor {
    pub(super) registry: Registry,
    pub(super) store: StoreRef,
    pub(super) sink: String,
    pub(super) id: Document,
    pub rows: Arc<dyn OrderedRows>,
}

impl Registry {
    /// Returns the cursor of a sink with commit or audit order. Sends no request.
    pub fn cursor(&self, store: &StoreRef, sink: &str) -> SinkCursor {
        SinkCursor {
            registry: self.clone(),
            store: store.clone(),
            sink: sink.to_owned(),
            id: cursor_id(store.outbox(), sink),
            rows: store.ordered_rows(sink),
        }
    }
}

impl SinkCursor {
    pub(super) fn log(&self) -> Option<&dyn CommitLog> {
        self.registry.database.capabilities().commit_log
    }

    /// Creates the cursor with epoch and version 0, unless it exists. Fails if the user may not
    /// read the feed. The snapshot, which can take minutes, runs later.
    ///
    /// Call this before registering the sink, so that each of its rows is either already in the
    /// outbox or committed after the cursor's start.
    pub async fn create(&self, start: Start) -> Result<()> {
        // Only a sink that wants the existing rows needs a snapshot. `Now` skips them, and `Since`
        // is like `Now` as of an earlier time. `At` is a time before the first row, so the stream
        // returns them all.
        let phase = match start {
            Start::Existing => Phase::Snapshot,
            Start::Now | Start::Since(_) | Start::At(_) => Phase::Stream,
        };
        let mut stored = StoredCursor {
            epoch: Some(0),
            version: Some(0),
            ..StoredCursor::default()
        };
        stored.set_phase(phase);

        // With a commit log, also record where the change stream starts. A sink that skips the
        // existing rows counts those of Toa as delivered.
        if let Some(log) = self.log() {
            let time = match start {
                Start::Since(time) | Start::At(time) => time,
                Start::Existing | Start::Now => log.next_start().await?,
            };
            stored.start = Some(time);
            if matches!(start, Start::Now | Start::Since(_))
                && self.store.toa_outbox().await?.is_some()
            {
                let max_id = log.max_id(self.store.outbox()).await?;
                stored.toa_row = Some(max_id.unwrap_or(Bson::Null));
            }
        }

        let mut cursor = doc! { "_id": &self.id };
        cursor.extend(encode(&stored));

        // Unlike an upsert, an insert does not conflict with a running snapshot. The write is
        // durable, so later reads see every row committed before `start`.
        let operation = "creating the cursor of an ordered sink";
        // Repeat a refused insert until the cursor is known to exist.
        while !self.swap(operation, None, &cursor).await? {
            let key = Key::Registry(&self.id);
            if let (Some(_), _) = self.registry.database.get_document(operation, key).await? {
                break;
            }
        }

        // An empty outbox needs no snapshot, because the stream will return all its rows.
        if phase == Phase::Snapshot
            && let Some(log) = self.log()
            && log.max_id(self.store.outbox()).await?.is_none()
        {
            self.leave_snapshot(None).await?;
        }
        Ok(())
    }

    /// Increments the epoch, which fences earlier owners. Returns `None` if the cursor is missing.
    pub async fn acquire(&self) -> Result<Option<Cursor>> {
        let operation = "acquiring the cursor of an ordered sink";
        let document = if let Some(log) = self.log() {
            // Every batch of a running snapshot changes the cursor, which would starve a swap.
            log.increment_epoch(operation, &self.id).await?
        } else {
            let increment = |stored: &mut Lossless<StoredCursor>, _| {
                stored.epoch = Some(stored.epoch() + 1);
                Some(stored.encode())
            };
            self.registry
                .update_lossless(operation, &self.id, increment)
                .await?
        };

        document
            .map(Cursor::parse)
            .transpose()
            .map_err(|error| self.registry.damaged(operation, &self.id, error))
    }

    /// Returns the rows after `cursor`, which is past the `snapshot` phase, in delivery order.
    pub fn feed<'a>(
        &'a self,
        cursor: Cursor,
        options: FeedOptions<'a>,
    ) -> Box<dyn OrderedFeed + 'a> {
        let start = FeedStart {
            phase: cursor.phase,
            time: cursor.start,
            max_id: cursor.max_id,
            row: cursor.row,
            token: cursor.token,
        };
        self.rows.feed(start, options)
    }

    /// Advances the cursor to `row` and `token`. Returns `false` if ownership was lost. Safe to
    /// retry until the next save.
    pub async fn save(
        &self,
        cursor: &mut Cursor,
        row: Option<&RowRef>,
        token: Option<&Bson>,
    ) -> Result<bool> {
        if let Some(row) = row {
            cursor.row = Some(id::to_bson(&row.id));
            cursor.failure = None;
        }
        if let Some(token) = token {
            cursor.token = Some(token.clone());
        }
        self.write(cursor).await
    }

    /// Records why `row` blocks the sink, and its `count` of failed attempts, for `status` and
    /// later owners. Returns `false` if another instance has taken over the cursor. An unchanged
    /// failure is not written again, and returns `true`.
    pub async fn record_failure(
        &self,
        cursor: &mut Cursor,
        row: &RowRef,
        count: u32,
        reason: &Reason,
    ) -> Result<bool> {
        let error = sanitize_error(reason);
        // While the same row keeps failing, keep the time of its first failure.
        let previous = cursor
            .failure
            .as_ref()
            .filter(|failure| is_failure_of(failure, row));
        let since = previous
            .and_then(|failure| failure.since)
            .unwrap_or_else(DateTime::now);

        let failure = Failure {
            row: id::to_bson(&row.id),
            stamp: row.stamp.map(|stamp| stamp.0),
            count: Some(count.into()),
            error: Some(error.to_string()),
            fault: reason.fault_name().map(str::to_owned),
            since: Some(since),
        };

        if cursor.failure.as_ref() == Some(&failure) {
            return Ok(true);
        }
        cursor.failure = Some(failure);
        self.write(cursor).await
    }

    /// Stores the next version of `cursor`, provided that the stored cursor has the same epoch and
    /// a lower version. Returns `false` otherwise.
    pub async fn write(&self, cursor: &mut Cursor) -> Result<bool> {
        cursor.next_version();

        // The stored cursor is nearly always the one that its owner last saw, which saves a read.
        let new = self.updated(cursor, &cursor.stored);
        let old = cursor.stored.document();
        if self.swap(SAVE_OPERATION, Some(old), new.document()).await? {
            cursor.stored = new;
            return Ok(true);
        }

        let save = |stored: &mut Lossless<StoredCursor>, _| {
            if stored.epoch() != cursor.epoch || stored.version() >= cursor.version {
                return None;
            }
            *stored = self.updated(cursor, stored);
            Some(stored.clone())
        };
        let update = self
            .registry
            .update_lossless(SAVE_OPERATION, &self.id, save);
        let Some(stored) = update.await? else {
            return Ok(false);
        };
        cursor.stored = stored;
        Ok(true)
    }

    /// Moves a cursor back to the first row that it passed as Toa's, and that was taken over since.
    ///
    /// Such a row is outstanding again, because it records no delivery. A pump would repeat it out
    /// of order, and leave the sink with a stale state.
    pub(crate) async fn rewind(&self, cursor: &mut Cursor, routes: &[RouteId]) -> Result<()> {
        if let (Some(log), Some(last)) = (self.log(), &cursor.toa_row)
            && let Some(first) = log.first_queued(&*self.store, &self.sink, routes).await?
            && matches!(first, RowId::Text(_))
            && first <= *last
        {
            if cursor.phase == Phase::Stream {
                cursor.phase = Phase::Backlog;
                cursor.max_id = Some(id::to_bson(last));
            }
            cursor.row = Some(id::to_bson(&first));
        }
        Ok(())
    }

    /// Resets and saves a cursor whose feed has lost its history, so that it delivers what is
    /// outstanding on `routes` in id order, and then streams from now. If that breaks the order,
    /// also records the `reason`, and pauses a sink that `pauses_on_loss`.
    ///
    /// Returns `None` if ownership was lost.
    pub(crate) async fn recover(
        &self,
        cursor: &mut Cursor,
        routes: &[RouteId],
        reason: &str,
        pauses_on_loss: bool,
    ) -> Result<Option<Recovery>> {
        // Only a commit log can lose its history.
        let Some(log) = self.log() else {
            return Ok(None);
        };

        // A cursor that began in the `stream` phase relied on the lost history for the existing
        // rows. If it has never advanced, it needs a snapshot after all.
        let needs_snapshot = cursor.phase == Phase::Stream && cursor.is_unused();
        let start = log.next_start().await?;
        // This durable write makes every commit before `start` visible to the next reads.
        if !self.write(cursor).await? {
            return Ok(None);
        }

        let toa_row = cursor.toa_row.take();
        if let Some(row) = toa_row.clone().map(RowRef::any)
            && self.rows.find_existing(&[row]).await?.is_empty()
        {
            // The last delivered row of Toa has expired, so undelivered ones may have too. Zero
            // stands for an unknown number.
            cursor.record_deleted(0);
        }

        // There is a backlog if a row is outstanding for the sink, or if the outbox has rows of
        // Toa. Those record no deliveries, so all that remain are delivered again.
        let has_backlog = toa_row.is_some()
            || self.store.toa_outbox().await?.is_some()
            || log
                .first_queued(&*self.store, &self.sink, routes)
                .await?
                .is_some();
        // Restart the stream at `start`. The backlog phase first delivers the rows up to the
        // current highest id, and the other phases need no such bound.
        if needs_snapshot {
            cursor.reset(start, Phase::Snapshot, None);
        } else if has_backlog {
            cursor.reset(
                start,
                Phase::Backlog,
                log.max_id(self.store.outbox()).await?,
            );
        } else {
            cursor.reset(start, Phase::Stream, None);
        }

        // Without a backlog, no order is lost. Nor is a loss recorded twice, if the history expires
        // again before the sink has caught up.
        if !has_backlog || cursor.is_out_of_order() {
            return Ok(self.write(cursor).await?.then_some(Recovery::Restarted));
        }

        cursor.order_loss = Some(OrderLoss::new(reason));
        if !pauses_on_loss {
            return Ok(self.write(cursor).await?.then_some(Recovery::OutOfOrder));
        }

        // Save the cursor and the pause in one transaction, so that a loss pauses the sink exactly
        // once. Resuming means that the operator accepts the lost order, so this pause replaces an
        // existing one, which the operator might resume without knowing of the loss.
        cursor.next_version();
        cursor.stored = self.updated(cursor, &cursor.stored);
        let mut controls = SinkControls::default();
        controls.set_pause(&Pause::new(None, PAUSE_REASON.into(), None));

        let id = SinkControls::id(&self.sink);
        let is_saved = log
            .save_and_pause(cursor.stored.document(), &id, &encode(&controls))
            .await?;
        Ok(is_saved.then_some(Recovery::Paused))
    }

    /// Needs no deadline, because the version keeps a delayed write from having an effect.
    async fn swap(
        &self,
        operation: &'static str,
        old: Option<&Document>,
        new: &Document,
    ) -> Result<bool> {
        self.registry
            .database
            .swap_document(
                operation,
                Key::Registry(&self.id),
                old,
                Some(new),
                NO_DEADLINE,
            )
            .await
    }

    /// Returns `stored` with the state of `cursor`.
    fn updated(&self, cursor: &Cursor, stored: &Lossless<StoredCursor>) -> Lossless<StoredCursor> {
        let mut new = stored.clone();
        new.version = Some(cursor.version);
        new.set_phase(cursor.phase);

        if self.log().is_some() {
            new.start = Some(cursor.start);
            new.max_id = cursor.max_id.clone();
            new.row = cursor.row.clone();
            new.token = cursor.token.clone();
            new.failure = Nullable::or_absent(cursor.failure.clone());
            new.order_loss = cursor.order_loss.clone();
            new.toa_row = cursor.toa_row.as_ref().map(id::to_bson);
            new.deleted = cursor.deleted.clone();
            new.at = Some(DateTime::now());
        } else {
            new.failure = Nullable::or_null(cursor.failure.clone());
        }
        new.apply_changes();
        new
    }
}

/// Where a new cursor begins.
#[derive(Clone, Copy, Debug)]
pub enum Start {
    /// With the existing rows, in the `snapshot` phase.
    Existing,
    /// With future commits, in the `stream` phase.
    Now,
    /// Like `Now`, but as of an earlier cluster time.
    Since(Timestamp),
    /// At a cluster time before the first row, from [`Watermarks::start`], in the `stream` phase.
    At(Timestamp),
}

/// The result of [`SinkCursor::recover`].
pub(crate) enum Recovery {
    /// No row is outstanding, or the order was already lost.
    Restarted,
    OutOfOrder,
    /// Like `OutOfOrder`, but delivery waits for an operator.
    Paused,
}

/// The owner's copy of a cursor. Saving it fails once another instance has acquired the cursor.
#[derive(Clone, Debug)]
pub struct Cursor {
    pub epoch: i64,
    version: i64,
    pub phase: Phase,
    start: Timestamp,
    max_id: Option<Bson>,
    row: Option<Bson>,
    token: Option<Bson>,
    pub(crate) failure: Option<Failure>,
    pub(crate) order_loss: Option<OrderLoss>,
    pub(crate) toa_row: Option<RowId>,
    deleted: Option<DeletedRows>,
    /// The document as the owner last read or wrote it.
    stored: Lossless<StoredCursor>,
}

impl Cursor {
    fn parse(document: Document) -> bson::error::Result<Self> {
        let stored = Lossless::<StoredCursor>::decode(document)?;
        let toa_row = stored.toa_row.clone().map(StoredId::from_bson);
        Ok(Self {
            epoch: stored.epoch(),
            version: stored.version(),
            phase: stored.phase(),
            // Not all zeros, which MongoDB replaces with the current time when it is saved.
            start: stored.start.unwrap_or(Timestamp {
                time: 0,
                increment: 1,
            }),
            max_id: stored.max_id.clone(),
            row: stored.row.clone(),
            token: stored.token.clone(),
            failure: stored.failure.get().cloned(),
            order_loss: stored.order_loss.clone(),
            toa_row: toa_row.and_then(StoredId::into_valid),
            deleted: stored.deleted.clone(),
            stored,
        })
    }

    /// Forgets the position, and begins `phase` with a stream that starts at `start`.
    fn reset(&mut self, start: Timestamp, phase: Phase, max_id: Option<Bson>) {
        self.start = start;
        self.phase = phase;
        self.max_id = max_id;
        self.row = None;
        self.token = None;
        self.failure = None;
    }

    /// Adds `rows` of Toa that were deleted before the sink had them, for the next save. Zero
    /// stands for an unknown number.
    pub(crate) fn record_deleted(&mut self, rows: i64) {
        let now = DateTime::now();
        let earlier = self
            .deleted
            .as_ref()
            .and_then(|deleted| reported_rows(deleted, now.into()));
        self.deleted = Some(DeletedRows {
            rows: Some(rows + earlier.unwrap_or(0)),
            at: now,
        });
    }

    /// Returns `true` if no owner has ever saved the cursor.
    pub fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// Returns `true` if the sink has lost commit order and not yet returned to it.
    pub(crate) fn is_out_of_order(&self) -> bool {
        self.order_loss
            .as_ref()
            .is_some_and(|loss| loss.recovered_at.is_none())
    }

    /// Prepares the cursor for a write.
    fn next_version(&mut self) {
        if let Some(loss) = &mut self.order_loss
            && self.phase == Phase::Stream
        {
            loss.recovered_at.get_or_insert_with(DateTime::now);
        }
        self.version += 1;
    }

    /// Returns how often `row` has failed when sent on its own, including under earlier owners.
    pub fn failures(&self, row: &RowRef) -> u32 {
        self.failure
            .as_ref()
            .filter(|failure| is_failure_of(failure, row))
            .and_then(|failure| u32::try_from(failure.count?).ok())
            .unwrap_or(0)
    }
}

fn is_failure_of(failure: &Failure, row: &RowRef) -> bool {
    failure.row == id::to_bson(&row.id) && failure.stamp == row.stamp.map(|stamp| stamp.0)
}

/// Returns the number of deleted rows, if they are still reported.
fn reported_rows(deleted: &DeletedRows, now: Date) -> Option<i64> {
    let is_recent = now.duration_since(deleted.at.into()) < REPORT_PERIOD;
    deleted.rows.filter(|_| is_recent)
}

/// Returns the outbox and the sink of a [`cursor_id`], or `None` for any other `_id`.
pub(super) fn parse_id(id: &Document) -> Option<(String, String)> {
    let key = id.get_document("cursor").ok()?;
    let outbox = key.get_str("collection").ok()?;
    let sink = key.get_str("sink").ok()?;
    Some((outbox.to_owned(), sink.to_owned()))
}

impl RegistrySnapshot {
    /// Returns the highest id among the rows of Toa that the ordered `sink` has had or skipped.
    pub(crate) fn last_toa_row(&self, outbox: &str, sink: &str) -> Option<&Bson> {
        self.toa_rows.get(&(outbox.into(), sink.into()))
    }

    pub(super) fn add_cursor(&mut self, outbox: String, sink: String, cursor: StoredCursor) {
        let issues = list_issues(&outbox, &sink, &cursor, Date(self.read_at));
        self.issues.extend(issues);
        if let Some(row) = cursor.toa_row {
            self.toa_rows.insert((outbox, sink), row);
        }
    }
}

/// Returns the health issues that a cursor records.
fn list_issues(outbox: &str, sink: &str, cursor: &StoredCursor, now: Date) -> Vec<ReportedIssue> {
    let issue = |scope, reason: String, since: Option<DateTime>| ReportedIssue {
        sink: sink.to_owned(),
        outbox: Some(outbox.to_owned()),
        scope,
        // Only a blocked row can have a fault, which is a failure before sending, such as in a
        // template.
        fault: None,
        reason,
        since: since.map(Date::from),
        // The issue is stored in the cursor, so no particular instance reports it.
        reporters: Vec::new(),
    };

    let blocked = cursor.failure.get().and_then(|failure| {
        let row = StoredId::from_bson(failure.row.clone()).into_valid()?;
        let error = failure.error.as_deref().unwrap_or_default();
        let reason = format!("blocked by row {row}: {error}");
        Some(ReportedIssue {
            fault: failure.fault.as_deref().and_then(Fault::parse),
            ..issue(IssueScope::Sink, reason, failure.since)
        })
    });

    let lost = cursor.order_loss.as_ref().and_then(|loss| {
        let reason = loss.describe(now)?;
        Some(issue(IssueScope::Order, reason, Some(loss.at)))
    });

    let deleted = cursor.deleted.as_ref().and_then(|deleted| {
        let rows = match reported_rows(deleted, now)? {
            // Zero stands for an unknown number.
            0 => "rows of Toa may have been".to_owned(),
            rows => counted(rows, "row of Toa was", "rows of Toa were"),
        };
        let reason = format!("{rows} deleted before delivery");
        Some(issue(IssueScope::Deleted, reason, Some(deleted.at)))
    });

    [blocked, lost, deleted].into_iter().flatten().collect()
}
