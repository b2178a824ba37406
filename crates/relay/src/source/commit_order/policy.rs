//! Decides what follows a failure of an ordered stream's head. Performs no I/O.
//!
//! A head that has used up its attempts is either poison or the victim of an outage. The *neighbour
//! test* tells them apart with three requests in a row, of which the second sends the row after the
//! head, its *neighbour*:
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
//!
//! A head that is refused as if the destination were overloaded uses no attempts, so its test is
//! triggered by time. If the neighbour is delivered, the driver starts to count the head's
//! attempts, and it is dead-lettered once they are used up.
//!
//! See the [glossary](toa_outbox_core::glossary) for *head*.

use std::time::Duration;

use toa_outbox_core::{
    model::retry::{RetryDecision, RetryPolicy},
    sink::Outcome,
};

/// Failures that indicate an outage if the policy rules out the neighbour test.
const OUTAGE_FAILURES: u32 = 2;

/// The most attempts of the head between two neighbour tests.
const MAX_TEST_GAP: u32 = 64;

/// How often and for how long the head is refused before its neighbour is tested. A short outage
/// therefore never reorders rows.
const MIN_REFUSALS: u32 = 3;
const MIN_REFUSAL_TIME: Duration = Duration::from_secs(20);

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
    /// The failures that used no attempt, because the destination seemed overloaded.
    refusals: u32,
    /// Set once the head was refused right before and after its neighbour was delivered.
    is_overtaken: bool,
    /// The number of failures and refusals before which the neighbour is not tested again.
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

    /// Returns how often the head has failed or was refused.
    pub(super) fn requests(&self) -> u32 {
        self.failures.saturating_add(self.refusals)
    }

    /// Ends a neighbour test without a result, for example because the sink is unavailable.
    pub(super) fn cancel_test(&mut self) {
        self.step = Step::Head;
    }

    /// Counts a failed attempt of the head, and decides what to do next.
    ///
    /// `outcome` is a `Retry`, or a `Reject` that `policy` does not dead-letter. `has_neighbour`
    /// tells whether a row follows the head. `interval` is the longest delay once an outage is
    /// suspected.
    pub(super) fn on_head_failure(
        &mut self,
        outcome: &Outcome,
        has_neighbour: bool,
        policy: &RetryPolicy,
        interval: Duration,
    ) -> Decision {
        let exhausts = |failures| policy.after_failure(failures) == RetryDecision::Dead;
        let was_exhausted = self.failures > 0 && exhausts(self.failures);
        self.failures = self.failures.saturating_add(1);
        let delay = policy.delay(self.failures);
        let is_exhausted = exhausts(self.failures);

        if self.step == Step::Confirm || (self.is_overtaken && is_exhausted) {
            // The head is poison: it keeps failing although its neighbour was delivered, either
            // just now (`Confirm`) or in an earlier test that was triggered by time.
            Decision::DeadLetter
        } else if was_exhausted && has_neighbour && self.requests() >= self.next_test {
            // The head has failed once more after its last attempt, so start the neighbour test:
            // `Continue` sends the neighbour at once. During an outage, tests are spaced out by
            // waiting until the head's failed or refused `requests` reach `next_test`.
            self.step = Step::Neighbour;
            Decision::Continue
        } else if is_exhausted {
            // No test is possible or due yet. The cause may be an outage, so keep the head.
            Decision::Retry(delay.min(interval))
        } else if let Outcome::Reject(_) = outcome
            && let RetryDecision::Retry(delay) = policy.after_rejection(self.failures)
        {
            // A policy that retries forever has a separate backoff for rejected messages.
            Decision::Retry(delay)
        } else if !policy.dead_letters() && self.failures >= OUTAGE_FAILURES {
            // Without dead letters there is no neighbour test, so repeated failures count as an
            // outage.
            Decision::Outage(delay.min(interval))
        } else {
            Decision::Retry(delay)
        }
    }

    /// Handles a refusal of the head or its neighbour, `stalled_for` after the head first failed.
    /// Returns `true` if the neighbour is next.
    pub(super) fn on_refusal(
        &mut self,
        has_neighbour: bool,
        policy: &RetryPolicy,
        stalled_for: Duration,
    ) -> bool {
        match std::mem::take(&mut self.step) {
            Step::Neighbour => self.postpone_test(),
            Step::Confirm => {
                self.is_overtaken = true;
                self.postpone_test();
            }
            Step::Head => {
                self.refusals = self.refusals.saturating_add(1);
                let is_due = self.refusals >= MIN_REFUSALS
                    && stalled_for >= MIN_REFUSAL_TIME
                    && self.requests() >= self.next_test;
                if is_due && has_neighbour && policy.dead_letters() {
                    self.step = Step::Neighbour;
                }
            }
        }
        self.step == Step::Neighbour
    }

    fn postpone_test(&mut self) {
        self.test_gap = (self.test_gap * 2).clamp(2, MAX_TEST_GAP);
        self.next_test = self.requests().saturating_add(self.test_gap);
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
                self.postpone_test();
                Decision::Outage(Duration::ZERO)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    const WITH_NEIGHBOUR: bool = true;
    const ALONE: bool = false;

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
            assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::Retry(delay));
            assert_eq!(head.step, Step::Head);
        }

        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::Continue);
        assert_eq!(head.step, Step::Neighbour);
        head.on_neighbour(&Outcome::Delivered);
        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::DeadLetter);
    }

    #[test]
    fn head_without_neighbour_is_never_dead_lettered() {
        let mut head = HeadPolicy::new(5);
        for _ in 0..100 {
            assert_eq!(fail(&mut head, ALONE), Decision::Retry(INTERVAL));
        }
        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::Continue);
    }

    #[test]
    fn neighbour_is_tested_less_often_during_outage() {
        let mut head = HeadPolicy::new(5);
        let mut tests = Vec::new();

        while head.failures < 200 {
            if fail(&mut head, WITH_NEIGHBOUR) == Decision::Continue {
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
        fail(&mut head, WITH_NEIGHBOUR);
        head.on_neighbour(&Outcome::Reject("400".into()));
        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::Continue);
        head.on_neighbour(&Outcome::Delivered);
        head.cancel_test();
        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::Continue);
    }

    #[test]
    fn refused_head_uses_attempts_once_its_neighbour_is_delivered() {
        let mut head = HeadPolicy::new(0);
        let policy = RetryPolicy::backoff();
        for _ in 0..10 {
            assert!(!head.on_refusal(WITH_NEIGHBOUR, &policy, MIN_REFUSAL_TIME / 2));
            assert!(!head.on_refusal(ALONE, &policy, MIN_REFUSAL_TIME));
            assert!(!head.on_refusal(WITH_NEIGHBOUR, &RetryPolicy::forever(), MIN_REFUSAL_TIME));
        }

        assert!(head.on_refusal(WITH_NEIGHBOUR, &policy, MIN_REFUSAL_TIME));
        head.on_neighbour(&Outcome::Delivered);
        assert!(!head.on_refusal(WITH_NEIGHBOUR, &policy, MIN_REFUSAL_TIME));
        assert_eq!(head.failures, 0);

        for _ in 0..4 {
            assert!(matches!(
                fail(&mut head, WITH_NEIGHBOUR),
                Decision::Retry(_)
            ));
        }
        assert_eq!(fail(&mut head, WITH_NEIGHBOUR), Decision::DeadLetter);
    }

    #[test]
    fn refused_neighbour_is_tested_less_often() {
        let mut head = HeadPolicy::new(0);
        let mut tests = Vec::new();
        let policy = RetryPolicy::backoff();

        while head.requests() < 40 {
            if head.on_refusal(WITH_NEIGHBOUR, &policy, MIN_REFUSAL_TIME) {
                tests.push(head.requests());
                assert!(!head.on_refusal(WITH_NEIGHBOUR, &policy, MIN_REFUSAL_TIME));
            }
        }
        assert_eq!((tests, head.failures), (vec![3, 5, 9, 17, 33], 0));
    }

    #[test]
    fn policy_without_dead_letters_retries_only_the_head() {
        let mut head = HeadPolicy::new(0);
        let policy = RetryPolicy::forever();
        let mut fail = |outcome| head.on_head_failure(&outcome, WITH_NEIGHBOUR, &policy, INTERVAL);
        let seconds = Duration::from_secs;
        assert_eq!(fail(failure()), Decision::Retry(seconds(1)));
        for delay in [2, 4, 5, 5] {
            assert_eq!(fail(failure()), Decision::Outage(seconds(delay)));
        }
        let rejection = Outcome::Reject("413".into());
        assert_eq!(fail(rejection), Decision::Retry(seconds(32)));
    }
}
