//! The [positions](crate::registry::cursors) of ordered sinks.

use bson::{Bson, DateTime, Document, Timestamp, doc};
use serde::{Deserialize, Serialize};
use toa_outbox_core::store::feed::ordered::Phase;

use super::{
    Nullable, Record,
    fields::{lenient, lenient_int64, present},
};

/// The document `{ _id: { cursor: { collection, sink } } }`.
///
/// Without a commit log, it has only `epoch`, `version`, `phase` and `failure`. The stores also
/// refer to the first three, in conditional updates.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StoredCursor {
    /// The fencing token, incremented by each new owner.
    #[serde(deserialize_with = "lenient_int64")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) epoch: Option<i64>,
    /// Incremented by each save, so that a delayed write has no effect.
    #[serde(deserialize_with = "lenient_int64")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) version: Option<i64>,
    /// The name of a [`Phase`].
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) phase: Option<String>,
    /// The cluster time at which the change stream starts.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) start: Option<Timestamp>,
    /// The highest id of the backlog.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) max_id: Option<Bson>,
    /// The id of the last delivered row.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) row: Option<Bson>,
    /// The resume token. Without one, the stream opens at `start`.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<Bson>,
    #[serde(deserialize_with = "lenient")]
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) failure: Nullable<Failure>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) order_loss: Option<OrderLoss>,
    /// The highest id among the delivered rows of Toa, to measure the lag.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(crate) toa_row: Option<Bson>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) deleted: Option<DeletedRows>,
    /// The time of the last save.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<DateTime>,
}

impl Record for StoredCursor {}

impl StoredCursor {
    pub(crate) fn epoch(&self) -> i64 {
        self.epoch.unwrap_or(0)
    }

    pub(crate) fn version(&self) -> i64 {
        self.version.unwrap_or(0)
    }

    pub(crate) fn phase(&self) -> Phase {
        Phase::parse(self.phase.as_deref().unwrap_or_default())
    }

    pub(crate) fn set_phase(&mut self, phase: Phase) {
        self.phase = Some(phase.as_str().to_owned());
    }
}

/// The row that blocks a sink.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub(crate) struct Failure {
    pub(crate) row: Bson,
    /// Tells the row from another one that reuses its id, as after a restore.
    #[serde(default, deserialize_with = "lenient_int64")]
    pub(crate) stamp: Option<i64>,
    /// The number of failed attempts.
    #[serde(default, deserialize_with = "lenient_int64")]
    pub(crate) count: Option<i64>,
    #[serde(default, deserialize_with = "lenient")]
    pub(crate) error: Option<String>,
    #[serde(default, deserialize_with = "lenient")]
    pub(crate) fault: Option<String>,
    /// The time of the first failure.
    #[serde(default, deserialize_with = "lenient")]
    pub(crate) since: Option<DateTime>,
}

/// The last time that a sink had to fall back to id order.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OrderLoss {
    pub(crate) at: DateTime,
    #[serde(default, deserialize_with = "lenient")]
    pub(crate) reason: Option<String>,
    /// When the sink returned to commit order.
    #[serde(default, deserialize_with = "lenient")]
    pub(crate) recovered_at: Option<DateTime>,
}

/// The rows of Toa that were deleted before they were delivered.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct DeletedRows {
    /// Zero stands for an unknown number.
    #[serde(default, deserialize_with = "lenient_int64")]
    pub(crate) rows: Option<i64>,
    /// When the last of them was found to be gone.
    pub(crate) at: DateTime,
}

/// The document `{ _id: { watermark } }`. One that does not decode counts as missing.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Watermark {
    /// A cluster time.
    pub(crate) start: Timestamp,
    /// The outboxes that had rows from before `start`.
    pub(crate) non_empty: Vec<String>,
}

impl Watermark {
    pub(crate) fn id(sink: &str) -> Document {
        doc! { "watermark": sink }
    }
}
