//! Chooses a message that may go first, whatever its backoff.
//!
//! A row that the sink's events or filter exclude is finished on the way, as it would be after the
//! resume. The backlog therefore either yields a canary or runs empty.

use std::{collections::HashSet, sync::Arc};

use toa_outbox_core::{
    error::Result,
    lease::Lanes,
    model::{
        row::Row,
        sink::Order,
        transition::{PARKED, PendingDelivery},
    },
    store::{Fetched, ReadLimit, RemainingRoutes, RowClass, RowCursor},
};

use super::Candidate;
use crate::pipeline::{
    dispatcher::Dispatcher,
    in_flight::Attempts,
    outbox_state::OutboxState,
    sendable::Sendable,
    worker::{RenderedRow, SinkHandle},
};

/// The rows per read of the outstanding deliveries, and per lookup of a key.
const READ_ROWS: u32 = 100;

/// A time at which every backoff has ended.
const END_OF_BACKOFFS: i64 = PARKED - 1;

pub(super) struct Search<'a> {
    outbox: &'a OutboxState,
    dispatcher: &'a Dispatcher,
    sink: &'a SinkHandle,
    /// The lanes that this instance owns for the sink, as of before the reads.
    lanes: Lanes,
    /// The keys whose first message was looked up in vain.
    blocked_keys: HashSet<Arc<str>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(dispatcher: &'a Dispatcher, sink: &'a SinkHandle) -> Self {
        let outbox = dispatcher.outbox();
        Self {
            outbox,
            dispatcher,
            sink,
            lanes: outbox.ownership_of(sink.routes).lanes(),
            blocked_keys: HashSet::new(),
        }
    }

    /// Returns `None` if the owned lanes have no such message, or the request has ended.
    pub(super) async fn run(mut self) -> Result<Option<Candidate>> {
        let store = self.outbox.store();
        // The outboxes take turns, which bounds the memory.
        let _turn = self.sink.limit().lock_lookup().await;
        let lanes = self.lanes.list();
        if lanes.is_empty() || !self.is_requested() {
            return Ok(None);
        }

        // A new row goes first, because one that has failed may be poison.
        let mut order = self.sink.options().order;
        if !order.has_cursor() {
            let new_rows = store.scan(RowClass::Unrouted).await?;
            if let Some(candidate) = self.examine(new_rows).await? {
                return Ok(Some(candidate));
            }
            // Include the parked rows, which may have become the first of their keys.
            order = Order::None;
        }

        let matchers = self.outbox.matchers(self.lanes.routes_for(&lanes));
        let limit = ReadLimit::rows(READ_ROWS);
        let routed_rows = store
            .find_due_for_sink(
                self.sink.name(),
                &matchers,
                order,
                END_OF_BACKOFFS,
                &lanes,
                limit,
            )
            .await?;
        self.examine(routed_rows).await
    }

    fn is_requested(&self) -> bool {
        self.sink.driver().canary_request().is_some()
    }

    async fn examine(&mut self, mut batches: Box<dyn RowCursor>) -> Result<Option<Candidate>> {
        while self.is_requested()
            && let Some(mut batch) = batches.next_batch().await?
        {
            let fetched: Vec<_> = batch.rows().collect();
            let rows = self.prepare(fetched).await?;
            if let Some(candidate) = self.choose(rows).await? {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// Returns the rows that this instance may send, those with the fewest attempts first. Routes
    /// the scheduled ones, which a later read then finds.
    async fn prepare(&self, fetched: Vec<Fetched>) -> Result<Vec<Sendable>> {
        let mut rows = Vec::new();
        let mut scheduled = Vec::new();
        for fetched in fetched {
            let Some((row, remaining)) = self.dispatcher.accept(fetched) else {
                continue;
            };
            if row.not_before.is_some() && remaining == RemainingRoutes::All {
                scheduled.push(row.to_ref());
            } else {
                rows.extend(self.to_sendable(row, &remaining));
            }
        }
        self.outbox.route_scheduled(&scheduled).await?;

        rows.sort_by_key(|Sendable { attempts, .. }| {
            let routes = attempts.routes.iter();
            routes.map(|route| attempts.get(route).attempts).max()
        });
        Ok(rows)
    }

    /// Returns the first candidate that `rows` lead to, and finishes the excluded rows before it.
    async fn choose(&mut self, rows: Vec<Sendable>) -> Result<Option<Candidate>> {
        let mut excluded = Vec::new();
        let mut chosen = None;
        for row in rows {
            // Rendering runs user code.
            tokio::task::coop::consume_budget().await;
            let mut rendered = self.render(&row);
            match Candidate::take(row, &mut rendered) {
                Ok(candidate) => chosen = self.first_in_order(candidate).await?,
                Err(row) => {
                    let mut completion = row.completion(None);
                    self.sink.record_unsent(&row, rendered, &mut completion);
                    excluded.push(completion);
                }
            }
            if chosen.is_some() {
                break;
            }
        }

        // Fails if there are none, or if the completer has reported that it cannot write one.
        let _ = self.sink.submit_awaited(excluded).await;
        Ok(chosen)
    }

    /// Returns `candidate`, or in key order the first message of its key. Returns `None` if that
    /// cannot be sent.
    async fn first_in_order(&mut self, candidate: Candidate) -> Result<Option<Candidate>> {
        let Sendable { row, attempts, .. } = &candidate.row;
        // Replays bypass the order.
        let is_replay = |route| attempts.get(route).replays > 0;
        let is_keyed = self.sink.sequencer.is_some() && !candidate.routes.iter().all(is_replay);
        let Some(sequence) = row.sequence.as_ref().filter(|_| is_keyed) else {
            return Ok(Some(candidate));
        };
        if !self.blocked_keys.insert(sequence.key.clone()) {
            return Ok(None);
        }

        let matchers = self.outbox.matchers(candidate.row.lease.routes);
        let keys = [sequence.key.clone()];
        let mut batches = self
            .outbox
            .store()
            .find_sequenced(self.sink.name(), &matchers, &keys, 0, READ_ROWS)
            .await?;

        while let Some(mut batch) = batches.next_batch().await? {
            for fetched in batch.rows() {
                let accepted = self.dispatcher.accept(fetched);
                let Some(row) =
                    accepted.and_then(|(row, remaining)| self.to_sendable(row, &remaining))
                else {
                    return Ok(None);
                };

                let mut rendered = self.render(&row);
                if let Ok(first) = Candidate::take(row, &mut rendered) {
                    return Ok(Some(first));
                }
            }
        }
        Ok(None)
    }

    fn render(&self, row: &Sendable) -> RenderedRow {
        self.sink
            .render(&row.row, &row.attempts, &row.lease.deadline)
    }

    /// Returns `None` if this instance may send `row` on none of its `remaining` routes.
    fn to_sendable(&self, row: Arc<Row>, remaining: &RemainingRoutes) -> Option<Sendable> {
        let lease = self.lanes.leases(row.lane).pop()?;

        let mut attempts = Attempts::default();
        match remaining {
            RemainingRoutes::All => attempts.routes = lease.routes,
            RemainingRoutes::Only(deliveries) => {
                for delivery in deliveries.iter().filter(|it| self.may_send(it)) {
                    if let Some(route) = self.outbox.routes().index_of(&delivery.route) {
                        attempts.add_stored(route, delivery);
                    }
                }
            }
        }

        let attempts = attempts.restrict(lease.routes);
        (!attempts.routes.is_empty()).then(|| Sendable {
            row,
            attempts,
            lease,
            is_routed: *remaining != RemainingRoutes::All,
        })
    }

    fn may_send(&self, delivery: &PendingDelivery) -> bool {
        match delivery.next_attempt_at {
            // A cursor sends these.
            None => !self.sink.options().order.has_cursor(),
            Some(PARKED) => true,
            // A delivery that has not failed keeps its schedule.
            Some(due_at) => delivery.error.is_some() || due_at <= self.outbox.now(),
        }
    }
}
