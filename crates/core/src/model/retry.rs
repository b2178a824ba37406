//! Retry policies.

use std::time::Duration;

/// The most rows that an operator can send again without an approval.
pub const APPROVAL_THRESHOLD: u64 = 100;

const MIN_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(300);
const DEFAULT_MAX_ATTEMPTS: u32 = 300;

const MAX_SCHEDULED_DELAY: Duration = Duration::from_hours(365 * 24);
const MAX_FOREVER_DELAY: Duration = Duration::from_secs(30);

const WEBHOOK_DELAY_MINUTES: [u64; 7] = [1, 5, 30, 2 * 60, 6 * 60, 12 * 60, 24 * 60];

/// When a failed message is retried, and when it becomes a dead letter.
///
/// Only a failure of the individual message counts as an attempt, not a failed batch or an
/// [unavailable](crate::sink::BatchError::Unavailable) destination. A
/// [rejected](crate::sink::Outcome::Reject) message is dead-lettered immediately, except as
/// described for [`forever`](Self::forever) and [`webhook`](Self::webhook). A dead letter stays in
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
    retries_inferred_rejections: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Strategy {
    Forever,
    Exponential,
    Schedule(Vec<Duration>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryDecision {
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
            retries_inferred_rejections: false,
        }
    }

    /// Doubles the delay from 1 s up to 5 minutes, for 300 attempts (about a day). The default.
    pub fn backoff() -> Self {
        Self {
            strategy: Strategy::Exponential,
            max_attempts: DEFAULT_MAX_ATTEMPTS,
            retention: None,
            retries_inferred_rejections: false,
        }
    }

    /// Retries once after each of `delays` (at most a year each), then dead-letters the message.
    pub fn schedule(delays: impl IntoIterator<Item = Duration>) -> Self {
        let delays: Vec<Duration> = delays
            .into_iter()
            .map(|delay| delay.min(MAX_SCHEDULED_DELAY))
            .collect();
        Self {
            max_attempts: u32::try_from(delays.len() + 1).unwrap_or(u32::MAX),
            strategy: Strategy::Schedule(delays),
            retention: None,
            retries_inferred_rejections: false,
        }
    }

    /// Retries after 1, 5 and 30 minutes and 2, 6, 12 and 24 hours.
    ///
    /// As in [Standard Webhooks](https://www.standardwebhooks.com), this also retries a message
    /// that a webhook answers with a 4xx status other than 410, unless the response has the
    /// disposition `rejected`.
    pub fn webhook() -> Self {
        let delays = WEBHOOK_DELAY_MINUTES.map(|minutes| Duration::from_secs(minutes * 60));
        Self {
            retries_inferred_rejections: true,
            ..Self::schedule(delays)
        }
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

    #[doc(hidden)]
    pub fn dead_letters(&self) -> bool {
        self.strategy != Strategy::Forever
    }

    /// Returns the number of attempts after which a message is dead-lettered, if it ever is.
    #[doc(hidden)]
    pub fn attempt_limit(&self) -> Option<u32> {
        self.dead_letters().then_some(self.max_attempts)
    }

    #[doc(hidden)]
    pub fn retention(&self) -> Option<Duration> {
        self.retention
    }

    /// Returns `true` if an [inferred](super::failure::Reason::is_inferred) rejection counts as an
    /// ordinary failure.
    #[doc(hidden)]
    pub fn retries_inferred_rejections(&self) -> bool {
        self.retries_inferred_rejections
    }

    /// `attempts` includes the one that just failed.
    #[doc(hidden)]
    pub fn after_failure(&self, attempts: u32) -> RetryDecision {
        if self.dead_letters() && attempts >= self.max_attempts {
            RetryDecision::Dead
        } else {
            RetryDecision::Retry(self.delay(attempts))
        }
    }

    #[doc(hidden)]
    pub fn after_rejection(&self, attempts: u32) -> RetryDecision {
        match &self.strategy {
            Strategy::Forever => RetryDecision::Retry(exponential(attempts, MAX_DELAY)),
            Strategy::Exponential | Strategy::Schedule(_) => RetryDecision::Dead,
        }
    }

    #[doc(hidden)]
    pub fn delay(&self, attempts: u32) -> Duration {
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
    /// Exceeds every `max_delay`, and keeps the shift from overflowing.
    const MAX_DOUBLINGS: u32 = 16;

    let doublings = attempts.saturating_sub(1).min(MAX_DOUBLINGS);
    MIN_DELAY.saturating_mul(1 << doublings).min(max_delay)
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self::backoff()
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
    }

    #[test]
    fn no_preset_expires_dead_letters() {
        for policy in [RetryPolicy::backoff(), RetryPolicy::webhook()] {
            assert_eq!(policy.retention(), None);
        }
    }

    #[test]
    fn forever_never_dead_letters() {
        assert!(!RetryPolicy::forever().dead_letters() && RetryPolicy::default().dead_letters());
        let policy = RetryPolicy::forever().max_attempts(1);
        assert_eq!(policy.after_failure(1), RetryDecision::Retry(MIN_DELAY));
    }
}
