//! Polls for a condition, so that tests need no fixed sleeps.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// The interval grows with the duration of a check, to leave CPU time for the code under test.
const MAX_INTERVAL: Duration = Duration::from_millis(200);

/// The result of a check. `true`, `Some` or `Ok` ends the wait.
pub trait Condition {
    type Value;

    /// Returns the value if the condition holds, or else what was observed, which may be empty.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Condition for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T> Condition for Result<T, String> {
    type Value = T;

    fn into_result(self) -> Self {
        self
    }
}

/// Polls `check` until it succeeds. Panics after `timeout`, with `description` and the last
/// observation.
pub async fn eventually<O: Condition>(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> O,
) -> O::Value {
    let deadline = Instant::now() + timeout;
    let mut observed = String::new();

    loop {
        // A check that hangs counts as failed.
        let started = Instant::now();
        let result = timeout_at(deadline, check()).await;
        match result.map(Condition::into_result) {
            Ok(Ok(value)) => return value,
            Ok(Err(observation)) => observed = observation,
            Err(_elapsed) => {}
        }
        assert!(
            Instant::now() < deadline,
            "timed out after {timeout:?} waiting until: {description}\n{observed}"
        );
        sleep((started.elapsed() * 4).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}
