//! Retry policies and per-sink delivery options.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    rate_limit::RateLimit,
    sink::{Order, SinkKind},
};

/// The most rows that an operator can send again without an approval. Equals the default `--limit`.
pub(crate) const APPROVAL_THRESHOLD: u64 = 100;

const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);
const DEFAULT_MAX_ATTEMPTS: u32 = 300;

const MAX_SCHEDULED_DELAY: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const MAX_FOREVER_DELAY: Duration = Duration::from_secs(30);

/// Failures after which a commit-order sink tests whether the row is a poison message.
const ORDERED_MAX_ATTEMPTS: u32 = 5;

const WEBHOOK_DELAY_MINUTES: [u64; 7] = [1, 5, 30, 2 * 60, 6 * 60, 12 * 60, 24 * 60];
const WEBHOOK_RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// When a failed message is retried, and when it becomes a dead letter.
///
/// Only a failure of the individual message counts as an attempt, not a failed batch or an
/// [unavailable](crate::BatchError::Unavailable) destination. A
/// [rejected](crate::Outcome::Reject) message is dead-lettered immediately. A dead letter stays in
/// the outbox until it is replayed or discarded.
///
/// ```
/// use std::time::Duration;
/// use toa_outbox::RetryPolicy;
///
/// let day = Duration::from_secs(86_400);
/// let policy = RetryPolicy::backoff().max_attempts(3).dead_letter_ttl(day);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    strategy: Strategy,
    max_attempts: u32,
    retention: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Strategy {
    Forever,
    Exponential,
    Schedule(Vec<Duration>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    Retry(Duration),
    Dead,
}

impl RetryPolicy {
    /// Retries indefinitely and never dead-letters. The delay doubles from 1 s up to 30 s, or up to
    /// 5 minutes for a rejected message.
    pub fn forever() -> Self {
        Self {
            strategy: Strategy::Forever,
            max_attempts: u32::MAX,
            retention: None,
        }
    }

    /// Doubles the delay from 1 s up to 5 minutes, for 300 attempts (about a day). The default.
    pub fn backoff() -> Self {
        Self {
            strategy: Strategy::Exponential,
            max_attempts: DEFAULT_MAX_ATTEMPTS,
            retention: None,
        }
    }

    /// Retries once after each of `delays` (at most a year each), then dead-letters the message.
    pub fn schedule(delays: impl IntoIterator<Item = Duration>) -> Self {
        let delays = delays.into_iter().map(|it| it.min(MAX_SCHEDULED_DELAY));
        let delays: Vec<Duration> = delays.collect();
        Self {
            max_attempts: u32::try_from(delays.len() + 1).unwrap_or(u32::MAX),
            strategy: Strategy::Schedule(delays),
            retention: None,
        }
    }

    /// Retries after 1, 5 and 30 minutes and 2, 6, 12 and 24 hours. Keeps dead letters for 90 days.
    pub fn webhook() -> Self {
        let delays = WEBHOOK_DELAY_MINUTES.map(|minutes| Duration::from_secs(minutes * 60));
        Self::schedule(delays).dead_letter_ttl(WEBHOOK_RETENTION)
    }

    /// Sets the number of attempts before dead-lettering, at least 1.
    ///
    /// A shorter schedule repeats its last delay. Has no effect on [`forever`](Self::forever).
    pub fn max_attempts(mut self, max_attempts: u32) -> Self {
        self.max_attempts = max_attempts.max(1);
        self
    }

    /// Sets how long dead letters are kept, in whole seconds. By default they do not expire.
    pub fn dead_letter_ttl(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    pub(crate) fn dead_letters(&self) -> bool {
        self.strategy != Strategy::Forever
    }

    /// Returns the number of attempts after which a message is dead-lettered, if it ever is.
    #[cfg(feature = "sidecar")]
    pub(crate) fn attempt_limit(&self) -> Option<u32> {
        self.dead_letters().then_some(self.max_attempts)
    }

    pub(crate) fn retention(&self) -> Option<Duration> {
        self.retention
    }

    /// `attempts` includes the one that just failed.
    pub(crate) fn after_failure(&self, attempts: u32) -> RetryDecision {
        if self.dead_letters() && attempts >= self.max_attempts {
            RetryDecision::Dead
        } else {
            RetryDecision::Retry(self.delay(attempts))
        }
    }

    pub(crate) fn after_rejection(&self, attempts: u32) -> RetryDecision {
        match &self.strategy {
            Strategy::Forever => RetryDecision::Retry(exponential(attempts, MAX_DELAY)),
            Strategy::Exponential | Strategy::Schedule(_) => RetryDecision::Dead,
        }
    }

    pub(crate) fn delay(&self, attempts: u32) -> Duration {
        match &self.strategy {
            Strategy::Schedule(delays) => {
                let index = attempts.saturating_sub(1) as usize;
                let delay = delays.get(index).or(delays.last());
                delay.copied().unwrap_or(MIN_DELAY)
            }
            Strategy::Forever => exponential(attempts, MAX_FOREVER_DELAY),
            Strategy::Exponential => exponential(attempts, MAX_DELAY),
        }
    }
}

/// Has no jitter, so that rows that failed together can be rescheduled in one update.
fn exponential(attempts: u32, max_delay: Duration) -> Duration {
    MIN_DELAY
        .saturating_mul(1 << attempts.saturating_sub(1).min(16))
        .min(max_delay)
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self::backoff()
    }
}

/// Delivery options for one sink. See [`Builder::sink_with`](crate::Builder::sink_with).
///
/// ```
/// use toa_outbox::{RetryPolicy, SinkOptions};
///
/// let options = SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(20)).start_now();
/// ```
#[derive(Clone, Debug, Default)]
pub struct SinkOptions {
    pub(crate) retry: RetryPolicy,
    pub(crate) order: Order,
    pub(crate) kind: SinkKind,
    /// How long a route stays registered while no instance serves it, if not the default.
    pub(crate) grace: Option<Duration>,
    pub(crate) starts_now: bool,
    pub(crate) rate_limit: Option<RateLimit>,
    pub(crate) after_outage: AfterOutage,
    pub(crate) mandatory: Option<bool>,
}

/// What a sink does with its backlog after an outage. See [`SinkOptions::after_outage`].
///
/// An outage is an opening of the sink's [circuit breaker](crate::Sink#circuit-breaker), except for
/// a single request to slow down. It is not remembered across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum AfterOutage {
    /// Resumes delivery as soon as a probe succeeds. The default.
    #[default]
    Resume,
    /// Pauses the sink on all instances once a probe has succeeded, until an operator resumes it.
    Canary,
    /// Pauses the sink on all instances when the outage begins, until an operator resumes it.
    Hold,
}

