//! The backoff for failed database requests.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};

/// Returns the delays between retries of a database request: an endless exponential backoff from
/// 100 ms to 5 s, plus jitter.
pub fn retry_delays() -> impl Iterator<Item = Duration> {
    ExponentialBuilder::default()
        .with_min_delay(Duration::from_millis(100))
        .with_max_delay(Duration::from_secs(5))
        .without_max_times()
        .with_jitter()
        .build()
}
