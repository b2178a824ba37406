//! Retry pacing for one exchange. The caller passes in the time.
//!
//! A nacked message may still have reached the exchange's other queues, so every retry can be a
//! duplicate for them. Backing off keeps a large backlog from flooding those queues.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use super::envelope::MessageKey;

pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// Every message is exempt from one in this many backoff periods. The number is prime, so a
/// message that is only polled every second or third period still gets its turn.
const ROTATION: u64 = 11;

/// Held by the message that tests the exchange after a backoff, until its outcome is known.
pub(super) type Probe = Arc<()>;

#[derive(Default)]
pub(super) struct Backoff {
    min_delay: Duration,
    /// The exchange's in-flight limit, which bounds the duplicates that one failure causes.
    max_in_flight: usize,
    /// End of the current period. Stays set until the first ack after that time.
    until: Option<Instant>,
    /// Whether exempt messages have to wait as well.
    is_blocked: bool,
    delay: Duration,
    periods: u64,
    /// Acks since the last period ended.
    acks: usize,
    probe: Weak<()>,
}

impl Backoff {
    pub(super) fn new(min_delay: Duration, max_in_flight: usize) -> Self {
        Self {
            min_delay,
            max_in_flight,
            ..Self::default()
        }
    }

    /// Returns `true` if the current period exempts this message. The rotation keeps messages that
    /// always fail from starving the rest, however many there are and whichever is polled first.
    pub(super) fn exempts(&self, message: &MessageKey) -> bool {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(message);
        hash % ROTATION == self.periods % ROTATION
    }

    /// Admits a message, possibly as the probe, or returns the time to retry it at.
    pub(super) fn admit(&mut self, exempt: bool, now: Instant) -> Result<Option<Probe>, Instant> {
        match self.until {
            None => Ok(None),
            Some(_) if exempt && !self.is_blocked => Ok(None),
            Some(until) if now < until => Err(until),
            Some(_) if self.probe.strong_count() > 0 => Err(now + self.min_delay),
            Some(_) => {
                let probe = Probe::default();
                self.probe = Arc::downgrade(&probe);
                Ok(Some(probe))
            }
        }
    }

    /// Holds back all messages until the given time.
    pub(super) fn block(&mut self, until: Instant) {
        (self.until, self.is_blocked) = (Some(until), true);
    }

    pub(super) fn blocked_until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| self.is_blocked && now < *until)
    }

    /// Records an ack and returns `true` if the backoff is over. An ack does not end a period
    /// early, because a full queue accepts a message whenever its consumer takes one.
    pub(super) fn on_ack(&mut self, now: Instant) -> bool {
        if self.until.is_some_and(|until| now < until) {
            return false;
        }
        self.until = None;
        self.acks = self.acks.saturating_add(1);
        true
    }

    /// Starts a period unless one is running, and returns its end. The delay doubles while the
    /// exchange acks fewer messages than it may have refused.
    pub(super) fn on_failure(&mut self, now: Instant) -> Instant {
        if let Some(until) = self.until.filter(|until| now < *until) {
            return until;
        }
        let delay = match std::mem::take(&mut self.acks) {
            acks if acks < self.max_in_flight => self.delay * 2,
            acks if acks < self.max_in_flight * 10 => self.delay,
            _ => self.min_delay,
        };
        self.delay = delay.min(MAX_BACKOFF).max(self.min_delay);
        self.periods += 1;
        (self.until, self.is_blocked) = (Some(now + self.delay), false);
        now + self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_secs(1);

    fn backoff() -> (Backoff, Instant) {
        (Backoff::new(MIN, 10), Instant::now())
    }

    #[test]
    fn only_exempt_messages_pass_during_backoff() {
        let (mut backoff, now) = backoff();
        assert_eq!(backoff.admit(false, now), Ok(None));
        let until = backoff.on_failure(now);
        assert_eq!(until, now + MIN);
        assert_eq!(backoff.admit(true, now), Ok(None));
        assert_eq!(backoff.admit(false, now), Err(until));
        assert!(!backoff.on_ack(now));
        assert_eq!(backoff.admit(false, now), Err(until));
    }

    #[test]
    fn one_probe_goes_first_after_backoff() {
        let (mut backoff, now) = backoff();
        let until = backoff.on_failure(now);
        let probe = backoff.admit(false, until);
        assert!(matches!(probe, Ok(Some(_))));
        assert_eq!(backoff.admit(false, until), Err(until + MIN));
        assert!(backoff.on_ack(until));
        assert_eq!(backoff.admit(false, until), Ok(None));
    }

    #[test]
    fn delay_grows_while_failures_outnumber_acks() {
        let (mut backoff, mut now) = backoff();
        let mut delay = |acks: usize| {
            (0..acks).for_each(|_| assert!(backoff.on_ack(now)));
            let until = backoff.on_failure(now);
            assert_eq!(backoff.on_failure(now), until, "same period");
            let delay = until - now;
            now = until;
            delay
        };
        assert_eq!([delay(0), delay(0), delay(9)], [MIN, MIN * 2, MIN * 4]);
        assert_eq!([delay(10), delay(100)], [MIN * 4, MIN]);
        assert_eq!((0..10).map(|_| delay(0)).max(), Some(MAX_BACKOFF));
    }

    #[test]
    fn block_holds_back_exempt_messages() {
        let (mut backoff, now) = backoff();
        let until = now + MIN;
        backoff.block(until);
        assert_eq!(backoff.blocked_until(now), Some(until));
        assert_eq!(backoff.admit(true, now), Err(until));
        assert_eq!(backoff.blocked_until(until), None);
        let probe = backoff.admit(true, until);
        assert!(matches!(probe, Ok(Some(_))));
        assert_eq!(backoff.admit(true, until), Err(until + MIN));
    }

    #[test]
    fn every_message_is_admitted_once_per_rotation_when_all_probes_fail() {
        let (mut backoff, mut now) = backoff();
        let mut admitted = [0; 1000];
        for _ in 0..ROTATION {
            let until = backoff.on_failure(now);
            for (row, count) in admitted.iter_mut().enumerate() {
                let exempt = backoff.exempts(&(row.to_string(), "created".into()));
                *count += usize::from(backoff.admit(exempt, now).is_ok());
            }
            now = until;
        }
        assert_eq!(admitted, [1; 1000]);
    }
}
