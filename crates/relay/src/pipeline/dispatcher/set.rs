//! The dispatchers of all attached outboxes, and the state that they share.

use std::sync::{Arc, Mutex};

use toa_outbox_core::util::lock::lock;

use super::Dispatcher;
use crate::pipeline::{pump_timer::PollRange, stream_progress::StreamProgress, worker::Worker};

#[derive(Clone, Default)]
pub struct Dispatchers {
    inner: Arc<Mutex<Inner>>,
    pub workers: Arc<[Arc<Worker>]>,
    /// Written by the change listener and read by every outbox's pump.
    pub(crate) progress: Arc<StreamProgress>,
}

#[derive(Default)]
struct Inner {
    dispatchers: Vec<Arc<Dispatcher>>,
    is_listening: bool,
    polling: Option<PollRange>,
}

impl Inner {
    fn update_polling(&self) {
        let range = self
            .polling
            .map(|range| range.shared_by(self.dispatchers.len()));
        for dispatcher in &self.dispatchers {
            dispatcher.timer.polling.send_replace(range);
        }
    }
}

impl Dispatchers {
    pub(crate) fn new(workers: Vec<Arc<Worker>>) -> Self {
        Self {
            workers: workers.into(),
            ..Self::default()
        }
    }

    pub(crate) fn add(&self, dispatcher: &Arc<Dispatcher>) {
        let mut inner = lock(&self.inner);
        if inner.is_listening {
            dispatcher.in_flight.open_listener();
        }
        inner.dispatchers.push(dispatcher.clone());
        inner.update_polling();
    }

    /// Enables or disables fast polls, also in outboxes attached later.
    pub(crate) fn set_polling(&self, range: Option<PollRange>) {
        let mut inner = lock(&self.inner);
        inner.polling = range;
        inner.update_polling();
    }

    pub fn list(&self) -> Vec<Arc<Dispatcher>> {
        lock(&self.inner).dispatchers.clone()
    }

    /// Returns `true` if the lease of `sink` is valid in every outbox that needs it.
    pub(crate) fn has_lease(&self, sink: &str) -> bool {
        self.list()
            .iter()
            .all(|dispatcher| dispatcher.lanes.has_lease(sink))
    }

    /// Starts or stops tracking rows for the change listener, also in outboxes attached later.
    pub(crate) fn set_listening(&self, is_listening: bool) {
        let mut inner = lock(&self.inner);
        inner.is_listening = is_listening;

        for dispatcher in &inner.dispatchers {
            if is_listening {
                dispatcher.in_flight.open_listener()
            } else {
                dispatcher.in_flight.close_listener()
            }
        }
    }
}
