//! Polls for a condition, so that tests need no fixed sleeps.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// The interval grows with the duration of a check, to leave CPU time for the code under test.
const MAX_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a check. `true` or `Some` ends the wait.
pub trait Condition {
    type Value;

    /// Returns the value if the condition holds.
    fn into_value(self) -> Option<Self::Value>;
}

impl Condition for bool {
    type Value = ();

    fn into_value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn into_value(self) -> Option<T> {
        self
    }
}

/// Polls `check` until it succeeds. Panics with `description` after `timeout`.
pub async fn eventually<O: Condition>(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> O,
) -> O::Value {
    let deadline = Instant::now() + timeout;

    loop {
        // A check that hangs counts as failed.
        let started = Instant::now();
        let result = timeout_at(deadline, check()).await;
        if let Some(value) = result.ok().and_then(Condition::into_value) {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {timeout:?} waiting until: {description}"
        );
        sleep((started.elapsed() * 4).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}
