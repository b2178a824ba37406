//! Prefetches and renders the rows of an ordered sink.
//!
//! The *feed* yields the outbox's rows in delivery order, starting at the sink's cursor. Each entry
//! has the phase in which it was read (existing rows by id, or the change stream), and may have a
//! resume token.
//!
//! See the [glossary](toa_outbox_core::glossary) for *cursor* and *route*.

use std::sync::Arc;

use bson::Bson;
use toa_outbox_core::{
    error::Result,
    model::{failure::Reason, transition::Attempt},
    sink::Outcome,
    store::{
        Fetched,
        feed::ordered::{FeedOptions, Phase, token_position},
        fetched_ref, is_toa_managed,
    },
    util::clock::LeaseDeadline,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::yield_now,
    time::Instant,
};

use super::{CommitOrderDelivery, StopReason, item::Item};
use crate::{
    pipeline::{completion::EventKey, in_flight::Attempts, worker::RENDER_SLICE},
    registry::cursors::Cursor,
};

/// The total size of the rows that a stream holds.
const MAX_BYTES: u32 = 8 * 1024 * 1024;

/// The most that one row counts towards [`MAX_BYTES`], so that the head and a neighbour always fit.
pub(super) const MAX_ROW_BYTES: u32 = MAX_BYTES / 2;

impl CommitOrderDelivery {
    /// Reads the feed from `cursor` and sends its rendered rows to `items`, until the receiver is
    /// dropped. Waits while the rows that are not yet delivered fill the byte budget.
    pub(super) async fn read(
        self,
        cursor: Cursor,
        deadline: LeaseDeadline,
        items: mpsc::Sender<Item>,
    ) -> Result<(), StopReason> {
        let budget = Arc::new(Semaphore::new(MAX_BYTES as usize));
        let options = FeedOptions {
            batch_size: u32::try_from(self.order.batch_size).unwrap_or(u32::MAX),
            interval: self.outbox.interval(),
            routes: self.route_ids(),
            // The sink's registered routes that this instance does not serve.
            remote_routes: &|| self.remote_routes(),
            now: &|| self.outbox.now(),
        };
        let mut feed = self.cursors.feed(cursor, options);

        let mut is_first = true;
        let mut yielded_at = Instant::now();
        loop {
            // Rendering runs user code and may be slow, so let other tasks run regularly.
            if yielded_at.elapsed() >= RENDER_SLICE {
                yield_now().await;
                yielded_at = Instant::now();
            }

            let entry = feed.next().await?;
            // The first entry shows that the feed works again.
            if std::mem::take(&mut is_first) {
                self.operation.set_error(None);
            }

            // The feed never returns some due rows, such as scheduled ones. Pass their ids on in an
            // empty item, so that the next checkpoint hands them to the pumps, which poll for due
            // rows.
            if !entry.passed_rows.is_empty() {
                let item = Item {
                    passed_rows: entry.passed_rows,
                    ..Item::empty(entry.phase)
                };
                if items.send(item).await.is_err() {
                    return Ok(());
                }
            }

            let item = match entry.row {
                Some(row) => Item {
                    permit: reserve(&budget, &row).await,
                    // If this is long ago when the row is to be sent, the row is first checked
                    // again, because an operator may have discarded it.
                    checked_at: entry.read_at,
                    ..self.build_item(entry.phase, row, entry.token, &deadline)
                },
                // An entry without a row only advances the cursor. `is_lost` reports that the Toa
                // framework deleted one of its own rows before the feed could read it.
                None => Item {
                    is_lost: entry.is_deleted_toa_row,
                    ..Item::new(entry.phase, None, entry.token)
                },
            };
            if items.send(item).await.is_err() {
                return Ok(());
            }
        }
    }

    /// Turns a fetched row into an item with a message for each route that the stream must deliver.
    ///
    /// If the sink has dead letters, a malformed row is skipped, and one that fails to render is
    /// rejected. Without dead letters, either blocks the stream.
    pub(super) fn build_item(
        &self,
        phase: Phase,
        fetched: Fetched,
        token: Option<Bson>,
        deadline: &LeaseDeadline,
    ) -> Item {
        let mut item = Item::new(phase, fetched_ref(&fetched), token);
        item.is_toa_managed = is_toa_managed(&fetched);

        let dead_letters = self.policy(&item).dead_letters();
        let (row, remaining) = match fetched {
            Ok(decoded) => decoded,
            // Skip the row: the feed's periodic scan finds it again once it is fixed. A row whose
            // id has an unsupported type (`item.row` is `None`) is always skipped, and for good.
            Err(malformed) if dead_letters || item.row.is_none() => {
                self.malformed.report(&malformed);
                return item;
            }
            Err(malformed) => {
                self.sink.metrics.malformed.increment(1);
                item.blocked = Some(Reason::unreadable(&malformed.problem));
                return item;
            }
        };

        item.created_at = Some(row.created_at());
        item.event = Some(EventKey::new(&row.event));

        // Send on the routes that are outstanding, belong to this sink and may select the event. A
        // delivery with a due time (`nextAttemptAt`) is left to the pump.
        let outstanding = self
            .outbox
            .outstanding(&row, &remaining, |_, due_at| due_at.is_none());
        let matching = self.routes().candidates(&row.event);
        let routes = self.sink.routes.intersection(matching);
        let attempts = Attempts::first(outstanding.routes.intersection(routes));
        let rendered = self.sink.render(&row, &attempts, deadline);

        item.filtered = rendered.filtered;
        item.unsent = rendered.messages;
        // Tell the sink where the row stands in commit order.
        let position = item.token.as_ref().and_then(token_position).map(Arc::from);
        for (_, message) in &mut item.unsent {
            message.position = position.clone();
        }

        // The routes without a message get their result now. An unmatched route, such as a label
        // whose condition is false, has nothing to send and counts as delivered.
        let first = Attempt::default();
        for route in rendered.unmatched.iter() {
            item.results.push((route, first, Outcome::Delivered));
        }
        for (route, error) in rendered.failed {
            let matcher = &*self.routes().list[route].id.matcher;
            let reason = format!("label {}: {error}", item.event_name().unwrap_or(matcher));
            let reason = Reason::unbuildable(reason);
            if dead_letters {
                item.results.push((route, first, Outcome::Reject(reason)));
            } else {
                item.blocked = Some(reason);
            }
        }
        item
    }
}

/// Waits until `row` fits in the stream's byte budget.
async fn reserve(budget: &Arc<Semaphore>, row: &Fetched) -> Option<OwnedSemaphorePermit> {
    let bytes = row
        .as_ref()
        .map_or(0, |(row, _)| row.event.size())
        .min(MAX_ROW_BYTES as usize) as u32;
    // Cannot fail, because the semaphore is never closed.
    budget.clone().acquire_many_owned(bytes).await.ok()
}
