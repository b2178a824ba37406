//! Records the progress of an ordered stream: first in the rows, then in the cursor.
//!
//! A *checkpoint* collects what has finished since the last write, so that the outcomes and the
//! cursor are written in one go. Rows that the Toa framework manages cannot record a result, so the
//! cursor keeps the highest delivered id (`toa_row`), and counts those that Toa deleted too early.
//!
//! See the [glossary](toa_outbox_core::glossary) for *cursor*.

use std::{collections::VecDeque, mem::take, time::Duration};

use bson::Bson;
use toa_outbox_core::{
    error::Result,
    model::{
        failure::Reason,
        row::{RowId, RowRef},
        transition::{Attempt, DeliveryUpdate},
    },
    store::feed::ordered::{Phase, Unsent},
    util::backoff::retry_delays,
};
use tokio::time::{Instant, sleep};

use super::{Owner, StopReason, check_saved, item::Item};
use crate::{
    pipeline::{completion::Completion, in_flight::OrderedGuard},
    registry::cursors::Cursor,
};

/// How long a busy stream collects outcomes before it records them.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// How often to save an idle cursor, so that its resume token stays within the oplog.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// How often a busy stream saves a cursor that has no position, to learn of a newer owner.
const FENCE_INTERVAL: Duration = Duration::from_secs(1);

/// The latest time at which the cursor advanced.
pub(super) struct LastSave {
    pub(super) at: Instant,
    /// Whether the stored cursor may have a failure, which only a save clears.
    pub(super) has_failure: bool,
}

impl LastSave {
    /// Returns `true` if the cursor has advanced enough with `checkpoint` to be saved.
    fn is_outdated_by(&self, checkpoint: &Checkpoint, phase: Phase) -> bool {
        let age = self.at.elapsed();
        let has_row = checkpoint.row.is_some();
        if checkpoint.token.is_some() {
            has_row || age >= IDLE_SAVE_INTERVAL
        } else if phase == Phase::Stream {
            // The feed has no positions, so the rows already record all progress.
            has_row && (self.has_failure || age >= FENCE_INTERVAL)
        } else {
            has_row
        }
    }
}

/// Progress that is not recorded yet.
#[derive(Default)]
pub(super) struct Checkpoint {
    /// The number of finished rows.
    pub(super) rows: usize,
    /// `None` if nothing was sent or finished.
    pub(super) due_at: Option<Instant>,
    pub(super) completions: Vec<Completion>,
    passed_rows: Vec<RowRef>,
    /// The cursor's next position.
    phase: Option<Phase>,
    row: Option<RowRef>,
    token: Option<Bson>,
    /// The highest id among the finished rows of Toa.
    toa_row: Option<RowId>,
    /// The number of Toa's rows that were deleted before they were delivered.
    lost: i64,
    /// Make a rebalance wait until the outcomes of the requests are recorded.
    guards: Vec<OrderedGuard>,
}

impl Checkpoint {
    pub(super) fn add_request(&mut self, guard: OrderedGuard) {
        self.guards.push(guard);
        self.schedule();
    }

    /// Takes the finished items out of `queue`. The cursor advances only past the leading ones.
    pub(super) fn collect(&mut self, owner: &Owner<'_>, queue: &mut VecDeque<Item>) {
        let mut is_leading = true;
        queue.retain_mut(|item| {
            if !item.is_finished() {
                is_leading = false;
                return true;
            }

            self.rows += usize::from(item.row.is_some());
            self.completions
                .extend(item.to_completion(&owner.stream.sink));
            self.passed_rows.append(&mut item.passed_rows);
            self.lost += i64::from(item.is_lost);

            if is_leading {
                let toa_row = item.row.as_ref().filter(|_| item.is_toa_managed);
                self.toa_row = self.toa_row.take().max(toa_row.map(|row| row.id.clone()));
                self.phase = Some(item.phase);
                self.row = item.row.take().or(self.row.take());
                self.token = item.token.take().or(self.token.take());
            }

            self.schedule();
            false
        });
    }

    fn schedule(&mut self) {
        self.due_at
            .get_or_insert_with(|| Instant::now() + MAX_DELAY);
    }

