//! Delivers the rows of one outbox to an ordered sink in commit order, from one instance at a time.
//!
//! The cursor's phases are snapshot, backlog and stream. Rows that predate the sink are delivered
//! in id order. Later rows follow the change stream, which, unlike paging by id, cannot miss a
//! transaction that commits late with an older id.
//!
//! - **No gaps.** The snapshot covers the rows committed before the cursor's [start] and the stream
//!   covers the rest. A row in both is delivered twice only if id order differed from commit order,
//!   or if the owner changed in between.
//! - **Missed rows**, such as a malformed row that was fixed later, are found by the [reader] and
//!   get a `nextAttemptAt`. The owner's pump then delivers them like any retry, out of order.
//! - **One owner.** An ordered sink has a single [lane](crate::relay::lease). Leases do not
//!   overlap, and a rebalance waits for the batch in flight. If there are two owners anyway, the
//!   cursor's epoch lets only the newer one save.
//! - **Outcomes are written before the cursor advances.** A crash in between repeats a batch. In
//!   the opposite order, it would leave outstanding rows behind the cursor.

mod bisection;
mod reader;
mod recovery;
mod start;
#[cfg(feature = "sidecar")]
mod watermarks;

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bson::Bson;
use futures::future::try_join_all;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::super::{
    completer::{Completion, EventKey},
    dispatcher::Dispatcher,
    in_flight::Attempts,
    worker::SinkHandle,
};
use crate::{
    error::Error,
    model::{
        clock::{LeaseDeadline, sleep_until_opt},
        retry::{OrderOptions, RetryPolicy},
        row::{RowId, now_millis},
    },
    relay::driver::{Driver, Sent},
    routing::{
        message::Message,
        routes::{RouteSet, Routes},
    },
    sink::Outcome,
    store::{
        Attempt, DeliveryUpdate,
        cursors::{Cursor, CursorStore, Phase},
        documents, retry_delays,
    },
    telemetry::{log::LogThrottle, metrics},
};
use bisection::{Action, BatchPlan, BatchStatus, Bisection};

pub(crate) use start::create_cursors;
#[cfg(feature = "sidecar")]
pub(crate) use watermarks::Watermarks;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Lease expiry sends no notification, so the owner polls for it.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often to save an idle cursor, so that its resume token stays within the oplog.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Delivery from one outbox to one ordered sink.
#[derive(Clone)]
pub(in crate::relay) struct OrderedStream {
    dispatcher: Arc<Dispatcher>,
    sink: Arc<SinkHandle>,
    order: OrderOptions,
    cursors: CursorStore,
}

#[derive(Debug)]
enum StopReason {
    /// The relay is shutting down or the lease has ended.
    Cancelled,
    /// Another instance has taken over the cursor.
    Superseded,
    /// The change stream cannot resume from the saved position.
    HistoryLost(String),
    Failed(Error),
}

impl From<Error> for StopReason {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// A queued row and its delivery progress.
struct Item {
    /// The phase it was read in. The cursor enters this phase once it advances past the item.
    phase: Phase,
    /// `None` if the item only reports stream progress.
    row: Option<RowId>,
    /// The resume token after this item. `None` in the backlog phase.
    token: Option<Bson>,
    /// Messages not yet delivered, each with the routes it covers.
    unsent: Vec<(RouteSet, Message)>,
    /// Final results for the other routes, from the sink or from rendering.
    results: Vec<(usize, Attempt, Outcome)>,
    /// Why the row can be neither delivered nor dead-lettered.
    blocked: Option<String>,
    /// The number of messages in the last failed batch, and the error.
    last_failure: (usize, String),
    /// In Unix milliseconds.
    created_at: Option<i64>,
    /// `None` if the row could not be decoded.
    event: Option<EventKey>,
    /// Rows that the stream has passed by this point and that may still be outstanding.
    passed_rows: Vec<RowId>,
}

impl OrderedStream {
    pub(in crate::relay) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: &Arc<SinkHandle>,
    ) -> Option<Self> {
        Some(Self {
            dispatcher: dispatcher.clone(),
            sink: sink.clone(),
            order: sink.worker.options.order?,
            cursors: CursorStore::new(&dispatcher.store, &sink.worker.name),
        })
    }

