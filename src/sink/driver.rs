//! Gives a sink of the application's own what comes, many at once, and finds the one that fails.
//!
//! ```text
//!   deliver ──► queue ──► batch ──► Sink::deliver ──┬─ answered ──► next batch
//!   deliver ──►                         ▲           └─ failed
//!                                       │                │
//!                                    halves ◄────────────┴── alone: it is the one. Rest; what came with it goes later
//! ```
//!
//! Before that a batch is cut to what the sink takes at once, and to what may go of a backlog ([`pacing`]). Who keeps an order of
//! his own gives his batches beside the queue; they take turns with those from it.
//!
//! One batch at a time, from one task: the order within a row is kept, and a sink that hangs holds up nobody else. Only handlers in the
//! service are called for many messages at a time, each by itself. A message that fails is settled as owed and has to come again; it is not
//! kept here.

mod throttle;

use std::{
    iter,
    ops::{Deref, Range},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::throttle::{PAUSED_AFTER_OUTAGE, Throttle};
use super::{
    Availability, Outcome, SendResult, Sink, Transport,
    attempt::{BatchError, try_send},
};
use crate::{
    error::BoxError,
    model::{clock::sleep_until_opt, lock::lock, row::now_millis, settings::Settings},
    telemetry::log::LogThrottle,
};
use crate::{
    model::{
        pause::{Pause, PauseState},
        rate_limit::RateLimit,
        retry::SinkOptions,
        sink::SinkKind,
    },
    routing::message::Message,
};

/// The most messages of one batch.
const MAX_BATCH_SIZE: usize = 100;

/// How long a sink rests after it failed for the first time.
pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// The longest a sink may ask to be left alone.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(86_400);

/// What is said of a message that was not tried.
const SINK_UNAVAILABLE: &str = "held back, the sink takes nothing at the moment";

/// Why a backlog goes slowly.
const RATE_LIMITED: &str =
    "what has waited for the sink is sent slowly, as its limits after an outage say";

/// The worker says this of a message that it took back before its turn.
const LEASE_EXPIRED: &str = "its turn did not come before the right to deliver it ended";

/// Any sink, whatever its type.
pub(crate) trait DynSink: Send + Sync {
    fn send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Result<Vec<Outcome>, BoxError>>;

    fn batch_len(&self, batch: &[Message]) -> usize;

    fn rate_limit(&self) -> Option<RateLimit>;
}

impl<S: Sink> DynSink for S {
    fn send<'a>(&'a self, batch: &'a [Message]) -> BoxFuture<'a, Result<Vec<Outcome>, BoxError>> {
        Sink::send(self, batch).boxed()
    }

    fn batch_len(&self, batch: &[Message]) -> usize {
        Sink::batch_len(self, batch)
    }

    fn rate_limit(&self) -> Option<RateLimit> {
        Sink::rate_limit(self)
    }
}

/// A handle to a sink of the application's own, whose loop runs for as long as one exists.
#[derive(Clone)]
pub(crate) struct SinkDriver {
    shared: Arc<Shared>,
    queue: mpsc::UnboundedSender<QueuedMessage>,
    /// Cancelled when its loop has ended.
    stopped: CancellationToken,
    _stop_guard: Arc<DropGuard>,
}

/// What its handles and its loop share.
pub(crate) struct Shared {
    name: Arc<str>,
    sink: Arc<dyn DynSink>,
    /// Held while a batch is with the sink, whether it comes from the queue or from who keeps an order of his own. What may leave is found out,
    /// counted and sent in one turn, so that a limit is that of all together.
    send_lock: Mutex<()>,
    /// Of all that it is given, by whomever.
    throttle: std::sync::Mutex<Throttle>,
    /// What it takes, besides a pause that it has not seen yet.
    availability: watch::Sender<Availability>,
    pause_state: watch::Sender<PauseState>,
    /// How often what was under way was cut.
    abort_epoch: watch::Sender<u64>,
    /// Why it failed last, if it has accepted nothing since.
    last_error: std::sync::Mutex<Option<String>>,
    kind: SinkKind,
    timeout: Duration,
}

struct QueuedMessage {
    /// Whoever takes it first decides: the loop delivers it, or its worker withdraws it.
    message: Arc<std::sync::Mutex<Option<Message>>>,
    reply: oneshot::Sender<SendResult>,
    /// How many cuts there were when it came: with the next it may not leave any more.
    epoch: u64,
}

impl SinkDriver {
    /// The handle and its loop.
    pub(crate) fn new(
        name: &str,
        sink: Arc<dyn DynSink>,
        options: &SinkOptions,
        settings: &Settings,
    ) -> (Self, BoxFuture<'static, ()>) {
        let rate_limit = options.rate_limit.unwrap_or_else(|| sink.rate_limit());
        let shared = Arc::new(Shared {
            name: name.into(),
            sink,
            send_lock: Mutex::default(),
            throttle: std::sync::Mutex::new(Throttle::new(rate_limit, now_millis())),
            availability: watch::Sender::new(Availability::Open),
            pause_state: watch::Sender::new(PauseState::Running),
            abort_epoch: watch::Sender::new(0),
            last_error: std::sync::Mutex::default(),
            kind: options.kind,
            timeout: options.timeout.unwrap_or(settings.sink_timeout),
        });
        let (queue, inbox) = mpsc::unbounded_channel();
        let stop = CancellationToken::new();
        let task = DriverTask {
            shared: shared.clone(),
            inbox,
            max_backoff: settings.interval.max(MIN_BACKOFF),
            backoff_until: None,
            failures: 0,
            batch_size: MAX_BATCH_SIZE,
            log_throttle: LogThrottle::default(),
        };
        let stopped = CancellationToken::new();
        let guard = stopped.clone().drop_guard();
        let driver = Self {
            shared,
            queue,
            stopped,
            _stop_guard: Arc::new(stop.clone().drop_guard()),
        };
        let run = async move {
            let _guard = guard;
            // None where the last handle was dropped.
            let _ = stop.run_until_cancelled(task.run()).await;
        };
        (driver, run.boxed())
    }

    /// What is said of a message that its loop has dropped: why the sink takes nothing, if that is known.
    fn unsent_result(&self) -> SendResult {
        if self.stopped.is_cancelled() {
            return SendResult::unavailable("the loop of this sink has died");
        }
        let fallback = match *self.shared.availability.borrow() {
            Availability::FreshOnly => RATE_LIMITED,
            Availability::Closed | Availability::Open => SINK_UNAVAILABLE,
        };
        let reason = lock(&self.shared.last_error).clone();
        SendResult::unavailable(reason.unwrap_or_else(|| fallback.to_owned()))
    }
}

impl Deref for SinkDriver {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Transport for SinkDriver {
    fn deliver(&self, message: Message) -> BoxFuture<'_, SendResult> {
        let (reply, mut receiver) = oneshot::channel();
        let deadline = message.deadline.clone();
        let message = Arc::new(std::sync::Mutex::new(Some(message)));
        let queued = QueuedMessage {
            message: message.clone(),
            reply,
            epoch: self.shared.abort_epoch(),
        };
        // Refused, it is dropped, and with it whoever could answer.
        let _ = self.queue.send(queued);
        let future = async move {
            tokio::select! {
                biased;
                result = &mut receiver => return result.unwrap_or_else(|_| self.unsent_result()),
                () = deadline.expired() => {}
            }
            // Another replica may send the row now.
            let is_withdrawn = lock(&message).take().is_some();
            if is_withdrawn {
                SendResult::unavailable(LEASE_EXPIRED)
            } else {
                receiver.await.unwrap_or_else(|_| self.unsent_result())
            }
        };
        future.boxed()
    }

    fn availability(&self) -> watch::Receiver<Availability> {
        self.shared.availability.subscribe()
    }

    fn stopped(&self) -> &CancellationToken {
        &self.stopped
    }

    fn abort(&self) {
        self.shared.abort_epoch.send_modify(|epoch| *epoch += 1);
    }
}

impl Shared {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// How often it was cut: what is under way then is cut by the next.
    pub(crate) fn abort_epoch(&self) -> u64 {
        *self.abort_epoch.borrow()
    }

    /// This replica takes over rows that another has delivered until now.
    pub(crate) fn on_takeover(&self) {
        lock(&self.throttle).reset_fresh_window(now_millis());
    }

    /// The destination is down, as who keeps an order of his own has found out.
    pub(crate) fn on_outage(&self) {
        lock(&self.throttle).on_outage();
    }

    /// A pause that its destination asked for and that nobody knows of but this process.
    pub(crate) fn requested_pause(&self) -> Option<Pause> {
        match &*self.pause_state.borrow() {
            PauseState::Requested(pause) => Some(pause.clone()),
            PauseState::Running | PauseState::Paused => None,
        }
    }

    /// Waits until there is one. Cancel safe.
    pub(crate) async fn pause_requested(&self) {
        let is_requested =
            |pause_state: &PauseState| matches!(pause_state, PauseState::Requested(_));
        // The sender lives as long as this.
        let _ = self.pause_state.subscribe().wait_for(is_requested).await;
    }

    /// Waits until it is not paused. Cancel safe.
    pub(crate) async fn resumed(&self) {
        let is_running = |pause_state: &PauseState| *pause_state == PauseState::Running;
        let _ = self.pause_state.subscribe().wait_for(is_running).await;
    }

    fn is_running(&self) -> bool {
        *self.pause_state.borrow() == PauseState::Running
    }

    /// Whether it is paused, as the replicas have it. What its destination asks for stays until it is written down.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.pause_state.send_if_modified(|pause_state| {
            match (is_paused, &*pause_state) {
                (true, PauseState::Running | PauseState::Requested(_)) => {
                    *pause_state = PauseState::Paused
                }
                (false, PauseState::Paused) => {
                    // Before anything can leave: the operator has decided for all replicas, whichever of them was told to pause.
                    lock(&self.throttle).on_resume(now_millis());
                    *pause_state = PauseState::Running;
                }
                _ => return false,
            }
            true
        });
        // Its loop opens it again.
        if is_paused {
            self.set_availability(Availability::Closed);
        }
    }

    /// Takes nothing until it is resumed: its destination asks for that, or an operator is to decide about a backlog.
    fn pause(&self, pause: Pause) {
        let circuit = &pause.circuit;
        tracing::error!(
            sink = &*self.name,
            circuit,
            reason = pause.reason,
            advice_seconds = pause.retry_after_seconds,
            "a sink is paused, what it is owed stays in the outbox; resume it with: \
             toa-outbox sinks resume {} --circuit {circuit}",
            self.name,
        );
        self.pause_state.send_modify(|pause_state| {
            if *pause_state == PauseState::Running {
                *pause_state = PauseState::Requested(pause);
            }
        });
        self.set_availability(Availability::Closed);
    }

    /// Tells what it takes, if that is news.
    fn set_availability(&self, availability: Availability) {
        self.availability
            .send_if_modified(|current| std::mem::replace(current, availability) != availability);
    }

    /// Gives these to the sink, once no other batch is with it, if they may leave then; unless it is cut, or has been since there
    /// were so many `cuts`.
    pub(crate) async fn send_batch(
        &self,
        messages: &[Message],
        epoch: u64,
    ) -> Result<Vec<Outcome>, BatchError> {
        let mut aborts = self.abort_epoch.subscribe();
        let send = async {
            let _guard = match self.kind {
                SinkKind::Sink => Some(self.send_lock.lock().await),
                SinkKind::Consumer => None,
            };
            // Whose turn it was may have taken long.
            if !leases_valid(messages) {
                return Err(BatchError::Aborted);
            }
            self.admit(messages)?;
            let result = try_send(&*self.sink, messages, self.timeout).await;
            match &result {
                Ok(outcomes) => self.on_outcomes(messages, outcomes),
                Err(BatchError::Unavailable(_)) => lock(&self.throttle).on_unavailable(messages),
                Err(_) => {}
            }
            result
        };
        tokio::select! {
            biased;
            _ = aborts.wait_for(|&current| current != epoch) => Err(BatchError::Aborted),
            result = send => result,
        }
    }

    /// Whether these may leave now; if so, they have been counted.
    fn admit(&self, messages: &[Message]) -> Result<(), BatchError> {
        if !self.is_running() {
            return Err(BatchError::Paused);
        }
        let result = lock(&self.throttle).admit(Instant::now(), messages);
        if result == Err(BatchError::Paused) {
            self.pause(Pause::new(None, PAUSED_AFTER_OUTAGE.into(), None));
        }
        result
    }

    /// Pauses the sink where its destination asks for that, or an operator is to see a canary first. Before anyone else has his turn, so that
    /// nothing follows.
    fn on_outcomes(&self, messages: &[Message], outcomes: &[Outcome]) {
        for (message, outcome) in messages.iter().zip(outcomes) {
            let pause = match outcome {
                Outcome::Delivered | Outcome::Duplicate => {
                    let reason = lock(&self.throttle).on_success(message, now_millis());
                    reason.map(|reason| Pause::new(None, reason.into(), None))
                }
                Outcome::Pause {
                    reason,
                    circuit,
                    retry_after,
                } => Some(Pause::new(circuit.clone(), reason.clone(), *retry_after)),
                _ => None,
            };
            if let Some(pause) = pause {
                // The first one counts. What is said of the others asks for the same.
                return self.pause(pause);
            }
        }
    }

    /// How many of these go together, from the first on; at least one.
    pub(crate) fn batch_len(&self, messages: &[Message]) -> usize {
        let max_len = lock(&self.throttle).batch_len(messages);
        let batch_len = || self.sink.batch_len(&messages[..max_len]);
        // One that panics is asked for all of them, and is halved if it does not take them.
        let count = catch_unwind(AssertUnwindSafe(batch_len)).unwrap_or(max_len);
        count.clamp(1, max_len)
    }
}