    /// Writes and resets the checkpoint: first the rows, and then the cursor if that is due.
    pub(super) async fn write(
        &mut self,
        owner: &Owner<'_>,
        queue: &VecDeque<Item>,
        cursor: &mut Cursor,
        last_save: &mut LastSave,
    ) -> Result<(), StopReason> {
        let mut progress = take(self);
        owner.complete(take(&mut progress.completions)).await?;

        // `passed_rows` are rows that the stream has moved past without sending them, such as
        // scheduled ones. Hand those that are still outstanding to the pumps, which poll for due
        // rows. Leave out any that is in the send `queue`, because the stream sends it after all.
        let is_queued = |row: &RowRef| queue.iter().any(|item| item.row.as_ref() == Some(row));
        progress.passed_rows.retain(|row| !is_queued(row));
        if !progress.passed_rows.is_empty() {
            owner.reschedule(&progress.passed_rows).await?;
        }

        // Update the cursor in memory. `lost` counts the rows that Toa deleted before their
        // delivery. The cursor is saved only if there are any, if it has advanced enough, or if its
        // phase changes. The phases go from the rows that predate the sink to the live change
        // stream.
        cursor.toa_row = cursor.toa_row.take().max(progress.toa_row.take());
        if progress.lost > 0 {
            tracing::error!(
                outbox = owner.stream.outbox.name(),
                sink = owner.stream.driver().name(),
                rows = progress.lost,
                "rows of Toa were deleted before they were delivered"
            );
            cursor.record_deleted(progress.lost);
        }

        let phase = progress.phase.unwrap_or(cursor.phase);
        let must_save = last_save.is_outdated_by(&progress, phase)
            || progress.lost > 0
            || phase != cursor.phase;
        if !must_save {
            return Ok(());
        }

        cursor.phase = phase;
        last_save.at = Instant::now();
        // Saving a finished row also clears the stored failure of a row that blocked the stream.
        if progress.row.is_some() {
            last_save.has_failure = false;
        }
        progress.save_cursor(owner, cursor).await
    }

    /// Moves the stored cursor to this checkpoint's position. Retries while the lease is valid.
    async fn save_cursor(&self, owner: &Owner<'_>, cursor: &mut Cursor) -> Result<(), StopReason> {
        let saves = &owner.stream.saves;
        let mut backoff = retry_delays();
        loop {
            let result = owner
                .stream
                .cursors
                .save(cursor, self.row.as_ref(), self.token.as_ref())
                .await;
            if let Some(saved) = saves.record(result) {
                return check_saved(saved);
            }

            // Once the lease has ended, the cursor is the next owner's to save.
            owner.check_lease().inspect_err(|_| saves.set_error(None))?;
            sleep(backoff.next().unwrap_or_default()).await;
        }
    }
}

impl Owner<'_> {
    /// Sends completions to the completer and waits until they are written.
    async fn complete(&self, completions: Vec<Completion>) -> Result<(), StopReason> {
        if completions.is_empty() {
            return Ok(());
        }
        let result = self.stream.sink.submit_awaited(completions).await;
        result.map(drop).map_err(|_| StopReason::Cancelled)
    }

    /// Leaves rows that the stream has passed, but that are still outstanding, to the pumps.
    async fn reschedule(&self, rows: &[RowRef]) -> Result<(), StopReason> {
        let stream = self.stream;
        let scheduled = stream.cursors.rows.filter(rows, Unsent::Scheduled).await?;
        stream.outbox.route_scheduled(&scheduled).await?;

        let routes = stream.route_ids();
        let outstanding = stream
            .cursors
            .rows
            .filter(rows, Unsent::Queued(&routes))
            .await?;

        // Due immediately, so the pump delivers it (a malformed row only once it is fixed).
        let update = DeliveryUpdate::Postponed {
            attempt: Attempt::default(),
            delay: Duration::ZERO,
            error: Reason::passed_over(),
            is_sent: false,
        };
        let completions = outstanding
            .iter()
            .map(|row| Completion::uniform(row, stream.sink.routes, &update));
        self.complete(completions.collect()).await?;

        // This comes last, because a new row has no deliveries until it is first completed.
        for route in stream.remote_routes() {
            stream.outbox.store().schedule(rows, &route).await?;
        }
        Ok(())
    }
}