    /// Delivers whenever this instance owns the sink's lane.
    pub(in crate::relay) async fn run(self, stop: CancellationToken) {
        let mut lanes = self.dispatcher.lanes.restrict(self.sink.routes);
        let mut log_throttle = LogThrottle::default();
        // Every instance snapshots, because retention could delete rows before an owner is chosen.
        if let Some(Err(reason)) = stop.run_until_cancelled(self.snapshot()).await {
            self.log_stop(&reason, &mut log_throttle);
        }
        while !stop.is_cancelled() {
            match lanes.lanes().lease(0) {
                Some(lease) => {
                    let owner = Owner {
                        stream: &self,
                        deadline: lease.deadline,
                        stop: &stop,
                    };
                    if let Err(reason) = owner.run(&mut log_throttle).await {
                        self.log_stop(&reason, &mut log_throttle);
                    }
                }
                None => self.record_lag(None),
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = lanes.changed() => {}
                () = sleep(RETRY_DELAY) => {}
            }
        }
    }

    /// Completes the snapshot phase. A sink that starts now gets only rows that are outstanding.
    async fn snapshot(&self) -> Result<(), StopReason> {
        let (registry, collection) = (
            &self.dispatcher.registry,
            self.dispatcher.store.collection(),
        );
        let served = registry.snapshot().served(collection, self.routes());
        if served.intersection(self.sink.routes).is_empty() {
            // The cursor belongs to a declaration, whose routes may differ from ours.
            Err(StopReason::Cancelled)
        } else if self.sink.worker.options.starts_now {
            Ok(self.cursors.end_snapshot().await?)
        } else {
            Ok(self.cursors.snapshot(self.routes()).await?)
        }
    }

    fn driver(&self) -> &Driver {
        &self.sink.worker.driver
    }

    fn policy(&self) -> &RetryPolicy {
        &self.sink.worker.options.retry
    }

    fn routes(&self) -> &Routes {
        &self.dispatcher.routes
    }

    /// Records the age of the next undelivered row, or zero if there is none.
    fn record_lag(&self, created_at: Option<i64>) {
        let age = created_at.map_or(0, |created_at| now_millis() - created_at);
        let age = Duration::from_millis(age.try_into().unwrap_or(0));
        metrics::set_cursor_lag(self.routes().component(), self.driver().name(), age);
    }

    fn log_stop(&self, stop_reason: &StopReason, log_throttle: &mut LogThrottle) {
        let message = match stop_reason {
            StopReason::Cancelled => return,
            StopReason::Superseded => "another instance took over the cursor".to_owned(),
            StopReason::HistoryLost(reason) => reason.clone(),
            StopReason::Failed(error) => error.to_string(),
        };
        let (collection, sink) = (self.dispatcher.store.name(), self.driver().name());
        log_throttle.log_similar(&message, |count| {
            tracing::warn!(
                collection,
                sink,
                count,
                error = message,
                "ordered delivery interrupted, resuming from the saved cursor"
            );
        });
    }
}

/// Ownership of an ordered sink for the duration of one lease.
struct Owner<'a> {
    stream: &'a OrderedStream,
    deadline: LeaseDeadline,
    stop: &'a CancellationToken,
}

