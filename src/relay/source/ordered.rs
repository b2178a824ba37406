//! Gives an ordered sink the rows of a collection in the order of their commits, from one replica at a time.
//!
//! ```text
//!   not the owner ──► takes over the cursor ──► pin ──► backlog ──► stream
//!         ▲                                 (what the outbox holds)   │ lost history: what is still owed, from a new start
//!         └────── its lease has ended, or another took over ◄─────────┘
//! ```
//!
//! **The order** is that of the change stream: a transaction that commits late with an older id is not passed over, as it would be by
//! whoever pages through ids. What was committed before the sink began is in no stream; that comes by id.
//!
//! **No hole.** `start`, a time before the sink was registered, parts the two: what was committed before it is in the outbox when it is
//! pinned, and what was committed after it the stream brings, whatever has become of it. What is in both comes twice only if its
//! order was not that of the commits, or the owner changes in between.
//!
//! **What the stream does not bring**, such as a row that could not be read and was mended later, [is found](reader) and gets a `due`. From
//! then on it is delivered as what is tried again to any sink: by a sweep, and in no order. The owner sweeps all lanes for it.
//!
//! **One owner** at a time: to an ordered sink all rows are of [one lane](crate::relay::lease). Its lease ends before another begins, and a
//! hand-over waits for the batch that is [on its way](InFlight::in_order). Should there be two owners all the same, the epoch of the cursor lets
//! only the later one save.
//!
//! **Written first.** A batch is delivered, the settler writes down what became of its rows, and then the cursor moves past them. The other
//! way round, a crash in between would leave rows owed that nobody delivers any more; this way it repeats a batch.

mod bisection;
mod reader;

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
    routing::{
        message::Message,
        routes::{RouteSet, Routes},
    },
    sink::{BatchError, MAX_RETRY_AFTER, MIN_BACKOFF, Outcome, SendResult, SinkDriver},
    store::{
        Attempt, DeliveryUpdate, change_stream,
        cursors::{Cursor, CursorStore, Phase},
        documents, retry_delays,
    },
    telemetry::{log::LogThrottle, metrics},
};
use bisection::{Action, BatchPlan, BatchStatus, Bisection};

/// How long after something failed it is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often an owner looks whether its lease has ended: nobody tells where the clock ends it.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the cursor is saved while nothing is committed, so that the history it needs is not lost.
const IDLE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// An ordered sink of one collection.
#[derive(Clone)]
pub(in super::super) struct OrderedStream {
    dispatcher: Arc<Dispatcher>,
    sink: Arc<SinkHandle>,
    driver: SinkDriver,
    order: OrderOptions,
    cursors: CursorStore,
}

/// Why a replica delivers no more for now.
#[derive(Debug)]
enum StopReason {
    /// It is to stop, or its lease has ended.
    Cancelled,
    /// Another has taken over the cursor.
    Superseded,
    /// The stream does not go on from where it was.
    HistoryLost(String),
    Failed(Error),
}

impl From<Error> for StopReason {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// What comes next in the order of the commits, and what became of it so far.
struct Item {
    /// In which phase it was read. The cursor is in that phase once all up to here is settled.
    phase: Phase,
    /// None where the stream has brought nothing, and moved on.
    row: Option<RowId>,
    /// Where the stream goes on after it; none in a backlog.
    token: Option<Bson>,
    /// The messages that the sink does not have yet, and the routes that each is for.
    unsent: Vec<(RouteSet, Message)>,
    /// What the sink, or who made the messages, said of the other routes.
    results: Vec<(usize, Attempt, SendResult)>,
    /// Why it can neither be delivered nor given up.
    blocked: Option<String>,
    /// How many of the messages that are left have failed together, and why.
    last_failure: (usize, String),
    /// When it was made, in milliseconds since the epoch.
    created_at: Option<i64>,
    /// What its event is; none where that could not be read.
    event: Option<EventKey>,
    /// Until when it is new; none: it is not, or was tried.
    live_until: Option<Instant>,
    /// Rows that the stream has passed by now, and that may owe something still.
    passed_rows: Vec<RowId>,
}

impl OrderedStream {
    /// None for a sink to which no order is kept.
    pub(in super::super) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: &Arc<SinkHandle>,
    ) -> Option<Self> {
        Some(Self {
            dispatcher: dispatcher.clone(),
            sink: sink.clone(),
            driver: sink.worker.driver.clone()?,
            order: sink.worker.options.order?,
            cursors: CursorStore::new(&dispatcher.store, &sink.worker.name),
        })
    }