/// Batching for a sink that receives rows in commit order from a single instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OrderOptions {
    /// Maximum rows per batch and per checkpoint.
    pub(crate) batch_size: usize,
    /// How long to collect rows after the queue has run empty, unless a batch fills up.
    pub(crate) interval: Duration,
    /// Sends the whole event instead of the label's payload.
    pub(crate) full_event: bool,
    /// Waits for an operator before falling back to id order.
    pub(crate) pauses_on_order_loss: bool,
}

impl OrderOptions {
    pub(crate) const COMMIT: Self = Self {
        batch_size: 128,
        interval: Duration::ZERO,
        full_event: false,
        pauses_on_order_loss: false,
    };
    pub(crate) const AUDIT: Self = Self {
        batch_size: 500,
        interval: Duration::from_secs(5),
        full_event: true,
        pauses_on_order_loss: true,
    };
}

impl SinkOptions {
    /// Returns the defaults: unordered, [`RetryPolicy::backoff`], and starting with the backlog.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`new`](Self::new), but with [`RetryPolicy::webhook`].
    pub fn webhook() -> Self {
        Self::new().retry(RetryPolicy::webhook())
    }

    /// Delivers the events of each key in commit order, and different keys concurrently.
    ///
    /// The outbox's writers must number their rows; see
    /// [`Component::ordered`](crate::Component::ordered). A row is first sent once all earlier rows
    /// of its key are delivered or dead-lettered, and that result is stored. A crash therefore
    /// repeats only the latest row of a key. A failing row blocks only its key, until it is
    /// dead-lettered. With [`RetryPolicy::forever`], it never is.
    ///
    /// Replays, scheduled events and events without a key bypass the order. So do rows that have a
    /// key but no sequence number, and the sink then reports itself as degraded.
    ///
    /// Requires a replica set: opening the outbox fails on a standalone server.
    pub fn key_order() -> Self {
        Self {
            order: Order::Key,
            ..Self::default()
        }
    }

    /// Delivers in commit order, one request at a time, with labels in declaration order.
    ///
    /// A new sink first receives all retained rows in id order. Rows committed meanwhile may arrive
    /// twice. One instance delivers at a time, and a failover repeats up to 128 rows. A request has
    /// up to 128 rows, within the sink's [`Limits`](crate::Limits).
    ///
    /// A failing row blocks later rows. It is read again from the outbox for each retry, so it can
    /// be edited, deleted or discarded. After five failures and a short delay, it is sent once
    /// more, immediately followed by the next row:
    ///
    /// - If the next row is delivered, the failing row is dead-lettered unless one last attempt
    ///   succeeds. A destination that recovers just before the next row is sent therefore receives
    ///   the two in reverse order.
    /// - If the next row fails too, the destination is considered down, and the failing row is
    ///   retried about once per poll [interval](crate::Settings::interval).
    ///
    /// A row that is [rejected](crate::Outcome::Reject) or fails to render is dead-lettered
    /// immediately. [`RetryPolicy::forever`] disables dead-lettering, and no row then overtakes.
    ///
    /// Requires a replica set: opening the outbox fails on a standalone server.
    pub fn commit_order() -> Self {
        Self {
            retry: RetryPolicy::backoff().max_attempts(ORDERED_MAX_ATTEMPTS),
            order: Order::Commit,
            ..Self::default()
        }
    }