impl Owner<'_> {
    async fn run(&self, log_throttle: &mut LogThrottle) -> Result<(), StopReason> {
        let mut cursor = self.take_over().await?;
        loop {
            while cursor.phase == Phase::Snapshot {
                // A snapshot can be slow, so check the lease and acquire the cursor again after it.
                let result = self.stop.run_until_cancelled(self.stream.snapshot()).await;
                result.ok_or(StopReason::Cancelled)??;
                self.check_lease()?;
                cursor = self.take_over().await?;
            }
            self.wait_for_operator(&cursor).await?;
            match DeliveryLoop::new(self, &mut cursor, log_throttle)
                .run()
                .await
            {
                Err(StopReason::HistoryLost(reason)) => self.recover(&mut cursor, &reason).await?,
                result => return result,
            }
        }
    }

    async fn take_over(&self) -> Result<Cursor, StopReason> {
        loop {
            if let Some(cursor) = self.stream.cursors.acquire().await? {
                tracing::info!(
                    collection = self.stream.dispatcher.store.name(),
                    sink = self.stream.driver().name(),
                    phase = ?cursor.phase,
                    "acquired the cursor of an ordered sink"
                );
                return Ok(cursor);
            }
            // The cursor was deleted. Starting over repeats rows, but never loses any.
            let start = self.stream.cursors.next_start().await?;
            self.stream.cursors.create(Phase::Snapshot, start).await?;
        }
    }

    fn check_lease(&self) -> Result<(), StopReason> {
        if self.deadline.is_valid() && !self.stop.is_cancelled() {
            Ok(())
        } else {
            Err(StopReason::Cancelled)
        }
    }

    /// Awaits `future` while updating the lag metric. Fails on shutdown or lease expiry.
    async fn wait<T>(
        &self,
        created_at: Option<i64>,
        future: impl Future<Output = T>,
    ) -> Result<T, StopReason> {
        tokio::pin!(future);
        loop {
            self.stream.record_lag(created_at);
            self.check_lease()?;
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                output = &mut future => return Ok(output),
                () = sleep(LEASE_CHECK_INTERVAL) => {}
            }
        }
    }

    /// Sends completions to the completer and waits until they are written.
    async fn complete(&self, completions: Vec<Completion>) -> Result<(), StopReason> {
        let acks = completions.into_iter().map(|mut completion| {
            let (ack, receiver) = oneshot::channel();
            completion.ack = Some(ack);
            // The completer outlives its senders.
            let _ = self.stream.sink.completions.send(completion);
            receiver
        });
        let result = try_join_all(acks).await;
        result.map(drop).map_err(|_| StopReason::Cancelled)
    }

    /// Reschedules rows that the stream has passed but that are still outstanding.
    async fn complete_passed(&self, rows: &[RowId]) -> Result<(), StopReason> {
        let sink_routes = self.stream.sink.routes;
        let (cursors, routes) = (&self.stream.cursors, self.stream.routes().ids(sink_routes));
        let outstanding = cursors.filter_outstanding(rows, &routes).await?;
        // Due immediately, so the pump delivers it (a malformed row only once it is fixed).
        let update = DeliveryUpdate::Postponed {
            attempt: Attempt::default(),
            delay: Duration::ZERO,
            error: "not delivered by the change stream".into(),
        };
        let completions = outstanding.iter().map(|row| {
            let mut completion = Completion::new(row, Attempts::first(sink_routes));
            sink_routes
                .iter()
                .for_each(|route| completion.record(route, Some(update.clone())));
            completion
        });
        self.complete(completions.collect()).await
    }
}

fn check_saved(saved: bool) -> Result<(), StopReason> {
    if saved {
        Ok(())
    } else {
        Err(StopReason::Superseded)
    }
}

struct DeliveryLoop<'a> {
    owner: &'a Owner<'a>,
    cursor: &'a mut Cursor,
    log_throttle: &'a mut LogThrottle,
    items: mpsc::Receiver<Item>,
    reader_task: JoinSet<Result<(), StopReason>>,
    queue: VecDeque<Item>,
    bisection: Bisection,
    /// When to send the next batch even if it is not full.
    flush_at: Option<Instant>,
    saved_at: Instant,
}

impl<'a> DeliveryLoop<'a> {
    fn new(
        owner: &'a Owner<'a>,
        cursor: &'a mut Cursor,
        log_throttle: &'a mut LogThrottle,
    ) -> Self {
        let stream = owner.stream;
        let (sender, items) = mpsc::channel(stream.order.batch_size);
        let (reader, deadline) = (stream.clone(), owner.deadline.clone());
        let mut reader_task = JoinSet::new();
        reader_task.spawn(reader.read(cursor.clone(), deadline, sender));
        Self {
            owner,
            cursor,
            log_throttle,
            items,
            reader_task,
            queue: VecDeque::new(),
            bisection: Bisection::new(stream.order, stream.policy().clone()),
            flush_at: None,
            saved_at: Instant::now(),
        }
    }

