//! Follows the rows that are inserted.

pub(super) mod inserts;
pub(super) mod ordered;

use std::time::Duration;

/// The range of the delay between polls for new rows.
pub(super) const MIN_POLL_DELAY: Duration = Duration::from_millis(10);
pub(super) const MAX_POLL_DELAY: Duration = Duration::from_millis(100);
