//! Sends the queued rows of an ordered stream through the sink's driver, one request at a time.
//!
//! If the head keeps failing, the [neighbour test](super::policy) tells a poison row from an
//! outage. The test sends the next row out of turn. If that is delivered and the head then fails
//! again, the head is dead-lettered. If the neighbour fails too, that counts as an outage.
//!
//! Rows come from the [reader](super::reader), and finished ones go to the
//! [checkpoint](super::checkpoint). A *stall* is the retry state of a head that has failed or is
//! *blocked*. A blocked row can be neither sent nor dead-lettered, for example because it is
//! malformed.
//!
//! See the [glossary](toa_outbox_core::glossary) for *head* and *cursor*.

mod canary;

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::{
        failure::Reason,
        pause::CanaryId,
        row::{Date, RowRef, now_millis},
        transition::Attempt,
    },
    routing::message::Message,
    sink::Outcome,
    store::feed::ordered::StoredRow,
    telemetry::log::LogThrottle,
    util::clock::sleep_until_opt,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::Instant,
};

use super::{
    Owner, RETRY_DELAY, StopReason, check_saved,
    checkpoint::{Checkpoint, LastSave},
    item::Item,
    policy::{Decision, HeadPolicy, Step},
    reader::MAX_ROW_BYTES,
};
use crate::{
    pipeline::driver::{BatchResult, BatchSlot},
    registry::cursors::Cursor,
};

/// How long after it was read a row is sent without checking that it is still wanted.
const RECHECK_MS: i64 = 1000;

pub(super) struct DeliveryLoop<'a> {
    owner: &'a Owner<'a>,
    cursor: &'a mut Cursor,
    log_throttle: &'a mut LogThrottle,
    items: mpsc::Receiver<Item>,
    reader_task: JoinSet<Result<(), StopReason>>,
    /// Unfinished rows in delivery order. The first is the head.
    queue: VecDeque<Item>,
    /// `Some` while the head blocks the stream.
    stall: Option<Stall>,
    retry_requests: watch::Receiver<Option<Date>>,
    /// Until when to wait for a batch to fill.
    linger_until: Instant,
    checkpoint: Checkpoint,
    last_save: LastSave,
}

struct Stall {
    row: RowRef,
    policy: HeadPolicy,
    since: Instant,
    retry_at: Instant,
    /// When to read the row again. No later than `retry_at`.
    reload_at: Instant,
    /// Keeps the stall in the health report of this instance.
    blockage: Option<Arc<Reason>>,
}

/// What ends the wait for the driver.
enum Turn<'a> {
    Send(BatchSlot<'a>),
    Canary(CanaryId),
    Checkpoint,
}

/// A request to the sink.
struct Request {
    batch: Vec<Message>,
    /// The queue position of each message's row, in ascending order.
    indexes: Vec<usize>,
    attempt: Attempt,
    is_neighbour: bool,
}

impl Request {
    fn rows(&self) -> usize {
        self.indexes.chunk_by(PartialEq::eq).count()
    }
}

struct Response {
    outcomes: Vec<Outcome>,
    /// Whether the only message timed out or was refused, which uses no attempt.
    is_refused: bool,
    started_at: Instant,
}

impl Stall {
    fn new(row: RowRef, failures: u32) -> Self {
        Self {
            row,
            policy: HeadPolicy::new(failures),
            since: Instant::now(),
            retry_at: Instant::now(),
            reload_at: Instant::now(),
            blockage: None,
        }
    }
}

impl<'a> DeliveryLoop<'a> {
    /// Spawns the reader, which feeds the loop from the position of `cursor`.
    pub(super) fn new(
        owner: &'a Owner<'a>,
        cursor: &'a mut Cursor,
        log_throttle: &'a mut LogThrottle,
    ) -> Self {
        let stream = owner.stream;
        let (sender, items) = mpsc::channel(stream.order.batch_size);

        // A `JoinSet` aborts the reader when the loop is dropped.
        let mut reader_task = JoinSet::new();
        reader_task.spawn(
            stream
                .clone()
                .read(cursor.clone(), owner.deadline.clone(), sender),
        );

        let last_save = LastSave {
            at: Instant::now(),
            has_failure: cursor.failure.is_some(),
        };
        Self {
            owner,
            cursor,
            log_throttle,
            items,
            reader_task,
            queue: VecDeque::new(),
            stall: None,
            retry_requests: stream.driver().retry_requests(),
            linger_until: Instant::now(),
            checkpoint: Checkpoint::default(),
            last_save,
        }
    }

