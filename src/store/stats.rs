//! Delivery statistics: one document per instance, sink and minute.
//!
//! ```js
//! { _id: { instance, sink, minute }, at, delivered, failed, lagMillis }
//! ```

use std::time::Duration;

use crate::model::stats::Counts;

/// Twice the window that the console shows, to allow for clock skew.
pub(super) const RETENTION: Duration = Duration::from_secs(2 * 3600);

/// The counts of one sink and minute.
#[derive(Debug, serde::Deserialize, serde::Serialize)]
pub(crate) struct SinkMinute {
    pub(crate) sink: String,
    /// The start of the minute, in Unix milliseconds.
    pub(crate) minute: i64,
    pub(crate) counts: Counts,
}
