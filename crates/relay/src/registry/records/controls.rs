//! The pause of a sink and what operators have asked of it, for all outboxes.

use bson::{DateTime, Document, doc};
use serde::{Deserialize, Serialize};
use toa_outbox_core::model::pause::{CanaryId, CanaryMessage, CanaryState, Pause};

use super::{
    Lossless, Nullable, Record,
    fields::{lenient, lenient_int64},
};

/// The document `{ _id: { sink } }`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct SinkControls {
    #[serde(deserialize_with = "lenient")]
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) paused: Nullable<Lossless<StoredPause>>,
    /// When an operator last asked the sink to end its backoff.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) retry_at: Option<DateTime>,
    /// The end of a discard's [hold](crate::admin::replay::hold).
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) held_until: Option<DateTime>,
}

impl Record for SinkControls {}

impl SinkControls {
    pub(crate) fn id(sink: &str) -> Document {
        doc! { "sink": sink }
    }

    pub(crate) fn set_pause(&mut self, pause: &Pause) {
        let retry_after = pause.retry_after_seconds;
        self.paused = Nullable::Value(Lossless::new(StoredPause {
            circuit: Some(pause.circuit.clone()),
            reason: Some(pause.reason.clone()),
            since: Some(DateTime::from_millis(pause.since.0)),
            retry_after: retry_after.and_then(|seconds| seconds.try_into().ok()),
            canary: None,
        }));
    }

    /// Returns the pause, unless it lacks its id or its time.
    pub(crate) fn pause(&self) -> Option<Pause> {
        let pause = self.paused.get()?;
        let retry_after = pause.retry_after;
        Some(Pause::stored(
            pause.circuit.clone()?,
            pause.reason.clone().unwrap_or_default(),
            pause.since?.into(),
            retry_after.and_then(|seconds| seconds.try_into().ok()),
        ))
    }

    /// Returns the request for a canary, if a relay may still claim it.
    pub(crate) fn open_canary(&self, now: DateTime) -> Option<CanaryId> {
        let canary = self.paused.get()?.canary.as_ref()?;
        let id = canary.id.clone()?;
        canary.is_open(now).then_some(CanaryId(id))
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StoredPause {
    /// The id of the pause.
    #[serde(deserialize_with = "lenient")]
    pub(crate) circuit: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(crate) reason: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(crate) since: Option<DateTime>,
    /// In seconds.
    #[serde(deserialize_with = "lenient_int64")]
    pub(crate) retry_after: Option<i64>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) canary: Option<Lossless<StoredCanary>>,
}

impl StoredPause {
    pub(crate) fn has_id(&self, circuit: &str) -> bool {
        self.circuit.as_deref() == Some(circuit)
    }
}

/// The request for a [canary](crate::registry::admin::canary), and its progress.
///
/// The operator's command writes `id` and `until`. The relay that claims the request writes
/// `outbox`, `row` and `label` (the event name) before it sends, and the other fields afterwards.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StoredCanary {
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) id: Option<String>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) until: Option<DateTime>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) outbox: Option<String>,
    #[serde(deserialize_with = "lenient")]
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) row: Nullable<String>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) label: Option<String>,
    #[serde(deserialize_with = "lenient")]
    #[serde(skip_serializing_if = "Nullable::is_absent")]
    pub(crate) finished_at: Nullable<DateTime>,
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
}

impl StoredCanary {
    /// Returns `true` if the request has not expired `at` that time.
    pub(crate) fn is_wanted(&self, at: DateTime) -> bool {
        self.until.is_some_and(|until| until > at)
    }

    /// Returns `true` if a relay may claim the request.
    pub(crate) fn is_open(&self, now: DateTime) -> bool {
        self.is_wanted(now) && self.row.is_absent()
    }

    pub(crate) fn is_finished(&self) -> bool {
        !self.finished_at.is_absent()
    }

    pub(crate) fn state(&self) -> CanaryState {
        let Some(row) = self.row.get() else {
            return CanaryState::Requested;
        };
        let message = CanaryMessage {
            outbox: self.outbox.clone().unwrap_or_default(),
            row: row.clone(),
            event_name: self.label.clone().unwrap_or_default(),
        };

        if let Some(error) = self.error.clone() {
            CanaryState::Failed { message, error }
        } else if self.is_finished() {
            CanaryState::Delivered
        } else {
            CanaryState::Sending(message)
        }
    }
}

/// The document `{ _id: { approval, sink, circuit } }`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Approval {
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<DateTime>,
}

impl Record for Approval {}

impl Approval {
    pub(crate) fn id(approval: &str, sink: &str, circuit: &str) -> Document {
        doc! { "approval": approval, "sink": sink, "circuit": circuit }
    }
}
