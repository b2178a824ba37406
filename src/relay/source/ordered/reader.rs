//! Prefetches and renders the rows of an ordered sink: the backlog, then the change stream.
//!
//! The stream misses some outstanding rows: those that were malformed, had an unknown label, were
//! reset by hand, or predate its start. To find them, the reader lists the outstanding rows every
//! interval and then reads the cluster time as a fence. Once the stream passes the fence, the
//! delivery loop handles the listed rows that are still outstanding.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bson::{Bson, RawDocument, Timestamp};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::Instant,
};

use super::{OrderedStream, StopReason, item::Item};
use crate::{
    error::Error,
    model::{clock::LeaseDeadline, row::RowId},
    relay::{completer::EventKey, source::has_passed, worker::add_message},
    sink::Outcome,
    store::{
        Attempt,
        change_stream::{self, InsertStream},
        cursors::{Cursor, Phase},
        is_scheduled, row_id,
    },
    telemetry::metrics::FailureKind,
};

/// Clock skew between writers and MongoDB beyond which a backlog row may be delivered twice.
const MAX_SKEW_MS: i64 = 60_000;

/// How long the stream may stay empty without advancing, while rows are waiting for it. Even an
/// idle shard writes to its oplog every 20 seconds.
const STALL_TIMEOUT: Duration = Duration::from_secs(45);

const MAX_DEDUP_ROWS: usize = 100_000;

/// The total raw size of the rows that a stream holds.
const MAX_BYTES: u32 = 8 * 1024 * 1024;

/// The most that one row counts towards [`MAX_BYTES`], so that the head and a neighbour always fit.
pub(super) const MAX_ROW_BYTES: u32 = MAX_BYTES / 2;

impl OrderedStream {
    /// Reads the backlog, if any, and then the stream, until the receiver is dropped.
    pub(super) async fn read(
        self,
        mut cursor: Cursor,
        deadline: LeaseDeadline,
        items: mpsc::Sender<Item>,
    ) -> Result<(), StopReason> {
        let mut dedup = BacklogDedup::default();
        let budget = Arc::new(Semaphore::new(MAX_BYTES as usize));
        let start_ms = i64::from(cursor.start.time) * 1000;
        if cursor.phase == Phase::Backlog {
            let batch_size = u32::try_from(self.order.batch_size).unwrap_or(u32::MAX);
            let mut rows = self.cursors.read_backlog(&cursor, batch_size).await?;
            while self.cursors.advance(&mut rows).await? {
                self.set_error(None);
                if is_scheduled(rows.current()) {
                    continue;
                }
                let permit = reserve(&budget, rows.current()).await;
                let mut item = self.build_item(Phase::Backlog, rows.current(), None, &deadline);
                item.permit = permit;
                if let Some(row) = &item.row
                    && item
                        .created_at
                        .is_none_or(|created_at| created_at > start_ms - MAX_SKEW_MS)
                {
                    dedup.add(row);
                }
                if items.send(item).await.is_err() {
                    return Ok(());
                }
            }
            cursor.phase = Phase::Stream;
        }
        self.read_stream(cursor, dedup, &deadline, &budget, &items)
            .await
    }

    async fn read_stream(
        &self,
        cursor: Cursor,
        mut dedup: BacklogDedup,
        deadline: &LeaseDeadline,
        budget: &Arc<Semaphore>,
        items: &mpsc::Sender<Item>,
    ) -> Result<(), StopReason> {
        let resume_token = cursor
            .token
            .as_ref()
            .map(change_stream::parse_token)
            .transpose();
        let resume_token = resume_token.map_err(StopReason::HistoryLost)?;
        let store = &self.dispatcher.store;
        let classify = |error: Error, is_closed| {
            if is_closed || error.is_history_lost() {
                StopReason::HistoryLost(match error {
                    // Leave out the operation, whose mention of privileges would mislead.
                    Error::Store { source, .. } => source.kind.to_string(),
                    error => error.to_string(),
                })
            } else {
                StopReason::Failed(error)
            }
        };
        let mut stream = InsertStream::resume_outbox(store, cursor.start, resume_token)
            .await
            .map_err(|error| classify(error, false))?;
        self.set_error(None);
        let new_scan = || {
            let routes = [self.routes().ids(self.sink.routes), self.remote_routes()].concat();
            self.cursors
                .scan_outstanding(&routes, self.dispatcher.registry.now())
        };
        let (mut scan, mut next_scan) = (None, Instant::now());
        // Outstanding rows, and the fence that was read after listing them.
        let mut fenced: Option<(Vec<RowId>, Timestamp)> = None;
        let mut last_advance = (None, Instant::now());
        loop {
            if fenced.is_none() && next_scan <= Instant::now() {
                let result = scan.get_or_insert_with(new_scan).next_row_ids().await;
                match result {
                    Ok(Some(rows)) => fenced = Some((rows, change_stream::fence(store).await?)),
                    result => {
                        if let Err(error) = result {
                            tracing::debug!(%error, "scan for outstanding rows failed, restarting it");
                        }
                        scan = None;
                        next_scan = Instant::now() + self.dispatcher.interval;
                    }
                }
            }
            let inserted = match stream.next().await {
                Ok(inserted) => inserted,
                // The stream closes if the collection is dropped or renamed.
                Err(error) => return Err(classify(error, stream.is_closed)),
            };
            let position = stream.cluster_time();
            if inserted.is_some() || fenced.is_none() || position != last_advance.0 {
                last_advance = (position, Instant::now());
            } else if last_advance.1.elapsed() >= STALL_TIMEOUT {
                return Err(stream.stalled_error(STALL_TIMEOUT).into());
            }
            let reached =
                fenced.take_if(|(_, fence)| has_passed(*fence, inserted.as_ref(), position));
            if let Some((passed_rows, _)) = reached {
                let item = Item {
                    passed_rows,
                    ..Item::new(cursor.phase, None, None)
                };
                if items.send(item).await.is_err() {
                    return Ok(());
                }
            }
            let item = match &inserted {
                Some(inserted) => {
                    let Some(row) = inserted.row() else { continue };
                    if is_scheduled(row) || row_id(row).is_some_and(|id| dedup.is_duplicate(&id)) {
                        Item::new(cursor.phase, None, inserted.resume_token())
                    } else {
                        Item {
                            permit: reserve(budget, row).await,
                            ..self.build_item(cursor.phase, row, inserted.resume_token(), deadline)
                        }
                    }
                }
                None => Item::new(cursor.phase, None, stream.resume_token()),
            };
            if items.send(item).await.is_err() {
                return Ok(());
            }
        }
    }

