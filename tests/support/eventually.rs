//! Waiting for a condition instead of for a time.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

/// The shortest pause between two checks.
const MIN_INTERVAL: Duration = Duration::from_millis(20);

/// The longest pause. It grows with the time that a check takes, because the program under test needs the processor too.
const MAX_INTERVAL: Duration = Duration::from_millis(200);

/// What a check may answer: `true` or `Some` ends the waiting.
pub trait Condition {
    /// What the waiting yields.
    type Value;

    /// The value, if the condition holds.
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

/// Checks until the condition holds; panics, naming `what`, when it does not within `deadline`.
pub async fn eventually<O: Condition>(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> O,
) -> O::Value {
    let deadline = Instant::now() + timeout;

    loop {
        // A check that hangs is one that does not hold.
        let started = Instant::now();
        let result = timeout_at(deadline, check()).await;
        if let Some(value) = result.ok().and_then(Condition::into_value) {
            return value;
        }
        assert!(
            Instant::now() < deadline,
            "not within {timeout:?}: {description}"
        );
        sleep((started.elapsed() * 4).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}
