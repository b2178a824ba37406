//! Drives a [`Sink`]: batching, bisection, backoff, rate limiting and pausing.
//!
//! Each sink has one task that sends one batch at a time, which preserves order within a row and
//! keeps a hung sink from blocking others. In-process handlers are instead called concurrently, one
//! message per call. Ordered delivery bypasses the queue through [`Shared::send_batch`].
//!
//! A failed batch is bisected until the failing message is isolated, and then the sink backs off.
//! The driver does not retain failed messages: they stay outstanding in the outbox.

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
    model::{
        clock::sleep_until_opt,
        lock::lock,
        pause::{Pause, PauseState},
        rate_limit::RateLimit,
        retry::SinkOptions,
        row::now_millis,
        settings::Settings,
        sink::SinkKind,
    },
    routing::message::Message,
    telemetry::log::LogThrottle,
};

const MAX_BATCH_SIZE: usize = 100;

pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(100);

/// Upper bound for a delay requested by a sink.
pub(crate) const MAX_RETRY_AFTER: Duration = Duration::from_secs(86_400);

/// The reason reported for a message that was not attempted.
const SINK_UNAVAILABLE: &str = "not sent: the sink is temporarily unavailable";

const RATE_LIMITED: &str = "backlog delivery is rate limited";

/// The reason reported for a message that was withdrawn from the queue.
const LEASE_EXPIRED: &str = "the lease expired while the message was queued";

/// A dyn-compatible version of [`Sink`].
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

/// A handle to a sink's driver task, which stops when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct SinkDriver {
    shared: Arc<Shared>,
    queue: mpsc::UnboundedSender<QueuedMessage>,
    stopped: CancellationToken,
    _stop_guard: Arc<DropGuard>,
}

pub(crate) struct Shared {
    name: Arc<str>,
    sink: Arc<dyn DynSink>,
    /// Serializes queued and ordered batches. Held across admission and sending, so that the rate
    /// limit covers both kinds.
    send_lock: Mutex<()>,
    throttle: std::sync::Mutex<Throttle>,
    /// May briefly lag behind `pause_state`.
    availability: watch::Sender<Availability>,
    pause_state: watch::Sender<PauseState>,
    /// Incremented by each abort.
    abort_epoch: watch::Sender<u64>,
    /// The last failure since the last successful delivery.
    last_error: std::sync::Mutex<Option<String>>,
    kind: SinkKind,
    timeout: Duration,
}

struct QueuedMessage {
    /// Taken either by the driver to send it or by the caller to withdraw it, whichever is first.
    message: Arc<std::sync::Mutex<Option<Message>>>,
    reply: oneshot::Sender<SendResult>,
    /// The abort epoch at enqueue time. The message is dropped if the epoch changes.
    epoch: u64,
}