    async fn run(mut self) -> Result<(), StopReason> {
        loop {
            self.fill().await?;
            match self.queue.front().and_then(|head| head.blocked.clone()) {
                Some(reason) => self.reload_blocked(&reason).await?,
                None => self.send_next().await?,
            }
        }
    }

    /// Queues prefetched items until a batch is full, or is non-empty and due.
    async fn fill(&mut self) -> Result<(), StopReason> {
        let batch_size = self.owner.stream.order.batch_size;
        loop {
            // Queue one row more than a batch, to use as a probe.
            while self.queue.len() <= batch_size
                && let Ok(item) = self.items.try_recv()
            {
                self.push(item);
            }
            let is_due = self
                .flush_at
                .is_none_or(|flush_at| flush_at <= Instant::now());
            if self.queue.len() >= batch_size || is_due && !self.queue.is_empty() {
                return Ok(());
            }
            let created_at = self.head_created_at();
            let flush_at = self.flush_at.filter(|_| !self.queue.is_empty());
            let recv = async {
                tokio::select! {
                    item = self.items.recv() => Some(item),
                    () = sleep_until_opt(flush_at) => None,
                }
            };
            match self.owner.wait(created_at, recv).await? {
                None => {}
                Some(Some(item)) => self.push(item),
                // The reader has ended. Deliver the queued items first.
                Some(None) if !self.queue.is_empty() => return Ok(()),
                Some(None) => return Err(self.stop_reason().await),
            }
        }
    }

    /// Queues an item unless its row is already queued. The stream may repeat a backlog row, which
    /// must not become its own probe.
    fn push(&mut self, item: Item) {
        if item.row.is_none() || self.queue.iter().all(|queued| queued.row != item.row) {
            self.queue.push_back(item);
        }
    }

    async fn stop_reason(&mut self) -> StopReason {
        match self.reader_task.join_next().await {
            Some(Ok(Err(reason))) => reason,
            Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            // The reader returns `Ok` only after the receiver is dropped.
            Some(Ok(Ok(()))) | None => StopReason::Cancelled,
        }
    }