/// The loop of one sink.
struct DriverTask {
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedReceiver<QueuedMessage>,
    /// The longest it rests of its own accord.
    max_backoff: Duration,
    /// When its rest is over.
    backoff_until: Option<Instant>,
    /// How often it has failed since it last accepted something.
    failures: u32,
    /// The most messages that go together: fewer while [one of them may be to blame](Self::narrow).
    batch_size: usize,
    log_throttle: LogThrottle,
}

impl DriverTask {
    async fn run(mut self) {
        let mut queued = Vec::with_capacity(MAX_BATCH_SIZE);
        let mut pause_state = self.shared.pause_state.subscribe();
        let shared = self.shared.clone();
        let mut in_flight = FuturesUnordered::new();
        loop {
            let throttled_until = lock(&self.shared.throttle).throttled_until();
            let capacity = MAX_BATCH_SIZE - in_flight.len();
            tokio::select! {
                biased;
                () = sleep_until_opt(self.backoff_until) => self.wake(),
                () = sleep_until_opt(throttled_until) => self.wake(),
                _ = pause_state.changed() => self.wake(),
                Some((mut batch, result)) = in_flight.next() => match result {
                    Ok(outcomes) => self.apply_outcomes(&mut batch, 0..1, outcomes),
                    Err(BatchError::Failed(reason)) => self.apply_outcomes(&mut batch, 0..1, vec![Outcome::Retry(reason)]),
                    // The handler was not called, or was cut off. The row still owes the message.
                    Err(_) => {}
                },
                count = self.inbox.recv_many(&mut queued, capacity), if capacity > 0 => match self.shared.kind {
                    _ if count == 0 => return,
                    SinkKind::Sink => self.process(queued.drain(..)).await,
                    SinkKind::Consumer => for queued in queued.drain(..) {
                        let batch = self.build_batch(iter::once(queued));
                        if self.backoff_until.is_none() && !batch.messages.is_empty() {
                            let shared = &shared;
                            in_flight.push(async move {
                                let result = shared.send_batch(&batch.messages, batch.epoch).await;
                                (batch, result)
                            });
                        }
                    }
                }
            }
        }
    }

