//! Delivery statistics, counted per sink and minute.

use serde::{Deserialize, Serialize};

pub const MINUTE_MS: i64 = 60_000;

/// How many minutes the console shows, including the current one.
pub const WINDOW_MINUTES: i64 = 60;

/// What happened at one sink during some period.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Counts {
    /// Messages that reached a consumer. An unroutable one is neither delivered nor failed.
    pub delivered: i64,
    /// Messages that were sent and not accepted. Each attempt counts.
    pub failed: i64,
    /// The longest time that a row had been due, when it was delivered or while it was outstanding.
    pub lag_millis: i64,
}

impl Counts {
    pub fn merge(&mut self, other: Self) {
        self.delivered = self.delivered.saturating_add(other.delivered);
        self.failed = self.failed.saturating_add(other.failed);
        self.lag_millis = self.lag_millis.max(other.lag_millis);
    }
}

/// The counts of one sink and minute.
#[derive(Debug, Deserialize, Serialize)]
pub struct SinkMinute {
    pub sink: String,
    /// The start of the minute, in Unix milliseconds.
    pub minute: i64,
    pub counts: Counts,
}

/// Rounds a time in Unix milliseconds down to the minute.
pub fn minute_of(time: i64) -> i64 {
    time - time.rem_euclid(MINUTE_MS)
}
