//! What becomes of a message that a sink does not take.

use std::time::Duration;

use super::{rate_limit::RateLimit, sink::SinkKind};

/// The shortest and the longest wait of [`Policy::backoff`], and after how many attempts it gives up.
const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);
const DEFAULT_MAX_ATTEMPTS: u32 = 300;

/// The longest wait of [`Policy::flat`] after something failed that may be taken the next time.
const MAX_FOREVER_DELAY: Duration = Duration::from_secs(30);

/// After how many attempts [`SinkOptions::ordered`] asks whether a row or the destination is to blame.
const ORDERED_MAX_ATTEMPTS: u32 = 5;

/// How many minutes [`Policy::webhook`] waits between attempts, and for how long it keeps what is dead.
const WEBHOOK_DELAY_MINUTES: [u64; 7] = [1, 5, 30, 2 * 60, 6 * 60, 12 * 60, 24 * 60];
const WEBHOOK_RETENTION: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// What becomes of a message that a sink does not take: whether it is given up, after how many attempts, and how long is waited
/// between them.
///
/// An attempt is counted where a message failed alone, for itself; not where a whole batch failed, nor where the
/// destination was [not there](crate::Unreachable). What is [rejected](crate::Verdict::Rejected) is given up at once. What is given
/// up is a *dead letter*: its row stays in the outbox until it is replayed or discarded.
///
/// ```
/// use std::time::Duration;
/// use toa_outbox::Policy;
///
/// let thrice = Policy::backoff().attempts(3).keep(Duration::from_secs(86_400));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    strategy: Strategy,
    max_attempts: u32,
    retention: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Strategy {
    /// Nothing is ever given up.
    Forever,
    Exponential,
    Schedule(Vec<Duration>),
}

/// What is to be done about a message that failed alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// It is tried again after this long.
    Retry(Duration),
    /// It is given up.
    Dead,
}

impl RetryPolicy {
    /// Nothing is ever given up: what fails is tried again after a second, then two, four and so on, up to every 30 seconds; what is
    /// rejected ever more seldom, up to every five minutes.
    pub fn forever() -> Self {
        Self {
            strategy: Strategy::Forever,
            max_attempts: u32::MAX,
            retention: None,
        }
    }

    /// After a second, then two, four and so on, at most five minutes; dead after 300 attempts, which is about a day. The default.
    pub fn backoff() -> Self {
        Self {
            strategy: Strategy::Exponential,
            max_attempts: DEFAULT_MAX_ATTEMPTS,
            retention: None,
        }
    }

    /// After each of these waits; dead when the attempt after the last of them fails.
    pub fn schedule(delays: impl IntoIterator<Item = Duration>) -> Self {
        let delays: Vec<Duration> = delays.into_iter().collect();
        Self {
            max_attempts: u32::try_from(delays.len())
                .unwrap_or(u32::MAX)
                .saturating_add(1),
            strategy: Strategy::Schedule(delays),
            retention: None,
        }
    }

    /// After 1, 5 and 30 minutes, then 2, 6, 12 and 24 hours: eight attempts. What is dead is kept for 90 days.
    pub fn webhook() -> Self {
        let delays = WEBHOOK_DELAY_MINUTES.map(|minutes| Duration::from_secs(minutes * 60));
        Self::schedule(delays).dead_letter_ttl(WEBHOOK_RETENTION)
    }

    /// Dead after so many attempts, at least one; no meaning to [`flat`](Self::flat). More than a schedule has waits repeat its last.
    pub fn max_attempts(mut self, max_attempts: u32) -> Self {
        self.max_attempts = max_attempts.max(1);
        self
    }

    /// How long what is dead is kept, in whole seconds; as it is, until someone discards it.
    pub fn dead_letter_ttl(mut self, retention: Duration) -> Self {
        self.retention = Some(retention);
        self
    }

    /// Whether what fails for good is given up.
    pub(crate) fn dead_letters(&self) -> bool {
        self.strategy != Strategy::Forever
    }

    /// How long what was given up is kept; none: until someone discards it.
    pub(crate) fn retention(&self) -> Option<Duration> {
        self.retention
    }

    /// After so many attempts that failed.
    pub(crate) fn after_failure(&self, attempts: u32) -> RetryDecision {
        if self.dead_letters() && attempts >= self.max_attempts {
            RetryDecision::Dead
        } else {
            RetryDecision::Retry(self.delay(attempts))
        }
    }

    /// After the destination said, with the last of so many attempts, that it will never take the message.
    pub(crate) fn after_rejection(&self, attempts: u32) -> RetryDecision {
        match &self.strategy {
            Strategy::Forever => RetryDecision::Retry(exponential(attempts, MAX_DELAY)),
            Strategy::Exponential | Strategy::Schedule(_) => RetryDecision::Dead,
        }
    }

