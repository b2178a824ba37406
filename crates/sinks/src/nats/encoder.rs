//! Builds the headers of a message, and keeps event data from controlling the server.

use async_nats::{HeaderMap, header::NATS_MESSAGE_ID};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use toa_outbox_core::{
    error::BoxError,
    routing::{format::Format, message::Message},
};

use crate::common::broker;

/// The server closes the connection if a protocol line exceeds 4 KiB.
const MAX_SUBJECT_BYTES: usize = 1024;

const CLOUD_EVENTS_PREFIX: &str = "ce-";

/// What is percent-encoded in a header name, besides non-ASCII.
const NAME: &AsciiSet = &CONTROLS.add(b' ').add(b':');

/// What the CloudEvents NATS binding percent-encodes in a value, besides non-ASCII.
const ATTRIBUTE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// Builds the headers of the messages of one sink.
pub(super) struct Encoder {
    pub(super) format: Format,
    pub(super) is_cloud_events: bool,
}

impl Encoder {
    /// Returns the headers of `message`. A `nonce` changes its `Nats-Msg-Id`.
    pub(super) fn headers(
        &self,
        message: &Message,
        nonce: Option<u64>,
    ) -> Result<HeaderMap, BoxError> {
        let prefix = self.is_cloud_events.then_some(CLOUD_EVENTS_PREFIX);
        let mut fields = broker::headers(message, prefix)?;
        let is_own = |name: &str| self.format.headers.iter().any(|(own, _)| own == name);
        fields.retain(|(name, _)| !name.is_empty() && (!is_directive(name) || is_own(name)));
        if self.is_cloud_events {
            fields.push(("ce-datacontenttype".into(), message.content_type().into()));
        }

        let mut headers = HeaderMap::new();
        let id = broker::deduplication_id(message, &fields, nonce);
        headers.insert(NATS_MESSAGE_ID, id);
        for (name, mut value) in fields {
            if self.is_cloud_events && name.starts_with(CLOUD_EVENTS_PREFIX) {
                value = utf8_percent_encode(&value, ATTRIBUTE).to_string().into();
            } else if value.contains(['\r', '\n']) {
                value = value.replace('\r', "%0D").replace('\n', "%0A").into();
            }
            headers.insert(utf8_percent_encode(&name, NAME).to_string(), &*value);
        }
        Ok(headers)
    }
}

/// Returns `true` if the server may act on the header. `Nats-Rollup` erases a stream.
pub(super) fn is_directive(name: &str) -> bool {
    let prefix = name.get(..5);
    prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("nats-"))
}

/// Returns why no event may be published to `subject`.
pub(super) fn subject_error(subject: &str) -> Option<&'static str> {
    if subject.starts_with('$') || subject.starts_with("_INBOX") {
        return Some("subjects that start with `$` or `_INBOX` are reserved");
    }
    syntax_error(subject)
}

/// Returns why `subject` is not a literal subject.
pub(super) fn syntax_error(subject: &str) -> Option<&'static str> {
    if subject.len() > MAX_SUBJECT_BYTES {
        Some("expected at most 1024 bytes")
    } else if subject.contains(|c: char| c.is_whitespace() || c.is_control()) {
        Some("expected no whitespace or control characters")
    } else if subject
        .split('.')
        .any(|token| matches!(token, "" | "*" | ">"))
    {
        Some("expected no wildcards and no empty tokens")
    } else {
        None
    }
}

/// Returns `true` if some subject matches both patterns.
pub(super) fn overlap(a: &str, b: &str) -> bool {
    let mut a = a.split('.');
    let mut b = b.split('.');
    loop {
        match (a.next(), b.next()) {
            (None, None) | (Some(">"), Some(_)) | (Some(_), Some(">")) => return true,
            (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::HashSet, sync::Arc};

    use toa_outbox_core::{model::row::Stamp, sink::fixtures::message};

    use super::*;

    #[test]
    fn message_id_is_shared_only_by_retries() {
        let encoder = Encoder {
            format: Format::default(),
            is_cloud_events: true,
        };
        let id = |change: fn(&mut Message)| {
            let mut message = message("1", "{}");
            change(&mut message);
            let headers = encoder.headers(&message, None).unwrap();
            headers.get(NATS_MESSAGE_ID).unwrap().to_string()
        };

        assert_eq!(id(|_| {}), id(|it| it.attempt = 2));

        let changes: [fn(&mut Message); 10] = [
            |_| {},
            |it| it.row_id = "2".into(),
            |it| it.replays = 1,
            |it| it.replays = 2,
            |it| it.body = "[]".into(),
            |it| it.address.destination = "other".into(),
            |it| it.address.routing_key = Some("other".into()),
            |it| Arc::make_mut(&mut it.row).stamp = Some(Stamp(7)),
            |it| Arc::make_mut(&mut it.message_type).event_name = "other".into(),
            |it| Arc::make_mut(&mut it.message_type).component = "tea.cups".into(),
        ];
        assert_eq!(HashSet::from(changes.map(id)).len(), changes.len());
    }
}
