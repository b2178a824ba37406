//! Durations that tests wait for.

use std::time::Duration;

/// A timeout that never elapses during a test.
pub const DAY: Duration = Duration::from_secs(86_400);
