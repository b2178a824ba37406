//! The *canary* of a paused sink: one message that a relay sends although the pause is in effect.
//!
//! ```js
//! { _id: { sink },
//!   paused: { circuit, ..,
//!     canary: { id, until,            // written by the operator's command
//!               outbox, row, label,   // written by the relay that claims it, before it sends
//!               finishedAt, error } } }
//! ```
//!
//! The request is a part of the pause, so it ends with it, and a relay that does not know canaries
//! stays paused. Only the command lifts the pause.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use toa_outbox_core::{
    error::Result,
    model::pause::{CanaryId, CanaryMessage, CanaryState},
};
use uuid::Uuid;

use crate::registry::{Registry, edit::set_optional, get_datetime, pause_id};

/// How long a request outlives a command that is killed.
const REQUEST_TTL: Duration = Duration::from_secs(10);

impl Registry {
    /// Asks the relays for a canary, if `sink` is paused with the id `circuit`. Concurrent requests
    /// share one.
    pub(crate) async fn request_canary(&self, sink: &str, circuit: &str) -> Result<()> {
        self.update("requesting a canary", &pause_id(sink), |stored, now| {
            let Some(pause) = pause_mut(stored, circuit) else {
                return Ok(());
            };
            let is_running = pause
                .get_document("canary")
                .is_ok_and(|canary| is_wanted(canary, now) && !canary.contains_key("finishedAt"));
            if is_running {
                return Ok(());
            }

            let id = Uuid::now_v7().simple().to_string();
            let until = now.saturating_add_duration(REQUEST_TTL);
            pause.insert("canary", doc! { "id": id, "until": until });
            // Ends the backoff of an ordered sink's first row.
            stored.insert("retryAt", now);
            Ok(())
        })
        .await
    }

    /// Keeps the request from expiring, and returns its state. Returns `None` if the pause with the
    /// id `circuit` has ended.
    pub(crate) async fn renew_canary(
        &self,
        sink: &str,
        circuit: &str,
    ) -> Result<Option<CanaryState>> {
        self.update("waiting for a canary", &pause_id(sink), |stored, now| {
            let Some(canary) = canary_mut(stored, circuit) else {
                return Ok(None);
            };

            // Most calls change nothing, so that they do not conflict with the relay's writes.
            if !is_wanted(canary, now.saturating_add_duration(REQUEST_TTL / 2)) {
                canary.insert("until", now.saturating_add_duration(REQUEST_TTL));
            }
            Ok(Some(parse_state(canary)))
        })
        .await
    }

    /// Makes the request expire now. Returns its state, like [`renew_canary`](Self::renew_canary).
    pub(crate) async fn withdraw_canary(
        &self,
        sink: &str,
        circuit: &str,
    ) -> Result<Option<CanaryState>> {
        self.update("withdrawing a canary", &pause_id(sink), |stored, now| {
            Ok(canary_mut(stored, circuit).map(|canary| {
                canary.insert("until", now);
                parse_state(canary)
            }))
        })
        .await
    }

    /// Makes `message` the canary. Returns `true` for at most one caller per request.
    pub(crate) async fn claim_canary(
        &self,
        sink: &str,
        id: &CanaryId,
        message: &CanaryMessage,
    ) -> Result<bool> {
        self.update("claiming a canary", &pause_id(sink), |stored, now| {
            let Some(canary) = request_mut(stored, id).filter(|canary| is_open(canary, now)) else {
                return Ok(false);
            };

            canary.insert("outbox", &message.outbox);
            canary.insert("row", &message.row);
            canary.insert("label", &message.label);
            Ok(true)
        })
        .await
    }

    /// Stores the result of a claimed canary. Without an `error`, it was delivered.
    pub(crate) async fn finish_canary(
        &self,
        sink: &str,
        id: &CanaryId,
        error: Option<&str>,
    ) -> Result<()> {
        self.update("recording a canary", &pause_id(sink), |stored, now| {
            if let Some(canary) = request_mut(stored, id) {
                canary.insert("finishedAt", now);
                set_optional(canary, "error", error);
            }
            Ok(())
        })
        .await
    }
}

/// Returns the request in a pause document, if a relay may still claim it.
pub(crate) fn parse_open_request(document: &Document) -> Option<CanaryId> {
    let pause = document.get_document("paused").ok()?;
    let canary = pause.get_document("canary").ok()?;
    let id = canary.get_str("id").ok()?;
    is_open(canary, get_datetime(document, "now")?).then(|| CanaryId(id.to_owned()))
}

fn pause_mut<'a>(stored: &'a mut Document, circuit: &str) -> Option<&'a mut Document> {
    let pause = stored.get_document_mut("paused").ok()?;
    (pause.get_str("circuit").ok() == Some(circuit)).then_some(pause)
}

fn canary_mut<'a>(stored: &'a mut Document, circuit: &str) -> Option<&'a mut Document> {
    pause_mut(stored, circuit)?.get_document_mut("canary").ok()
}

fn request_mut<'a>(stored: &'a mut Document, id: &CanaryId) -> Option<&'a mut Document> {
    let pause = stored.get_document_mut("paused").ok()?;
    let canary = pause.get_document_mut("canary").ok()?;
    (canary.get_str("id").ok() == Some(&*id.0)).then_some(canary)
}

fn is_wanted(canary: &Document, at: DateTime) -> bool {
    get_datetime(canary, "until").is_some_and(|until| until > at)
}

fn is_open(canary: &Document, now: DateTime) -> bool {
    is_wanted(canary, now) && !canary.contains_key("row")
}

fn parse_state(canary: &Document) -> CanaryState {
    let text = |field: &str| canary.get_str(field).ok().map(str::to_owned);
    let Some(row) = text("row") else {
        return CanaryState::Requested;
    };
    let message = CanaryMessage {
        outbox: text("outbox").unwrap_or_default(),
        row,
        label: text("label").unwrap_or_default(),
    };

    if let Some(error) = text("error") {
        CanaryState::Failed { message, error }
    } else if canary.contains_key("finishedAt") {
        CanaryState::Delivered
    } else {
        CanaryState::Sending(message)
    }
}