    /// Delivers whenever this replica is the owner.
    pub(in super::super) async fn run(self, stop: CancellationToken) {
        let mut lanes = self.dispatcher.lanes.restrict(self.sink.routes);
        let mut log_throttle = LogThrottle::default();
        // Not only the owner does this: until it is agreed who that is, the server may reap much of what the outbox holds.
        let snapshot = self.cursors.snapshot(self.routes());
        if let Some(Err(error)) = stop.run_until_cancelled(snapshot).await {
            self.log_stop(&StopReason::Failed(error), &mut log_throttle);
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

    fn policy(&self) -> &RetryPolicy {
        &self.sink.worker.options.retry
    }

    fn routes(&self) -> &Routes {
        &self.dispatcher.routes
    }

    /// The row that is next was made then; none: the sink has all.
    fn record_lag(&self, created_at: Option<i64>) {
        let age = created_at.map_or(0, |created_at| now_millis() - created_at);
        let age = Duration::from_millis(age.try_into().unwrap_or(0));
        metrics::set_cursor_lag(self.routes().component(), self.driver.name(), age);
    }

    fn log_stop(&self, stop_reason: &StopReason, log_throttle: &mut LogThrottle) {
        let message = match stop_reason {
            StopReason::Cancelled => return,
            StopReason::Superseded => "another replica has taken over its cursor".to_owned(),
            StopReason::HistoryLost(reason) => reason.clone(),
            StopReason::Failed(error) => error.to_string(),
        };
        let (collection, sink) = (self.dispatcher.store.name(), self.driver.name());
        log_throttle.log_similar(&message, |count| {
            tracing::warn!(
                collection,
                sink,
                count,
                "{message}; the ordered sink goes on from where it was saved last"
            );
        });
    }
}

/// A replica that delivers to the sink, for as long as its lease lasts.
struct Owner<'a> {
    stream: &'a OrderedStream,
    deadline: LeaseDeadline,
    stop: &'a CancellationToken,
}

impl Owner<'_> {
    async fn run(&self, log_throttle: &mut LogThrottle) -> Result<(), StopReason> {
        let mut cursor = self.take_over().await?;
        while cursor.phase == Phase::Snapshot {
            // It may take long, and by then the cursor may be another's.
            let snapshot = self.stream.cursors.snapshot(self.stream.routes());
            let result = self.stop.run_until_cancelled(snapshot).await;
            result.ok_or(StopReason::Cancelled)??;
            self.check_lease()?;
            cursor = self.take_over().await?;
        }
        loop {
            match DeliveryLoop::new(self, &mut cursor, log_throttle)
                .run()
                .await
            {
                Err(StopReason::HistoryLost(reason)) => self.restart(&mut cursor, &reason).await?,
                result => return result,
            }
        }
    }

    async fn take_over(&self) -> Result<Cursor, StopReason> {
        loop {
            if let Some(cursor) = self.stream.cursors.acquire().await? {
                self.stream.driver.on_takeover();
                tracing::info!(
                    collection = self.stream.dispatcher.store.name(),
                    sink = self.stream.driver.name(),
                    phase = ?cursor.phase,
                    "an ordered sink is given its rows by this replica"
                );
                return Ok(cursor);
            }
            // Someone has deleted it. To begin anew is a repetition, and anything less might be a loss.
            let start = change_stream::operation_time_for(&self.stream.dispatcher.store).await?;
            self.stream.cursors.create(start, false).await?;
        }
    }

    /// Goes on with what is still owed, by id, and then with what is committed from now on.
    async fn restart(&self, cursor: &mut Cursor, reason: &str) -> Result<(), StopReason> {
        tracing::error!(
            collection = self.stream.dispatcher.store.name(),
            sink = self.stream.driver.name(),
            reason,
            "the change stream does not go on from where this ordered sink was, its history is lost; the sink is given what it is \
             still owed in the order of ids, which is not that of the commits, and then what is committed from now on"
        );
        let cursors = &self.stream.cursors;
        let start = change_stream::operation_time_for(&self.stream.dispatcher.store).await?;
        // Acknowledged by a majority, so that what was committed before the start can be read from here on.
        check_saved(cursors.restart(cursor, start, None).await?)?;
        let upper = cursors.max_id().await?;
        check_saved(cursors.restart(cursor, start, upper).await?)
    }