    pub(super) async fn run(mut self) -> Result<(), StopReason> {
        loop {
            if let Err(reason) = self.step().await {
                // Otherwise the next owner would repeat what was already delivered.
                return self.write_checkpoint().await.and(Err(reason));
            }
        }
    }

    /// Takes in what the reader has produced, and then either waits or sends the next request.
    async fn step(&mut self) -> Result<(), StopReason> {
        self.owner.check_lease()?;

        while self.has_capacity()
            && let Ok(item) = self.items.try_recv()
        {
            self.push(item);
        }
        // Move the finished rows from the queue to the checkpoint.
        self.collect();

        let now = Instant::now();
        let is_reading = !self.items.is_closed() || !self.items.is_empty();
        // Once the reader has stopped, deliver what it has left, and then return its error. Without
        // a reader, a lone stalled head never gets a neighbour to test, so stop then too.
        let is_stuck = self.stall.is_some() && self.queue.len() == 1;
        if !is_reading && (self.queue.is_empty() || is_stuck) {
            return Err(self.stop_reason().await);
        }

        // When to turn to the head, or `None` if there is none.
        let ready_at = if let Some(stall) = &self.stall {
            Some(stall.reload_at)
        } else if self.queue.is_empty() {
            None
        } else if self.linger_until > now && is_reading && !self.is_full() {
            // Give the batch time to fill.
            Some(self.linger_until)
        } else {
            Some(now)
        };
        // There is nothing to send yet, so record the progress and wait.
        if ready_at.is_none_or(|ready_at| ready_at > now) {
            self.write_checkpoint().await?;
            return self.receive(is_reading, ready_at).await;
        }

        let is_due = self.checkpoint.due_at.is_some_and(|due_at| due_at <= now);
        if is_due || self.checkpoint.rows >= self.owner.stream.order.batch_size {
            self.write_checkpoint().await?;
        }

        // A stalled head is read again first, and is sent only if it has changed or is due.
        if self.stall.is_some() && !self.reload_head().await? {
            return Ok(());
        }
        if let Some(reason) = self.queue[0].blocked.clone() {
            self.fail_canary(&reason).await?;
            return self.block(RETRY_DELAY, &reason).await;
        }
        // `send` returns `true` if a neighbour test needs another request at once.
        while self.send().await? {}
        Ok(())
    }

    fn has_capacity(&self) -> bool {
        self.queue.len() < self.owner.stream.order.batch_size
    }

    /// Returns `true` if the queue has a whole batch, or the reader may be out of byte budget.
    fn is_full(&self) -> bool {
        let permits = self.queue.iter().filter_map(|item| item.permit.as_ref());
        let bytes: usize = permits.map(|permit| permit.num_permits()).sum();
        !self.has_capacity() || bytes >= MAX_ROW_BYTES as usize
    }

    /// Queues an item unless its row is already queued. The stream may repeat a backlog row, which
    /// must not become its own neighbour.
    fn push(&mut self, item: Item) {
        if item.row.is_none() || self.queue.iter().all(|queued| queued.row != item.row) {
            self.queue.push_back(item);
        }
    }

    /// Waits for the next item, for an operator to end the backoff, or until `deadline`.
    async fn receive(
        &mut self,
        is_reading: bool,
        deadline: Option<Instant>,
    ) -> Result<(), StopReason> {
        let can_receive = is_reading && self.has_capacity();
        let created_at = self.created_at();
        let next = async {
            tokio::select! {
                item = self.items.recv(), if can_receive => item,
                () = sleep_until_opt(deadline) => None,
                Ok(()) = self.retry_requests.changed() => {
                    if let Some(stall) = &mut self.stall {
                        stall.retry_at = Instant::now();
                        stall.reload_at = stall.retry_at;
                    }
                    None
                }
            }
        };

        if let Some(item) = self.owner.wait(created_at, next).await? {
            self.push(item);
        }
        Ok(())
    }

    async fn stop_reason(&mut self) -> StopReason {
        match self.reader_task.join_next().await {
            Some(Ok(Err(reason))) => reason,
            Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            // The reader returns `Ok` only after the receiver is dropped.
            Some(Ok(Ok(()))) | None => StopReason::Cancelled,
        }
    }