    async fn send_next(&mut self) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let range = self.next_range();
        if range.is_empty() {
            // Remove complete rows behind the head to make room for a probe.
            if self.queue.get(1).is_some_and(Item::is_complete) {
                return self.complete_from(1).await;
            }
            // The reader has ended, so no probe will arrive.
            if self.items.is_closed() && self.items.is_empty() {
                return Err(self.stop_reason().await);
            }
        }
        let attempt = self.failures(range.start) + 1;
        let items = || self.queue.range(range.clone());
        let mut messages: Vec<Message> = items().flat_map(|item| item.messages(attempt)).collect();
        let slot = if messages.is_empty() {
            None
        } else {
            let acquire = stream.driver().acquire(&messages);
            Some(self.owner.wait(self.head_created_at(), acquire).await?)
        };
        let max_messages = slot.as_ref().map_or(0, |slot| slot.size);
        let (count, size) = fit_rows(items().map(|item| item.unsent.len()), max_messages);
        messages.truncate(size);
        let rows = range.start..range.start + count;
        // Track the batch before checking the lease, so that a concurrent revocation sees it.
        let guard = stream
            .dispatcher
            .in_flight
            .track_ordered(stream.sink.routes, rows.len());
        let started = Instant::now();
        self.owner.check_lease()?;
        let outcomes = match slot {
            None => Vec::new(),
            Some(slot) => match slot.send(&messages).await {
                Sent::Outcomes(outcomes) => outcomes,
                Sent::Bisect => return Ok(()),
                Sent::Aborted => return Err(StopReason::Cancelled),
            },
        };
        let (status, reason) = if rows.is_empty() {
            (
                BatchStatus::NoProbe,
                "delivery failed, waiting for another row to tell a bad row from an outage".into(),
            )
        } else {
            self.apply_outcomes(rows.clone(), outcomes)
        };
        let prior_failures = self.failures(0);
        let action = self.bisection.record(status, rows.len(), prior_failures);
        if self.bisection.is_down()
            && let Some(message) = messages.first()
        {
            stream.driver().report_outage(message, &reason);
        }
        if let Action::DeadLetter(attempts) = action {
            self.dead_letter_head(attempts);
        }
        self.complete_from(0).await?;
        // If the batch was truncated, send the rest without lingering.
        self.flush_at = (rows.len() == range.len()).then_some(started + stream.order.interval);
        match action {
            // A pause has no delay or new failure, and is logged elsewhere.
            Action::Wait(delay, failures) if !delay.is_zero() || failures > prior_failures => {
                self.report_blocked(failures, &reason).await?;
                drop(guard);
                if rows.is_empty() {
                    self.wait_for_probe(Instant::now() + delay).await
                } else {
                    self.owner.wait(self.head_created_at(), sleep(delay)).await
                }
            }
            Action::Wait(..) => Ok(()),
            Action::Continue | Action::DeadLetter(_) => {
                // Reset the head's failure count, unless a probe is about to test it.
                if !self.bisection.is_probing() {
                    self.cursor.failure = None;
                }
                Ok(())
            }
        }
    }

    /// Waits until a probe row arrives or `retry_at` passes. Either way the head is retried first,
    /// because the sink may have recovered.
    async fn wait_for_probe(&mut self, retry_at: Instant) -> Result<(), StopReason> {
        let batch_size = self.owner.stream.order.batch_size;
        loop {
            let has_capacity = self.queue.len() <= batch_size;
            let created_at = self.head_created_at();
            let recv = async {
                tokio::select! {
                    item = self.items.recv(), if has_capacity => Some(item),
                    () = sleep_until(retry_at) => None,
                }
            };
            match self.owner.wait(created_at, recv).await? {
                None => return Ok(()),
                Some(None) => return Err(self.stop_reason().await),
                Some(Some(item)) => self.push(item),
            }
            if !self.probe_range().is_empty() {
                return Ok(());
            }
            self.complete_from(1).await?;
        }
    }

    /// Returns the failure count that the cursor stores for the row at `index`.
    fn failures(&self, index: usize) -> u32 {
        let row = self.queue.get(index).and_then(|item| item.row.as_ref());
        row.map_or(0, |row| self.cursor.failures(row))
    }

    /// Returns the queue range to send next. It is empty if a probe is needed but none is queued.
    fn next_range(&self) -> Range<usize> {
        match self.bisection.plan(self.failures(0)) {
            BatchPlan::Head(size) => 0..self.unblocked().take(size).count(),
            BatchPlan::Probe => self.probe_range(),
        }
    }

    /// Returns the first row after the head that has unsent messages, or an empty range.
    fn probe_range(&self) -> Range<usize> {
        let position = self
            .unblocked()
            .skip(1)
            .position(|item| !item.unsent.is_empty());
        position.map_or(0..0, |index| index + 1..index + 2)
    }

    fn unblocked(&self) -> impl Iterator<Item = &Item> {
        self.queue.iter().take_while(|item| item.blocked.is_none())
    }

    /// Applies one outcome per message and returns the batch's status and error.
    ///
    /// A delivered message is not sent again, even if the rest of the batch failed.
    fn apply_outcomes(
        &mut self,
        rows: Range<usize>,
        outcomes: Vec<Outcome>,
    ) -> (BatchStatus, String) {
        let stream = self.owner.stream;
        let attempt = Attempt {
            replays: 0,
            attempts: self.failures(rows.start),
        };
        let (is_single, sent) = (rows.len() == 1, outcomes.len());
        let is_delivered =
            |outcome: &Outcome| matches!(outcome, Outcome::Delivered | Outcome::Unroutable);
        let any_delivered = outcomes.iter().any(is_delivered);
        let (mut worst, mut reason) = (BatchStatus::Delivered, String::new());
        let mut outcomes = outcomes.into_iter();
        for item in self.queue.range_mut(rows) {
            for (routes, message) in std::mem::take(&mut item.unsent) {
                // Messages that did not fit in the batch have no outcome.
                let (Some(outcome), Some(row)) = (outcomes.next(), &item.row) else {
                    item.unsent.push((routes, message));
                    continue;
                };
                let (status, result) = (classify(&outcome), outcome);
                for route in routes.iter() {
                    stream.sink.record_metrics(row, route, attempt, &result);
                }
                let is_dead = status == BatchStatus::Rejected && stream.policy().dead_letters();
                let is_relevant = !is_dead || is_single && !any_delivered;
                if is_relevant && status > worst {
                    (worst, reason) = (status, result.error().unwrap_or_default().to_owned());
                }
                if status == BatchStatus::Delivered || is_dead {
                    item.record(routes, attempt, &result)
                } else {
                    item.unsent.push((routes, message))
                }
            }
            if worst != BatchStatus::Delivered {
                item.last_failure = (sent, reason.clone());
            }
        }
        match worst {
            // The sink is up, since it accepted some rows. Delivery stops at the first failed row.
            BatchStatus::Failed | BatchStatus::Rejected if !is_single && any_delivered => {
                (BatchStatus::Partial, reason)
            }
            _ => (worst, reason),
        }
    }

    fn dead_letter_head(&mut self, attempts: u32) {
        if let Some(head) = self.queue.front_mut() {
            let (count, reason) = head.last_failure.clone();
            let attempt = Attempt {
                replays: 0,
                attempts: attempts.saturating_sub(1),
            };
            let failed: Vec<_> = head.unsent.drain(..count.min(head.unsent.len())).collect();
            for (routes, _) in failed {
                head.record(routes, attempt, &Outcome::Retry(reason.clone()));
            }
        }
    }

    /// Writes and dequeues the consecutive complete items from index `start`. Advances the cursor
    /// past them if `start` is 0.
    async fn complete_from(&mut self, start: usize) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let items = self.queue.range(start..);
        let count = items.take_while(|item| item.is_complete()).count();
        let mut completed: Vec<Item> = self.queue.drain(start..start + count).collect();
        let completions = completed
            .iter()
            .filter_map(|item| item.to_completion(stream));
        self.owner.complete(completions.collect()).await?;
        for item in &mut completed {
            // Rows that are still queued will be delivered in order.
            item.passed_rows.retain(|row| {
                self.queue
                    .iter()
                    .all(|queued| queued.row.as_ref() != Some(row))
            });
            if !item.passed_rows.is_empty() {
                self.owner.complete_passed(&item.passed_rows).await?;
            }
        }
        let Some(last) = completed.last().filter(|_| start == 0) else {
            return Ok(());
        };
        let is_next_phase = self.cursor.phase != last.phase;
        self.cursor.phase = last.phase;
        let row = completed.iter().rev().find_map(|item| item.row.as_ref());
        let token = completed.iter().rev().find_map(|item| item.token.as_ref());
        if row.is_some()
            || is_next_phase
            || token.is_some() && self.saved_at.elapsed() >= IDLE_SAVE_INTERVAL
        {
            self.save(row, token).await?;
        }
        Ok(())
    }

    async fn save(&mut self, row: Option<&RowId>, token: Option<&Bson>) -> Result<(), StopReason> {
        self.saved_at = Instant::now();
        let (cursors, mut backoff) = (&self.owner.stream.cursors, retry_delays());
        loop {
            match cursors.save(self.cursor, row, token).await {
                Ok(saved) => return check_saved(saved),
                Err(error) => {
                    tracing::warn!(%error, "cannot save the cursor of an ordered sink, retrying")
                }
            }
            self.owner.check_lease()?;
            sleep(backoff.next().unwrap_or_default()).await;
        }
    }

    /// Waits, then reloads the blocked head row in case it was fixed or deleted.
    async fn reload_blocked(&mut self, reason: &str) -> Result<(), StopReason> {
        self.report_blocked(0, reason).await?;
        self.owner
            .wait(self.head_created_at(), sleep(RETRY_DELAY))
            .await?;
        let stream = self.owner.stream;
        if let Some(head) = self.queue.front_mut()
            && let Some(row) = head.row.take()
        {
            let store = &stream.dispatcher.store;
            let mut batches = store
                .find_unpublished(std::slice::from_ref(&row), 1)
                .await?;
            let batch = store.next_batch(&mut batches).await?;
            let raw = batch.as_ref().and_then(|batch| documents(batch).next());
            let (phase, token) = (head.phase, head.token.take());
            *head = match raw {
                Some(raw) => stream.build_item(phase, raw, token, &self.owner.deadline),
                None => Item::new(phase, Some(row), token),
            };
        }
        Ok(())
    }

    /// Logs why the head row is stuck and stores the reason in the cursor for operators.
    async fn report_blocked(&mut self, failures: u32, reason: &str) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let Some(row) = self.queue.front().and_then(|head| head.row.as_ref()) else {
            return Ok(());
        };
        self.log_throttle
            .log(&format!("{row} {failures}: {reason}"), |_| {
                tracing::warn!(
                    collection = stream.dispatcher.store.name(),
                    sink = stream.driver().name(),
                    %row,
                    failures,
                    reason,
                    "ordered delivery is blocked on a row, later rows are waiting"
                );
            });
        let save = stream
            .cursors
            .record_failure(self.cursor, row, failures, reason);
        check_saved(save.await?)
    }

    fn head_created_at(&self) -> Option<i64> {
        self.queue.front()?.created_at
    }
}