    /// Makes a batch of those that may still leave.
    fn build_batch(&self, queued: impl Iterator<Item = QueuedMessage>) -> Batch {
        let epoch = self.shared.abort_epoch();
        let entries = queued.filter_map(|queued| {
            let message = lock(&queued.message).take()?;
            let can_send = queued.epoch == epoch && message.deadline.is_valid();
            can_send.then_some((message, Some(queued.reply)))
        });
        let mut entries: Vec<_> = entries.collect();
        // Not one by one, where new and old come by turns. Those of a row stay as they are.
        {
            let throttle = lock(&self.shared.throttle);
            entries.sort_by_key(|(message, _)| !throttle.is_fresh(message));
        }
        let (messages, replies) = entries.into_iter().unzip();
        Batch {
            messages,
            replies,
            epoch,
        }
    }

    /// Delivers a batch, in parts where it fails.
    async fn process(&mut self, queued: impl Iterator<Item = QueuedMessage>) {
        let mut batch = self.build_batch(queued);
        let mut parts = Vec::new();
        parts.push(0..batch.messages.len());
        while let Some(mut part) = parts.pop() {
            let is_open = self.backoff_until.is_none() && self.shared.is_running();
            let can_send = is_open && leases_valid(&batch.messages[part.clone()]);
            if part.is_empty() || !can_send {
                // Dropped with the batch.
                continue;
            }
            let len = self.shared.batch_len(&batch.messages[part.clone()]);
            let end = part.start + len.min(self.batch_size);
            parts.push(end..part.end);
            part.end = end;
            let messages = &batch.messages[part.clone()];
            match self.shared.send_batch(messages, batch.epoch).await {
                Ok(outcomes) => self.apply_outcomes(&mut batch, part, outcomes),
                Err(BatchError::Aborted) => return,
                // What waits is dropped with the batch.
                Err(BatchError::RateLimited(_) | BatchError::Paused) => {
                    self.update_availability();
                    if *self.shared.availability.borrow() == Availability::FreshOnly {
                        let sink = &*self.shared.name;
                        self.log_throttle.log(RATE_LIMITED, |times| {
                            tracing::info!(sink, times, "{RATE_LIMITED}");
                        });
                    }
                }
                Err(BatchError::Unavailable(reason)) => {
                    self.back_off(&reason, None);
                    break;
                }
                Err(BatchError::Failed(_) | BatchError::Rejected(_)) if part.len() > 1 => {
                    let middle = part.start + part.len() / 2;
                    parts.push(middle..part.end);
                    parts.push(part.start..middle);
                }
                Err(BatchError::Rejected(reason)) => {
                    batch.complete(part.start, SendResult::Reject(reason))
                }
                Err(BatchError::Failed(reason)) => {
                    lock(&self.shared.throttle).on_failure(&batch.messages[part.start]);
                    self.back_off(&reason, None);
                    batch.complete(part.start, SendResult::Retry(reason));
                }
            }
        }
    }