    pub(super) fn build_item(
        &self,
        phase: Phase,
        raw: &RawDocument,
        token: Option<Bson>,
        deadline: &LeaseDeadline,
    ) -> Item {
        let mut item = Item::new(phase, row_id(raw), token);
        let (metrics, dead_letters) = (&self.sink.metrics, self.policy().dead_letters());
        let (row, remaining) = match self.dispatcher.store.decode(raw) {
            Ok(decoded) => decoded,
            // Skip the row. The scan finds it once it is fixed, unless its id is unsupported.
            Err(malformed) if dead_letters || item.row.is_none() || malformed.is_toa_managed => {
                self.dispatcher.report_malformed(&malformed);
                return item;
            }
            Err(malformed) => {
                metrics.malformed.increment(1);
                item.blocked = Some(malformed.to_string());
                return item;
            }
        };
        let event = EventKey::new(&row.event);
        (item.created_at, item.event) = (Some(row.created_at()), Some(event));
        let (row, full_row) = (Arc::new(row), self.order.full_event);
        let position: Option<Arc<str>> = item.token.as_ref().and_then(position).map(Arc::from);
        // The pump handles deliveries that have a `nextAttemptAt`.
        let outstanding = self
            .dispatcher
            .outstanding(&row, &remaining, |_, due_at| due_at.is_none());
        let matching = self.routes().candidates(&row.event);
        // Makes the labels share one decoded copy of the event, if any of them needs it.
        let _decoded = row.event.decoded();
        let sink_routes = self.sink.routes.intersection(matching);
        for index in outstanding.routes.intersection(sink_routes).iter() {
            let Some(route) = self.routes().list.get(index) else {
                continue;
            };
            let first_result = |result: Outcome| (index, Attempt::default(), result);
            match route.render(&row, full_row, deadline) {
                Ok(None) => item.results.push(first_result(Outcome::Delivered)),
                Ok(Some(mut message)) => {
                    message.position = position.clone();
                    add_message(&mut item.unsent, index, message);
                }
                Err(error) => {
                    let name = item.event_name();
                    metrics.record_failed(index, name, FailureKind::Render);
                    let reason = format!("label {}: {error}", name.unwrap_or(&*route.id.label));
                    if dead_letters {
                        item.results.push(first_result(Outcome::Reject(reason)))
                    } else {
                        item.blocked = Some(reason)
                    }
                }
            }
        }
        item
    }
}

/// Waits until `raw` fits in the stream's byte budget.
async fn reserve(budget: &Arc<Semaphore>, raw: &RawDocument) -> Option<OwnedSemaphorePermit> {
    let bytes = raw.as_bytes().len().min(MAX_ROW_BYTES as usize) as u32;
    // Cannot fail, because the semaphore is never closed.
    budget.clone().acquire_many_owned(bytes).await.ok()
}

/// Backlog rows that were written around the cursor's start, which the stream may repeat.
#[derive(Default)]
struct BacklogDedup {
    positions: HashMap<RowId, usize>,
    /// The backlog position of the last row that the stream repeated.
    last_position: usize,
}

impl BacklogDedup {
    fn add(&mut self, row: &RowId) {
        if self.positions.len() < MAX_DEDUP_ROWS {
            self.positions.insert(row.clone(), self.positions.len());
        }
    }

    /// Returns `true` if the stream's next row can be skipped because the backlog included it.
    ///
    /// Deduplication ends at the first row that is new or out of id order. From there the sink
    /// receives every row in commit order, so that its final state is correct.
    fn is_duplicate(&mut self, row: &RowId) -> bool {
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

/// Returns the resume token's `_data` string, which sorts in commit order.
fn position(token: &Bson) -> Option<&str> {
    token.as_document()?.get_str("_data").ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedup_skips_rows_while_order_matches() {
        let [a, b, c, d] = [0; 4].map(|_| RowId::new());
        let new_dedup = || {
            let mut dedup = BacklogDedup::default();
            [&a, &b, &c].into_iter().for_each(|row| dedup.add(row));
            dedup
        };
        let duplicates = |rows: [&RowId; 4]| {
            let mut dedup = new_dedup();
            rows.map(|row| dedup.is_duplicate(row))
        };
        assert_eq!(duplicates([&a, &b, &c, &d]), [true, true, true, false]);
        assert_eq!(duplicates([&b, &a, &c, &d]), [true, false, false, false]);
        assert_eq!(duplicates([&a, &d, &b, &c]), [true, false, false, false]);
    }
}
