//! Counts and logs the rows that cannot be decoded.

use std::sync::{Arc, Mutex};

use toa_outbox_core::{
    store::{Malformed, StoreRef},
    telemetry::log::LogThrottle,
    util::lock::lock,
};

use super::worker::SinkHandle;

/// Shared by the sources of the same sinks, so that they share one log throttle.
pub(crate) struct MalformedReporter {
    store: StoreRef,
    sinks: Vec<Arc<SinkHandle>>,
    log_throttle: Mutex<LogThrottle>,
}

impl MalformedReporter {
    pub(super) fn new(store: &StoreRef, sinks: &[Arc<SinkHandle>]) -> Self {
        Self {
            store: store.clone(),
            sinks: sinks.to_vec(),
            log_throttle: Mutex::default(),
        }
    }

    pub(crate) fn report(&self, malformed: &Malformed) {
        for sink in &self.sinks {
            sink.metrics.malformed.increment(1);
        }

        lock(&self.log_throttle).log(&malformed.id, |count| {
            tracing::error!(
                outbox = self.store.name(),
                count,
                "{malformed}; fix or delete the row, it delays only rows that are ordered behind it"
            );
        });
    }
}