    fn check_lease(&self) -> Result<(), StopReason> {
        if self.deadline.is_valid() && !self.stop.is_cancelled() {
            Ok(())
        } else {
            Err(StopReason::Cancelled)
        }
    }

    /// Waits for something, and tells meanwhile how old the row is that is next.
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

    /// Has the settler write this, and waits until it has.
    async fn complete(&self, completions: Vec<Completion>) -> Result<(), StopReason> {
        let acks = completions.into_iter().map(|mut completion| {
            let (ack, receiver) = oneshot::channel();
            completion.ack = Some(ack);
            // The settler outlives who tells it.
            let _ = self.stream.sink.completions.send(completion);
            receiver
        });
        let result = try_join_all(acks).await;
        result.map(drop).map_err(|_| StopReason::Cancelled)
    }

    /// Takes care of those of these rows, all of which the stream has passed, that still owe something to the sink.
    async fn complete_passed(&self, rows: &[RowId], phase: Phase) -> Result<(), StopReason> {
        let sink_routes = self.stream.sink.routes;
        let (cursors, routes) = (&self.stream.cursors, self.stream.routes().ids(sink_routes));
        let outstanding = cursors.filter_outstanding(rows, &routes).await?;
        let completions = outstanding.iter().map(|(row, is_readable)| {
            let update = match phase {
                // The sink begins now, and the row was committed before.
                Phase::Skip if *is_readable => DeliveryUpdate::Delivered,
                // A sweep finds the row, since it is due at once. One that cannot be read has to be mended first.
                _ => DeliveryUpdate::Postponed {
                    attempt: Attempt::default(),
                    delay: Duration::ZERO,
                    error: "it could not be delivered when the change stream brought it".into(),
                },
            };
            let mut completion = Completion::new(row, Attempts::first(sink_routes));
            sink_routes
                .iter()
                .for_each(|route| completion.record(route, Some(update.clone())));
            completion
        });
        self.complete(completions.collect()).await
    }
}

/// Whether the cursor was still this owner's when it was saved.
fn check_saved(saved: bool) -> Result<(), StopReason> {
    if saved {
        Ok(())
    } else {
        Err(StopReason::Superseded)
    }
}

