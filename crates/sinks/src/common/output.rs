//! The readiness of a sink that writes to a local file or stream.
//!
//! Such a failure affects only this instance, so the sink stops being ready, and its lanes move to
//! a peer. It then gets no messages, so only a probe can show that it has recovered.

use std::{
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use toa_outbox_core::{
    model::sink::HealthIssue,
    sink::BatchError,
    telemetry::log::LogThrottle,
    util::{lock::lock, task::spawn},
};
use tokio::{sync::watch, time::sleep};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) trait Output: Send + Sync + Sized + 'static {
    fn status(&self) -> &OutputStatus;

    /// Fails if a write would, without writing a message.
    fn probe(&self) -> impl Future<Output = Result<(), String>> + Send;

    /// Makes the sink unready until a probe succeeds.
    fn suspend(self: &Arc<Self>, reason: String) -> BatchError {
        if self.status().set_error(Some(reason.clone())) {
            spawn(probe_until_ready(Arc::downgrade(self)));
        }
        BatchError::unavailable(reason)
    }
}

pub(crate) struct OutputStatus {
    readiness: watch::Sender<bool>,
    error: Mutex<Option<String>>,
}

impl Default for OutputStatus {
    fn default() -> Self {
        Self {
            readiness: watch::Sender::new(true),
            error: Mutex::default(),
        }
    }
}

impl OutputStatus {
    pub(crate) fn readiness(&self) -> watch::Receiver<bool> {
        self.readiness.subscribe()
    }

    pub(crate) fn issues(&self) -> Vec<HealthIssue> {
        lock(&self.error)
            .iter()
            .cloned()
            .map(HealthIssue::new)
            .collect()
    }

    /// Returns `true` if the sink was ready.
    fn set_error(&self, error: Option<String>) -> bool {
        let mut current = lock(&self.error);
        *current = error;
        self.readiness.send_replace(current.is_none())
    }
}

/// Also ends once the sink is dropped.
async fn probe_until_ready(output: Weak<impl Output>) {
    let mut log_throttle = LogThrottle::default();
    loop {
        sleep(PROBE_INTERVAL).await;
        let Some(output) = output.upgrade() else {
            return;
        };

        let error = output.probe().await.err();
        output.status().set_error(error.clone());
        let Some(error) = error else { return };

        log_throttle.log(&error, |count| {
            tracing::warn!(error, count, "sink is unavailable, retrying");
        });
    }
}