    /// Moves finished rows to the checkpoint. A new head inherits an earlier owner's failure count.
    fn collect(&mut self) {
        self.checkpoint.collect(self.owner, &mut self.queue);
        let head = self.queue.front().and_then(|head| head.row.as_ref());
        self.stall.take_if(|stall| Some(&stall.row) != head);

        if self.stall.is_none()
            && let Some(row) = head
        {
            let failures = self.cursor.failures(row);
            if failures > 0 {
                self.stall = Some(Stall::new(row.clone(), failures));
            }
        }
    }

    async fn write_checkpoint(&mut self) -> Result<(), StopReason> {
        self.checkpoint
            .write(self.owner, &self.queue, self.cursor, &mut self.last_save)
            .await
    }

    /// Returns the messages that the next request may contain, and the queue position of each.
    fn next_messages(&self, is_neighbour: bool) -> (Vec<usize>, Vec<&Message>) {
        let first_row = if is_neighbour { 1 } else { 0 };
        let max_rows = self
            .owner
            .stream
            .order
            .batch_size
            .saturating_sub(self.checkpoint.rows);

        // A message that has failed is sent alone, and so is its neighbour.
        let has_failed = self
            .stall
            .as_ref()
            .is_some_and(|stall| stall.policy.requests() > 0);
        let max_messages = if has_failed { 1 } else { usize::MAX };

        self.queue
            .iter()
            .enumerate()
            .skip(first_row)
            .take(max_rows.max(1))
            .take_while(|(_, item)| item.blocked.is_none())
            .flat_map(|(index, item)| item.unsent.iter().map(move |(_, message)| (index, message)))
            .take(max_messages)
            .unzip()
    }

    /// Returns `true` if one of the rows at `indexes` was read too long ago to be sent unchecked.
    fn needs_recheck(&self, indexes: &[usize]) -> bool {
        let oldest = indexes
            .iter()
            .map(|&index| self.queue[index].checked_at)
            .min()
            .flatten();
        oldest.is_none_or(|at| now_millis() - at > RECHECK_MS)
    }

    /// Sends one request, with the next messages from the head on or, during a neighbour test, one
    /// of the neighbour. Returns `true` if the head has failed and its neighbour must follow now.
    async fn send(&mut self) -> Result<bool, StopReason> {
        let driver = self.owner.stream.driver();
        let is_neighbour = self
            .stall
            .as_ref()
            .is_some_and(|stall| stall.policy.step == Step::Neighbour);

        // Wait for the driver's permission to send. If the checkpoint becomes due first, return so
        // that `step` writes it, except in a neighbour test, whose requests must be consecutive.
        let (indexes, offered) = self.next_messages(is_neighbour);
        let due_at = self.checkpoint.due_at.filter(|_| !is_neighbour);
        let turn = async {
            tokio::select! {
                biased;
                slot = driver.acquire(&offered) => Turn::Send(slot),
                id = driver.canary_requested() => Turn::Canary(id),
                () = sleep_until_opt(due_at) => Turn::Checkpoint,
            }
        };
        // `wait` fails if the lease ends, and meanwhile reports the head's age as the sink's lag.
        let slot = match self.owner.wait(self.created_at(), turn).await? {
            Turn::Send(slot) => slot,
            Turn::Canary(id) => return Box::pin(self.send_canary(id)).await.map(|()| false),
            Turn::Checkpoint => return Ok(false),
        };

        // If a queued row was deleted or discarded meanwhile, start over.
        let mut request = self.build_request(indexes, &offered[..slot.size], is_neighbour);
        if self.needs_recheck(&request.indexes) && self.drop_withdrawn().await? {
            return Ok(false);
        }

        match self.transmit(slot, &mut request).await? {
            Some(response) => self.settle(&request, &response).await,
            None => Ok(false),
        }
    }

    /// Returns the request for `messages`, whose rows are at the leading `indexes` of the queue.
    fn build_request(
        &self,
        mut indexes: Vec<usize>,
        messages: &[&Message],
        is_neighbour: bool,
    ) -> Request {
        // Only a stalled head has failed before. Operators' replays never use the ordered stream.
        let stall = self.stall.as_ref().filter(|_| !is_neighbour);
        let attempts = stall.map_or(0, |stall| stall.policy.failures);

        indexes.truncate(messages.len());
        let mut batch: Vec<Message> = messages.iter().copied().cloned().collect();
        for message in &mut batch {
            message.attempt = attempts + 1;
        }

        Request {
            batch,
            indexes,
            attempt: Attempt {
                replays: 0,
                attempts,
            },
            is_neighbour,
        }
    }

