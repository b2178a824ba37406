//! A sink that keeps what it is sent.

use std::sync::{Arc, Mutex};

use toa_outbox::{BatchError, Format, Message, Outcome, Sink};

/// Accepts and keeps every message. Clones share the messages.
#[derive(Clone, Default)]
pub struct Collector {
    format: Format,
    messages: Arc<Mutex<Vec<Message>>>,
}

impl Collector {
    pub fn new(format: Format) -> Self {
        let messages = Arc::default();
        Self { format, messages }
    }

    pub fn push(&self, message: Message) {
        self.messages.lock().unwrap().push(message);
    }

    /// Returns the messages in order of arrival.
    pub fn messages(&self) -> Vec<Message> {
        self.messages.lock().unwrap().clone()
    }
}

impl Sink for Collector {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.messages.lock().unwrap().extend_from_slice(batch);
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn format(&self) -> Format {
        self.format.clone()
    }
}