/// Delivers what is read, batch after batch.
struct DeliveryLoop<'a> {
    owner: &'a Owner<'a>,
    cursor: &'a mut Cursor,
    log_throttle: &'a mut LogThrottle,
    /// Read ahead, by a task of its own.
    items: mpsc::Receiver<Item>,
    reader_task: JoinSet<Result<(), StopReason>>,
    queue: VecDeque<Item>,
    bisection: Bisection,
    /// When the next batch goes, full or not.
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

    /// Delivers until something ends it.
    async fn run(mut self) -> Result<(), StopReason> {
        loop {
            self.fill().await?;
            match self.queue.front().and_then(|head| head.blocked.clone()) {
                Some(reason) => self.reload_blocked(&reason).await?,
                None => self.send_next().await?,
            }
        }
    }

    /// Takes in what is read by now. Waits where there is nothing, or a batch has time to become full.
    async fn fill(&mut self) -> Result<(), StopReason> {
        let batch_size = self.owner.stream.order.batch_size;
        loop {
            // One more than goes at once, to tell who is to blame.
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
            let (created_at, flush_at) = (
                self.head_created_at(),
                self.flush_at.filter(|_| !self.queue.is_empty()),
            );
            let recv = async {
                tokio::select! {
                    item = self.items.recv() => Some(item),
                    () = sleep_until_opt(flush_at) => None,
                }
            };
            match self.owner.wait(created_at, recv).await? {
                None => {}
                Some(Some(item)) => self.push(item),
                // What was read before the end is finished first.
                Some(None) if !self.queue.is_empty() => return Ok(()),
                Some(None) => return Err(self.stop_reason().await),
            }
        }
    }

    /// Queues what was read. The stream may bring a row of the backlog again: while that row waits here, it would pass for its own neighbour.
    fn push(&mut self, item: Item) {
        if item.row.is_none() || self.queue.iter().all(|queued| queued.row != item.row) {
            self.queue.push_back(item);
        }
    }

    /// Why nothing more is read.
    async fn stop_reason(&mut self) -> StopReason {
        match self.reader_task.join_next().await {
            Some(Ok(Err(reason))) => reason,
            Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
            // The reader ends without an error only when nobody takes what it reads.
            Some(Ok(Ok(()))) | None => StopReason::Cancelled,
        }
    }

    /// Delivers what is next, and does what follows from how it went.
    async fn send_next(&mut self) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let range = self.next_range();
        if range.is_empty() {
            // The rows behind the first have nothing for the sink. They make room for one that has.
            if self.queue.get(1).is_some_and(Item::is_complete) {
                return self.complete_from(1).await;
            }
            // No other row will come.
            if self.items.is_closed() && self.items.is_empty() {
                return Err(self.stop_reason().await);
            }
        }
        let (rows, messages) = self.build_batch(range.clone());
        // Counted before the lease is looked at: whoever ends that sees what is on its way.
        let guard = stream.dispatcher.in_flight.track_ordered(rows.len());
        let (started, generation) = (Instant::now(), stream.driver.abort_epoch());
        self.owner.check_lease()?;
        let outcomes = if messages.is_empty() {
            Vec::new()
        } else {
            match stream.driver.send_batch(&messages, generation).await {
                Ok(outcomes) => outcomes,
                Err(BatchError::Aborted) => return Err(StopReason::Cancelled),
                Err(BatchError::RateLimited(ready_at)) => {
                    drop(guard);
                    return self.wait_rate_limit(ready_at).await;
                }
                Err(BatchError::Paused) => {
                    drop(guard);
                    // Rows before the first that has something for the sink do not wait with it.
                    self.complete_from(0).await?;
                    return self
                        .owner
                        .wait(self.head_created_at(), stream.driver.resumed())
                        .await;
                }
                // Of several rows perhaps one alone is to blame, and has to be found before it is given up.
                Err(BatchError::Rejected(reason))
                    if rows.len() == 1
                        || messages.len() == 1
                        || !stream.policy().dead_letters() =>
                {
                    vec![Outcome::Reject(reason); messages.len()]
                }
                Err(BatchError::Rejected(reason) | BatchError::Failed(reason)) => {
                    vec![Outcome::Retry(reason); messages.len()]
                }
                Err(BatchError::Unavailable(reason)) => {
                    let retry_after = None;
                    vec![
                        Outcome::Throttled {
                            reason,
                            retry_after
                        };
                        messages.len()
                    ]
                }
            }
        };
        let (status, reason) = if rows.is_empty() {
            (
                BatchStatus::NoProbe,
                "it failed, and there is no other row yet to tell whether it is to blame".into(),
            )
        } else {
            self.apply_outcomes(rows.clone(), outcomes)
        };
        let prior_failures = self.failures(0);
        let action = self.bisection.record(status, rows.len(), prior_failures);
        if self.bisection.is_down() {
            stream.driver.on_outage();
        }
        if let Action::DeadLetter(attempts) = action {
            self.dead_letter_head(attempts);
        }
        self.complete_from(0).await?;
        // After one that was cut there is more.
        self.flush_at = (rows.len() == range.len()).then_some(started + stream.order.interval);
        match action {
            // Of a pause the log says enough.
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
                // If something is left of the first row, its failures are counted anew, unless others are tried to see whether it is to blame.
                if !self.bisection.is_probing() {
                    self.cursor.failure = None;
                }
                Ok(())
            }
        }
    }

    /// Waits for another row, which can show whether the first one is to blame, but not beyond `again`. Either way, the first one is tried next: it
    /// failed some time ago, and the destination may work again.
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

    /// How often the row at this place in the queue has failed alone, whoever was the owner.
    fn failures(&self, index: usize) -> u32 {
        let row = self.queue.get(index).and_then(|item| item.row.as_ref());
        row.map_or(0, |row| self.cursor.failures(row))
    }

    /// Which rows are to be delivered; none where there is no next.
    fn next_range(&self) -> Range<usize> {
        match self.bisection.plan(self.failures(0)) {
            BatchPlan::Head(size) => 0..self.unblocked().take(size).count(),
            BatchPlan::Probe => self.probe_range(),
        }
    }

    /// The next row after the first that has something for the sink; none where there is none.
    fn probe_range(&self) -> Range<usize> {
        let position = self
            .unblocked()
            .skip(1)
            .position(|item| !item.unsent.is_empty());
        position.map_or(0..0, |index| index + 1..index + 2)
    }

    /// The rows before the first whose messages cannot be made.
    fn unblocked(&self) -> impl Iterator<Item = &Item> {
        self.queue.iter().take_while(|item| item.blocked.is_none())
    }

    /// As many of these rows as the sink is given together, and their messages.
    fn build_batch(&self, rows: Range<usize>) -> (Range<usize>, Vec<Message>) {
        let attempt = self.failures(rows.start) + 1;
        let now = Instant::now();
        let items = || self.queue.range(rows.clone());
        let mut messages: Vec<Message> = items()
            .flat_map(|item| item.messages(attempt, now))
            .collect();
        if messages.is_empty() {
            return (rows, messages);
        }
        let max_messages = self.owner.stream.driver.batch_len(&messages);
        let (count, size) = fit_rows(items().map(|item| item.unsent.len()), max_messages);
        messages.truncate(size);
        (rows.start..rows.start + count, messages)
    }

    /// Takes in what the sink said of the messages of these rows, in their order. What it has is not delivered again, whatever becomes of
    /// the rest. How it went with what is left, and why.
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
            |outcome: &Outcome| matches!(outcome, Outcome::Delivered | Outcome::Duplicate);
        let any_delivered = outcomes.iter().any(is_delivered);
        let (mut worst, mut reason) = (BatchStatus::Delivered, String::new());
        let mut outcomes = outcomes.into_iter();
        for item in self.queue.range_mut(rows) {
            for (routes, message) in std::mem::take(&mut item.unsent) {
                // There is none of what did not go with the others.
                let (Some(outcome), Some(row)) = (outcomes.next(), &item.row) else {
                    item.unsent.push((routes, message));
                    continue;
                };
                let (status, result) = classify(outcome);
                for route in routes.iter() {
                    stream.sink.record_metrics(row, route, attempt, &result);
                }
                let is_dead = status == BatchStatus::Rejected && stream.policy().dead_letters();
                let is_relevant = !is_dead || is_single && !any_delivered;
                if is_relevant && status > worst {
                    (worst, reason) = (status, result.reason().to_owned());
                }
                if status == BatchStatus::Delivered || is_dead {
                    item.record(routes, attempt, &result)
                } else {
                    item.unsent.push((routes, message))
                }
            }
            if worst != BatchStatus::Delivered {
                (item.live_until, item.last_failure) = (None, (sent, reason.clone()));
            }
        }
        match worst {
            // Those that were accepted show that the destination works. Nothing goes past the first that was not.
            BatchStatus::Failed | BatchStatus::Rejected if !is_single && any_delivered => {
                (BatchStatus::Partial, reason)
            }
            _ => (worst, reason),
        }
    }

    /// Gives up what failed of the first row.
    fn dead_letter_head(&mut self, attempts: u32) {
        if let Some(head) = self.queue.front_mut() {
            let (count, reason) = head.last_failure.clone();
            let attempt = Attempt {
                replays: 0,
                attempts: attempts.saturating_sub(1),
            };
            let failed: Vec<_> = head.unsent.drain(..count.min(head.unsent.len())).collect();
            for (routes, _) in failed {
                head.record(routes, attempt, &SendResult::Retry(reason.clone()));
            }
        }
    }

    /// Has it written what became of the rows from this place in the queue on, as far as all of them is settled. If they are the first, the
    /// cursor moves past them.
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
            // A row that still waits here is delivered from here.
            item.passed_rows.retain(|row| {
                self.queue
                    .iter()
                    .all(|queued| queued.row.as_ref() != Some(row))
            });
            if !item.passed_rows.is_empty() {
                self.owner
                    .complete_passed(&item.passed_rows, item.phase)
                    .await?;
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
                    tracing::warn!(%error, "the cursor of an ordered sink could not be saved, which is repeated")
                }
            }
            self.owner.check_lease()?;
            sleep(backoff.next().unwrap_or_default()).await;
        }
    }

    /// The first row can neither be delivered nor given up. Waits a while, and looks whether somebody has mended or deleted it.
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

    /// Tells why what is next is not taken: the log, and with the cursor whoever asks.
    async fn report_blocked(&mut self, failures: u32, reason: &str) -> Result<(), StopReason> {
        let stream = self.owner.stream;
        let Some(row) = self.queue.front().and_then(|head| head.row.as_ref()) else {
            return Ok(());
        };
        self.log_throttle.log(&format!("{row} {failures}: {reason}"), |_| {
            tracing::warn!(
                collection = stream.dispatcher.store.name(),
                sink = stream.driver.name(),
                %row,
                failures,
                reason,
                "an ordered sink did not take what is next, and those behind it wait; it stays in the outbox"
            );
        });
        let save = stream
            .cursors
            .record_failure(self.cursor, row, failures, reason);
        check_saved(save.await?)
    }

    /// Waits until there is room for what is next.
    async fn wait_rate_limit(&mut self, ready_at: Instant) -> Result<(), StopReason> {
        if ready_at > Instant::now() {
            let sink = self.owner.stream.driver.name();
            self.log_throttle.log("held back", |count| {
                tracing::info!(
                    sink,
                    count,
                    "an ordered sink waits for room: after an outage its safety lets no more of the backlog go in a minute"
                );
            });
        }
        self.owner
            .wait(self.head_created_at(), sleep_until(ready_at))
            .await
    }

    /// When the row was made that is next.
    fn head_created_at(&self) -> Option<i64> {
        self.queue.front()?.created_at
    }
}