    /// Like [`commit_order`](Self::commit_order), but never dead-letters a row.
    ///
    /// The body is the whole event, `{ origin, state, trailers, input }`. Sends up to 500 rows
    /// every 5 s, or continuously while there are more. A row that fails or is rejected blocks the
    /// sink until it is accepted, or until an operator deletes or discards it.
    ///
    /// If the oplog rolls over while rows are outstanding, the sink is paused. Resuming it delivers
    /// those rows in id order.
    pub fn audit() -> Self {
        Self {
            retry: RetryPolicy::forever(),
            order: Order::Audit,
            ..Self::default()
        }
    }

    /// Sets the retry policy.
    pub fn retry(self, retry: RetryPolicy) -> Self {
        Self { retry, ..self }
    }

    /// Limits the rate of all requests to the sink. There is no limit by default.
    pub fn rate_limit(mut self, rate_limit: RateLimit) -> Self {
        self.rate_limit = Some(rate_limit);
        self
    }

    /// Sets whether the backlog waits for an operator after an outage. By default it does not.
    pub fn after_outage(mut self, after_outage: AfterOutage) -> Self {
        self.after_outage = after_outage;
        self
    }

    /// Sets what happens to an [unroutable](crate::Outcome::Unroutable) message, such as one that
    /// no RabbitMQ queue is bound for. Overrides [`Settings::mandatory`](crate::Settings::mandatory).
    ///
    /// - `true` retries it until it has a consumer.
    /// - `false` records it as skipped.
    /// - By default it is recorded as skipped, and is a health issue if its partition has ever had
    ///   a consumer.
    pub fn mandatory(mut self, mandatory: bool) -> Self {
        self.mandatory = Some(mandatory);
        self
    }

    /// Skips the rows that are due when the sink is first registered for an outbox.
    ///
    /// The instance that creates the registration lists those rows and marks them as skipped, so
    /// they can still be replayed. No clock or id is compared. The sink may receive part of the
    /// backlog if that instance crashes, or if other instances are delivering the same rows.
    pub fn start_now(mut self) -> Self {
        self.starts_now = true;
        self
    }

    /// Returns the batching options if a cursor tracks the sink's progress.
    pub(crate) fn cursor(&self) -> Option<OrderOptions> {
        match self.order {
            Order::None | Order::Key => None,
            Order::Commit => Some(OrderOptions::COMMIT),
            Order::Audit => Some(OrderOptions::AUDIT),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_caps_at_five_minutes_for_a_day() {
        let policy = RetryPolicy::backoff();
        let mut total = Duration::ZERO;
        for attempt in 1..DEFAULT_MAX_ATTEMPTS {
            let delay = MIN_DELAY
                .saturating_mul(1 << (attempt - 1).min(16))
                .min(MAX_DELAY);
            assert_eq!(policy.after_failure(attempt), RetryDecision::Retry(delay));
            total += delay;
        }
        assert_eq!(
            policy.after_failure(DEFAULT_MAX_ATTEMPTS),
            RetryDecision::Dead
        );
        assert_eq!(total.as_secs() / 3600, 24);
        assert_eq!(
            RetryPolicy::backoff().max_attempts(1).after_failure(1),
            RetryDecision::Dead
        );
    }

    #[test]
    fn schedule_dead_letters_after_last_delay() {
        let policy = RetryPolicy::webhook();
        let delays = [60, 300, 1800, 7200, 21_600, 43_200, 86_400];
        for (attempt, seconds) in (1..).zip(delays) {
            assert_eq!(
                policy.after_failure(attempt),
                RetryDecision::Retry(Duration::from_secs(seconds))
            );
        }
        assert_eq!(policy.after_failure(8), RetryDecision::Dead);
        assert_eq!(policy.retention(), Some(Duration::from_secs(7_776_000)));
    }

    #[test]
    fn forever_never_dead_letters() {
        assert!(!RetryPolicy::forever().dead_letters() && RetryPolicy::default().dead_letters());
        let policy = RetryPolicy::forever().max_attempts(1);
        assert_eq!(policy.after_failure(1), RetryDecision::Retry(MIN_DELAY));
    }
}