impl SinkDriver {
    /// Returns the handle and the task, which the caller must spawn.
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
            let _ = stop.run_until_cancelled(task.run()).await;
        };
        (driver, run.boxed())
    }

    /// Returns the result for a message that the task dropped without sending.
    fn unsent_result(&self) -> SendResult {
        if self.stopped.is_cancelled() {
            return SendResult::unavailable("the sink's driver task stopped unexpectedly");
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
        let _ = self.queue.send(queued);
        let future = async move {
            tokio::select! {
                biased;
                result = &mut receiver => return result.unwrap_or_else(|_| self.unsent_result()),
                () = deadline.expired() => {}
            }
            // The lease expired, so another instance may now deliver the row.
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

    /// Returns the current epoch, for use with [`Self::send_batch`].
    pub(crate) fn abort_epoch(&self) -> u64 {
        *self.abort_epoch.borrow()
    }

    /// Records that this instance took over rows from another one.
    pub(crate) fn on_takeover(&self) {
        lock(&self.throttle).reset_fresh_window(now_millis());
    }

    /// Records an outage detected by ordered delivery.
    pub(crate) fn on_outage(&self) {
        lock(&self.throttle).on_outage();
    }

    /// Returns a pause that was requested locally but is not yet stored in the registry.
    pub(crate) fn requested_pause(&self) -> Option<Pause> {
        match &*self.pause_state.borrow() {
            PauseState::Requested(pause) => Some(pause.clone()),
            PauseState::Running | PauseState::Paused => None,
        }
    }

    /// Waits until a pause is requested. Cancel safe.
    pub(crate) async fn pause_requested(&self) {
        let is_requested =
            |pause_state: &PauseState| matches!(pause_state, PauseState::Requested(_));
        // Cannot fail, because `self` owns the sender.
        let _ = self.pause_state.subscribe().wait_for(is_requested).await;
    }

    /// Waits until the sink is not paused. Cancel safe.
    pub(crate) async fn resumed(&self) {
        let is_running = |pause_state: &PauseState| *pause_state == PauseState::Running;
        let _ = self.pause_state.subscribe().wait_for(is_running).await;
    }

    fn is_running(&self) -> bool {
        *self.pause_state.borrow() == PauseState::Running
    }

    /// Applies the registry's pause state. A locally requested pause lasts until it is stored.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.pause_state.send_if_modified(|pause_state| {
            match (is_paused, &*pause_state) {
                (true, PauseState::Running | PauseState::Requested(_)) => {
                    *pause_state = PauseState::Paused
                }
                (false, PauseState::Paused) => {
                    // Clear the outage before sending restarts. A resume applies to all instances.
                    lock(&self.throttle).on_resume(now_millis());
                    *pause_state = PauseState::Running;
                }
                _ => return false,
            }
            true
        });
        // On resume, the driver task restores availability.
        if is_paused {
            self.set_availability(Availability::Closed);
        }
    }

    /// Pauses the sink at the destination's request, or to await approval of a backlog.
    fn pause(&self, pause: Pause) {
        let circuit = &pause.circuit;
        tracing::error!(
            sink = &*self.name,
            circuit,
            reason = pause.reason,
            retry_after_seconds = pause.retry_after_seconds,
            "sink paused, messages stay in the outbox; resume it with: \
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

    fn set_availability(&self, availability: Availability) {
        self.availability
            .send_if_modified(|current| std::mem::replace(current, availability) != availability);
    }

    /// Sends a batch once the sink is free, subject to leases, pausing and the rate limit. Returns
    /// [`BatchError::Aborted`] as soon as the abort epoch differs from `epoch`.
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
            // A lease may have expired while waiting for the lock.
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

    /// Checks the pause state and reserves rate limit capacity for the batch.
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

    /// Pauses the sink if an outcome requests it or a canary needs approval. Runs under
    /// `send_lock`, so that no other batch is sent first.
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
                // Only the first pause is recorded.
                return self.pause(pause);
            }
        }
    }

    /// Returns how many leading messages to send together, at least one.
    pub(crate) fn batch_len(&self, messages: &[Message]) -> usize {
        let max_len = lock(&self.throttle).batch_len(messages);
        let batch_len = || self.sink.batch_len(&messages[..max_len]);
        // If the sink panics, try the whole batch and rely on bisection.
        let count = catch_unwind(AssertUnwindSafe(batch_len)).unwrap_or(max_len);
        count.clamp(1, max_len)
    }
}

struct DriverTask {
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedReceiver<QueuedMessage>,
    /// Caps exponential backoff, but not delays that the sink requests.
    max_backoff: Duration,
    backoff_until: Option<Instant>,
    /// Consecutive failures since the last successful delivery.
    failures: u32,
    /// The current batch size limit. See [`Self::shrink_batch`].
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
                    // The handler was skipped or aborted, so the message stays outstanding.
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