    /// Before the attempt that comes after so many that failed.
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

/// A second after the first, then two, four and so on. All that failed together has the same: it is written in one update.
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

/// How a sink is treated; see [`Builder::sink_with`](crate::Builder::sink_with).
///
/// ```
/// use toa_outbox::{Policy, SinkOptions};
///
/// let patient = SinkOptions::new().policy(Policy::backoff().attempts(20)).from_now();
/// ```
#[derive(Clone, Debug, Default)]
pub struct SinkOptions {
    pub(crate) retry: RetryPolicy,
    /// None: in no order, all replicas deliver, each in its lanes.
    pub(crate) order: Option<OrderOptions>,
    pub(crate) kind: SinkKind,
    pub(crate) starts_now: bool,
    /// None: as the sink says itself. Some of none: nothing is limited.
    pub(crate) rate_limit: Option<Option<RateLimit>>,
    /// How long it may take for a batch, where that is not the same for all.
    pub(crate) timeout: Option<Duration>,
}

/// How a sink is given its batches to which the order of the commits is kept: one replica delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OrderOptions {
    /// The most rows of one.
    pub(crate) batch_size: usize,
    /// The least time from one that was not full to the next.
    pub(crate) interval: Duration,
    /// Whether one that fails is halved until the row that fails is alone.
    pub(crate) bisect: bool,
    /// Whether a message carries the whole event, not what the label makes of it.
    pub(crate) full_event: bool,
}

impl OrderOptions {
    pub(crate) const COMMIT: Self = Self {
        batch_size: 128,
        interval: Duration::ZERO,
        bisect: true,
        full_event: false,
    };
    pub(crate) const AUDIT: Self = Self {
        batch_size: 500,
        interval: Duration::from_secs(5),
        bisect: false,
        full_event: true,
    };
}

impl SinkOptions {
    /// [`Policy::backoff`], and all that is unpublished when the sink is first registered.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`new`](Self::new), with the retry schedule of [`Policy::webhook`].
    pub fn webhook() -> Self {
        Self::new().retry(RetryPolicy::webhook())
    }

    /// In the order of the commits, from the oldest row that is still in the outbox, up to 128 rows at a time; a row's labels in
    /// declared order. One replica delivers, and where it goes, another takes over from the last batch whose place was saved: what
    /// came after that is repeated. What is in the outbox at the beginning comes in the order of its ids, and what is committed
    /// meanwhile may come twice.
    ///
    /// A batch that fails is halved until the row that fails is alone, and grows again with what is taken. That row is
    /// tried again after a second, then two, four and so on, up to five minutes, and those behind it wait. After five failures, whoever
    /// delivered, its neighbour, the next row, is delivered alone: if it is taken, the row was to blame, and is given up and kept as a dead
    /// delivery; if not, the destination is down, and nothing is given up. What is [rejected](crate::Verdict::Rejected) alone, or
    /// has a label that cannot be rendered, is given up at once. With [`Policy::flat`] nothing ever is.
    ///
    /// A batch is cut to what the sink takes [at once](crate::Sink::at_once). How much it is given at a time of what is not new, and what that is here, says its
    /// [`Safety`](crate::Safety#in-the-order-of-the-commits).
    ///
    /// The order needs a replica set; opened on a standalone server, it is refused.
    pub fn commit_order() -> Self {
        Self {
            retry: RetryPolicy::backoff().max_attempts(ORDERED_MAX_ATTEMPTS),
            order: Some(OrderOptions::COMMIT),
            ..Self::default()
        }
    }

    /// As [`ordered`](Self::ordered), for a complete and strictly ordered record: a message's body is the whole event, `{ origin, state,
    /// trailers, input }`, up to 500 rows are delivered every five seconds, and on while batches are full. A batch that fails
    /// is tried again as it is, after a second, then two and so on, up to five minutes, and nothing is ever given up. Only where its
    /// [`Safety`](crate::Safety) says so goes one row first after an outage.
    pub fn audit() -> Self {
        Self {
            retry: RetryPolicy::forever(),
            order: Some(OrderOptions::AUDIT),
            ..Self::default()
        }
    }

    /// What becomes of what it does not take.
    pub fn retry(self, retry: RetryPolicy) -> Self {
        Self { retry, ..self }
    }

    /// How much it is given at a time of a backlog or of what is sent again; none: as much as there is. As the
    /// [sink](crate::Sink::safety) says, unless it is said here. Where order is kept, it limits how fast the sink
    /// [catches up](Safety#in-the-order-of-the-commits).
    pub fn rate_limit(mut self, rate_limit: impl Into<Option<RateLimit>>) -> Self {
        self.rate_limit = Some(rate_limit.into());
        self
    }

    /// It is given nothing that was made before it was first registered, by the clocks of the writers and of the server.
    pub fn start_now(mut self) -> Self {
        self.starts_now = true;
        self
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
