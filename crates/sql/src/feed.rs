//! Follows the rows that are inserted.

pub(super) mod inserts;
pub(super) mod ordered;

use std::time::Duration;

/// The delay after a poll that found new rows, which is most of an event's latency.
pub(super) const BUSY_POLL_DELAY: Duration = Duration::from_millis(2);

/// The range of the delay between other polls for new rows.
const MIN_POLL_DELAY: Duration = Duration::from_millis(10);
pub(super) const MAX_POLL_DELAY: Duration = Duration::from_millis(100);