    /// Sends `request`. Returns `None` if it failed as a whole, and the driver will grant a smaller
    /// one next.
    async fn transmit(
        &mut self,
        slot: BatchSlot<'_>,
        request: &mut Request,
    ) -> Result<Option<Response>, StopReason> {
        // Count the rows as in flight before checking the lease. A concurrent rebalance then either
        // waits for them, or has already ended the lease.
        let stream = self.owner.stream;
        let guard = stream
            .outbox
            .in_flight()
            .track_ordered(stream.sink.routes, request.rows());
        self.owner.check_lease()?;

        let started_at = Instant::now();
        // This request satisfies an operator's earlier request to retry now.
        self.retry_requests.mark_unchanged();
        let (outcomes, is_refused) = match slot.send(&mut request.batch).await {
            BatchResult::Outcomes(outcomes) => (outcomes, false),
            BatchResult::Overloaded(reason) => (vec![Outcome::throttled(reason, None)], true),
            BatchResult::Bisect => return Ok(None),
            BatchResult::Aborted => return Err(StopReason::Cancelled),
        };

        self.checkpoint.add_request(guard);
        Ok(Some(Response {
            outcomes,
            is_refused,
            started_at,
        }))
    }

    /// Records the outcomes of `request`. Returns `true` if a neighbour test needs another at once.
    async fn settle(&mut self, request: &Request, response: &Response) -> Result<bool, StopReason> {
        // `failed` is the first message that must be retried, so a stall ends unless that is the
        // head's. `collect` removes the finished rows from the queue, which makes the failed row
        // the head.
        let outcomes = &response.outcomes;
        let failed = self.apply(&request.indexes, outcomes, request.attempt);
        if !request.is_neighbour && failed != Some(0) {
            self.end_stall();
        }
        self.collect();

        // A failure, or any outcome of the neighbour, decides what happens to the head.
        if failed.is_some() || request.is_neighbour {
            let index = failed.unwrap_or(0);
            return self
                .decide(&request.batch[index], &outcomes[index], response.is_refused)
                .await;
        }

        self.prepare_next_batch(response.started_at, request.rows())
            .await?;
        Ok(false)
    }

    /// Follows a successful request of `rows` rows. Sets how long the next batch may fill, and
    /// writes the checkpoint if its row limit would cut a batch of the same size short.
    async fn prepare_next_batch(
        &mut self,
        started_at: Instant,
        rows: usize,
    ) -> Result<(), StopReason> {
        let order = &self.owner.stream.order;

        // Once the queue has run empty, give the next batch an interval to fill.
        self.linger_until = started_at;
        if self.queue.is_empty() {
            self.linger_until += order.interval;
        }

        if self.checkpoint.rows + rows > order.batch_size {
            self.write_checkpoint().await?;
        }
        Ok(())
    }

    /// Finishes the messages of a batch that were delivered, skipped or are to be dead-lettered.
    /// Returns the batch position of the first other one, which must be retried. `indexes` has the
    /// queue position of each message's row, in ascending order.
    fn apply(
        &mut self,
        indexes: &[usize],
        outcomes: &[Outcome],
        attempt: Attempt,
    ) -> Option<usize> {
        let stream = self.owner.stream;
        let mut failed = None;
        // Go backwards, so that finishing a message does not shift those still to be handled.
        for (position, (&index, outcome)) in indexes.iter().zip(outcomes).enumerate().rev() {
            // The position of the message among those of its row.
            let offset = position - indexes.partition_point(|&other| other < index);
            let item = &mut self.queue[index];

            // `unsent` pairs each message with the routes that share it. Count it once, on the
            // first of them.
            if let (Some(row), Some(route)) = (&item.row, item.unsent[offset].0.iter().next()) {
                stream
                    .sink
                    .record_metrics(&row.id, item.event_name(), route, attempt, outcome);
            }

            // A permanent rejection is final, unless the retry policy has no dead letters.
            let is_dead =
                matches!(outcome, Outcome::Reject(_)) && stream.policy(item).dead_letters();
            if is_dead || outcome.error().is_none() {
                item.finish(offset, attempt, outcome);
            } else {
                failed = Some(position);
            }
        }
        failed
    }