    fn apply_outcomes(&mut self, batch: &mut Batch, part: Range<usize>, outcomes: Vec<Outcome>) {
        let is_failure =
            |outcome: &Outcome| matches!(outcome, Outcome::Retry(_) | Outcome::Throttled { .. });
        // What is said of all of a batch is said of the destination, not of each message.
        let all_failed = outcomes.iter().all(is_failure);
        let per_message = outcomes.len() == 1 || !all_failed;
        let is_success =
            |outcome: &Outcome| matches!(outcome, Outcome::Delivered | Outcome::Duplicate);
        if outcomes.iter().any(is_success) {
            self.failures = 0;
            *lock(&self.shared.last_error) = None;
            self.batch_size = MAX_BATCH_SIZE.min(self.batch_size * 2);
        }
        let mut retry_delay = None;
        if all_failed {
            lock(&self.shared.throttle).on_failure(&batch.messages[part.start]);
            let lacks_delay = |outcome: &Outcome| {
                matches!(
                    outcome,
                    Outcome::Throttled {
                        retry_after: None,
                        ..
                    }
                )
            };
            if outcomes.iter().all(lacks_delay) {
                retry_delay = self.shrink_batch(&batch.messages[part.clone()]);
            }
            let failures = outcomes.iter().filter_map(|outcome| match outcome {
                Outcome::Retry(reason) => Some((reason, None)),
                Outcome::Throttled {
                    reason,
                    retry_after,
                } => Some((reason, *retry_after)),
                _ => None,
            });
            // One failure of the sink, however many messages it is said of.
            if let Some((reason, retry_after)) =
                failures.max_by_key(|(_, retry_after)| *retry_after)
            {
                self.back_off(reason, retry_after);
            }
        }
        for (index, outcome) in part.zip(outcomes) {
            let result = match outcome {
                Outcome::Delivered | Outcome::Duplicate => SendResult::Delivered,
                Outcome::Reject(reason) => SendResult::Reject(reason),
                Outcome::Retry(reason) if per_message => SendResult::Retry(reason),
                // The destination does not mean the others, so this message alone waits.
                Outcome::Throttled {
                    reason,
                    retry_after,
                } if !all_failed => {
                    let delay = retry_after.unwrap_or(self.max_backoff);
                    SendResult::throttled(delay.clamp(MIN_BACKOFF, MAX_RETRY_AFTER), reason)
                }
                // It spoke of itself.
                Outcome::Retry(reason)
                | Outcome::Throttled { reason, .. }
                | Outcome::Pause { reason, .. } => SendResult::Throttled {
                    reason,
                    retry_after: retry_delay,
                },
            };
            batch.complete(index, result);
        }
    }