fn classify(outcome: &Outcome) -> BatchStatus {
    match outcome {
        Outcome::Delivered | Outcome::Unroutable => BatchStatus::Delivered,
        Outcome::Reject(_) => BatchStatus::Rejected,
        Outcome::Retry(_) => BatchStatus::Failed,
        Outcome::Throttled { retry_after, .. } => {
            retry_after.map_or(BatchStatus::Unavailable, BatchStatus::Throttled)
        }
        Outcome::Pause { .. } => BatchStatus::Throttled(Duration::ZERO),
    }
}

impl Item {
    fn new(phase: Phase, row: Option<RowId>, token: Option<Bson>) -> Self {
        Self {
            phase,
            created_at: row.as_ref().and_then(RowId::timestamp_millis),
            row,
            token,
            unsent: Vec::new(),
            results: Vec::new(),
            blocked: None,
            last_failure: (0, String::new()),
            event: None,
            passed_rows: Vec::new(),
        }
    }

    fn record(&mut self, routes: RouteSet, attempt: Attempt, result: &Outcome) {
        let results = routes.iter().map(|route| (route, attempt, result.clone()));
        self.results.extend(results);
    }

    fn is_complete(&self) -> bool {
        self.unsent.is_empty() && self.blocked.is_none()
    }

    fn messages(&self, attempt: u32) -> impl Iterator<Item = Message> {
        self.unsent.iter().map(move |(_, message)| Message {
            attempt,
            ..message.clone()
        })
    }

