//! The row of a fan-out outbox: one event, rendered for one endpoint.
//!
//! Its payload is the request's body, and its headers are the request's, already escaped. It has
//! nothing of the endpoint's record but the id, so each attempt uses the current URL and secrets.

use std::borrow::Cow;

use bson::{Binary, Bson, Document, spec::BinarySubtype};
use percent_encoding::percent_decode_str;
use toa_outbox_core::{
    error::BoxError,
    model::{
        canonical::{digest, short_digest},
        event::NamedEvent,
        lane::LANES,
        payload::check_content_type,
        row::Sequence,
        sink::endpoint::delivery_ids,
    },
    routing::{
        cloud_event::{escape, escape_controls},
        encoding::to_text,
        message::Message,
        tenant::TENANT_HEADER,
    },
    store::endpoints::DerivedRow,
};

use crate::http::{headers::metadata, signature::webhook_id};

pub(super) const ID_HEADER: &str = "webhook-id";
pub(super) const DELIVERY_HEADER: &str = "toa-delivery";
const ENDPOINT_HEADER: &str = "toa-endpoint";

/// Leaves room for the headers and the delivery state within the 16 MiB of a row.
const MAX_BODY_BYTES: usize = 15 << 20;

/// The longest value of a forwarded header, which many servers would refuse.
const MAX_HEADER_BYTES: usize = 8192;

/// What the rows of one message share.
pub(super) struct Template<'a> {
    message: &'a Message,
    /// Ends the ids, which sort by the event's time.
    suffix: String,
    headers: Document,
}

impl<'a> Template<'a> {
    /// `forwarded` has the lowercase names of the event's headers that the endpoints may see.
    pub(super) fn new(message: &'a Message, forwarded: &[String]) -> Result<Self, BoxError> {
        if message.body().len() > MAX_BODY_BYTES {
            return Err("the body is larger than 15 MiB".into());
        }

        let mut headers = Document::new();
        for (name, value) in message.headers() {
            if let Some(name) = forwarded.iter().find(|it| it.eq_ignore_ascii_case(name)) {
                let value = escape_controls(&to_text(value)?);
                if value.len() > MAX_HEADER_BYTES {
                    return Err(format!("the header {name} is larger than 8 KiB").into());
                }
                headers.insert(name, value);
            }
        }
        for (name, value) in metadata(message)? {
            headers.insert(name, value.into_owned());
        }
        if message.is_replay() {
            headers.insert(DELIVERY_HEADER, "replay");
        }

        // A replay of the event is a new delivery, with the same `webhook-id`.
        let id = webhook_id(message);
        let identity = digest(format!("{id} {}", message.replays()).as_bytes());
        let time = message.row.created_at().max(0);
        headers.insert(ID_HEADER, id);

        Ok(Self {
            message,
            suffix: format!("{time:012x}{}", hex::encode(&identity[..10])),
            headers,
        })
    }

    pub(super) fn row(&self, endpoint: &str) -> DerivedRow {
        let message = self.message;
        let prefix = delivery_ids(endpoint, message.tenant()).start;
        let mut headers = self.headers.clone();
        headers.insert(ENDPOINT_HEADER, &*escape(endpoint));

        // The event's number orders the endpoint's rows too, so they need no counter.
        let sequence = message.row.sequence.as_ref();
        let sequence = sequence.filter(|_| !message.is_replay()).map(|sequence| {
            let key = short_digest(&format!("{} {}", message.component(), sequence.key));
            Sequence {
                key: format!("{prefix}{key}").into(),
                number: sequence.number,
            }
        });

        let content_type = Some(message.content_type())
            .filter(|content_type| check_content_type(content_type).is_ok())
            .unwrap_or("application/octet-stream");
        let body = Binary {
            subtype: BinarySubtype::Generic,
            bytes: message.body().to_vec(),
        };
        DerivedRow {
            id: prefix + &self.suffix,
            lane: lane_of(endpoint),
            sequence,
            event: NamedEvent {
                name: message.label().to_owned(),
                payload: body.into(),
                content_type: Some(content_type.to_owned()),
                key: Bson::Null,
                headers,
            },
        }
    }
}

/// One instance sends all rows of an endpoint, so that it has one breaker and one limit.
pub(super) fn lane_of(endpoint: &str) -> u8 {
    digest(endpoint.as_bytes())[0] % LANES
}

/// Who a row is for, and what it is about.
pub(super) struct Delivery<'a> {
    pub(super) endpoint: Cow<'a, str>,
    pub(super) tenant: Cow<'a, str>,
    /// The full name of the event.
    pub(super) event: String,
    pub(super) webhook_id: &'a str,
}

impl<'a> Delivery<'a> {
    /// Returns `None` if the fan-out did not write the row.
    pub(super) fn of(message: &'a Message) -> Option<Self> {
        let decode = |name| {
            percent_decode_str(header(message, name)?)
                .decode_utf8()
                .ok()
        };
        Some(Self {
            endpoint: decode(ENDPOINT_HEADER)?,
            tenant: decode(TENANT_HEADER)?,
            event: format!("{}.{}", decode("toa-component")?, message.label()),
            webhook_id: header(message, ID_HEADER)?,
        })
    }
}

/// Returns the id of the row's endpoint, escaped.
pub(super) fn endpoint_name(message: &Message) -> &str {
    header(message, ENDPOINT_HEADER).unwrap_or_default()
}

fn header<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    message.row.event.headers().get(name)?.as_str()
}