    /// Handles a failure of the head or any outcome of its neighbour. Returns `true` if the
    /// neighbour is next. `is_refused` marks an overload or timeout, which the message itself may
    /// have caused.
    ///
    /// The stall's `policy` counts the head's failures and makes the decision: take the next step
    /// of the neighbour test at once (`Continue`), send the head again after a delay (`Retry`), do
    /// so and also report the destination as down (`Outage`), or give up on it (`DeadLetter`).
    async fn decide(
        &mut self,
        message: &Message,
        outcome: &Outcome,
        is_refused: bool,
    ) -> Result<bool, StopReason> {
        let stream = self.owner.stream;
        let driver = stream.driver();
        let interval = stream.outbox.interval();

        // A neighbour that is rejected must be dead-lettered. That is impossible for a row that the
        // Toa framework manages, because the relay cannot write to it.
        let is_testable = |item: &Item| item.blocked.is_none() && !item.is_toa_managed;
        let has_neighbour = self.queue.get(1).is_some_and(is_testable);
        let Some(retry) = self.queue.front().map(|head| stream.policy(head)) else {
            return Ok(false);
        };
        // This starts a stall if the head has none yet.
        let Some(Stall { policy, since, .. }) = self.stall() else {
            return Ok(false);
        };

        let is_head = policy.step != Step::Neighbour;

        // Refusals use no attempts, so `on_refusal` starts a neighbour test once they have lasted
        // long enough. A pause or throttling says nothing about the head, and cancels a test.
        let decision = if is_refused && policy.on_refusal(has_neighbour, retry, since.elapsed()) {
            Decision::Continue
        } else if let Outcome::Pause { .. } = outcome {
            // The driver logs the pause and holds back the next request.
            policy.cancel_test();
            return Ok(false);
        } else if let Outcome::Throttled { retry_after, .. } = outcome {
            policy.cancel_test();
            // Without a requested delay, wait as long as the driver suggests. It suggests none
            // while the whole sink's breaker is open, which then delays the next request itself.
            let deferral = driver.deferral(message).unwrap_or_default();
            Decision::Retry(retry_after.unwrap_or(deferral.min(interval)))
        } else if policy.step == Step::Neighbour {
            policy.on_neighbour(outcome)
        } else {
            policy.on_head_failure(outcome, has_neighbour, retry, interval)
        };

        let failures = policy.failures;
        if is_head && decision != Decision::DeadLetter {
            let failure = self.queue[0].note_failure(&stream.sink, outcome);
            self.checkpoint.completions.extend(failure);
        }

        // Carry out the decision.
        match (decision, outcome.error()) {
            // The neighbour is sent at once, even if the head's failure has opened a breaker.
            (Decision::Continue, _) => driver.skip_backoff(message),
            (Decision::Retry(delay), Some(reason)) => self.block(delay, reason).await?,
            (Decision::Outage(delay), Some(reason)) => {
                driver.report_outage(message, reason);
                self.block(delay, reason).await?;
            }
            (Decision::DeadLetter, _) => {
                // `failures` includes this attempt, but `Attempt` counts only the earlier ones.
                let attempt = Attempt {
                    replays: 0,
                    attempts: failures.saturating_sub(1),
                };
                self.queue[0].finish(0, attempt, outcome);
                self.end_stall();
                self.collect();
            }
            // The neighbour was delivered, and the head is already due.
            (_, None) => {}
        }
        Ok(decision == Decision::Continue)
    }

    /// Returns the head's stall, which begins now if there is none.
    fn stall(&mut self) -> Option<&mut Stall> {
        let row = self.queue.front()?.row.as_ref()?;
        Some(self.stall.get_or_insert_with(|| Stall::new(row.clone(), 0)))
    }

    fn end_stall(&mut self) {
        if self.stall.take().is_some() {
            self.cursor.failure = None;
        }
    }

    /// Retries the head after `delay`. Logs the reason and stores it in the cursor for operators.
    async fn block(&mut self, delay: Duration, reason: &Reason) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let now = Instant::now();
        // Record the rows before the head now, because the stall may last long.
        self.write_checkpoint().await?;
        let Some(stall) = self.stall() else {
            return Ok(());
        };

        stall.retry_at = now + delay;
        // Read the row again at least once per interval, to notice if an operator repairs, discards
        // or deletes it.
        stall.reload_at = now + delay.min(stream.outbox.interval());
        let row = stall.row.clone();
        let failures = stall.policy.failures;

        let outbox = stream.outbox.name();
        let blockage = format!("ordered delivery from {outbox} is blocked by row {row}: {reason}");
        // The health report lists the blockage for as long as the stall holds this handle.
        stall.blockage = Some(
            stream
                .sink
                .worker()
                .report_blockage(&reason.with_text(blockage)),
        );
        self.log_throttle.log(&format!("{row}: {reason}"), |_| {
            tracing::warn!(
                outbox,
                sink = stream.driver().name(),
                %row,
                failures,
                reason = &**reason,
                "ordered delivery is blocked on a row, later rows are waiting"
            );
        });

