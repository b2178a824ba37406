//! The keys by which inboxes recognize a redelivered message.

use crate::{
    error::{Error, Result},
    routing::message::Message,
};

/// A received message, identified by its component, row id and label.
pub trait InboxMessage {
    /// Returns the sending component (AMQP `app_id`), if known.
    fn component(&self) -> Option<&str>;
    /// Returns the row id (AMQP `message_id`), which deduplication requires.
    fn row_id(&self) -> Option<&str>;
    /// Returns the label (AMQP `type`), which deduplication requires.
    fn label(&self) -> Option<&str>;
}

impl InboxMessage for Message {
    fn component(&self) -> Option<&str> {
        Some(self.component())
    }

    fn row_id(&self) -> Option<&str> {
        Some(self.row_id())
    }

    fn label(&self) -> Option<&str> {
        Some(self.label())
    }
}

#[cfg(feature = "amqp")]
impl InboxMessage for lapin::BasicProperties {
    fn component(&self) -> Option<&str> {
        self.app_id().as_ref().map(|component| component.as_str())
    }

    fn row_id(&self) -> Option<&str> {
        self.message_id().as_ref().map(|id| id.as_str())
    }

    fn label(&self) -> Option<&str> {
        self.kind().as_ref().map(|label| label.as_str())
    }
}

/// A `(component, row_id, label)` tuple.
impl InboxMessage for (&str, &str, &str) {
    fn component(&self) -> Option<&str> {
        Some(self.0)
    }

    fn row_id(&self) -> Option<&str> {
        Some(self.1)
    }

    fn label(&self) -> Option<&str> {
        Some(self.2)
    }
}

/// Returns `<consumer>/<component>/<label>/<row id>`. The first three parts contain no slash, and
/// an unknown component is empty.
pub(super) fn dedup_key(consumer: &str, message: &impl InboxMessage) -> Result<String> {
    let invalid = |missing| Error::MissingMessageId {
        consumer: consumer.to_owned(),
        missing,
    };
    if consumer.is_empty() || consumer.contains('/') {
        return Err(invalid(
            "the consumer name must not be empty or contain a slash",
        ));
    }
    let non_empty = |text: &&str| !text.is_empty();
    let row_id = message.row_id().filter(non_empty);
    let row_id = row_id.ok_or_else(|| invalid("missing `message_id`"))?;
    let label = message.label().filter(non_empty);
    let label = label.ok_or_else(|| invalid("missing `type`"))?;
    let component = message.component().unwrap_or_default();
    Ok(format!("{consumer}/{component}/{label}/{row_id}"))
}