    /// Builds a batch, dropping messages that were withdrawn or aborted, or whose lease expired.
    fn build_batch(&self, queued: impl Iterator<Item = QueuedMessage>) -> Batch {
        let epoch = self.shared.abort_epoch();
        let entries = queued.filter_map(|queued| {
            let message = lock(&queued.message).take()?;
            let can_send = queued.epoch == epoch && message.deadline.is_valid();
            can_send.then_some((message, Some(queued.reply)))
        });
        let mut entries: Vec<_> = entries.collect();
        // Group fresh messages first to avoid tiny batches. The stable sort keeps row order.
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

    /// Sends a batch, bisecting it on failure.
    async fn process(&mut self, queued: impl Iterator<Item = QueuedMessage>) {
        let mut batch = self.build_batch(queued);
        let mut parts = Vec::new();
        parts.push(0..batch.messages.len());
        while let Some(mut part) = parts.pop() {
            let is_open = self.backoff_until.is_none() && self.shared.is_running();
            let can_send = is_open && leases_valid(&batch.messages[part.clone()]);
            if part.is_empty() || !can_send {
                // These messages are reported as unsent when the batch is dropped.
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
                // The messages in this part stay outstanding.
                Err(BatchError::RateLimited(_) | BatchError::Paused) => {
                    self.update_availability();
                    if *self.shared.availability.borrow() == Availability::FreshOnly {
                        let sink = &*self.shared.name;
                        self.log_throttle.log(RATE_LIMITED, |count| {
                            tracing::info!(sink, count, "{RATE_LIMITED}");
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
        // If the whole batch failed, attribute the failure to the destination.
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
            // Back off once per batch, using the longest requested delay.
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
                // Only part of the batch was throttled, so delay just this message.
                Outcome::Throttled {
                    reason,
                    retry_after,
                } if !all_failed => {
                    let delay = retry_after.unwrap_or(self.max_backoff);
                    SendResult::throttled(delay.clamp(MIN_BACKOFF, MAX_RETRY_AFTER), reason)
                }
                // A sink-wide failure counts no attempt.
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

    /// Halves the batch size after a batch was throttled without a delay, since one message may be
    /// the cause (for example, if a firewall blocks it). For a single message, returns a delay that
    /// lets the others go first.
    fn shrink_batch(&mut self, refused: &[Message]) -> Option<Duration> {
        self.batch_size = (refused.len() / 2).max(1);
        let [message] = refused else {
            return None;
        };
        let min_delay = self.next_backoff() * 2;
        // Other messages just succeeded and this one is not live, so it is the likely cause.
        let is_suspect = self.failures == 0 && !message.is_live;
        Some(if is_suspect {
            min_delay.max(self.max_backoff)
        } else {
            min_delay
        })
    }

    /// Returns the backoff for the next failure if the sink requests no delay.
    fn next_backoff(&self) -> Duration {
        let backoff = MIN_BACKOFF.saturating_mul(1 << self.failures.min(16));
        backoff.min(self.max_backoff)
    }

    fn back_off(&mut self, reason: &str, retry_after: Option<Duration>) {
        // Already backing off. This result is from a handler call that started earlier.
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
        self.log_throttle.log_similar(reason, |count| {
            tracing::warn!(sink = &*sink, reason, count, "delivery failed, backing off");
        });
    }

    /// Clears an expired backoff or rate limit delay and updates availability.
    fn wake(&mut self) {
        self.backoff_until = self
            .backoff_until
            .filter(|&backoff_until| Instant::now() < backoff_until);
        lock(&self.shared.throttle).wake(Instant::now());
        self.update_availability();
    }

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

/// Messages without a result on drop are reported through [`SinkDriver::unsent_result`].
struct Batch {
    messages: Vec<Message>,
    replies: Vec<Option<oneshot::Sender<SendResult>>>,
    epoch: u64,
}

impl Batch {
    fn complete(&mut self, index: usize, result: SendResult) {
        if let Some(reply) = self.replies[index].take() {
            // The caller may have been cancelled.
            let _ = reply.send(result);
        }
    }
}

fn leases_valid(messages: &[Message]) -> bool {
    messages.iter().all(|message| message.deadline.is_valid())
}

#[cfg(test)]
mod tests;