        // Make the next checkpoint with a finished row save the cursor, which clears this failure.
        self.last_save.has_failure = true;
        let saved = stream
            .cursors
            .record_failure(self.cursor, &row, failures, reason)
            .await?;
        check_saved(saved)
    }

    /// Replaces the stalled head with the outbox's current version of the row. Returns `true` if
    /// it should be sent now, because it has changed or its retry is due.
    async fn reload_head(&mut self) -> Result<bool, StopReason> {
        let stream = self.owner.stream;
        let (Some(stall), Some(head)) = (&mut self.stall, self.queue.front_mut()) else {
            return Ok(false);
        };

        // Match a blocked row by id alone: none of it was sent, and a repair may have replaced it.
        let row = match head.blocked {
            Some(_) => RowRef::any(stall.row.id.clone()),
            None => stall.row.clone(),
        };

        let has_changed = match stream
            .cursors
            .rows
            .reload(&row, &stream.route_ids())
            .await?
        {
            StoredRow::Unfinished(row) => {
                // Render the row again, at the head's position in the stream (`phase` and `token`).
                // `update` takes over the new messages, and returns `true` if they differ.
                let token = head.token.clone();
                head.update(stream.build_item(head.phase, row, token, &self.owner.deadline))
            }
            // The row predates the sink's registration, so its state says nothing about this sink.
            StoredRow::Unrouted => false,
            // Someone else has finished the row. Updating from an empty item clears the head's
            // messages, but keeps its position.
            StoredRow::Published => head.update(Item::empty(head.phase)),
            // `delete` clears the messages too. Unlike `update`, it also drops the results, which
            // have no row to be written to, and counts a row that Toa manages as lost.
            StoredRow::Deleted => {
                tracing::warn!(
                    outbox = stream.outbox.name(),
                    sink = stream.driver().name(),
                    row = %stall.row,
                    "the row that blocked ordered delivery was deleted, skipping it"
                );
                head.delete()
            }
        };

        let now = Instant::now();
        let is_due = has_changed || stall.retry_at <= now;
        if is_due {
            stall.retry_at = now;
        }
        stall.reload_at = stall.retry_at.min(now + stream.outbox.interval());

        // Drop what an operator has discarded anywhere in the queue. Do so after the reload, so
        // that no discard made before the head was repaired is missed. This also catches the
        // discard of a malformed head, which the reload cannot decode.
        self.drop_withdrawn().await?;
        // `drop_withdrawn` only empties items and removes none, so the head is still at index 0.
        Ok(is_due && !self.queue[0].is_finished())
    }

    /// Drops the queued messages that an operator has discarded, or whose rows were deleted, since
    /// they were read. Returns `true` if there were any. The emptied items stay in the queue until
    /// `collect` removes them.
    async fn drop_withdrawn(&mut self) -> Result<bool, StopReason> {
        let stream = self.owner.stream;
        let now = now_millis();
        let rows: Vec<RowRef> = self
            .queue
            .iter()
            .filter_map(|item| item.row.clone())
            .collect();
        let existing = stream.cursors.rows.find_existing(&rows).await?;
        let by_id: HashMap<_, _> = existing
            .iter()
            .map(|(row, discarded)| (&row.id, (row, discarded)))
            .collect();

        let mut has_changed = false;
        for item in &mut self.queue {
            // `send` skips this check for rows that were checked recently.
            item.checked_at = Some(now);
            // An item without a row only carries the stream's position.
            let Some(row) = &item.row else { continue };

            // A stored row with the same id may be another row, as after a restore. Ours is then
            // gone. `discarded` lists the routes on which an operator has discarded the row.
            has_changed |= match by_id.get(&row.id).filter(|(stored, _)| row.matches(stored)) {
                None => item.delete(),
                Some((_, discarded)) if discarded.is_empty() => false,
                Some((_, discarded)) => {
                    let routes = discarded
                        .iter()
                        .filter_map(|route| stream.routes().index_of(route));
                    item.discard(routes.collect())
                }
            };
        }

        // The head or its neighbour may have changed, which invalidates a running neighbour test.
        if has_changed {
            self.cancel_test();
        }
        Ok(has_changed)
    }

    fn cancel_test(&mut self) {
        if let Some(stall) = &mut self.stall {
            stall.policy.cancel_test();
        }
    }

    fn created_at(&self) -> Option<i64> {
        self.queue.front()?.created_at
    }
}