/// What a verdict says of a message, and of the destination.
fn classify(outcome: Outcome) -> (BatchStatus, SendResult) {
    match outcome {
        Outcome::Delivered | Outcome::Duplicate => (BatchStatus::Delivered, SendResult::Delivered),
        Outcome::Reject(reason) => (BatchStatus::Rejected, SendResult::Reject(reason)),
        Outcome::Retry(reason) => (BatchStatus::Failed, SendResult::Retry(reason)),
        Outcome::Throttled {
            reason,
            retry_after,
        } => {
            let throttled = |retry_after: Duration| {
                BatchStatus::Throttled(retry_after.clamp(MIN_BACKOFF, MAX_RETRY_AFTER))
            };
            (
                retry_after.map_or(BatchStatus::Unavailable, throttled),
                SendResult::unavailable(reason),
            )
        }
        Outcome::Pause { reason, .. } => (
            BatchStatus::Throttled(Duration::ZERO),
            SendResult::unavailable(reason),
        ),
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
            live_until: None,
            passed_rows: Vec::new(),
        }
    }

    /// Notes what the sink said of a message.
    fn record(&mut self, routes: RouteSet, attempt: Attempt, result: &SendResult) {
        let results = routes.iter().map(|route| (route, attempt, result.clone()));
        self.results.extend(results);
    }

    fn is_complete(&self) -> bool {
        self.unsent.is_empty() && self.blocked.is_none()
    }

    /// What is left of it, for this attempt.
    fn messages(&self, attempt: u32, now: Instant) -> impl Iterator<Item = Message> {
        // An earlier owner may have tried it.
        let is_live = attempt == 1 && self.live_until.is_some_and(|until| now < until);
        self.unsent.iter().map(move |(_, message)| Message {
            attempt,
            is_live,
            ..message.clone()
        })
    }

    /// What is written of its row, if anything is.
    fn to_completion(&self, stream: &OrderedStream) -> Option<Completion> {
        let row = self.row.as_ref().filter(|_| !self.results.is_empty())?;
        let mut completion = Completion::new(row, Attempts::default());
        completion.outcome.event = self.event.clone();
        for (route, attempt, result) in &self.results {
            completion.attempts.add(*route, *attempt);
            let update = stream.sink.resolve(row, *route, *attempt, result.clone());
            completion.record(*route, update);
        }
        Some(completion)
    }
}

/// How many of these rows go together, by how many messages they have, and how many messages that is, where so many fit: whole rows, or of
/// one that is too much by itself a part.
fn fit_rows(row_sizes: impl Iterator<Item = usize>, max_messages: usize) -> (usize, usize) {
    let (mut count, mut messages) = (0, 0);
    for row_size in row_sizes {
        match messages + row_size > max_messages {
            true if messages == 0 => return (count + 1, max_messages),
            true => break,
            false => (count, messages) = (count + 1, messages + row_size),
        }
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
            // Those without a message go along.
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