    fn to_completion(&self, stream: &OrderedStream) -> Option<Completion> {
        let row = self.row.as_ref().filter(|_| !self.results.is_empty())?;
        let mut completion = Completion::new(row, Attempts::default());
        completion.outcome.event = self.event.clone();
        for (route, attempt, result) in &self.results {
            completion.attempts.add(*route, *attempt);
            let update = stream.sink.resolve(row, *route, *attempt, result);
            completion.record(*route, update);
        }
        Some(completion)
    }
}

/// Returns how many rows and messages fit in a batch of `max_messages`. A row is split only if it
/// exceeds the limit on its own.
fn fit_rows(row_sizes: impl Iterator<Item = usize>, max_messages: usize) -> (usize, usize) {
    let (mut count, mut messages) = (0, 0);
    for row_size in row_sizes {
        if messages + row_size > max_messages {
            if messages == 0 {
                return (count + 1, max_messages);
            }
            break;
        }
        count += 1;
        messages += row_size;
    }
    (count, messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_split_only_oversized_rows() {
        for (rows, max_messages, expected) in [
            (&[2, 2, 2][..], 6, (3, 6)),
            (&[2, 2, 2], 5, (2, 4)),
            (&[2, 2, 2], 2, (1, 2)),
            (&[2, 2, 2], 1, (1, 1)),
            (&[3, 1], 2, (1, 2)),
            // Rows without messages use no space.
            (&[0, 1, 0, 1], 1, (3, 1)),
            (&[0, 2], 1, (2, 1)),
            (&[0, 0], 0, (2, 0)),
        ] {
            assert_eq!(
                fit_rows(rows.iter().copied(), max_messages),
                expected,
                "{rows:?} {max_messages}"
            );
        }
    }
}
