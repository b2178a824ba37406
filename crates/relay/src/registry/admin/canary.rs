//! The canary of a paused sink, which a relay sends although the pause is in effect.
//!
//! The request is a part of the pause, so it ends with it, and a relay that does not know canaries
//! stays paused. Only the command lifts the pause.
//!
//! See the [glossary](toa_outbox_core::glossary) for *canary*.

use std::time::Duration;

use toa_outbox_core::{
    error::Result,
    model::pause::{CanaryId, CanaryMessage, CanaryState},
};
use uuid::Uuid;

use crate::registry::{
    Registry,
    records::{Lossless, Nullable, SinkControls, StoredCanary, StoredPause},
};

/// How long a request outlives a command that is killed.
const REQUEST_TTL: Duration = Duration::from_secs(10);

impl Registry {
    /// Asks the relays for a canary, if `sink` is paused with the id `circuit`. Concurrent requests
    /// share one.
    pub(crate) async fn request_canary(&self, sink: &str, circuit: &str) -> Result<()> {
        let id = SinkControls::id(sink);
        self.update("requesting a canary", &id, |controls, now| {
            let Some(pause) = pause_mut(controls, circuit) else {
                return;
            };
            let is_running = pause
                .canary
                .as_ref()
                .is_some_and(|canary| canary.is_wanted(now) && !canary.is_finished());
            if is_running {
                return;
            }

            pause.canary = Some(Lossless::new(StoredCanary {
                id: Some(Uuid::now_v7().simple().to_string()),
                until: Some(now.saturating_add_duration(REQUEST_TTL)),
                ..StoredCanary::default()
            }));
            // Ends the backoff of an ordered sink's first row.
            controls.retry_at = Some(now);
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
        let id = SinkControls::id(sink);
        self.update("waiting for a canary", &id, |controls, now| {
            let canary = canary_mut(controls, circuit)?;

            // Most calls change nothing, so that they do not conflict with the relay's writes.
            if !canary.is_wanted(now.saturating_add_duration(REQUEST_TTL / 2)) {
                canary.until = Some(now.saturating_add_duration(REQUEST_TTL));
            }
            Some(canary.state())
        })
        .await
    }

    /// Makes the request expire now. Returns its state, like [`renew_canary`](Self::renew_canary).
    pub(crate) async fn withdraw_canary(
        &self,
        sink: &str,
        circuit: &str,
    ) -> Result<Option<CanaryState>> {
        let id = SinkControls::id(sink);
        self.update("withdrawing a canary", &id, |controls, now| {
            let canary = canary_mut(controls, circuit)?;
            canary.until = Some(now);
            Some(canary.state())
        })
        .await
    }

    /// Makes `message` the canary. Returns `true` for at most one caller per request.
    pub(crate) async fn claim_canary(
        &self,
        sink: &str,
        request: &CanaryId,
        message: &CanaryMessage,
    ) -> Result<bool> {
        let id = SinkControls::id(sink);
        self.for_drivers()
            .update("claiming a canary", &id, |controls, now| {
                let canary = request_mut(controls, request);
                let Some(canary) = canary.filter(|canary| canary.is_open(now)) else {
                    return false;
                };

                canary.outbox = Some(message.outbox.clone());
                canary.row = Nullable::Value(message.row.clone());
                canary.label = Some(message.event_name.clone());
                true
            })
            .await
    }

    /// Stores the result of a claimed canary. Without an `error`, it was delivered.
    pub(crate) async fn finish_canary(
        &self,
        sink: &str,
        request: &CanaryId,
        error: Option<&str>,
    ) -> Result<()> {
        let id = SinkControls::id(sink);
        self.for_drivers()
            .update("recording a canary", &id, |controls, now| {
                if let Some(canary) = request_mut(controls, request) {
                    canary.finished_at = Nullable::Value(now);
                    canary.error = error.map(str::to_owned);
                }
            })
            .await
    }
}

fn pause_mut<'a>(controls: &'a mut SinkControls, circuit: &str) -> Option<&'a mut StoredPause> {
    let pause: &mut StoredPause = controls.paused.get_mut()?;
    pause.has_id(circuit).then_some(pause)
}

fn canary_mut<'a>(controls: &'a mut SinkControls, circuit: &str) -> Option<&'a mut StoredCanary> {
    pause_mut(controls, circuit)?.canary.as_deref_mut()
}

fn request_mut<'a>(controls: &'a mut SinkControls, id: &CanaryId) -> Option<&'a mut StoredCanary> {
    let canary = controls.paused.get_mut()?.canary.as_deref_mut()?;
    (canary.id.as_ref() == Some(&id.0)).then_some(canary)
}