    /// The destination takes none of these messages, and blames itself, but does not say for how long. One message may be the cause all the same,
    /// such as one that a firewall does not let through, and all others would wait behind it. So half as many go together next. If there was only
    /// one, it lets the others go first: this returns for how long it waits.
    fn shrink_batch(&mut self, refused: &[Message]) -> Option<Duration> {
        self.batch_size = (refused.len() / 2).max(1);
        let [message] = refused else {
            return None;
        };
        let min_delay = self.next_backoff() * 2;
        // The destination has just taken other messages, and refuses this one not for the first time.
        let is_suspect = self.failures == 0 && !message.is_live;
        Some(if is_suspect {
            min_delay.max(self.max_backoff)
        } else {
            min_delay
        })
    }

    /// How long it rests of its own accord if it fails now.
    fn next_backoff(&self) -> Duration {
        let backoff = MIN_BACKOFF.saturating_mul(1 << self.failures.min(16));
        backoff.min(self.max_backoff)
    }

    /// Takes nothing for a while.
    fn back_off(&mut self, reason: &str, retry_after: Option<Duration>) {
        // It rests already: this is the answer of a handler's call that began before.
        if self.backoff_until.is_some() {
            return;
        }
        let backoff = self.next_backoff();
        let delay = retry_after.map_or(backoff, |retry_after| {
            retry_after.clamp(MIN_BACKOFF, MAX_RETRY_AFTER)
        });
        self.failures = self.failures.saturating_add(1);
        *lock(&self.shared.last_error) = Some(reason.to_owned());
        self.backoff_until = Some(Instant::now() + delay);
        self.update_availability();
        let sink = self.shared.name.clone();
        self.log_throttle.log_similar(reason, |times| {
            tracing::warn!(
                sink = &*sink,
                reason,
                times,
                "a sink failed and rests; what it is owed stays in the outbox"
            );
        });
    }

