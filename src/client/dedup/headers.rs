//! [`InboxMessage`] for the messages of brokers that carry the identity in `toa-*` headers.

use std::borrow::Cow;

use percent_encoding::percent_decode;

use super::InboxMessage;

/// Implements [`InboxMessage`], given a function that returns the last header with a name.
macro_rules! impl_inbox_message {
    ($message:ty, $last_header:expr) => {
        impl InboxMessage for $message {
            fn component(&self) -> Option<Cow<'_, str>> {
                decode($last_header(self, "toa-component")?)
            }

            fn row_id(&self) -> Option<Cow<'_, str>> {
                decode($last_header(self, "toa-row")?)
            }

            fn label(&self) -> Option<Cow<'_, str>> {
                decode($last_header(self, "toa-label")?)
            }
        }
    };
}

fn decode(value: &[u8]) -> Option<Cow<'_, str>> {
    percent_decode(value).decode_utf8().ok()
}

#[cfg(feature = "kafka")]
mod kafka {
    use rdkafka::message::{BorrowedMessage, Headers, Message, OwnedMessage};

    use super::{Cow, InboxMessage, decode};

    impl_inbox_message!(BorrowedMessage<'_>, last_header);
    impl_inbox_message!(OwnedMessage, last_header);

    fn last_header<'a>(message: &'a impl Message, name: &str) -> Option<&'a [u8]> {
        let headers = message.headers()?.iter();
        headers.filter(|header| header.key == name).last()?.value
    }
}

#[cfg(feature = "nats")]
mod nats {
    use async_nats::{HeaderMap, Message, jetstream, jetstream::message::StreamMessage};

    use super::{Cow, InboxMessage, decode};

    impl_inbox_message!(Message, last_header);
    impl_inbox_message!(jetstream::Message, last_header);
    impl_inbox_message!(StreamMessage, last_stored_header);

    fn last_header<'a>(message: &'a Message, name: &str) -> Option<&'a [u8]> {
        last_value(message.headers.as_ref()?, name)
    }

    fn last_stored_header<'a>(message: &'a StreamMessage, name: &str) -> Option<&'a [u8]> {
        last_value(&message.headers, name)
    }

    fn last_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a [u8]> {
        Some(headers.get_last(name)?.as_str().as_bytes())
    }
}
