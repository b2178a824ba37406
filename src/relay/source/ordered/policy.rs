//! Decides what follows a failure of the head, the first undelivered row. Performs no I/O.
//!
//! A head that has used up its attempts is either poison or the victim of an outage. The *neighbour
//! test* tells them apart with three requests in a row:
//!
//! ```text
//!  Head ── fails ──► Neighbour ── delivered ──► Confirm ── fails ──► dead letter
//!   ▲                    │
//!   └─ fails (outage) ───┘
//! ```
//!
//! A delivered neighbour overtakes the head, so the test always starts with a fresh attempt of the
//! head, and is repeated less and less often during an outage. A policy without dead letters only
//! ever retries the head.

use std::time::Duration;

use crate::{
    model::retry::{RetryDecision, RetryPolicy},
    sink::Outcome,
};

/// Failures that indicate an outage if the policy rules out the neighbour test.
const OUTAGE_FAILURES: u32 = 2;

/// The most attempts of the head between two neighbour tests.
const MAX_TEST_GAP: u32 = 64;

/// What the next request contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Step {
    #[default]
    Head,
    /// The row after the head.
    Neighbour,
    /// The head again, now that its neighbour was delivered.
    Confirm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Take the next [`Step`] immediately.
    Continue,
    /// Retry the head after the delay.
    Retry(Duration),
    /// Report an outage, and retry the head after the delay.
    Outage(Duration),
    DeadLetter,
}

/// The retry state of the head.
#[derive(Debug, Default)]
pub(super) struct HeadPolicy {
    pub(super) step: Step,
    pub(super) failures: u32,
    /// The failure count before which the neighbour is not tested again.
    next_test: u32,
    test_gap: u32,
}

impl HeadPolicy {
    pub(super) fn new(failures: u32) -> Self {
        Self {
            failures,
            ..Self::default()
        }
    }

    /// Ends a neighbour test without a result, for example because the sink is unavailable.
    pub(super) fn cancel_test(&mut self) {
        self.step = Step::Head;
    }

    /// Handles a `Retry` of the head, or a `Reject` that `policy` does not dead-letter. `interval`
    /// is the longest delay once an outage is suspected.
    pub(super) fn on_head_failure(
        &mut self,
        outcome: &Outcome,
        has_neighbour: bool,
        policy: &RetryPolicy,
        interval: Duration,
    ) -> Decision {
        let is_exhausted = |failures| policy.after_failure(failures) == RetryDecision::Dead;
        let was_exhausted = self.failures > 0 && is_exhausted(self.failures);
        self.failures = self.failures.saturating_add(1);
        let delay = policy.delay(self.failures);
        if self.step == Step::Confirm {
            Decision::DeadLetter
        } else if was_exhausted && has_neighbour && self.failures >= self.next_test {
            self.step = Step::Neighbour;
            Decision::Continue
        } else if is_exhausted(self.failures) {
            Decision::Retry(delay.min(interval))
        } else if let Outcome::Reject(_) = outcome
            && let RetryDecision::Retry(delay) = policy.after_rejection(self.failures)
        {
            Decision::Retry(delay)
        } else if !policy.dead_letters() && self.failures >= OUTAGE_FAILURES {
            Decision::Outage(delay.min(interval))
        } else {
            Decision::Retry(delay)
        }
    }

    /// Handles the outcome of the neighbour, unless it was throttled.
    pub(super) fn on_neighbour(&mut self, outcome: &Outcome) -> Decision {
        self.step = Step::Head;
        match outcome {
            Outcome::Delivered | Outcome::Unroutable => {
                self.step = Step::Confirm;
                Decision::Retry(Duration::ZERO)
            }
            // This says nothing about the head, so start over with the next neighbour.
            Outcome::Reject(_) => Decision::Retry(Duration::ZERO),
            _ => {
                self.test_gap = (self.test_gap * 2).clamp(2, MAX_TEST_GAP);
                self.next_test = self.failures.saturating_add(self.test_gap);
                Decision::Outage(Duration::ZERO)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    fn failure() -> Outcome {
        Outcome::Retry("500".into())
    }

    fn fail(head: &mut HeadPolicy, has_neighbour: bool) -> Decision {
        let policy = RetryPolicy::backoff().max_attempts(5);
        head.on_head_failure(&failure(), has_neighbour, &policy, INTERVAL)
    }

    #[test]
    fn head_is_sent_before_and_after_its_neighbour() {
        let mut head = HeadPolicy::new(0);
        for seconds in [1, 2, 4, 8, 5] {
            let delay = Duration::from_secs(seconds);
            assert_eq!(fail(&mut head, true), Decision::Retry(delay));
            assert_eq!(head.step, Step::Head);
        }
        assert_eq!(fail(&mut head, true), Decision::Continue);
        assert_eq!(head.step, Step::Neighbour);
        head.on_neighbour(&Outcome::Delivered);
        assert_eq!(fail(&mut head, true), Decision::DeadLetter);
    }

    #[test]
    fn head_without_neighbour_is_never_dead_lettered() {
        let mut head = HeadPolicy::new(5);
        for _ in 0..100 {
            assert_eq!(fail(&mut head, false), Decision::Retry(INTERVAL));
        }
        assert_eq!(fail(&mut head, true), Decision::Continue);
    }

    #[test]
    fn neighbour_is_tested_less_often_during_outage() {
        let (mut head, mut tests) = (HeadPolicy::new(5), Vec::new());
        while head.failures < 200 {
            if fail(&mut head, true) == Decision::Continue {
                tests.push(head.failures);
                let decision = head.on_neighbour(&failure());
                assert_eq!(decision, Decision::Outage(Duration::ZERO));
            }
        }
        assert_eq!(tests, [6, 8, 12, 20, 36, 68, 132, 196]);
    }

    #[test]
    fn rejected_neighbour_or_throttling_voids_the_test() {
        let mut head = HeadPolicy::new(5);
        fail(&mut head, true);
        head.on_neighbour(&Outcome::Reject("400".into()));
        assert_eq!(fail(&mut head, true), Decision::Continue);
        head.on_neighbour(&Outcome::Delivered);
        head.cancel_test();
        assert_eq!(fail(&mut head, true), Decision::Continue);
    }

    #[test]
    fn policy_without_dead_letters_retries_only_the_head() {
        let (mut head, policy) = (HeadPolicy::new(0), RetryPolicy::forever());
        let mut fail = |outcome| head.on_head_failure(&outcome, true, &policy, INTERVAL);
        let seconds = Duration::from_secs;
        assert_eq!(fail(failure()), Decision::Retry(seconds(1)));
        for delay in [2, 4, 5, 5] {
            assert_eq!(fail(failure()), Decision::Outage(seconds(delay)));
        }
        let rejection = Outcome::Reject("413".into());
        assert_eq!(fail(rejection), Decision::Retry(seconds(32)));
    }
}