    /// Takes messages again, if neither its rest nor a pause is in the way.
    fn wake(&mut self) {
        self.backoff_until = self
            .backoff_until
            .filter(|&backoff_until| Instant::now() < backoff_until);
        lock(&self.shared.throttle).wake(Instant::now());
        self.update_availability();
    }

    /// Has those who hand over messages know what is taken.
    fn update_availability(&self) {
        let is_up = self.backoff_until.is_none() && self.shared.is_running();
        let availability = match (is_up, lock(&self.shared.throttle).throttled_until()) {
            (false, _) => Availability::Closed,
            (true, Some(_)) => Availability::FreshOnly,
            (true, None) => Availability::Open,
        };
        let reopened = *self.shared.availability.borrow() == Availability::Closed
            && availability != Availability::Closed;
        if reopened {
            lock(&self.shared.throttle).reset_fresh_window(now_millis());
        }
        self.shared.set_availability(availability);
    }
}

/// Messages, and who waits for an answer. A message that has none when this is dropped was [held back](Batched::held_back).
struct Batch {
    messages: Vec<Message>,
    replies: Vec<Option<oneshot::Sender<SendResult>>>,
    epoch: u64,
}

impl Batch {
    fn complete(&mut self, index: usize, result: SendResult) {
        if let Some(reply) = self.replies[index].take() {
            // Nobody waits who was stopped meanwhile.
            let _ = reply.send(result);
        }
    }
}

/// Whether all of these may be handed over now. What was tried before may have taken long.
fn leases_valid(messages: &[Message]) -> bool {
    messages.iter().all(|message| message.deadline.is_valid())
}

#[cfg(test)]
mod tests;
