//! A message in the form that SQS and SNS take. Performs no I/O.
//!
//! The limits are those of
//! [`SendMessageBatch`](https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SendMessageBatch.html)
//! and [`PublishBatch`](https://docs.aws.amazon.com/sns/latest/api/API_PublishBatch.html).

use std::{borrow::Cow, collections::BTreeMap};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, engine::general_purpose::STANDARD};
use bson::Bson;
use serde::Serialize;
use toa_outbox_core::{
    error::BoxError,
    routing::{cloud_event::escape, format::Format, message::Message, tenant::TENANT_HEADER},
};

use super::FIFO_SUFFIX;
use crate::common::broker::{self, Header};

pub(super) const MAX_ENTRIES: usize = 10;

/// The size that every topic accepts. Only a request with a single entry is larger.
pub(super) const MAX_REQUEST_BYTES: usize = 256 * 1024;

/// The highest limit that a queue or topic can have.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

/// Two of the ten attributes are ours, and a tenant takes a third. SNS accepts more, but drops the
/// message on its way to SQS.
const MAX_HEADERS: usize = 8;

const MAX_GROUP_BYTES: usize = 128;
const MAX_NAME_BYTES: usize = 256;

/// The precision of a `Number` attribute.
const MAX_DIGITS: usize = 38;

/// The headers that no filter policy is likely to read, in the order in which they keep an
/// attribute.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

pub(super) struct Entry<'a> {
    pub(super) message: &'a Message,
    pub(super) body: Cow<'a, str>,
    pub(super) attributes: Vec<Header<'a>>,
    /// Always set for FIFO.
    pub(super) group: Option<Cow<'a, str>>,
    /// Set only for FIFO.
    pub(super) deduplication_id: Option<String>,
}

/// The value of the attribute `toa-meta`.
#[derive(Serialize)]
struct Metadata<'a> {
    row: &'a str,
    label: &'a str,
    component: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<&'a str>,
    time: Option<String>,
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    seq: Option<u64>,
    /// The headers that AWS would refuse as attributes, or has no room for.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

impl<'a> Entry<'a> {
    /// Fails if no queue or topic of the sink can accept `message`.
    pub(super) fn new(
        message: &'a Message,
        format: &Format,
        is_fifo: bool,
    ) -> Result<Self, BoxError> {
        // The sink's order was validated for the type that its template declares.
        if message.destination().ends_with(FIFO_SUFFIX) != is_fifo {
            return Err(
                "a sink cannot mix FIFO and standard destinations; for FIFO, end its \
                        template in `.fifo`"
                    .into(),
            );
        }

        let attributes = attributes(message, format)?;
        let group = if is_fifo {
            Some(fifo_group(message))
        } else {
            message.routing_key().map(Cow::from)
        };
        let entry = Self {
            message,
            body: body(message)?,
            group: group.map(group_id),
            deduplication_id: is_fifo.then(|| broker::deduplication_id(message, &attributes, None)),
            attributes,
        };

        let size = entry.size();
        if size > MAX_MESSAGE_BYTES {
            return Err(format!(
                "it has {size} bytes with its attributes, and AWS accepts at most 1 MiB; send a \
                 reference to the data instead"
            )
            .into());
        }
        Ok(entry)
    }

    /// Returns `true` if this entry may be added to `request`. A FIFO request has one entry per
    /// group, because AWS can store an entry after it has refused an earlier one.
    pub(super) fn fits(&self, request: &[Entry]) -> bool {
        let size: usize = request.iter().map(Entry::size).sum();
        let is_fifo = self.deduplication_id.is_some();
        let has_group = is_fifo && request.iter().any(|other| other.group == self.group);
        request.len() < MAX_ENTRIES && size + self.size() <= MAX_REQUEST_BYTES && !has_group
    }

    /// Returns the data type of one of its attributes. A filter policy compares only a `Number`
    /// numerically.
    pub(super) fn data_type(&self, (name, value): &Header) -> &'static str {
        let is_number = matches!(
            self.message.headers().get(name),
            Some(Bson::Int32(_) | Bson::Int64(_) | Bson::Double(_) | Bson::Decimal128(_))
        );
        // That leaves out NaN, infinity and exponents, which may be beyond AWS's range.
        let is_decimal = |byte: u8| byte.is_ascii_digit() || b"-.".contains(&byte);
        if is_number && value.len() <= MAX_DIGITS && value.bytes().all(is_decimal) {
            "Number"
        } else {
            "String"
        }
    }

    /// Returns the bytes that count towards AWS's limits.
    fn size(&self) -> usize {
        let size = |attribute @ (name, value): &Header| {
            name.len() + self.data_type(attribute).len() + value.len()
        };
        self.body.len() + self.attributes.iter().map(size).sum::<usize>()
    }
}

fn is_json(message: &Message) -> bool {
    message.encoding.is_json() && !message.is_binary()
}

fn body(message: &Message) -> Result<Cow<'_, str>, BoxError> {
    if is_json(message) {
        Ok(escape_json(str::from_utf8(message.body())?))
    } else if message.body().is_empty() {
        // A body cannot be empty, and base64 decoders skip line breaks.
        Ok("\n".into())
    } else {
        Ok(STANDARD.encode(message.body()).into())
    }
}

/// Returns the attributes of `message`, for a sink with `format`.
pub(super) fn attributes<'a>(
    message: &'a Message,
    format: &Format,
) -> Result<Vec<Header<'a>>, BoxError> {
    let (mut attributes, mut other_headers): (Vec<_>, Vec<_>) = broker::headers(message, None)?
        .into_iter()
        .filter(|(name, _)| !broker::is_reserved(name))
        .partition(|(name, value)| is_attribute_name(name) && is_attribute_value(value));
    let tenant = message
        .tenant()
        .map(|name| (TENANT_HEADER.into(), escape(name)));
    let max_headers = MAX_HEADERS - usize::from(tenant.is_some());
    if attributes.len() > max_headers {
        // A filter policy cannot read `toa-meta`, so the sink's own headers move there last.
        attributes.sort_by_key(|(name, _)| {
            let is_own = format.headers.iter().any(|(own, _)| own == name);
            let trace_rank = TRACE_HEADERS.iter().position(|trace| trace == name);
            (!is_own, trace_rank)
        });
        other_headers.extend(attributes.drain(max_headers..));
    }

    let (key, seq) = message.numbering().unzip();
    let metadata = serde_json::to_string(&Metadata {
        row: message.row_id(),
        label: message.label(),
        component: message.component(),
        tenant: message.tenant(),
        time: message.rfc3339_time(),
        content_type: message.content_type(),
        encoding: (!is_json(message)).then_some("base64"),
        key,
        seq,
        headers: other_headers.into_iter().collect(),
    })?;

    attributes.extend(tenant);
    attributes.push(("toa-event".into(), message.full_name().into()));
    attributes.push((
        "toa-meta".into(),
        escape_json(&metadata).into_owned().into(),
    ));
    Ok(attributes)
}

/// Events without a key need no order, unless it is that of the whole outbox.
fn fifo_group(message: &Message) -> Cow<'_, str> {
    let fallback = if message.is_ordered {
        message.component()
    } else {
        message.row_id()
    };
    let chosen = message.routing_key().map(Cow::from);
    chosen
        .or_else(|| message.qualified_key())
        .unwrap_or(fallback.into())
}

/// Returns `group`, or its hash if AWS would refuse it.
fn group_id(group: Cow<'_, str>) -> Cow<'_, str> {
    let is_visible = group.bytes().all(|byte| byte.is_ascii_graphic());
    if is_visible && (1..=MAX_GROUP_BYTES).contains(&group.len()) {
        group
    } else {
        hex::encode(digest(&SHA256, group.as_bytes())).into()
    }
}

/// Escapes the two characters that JSON allows in a string and AWS does not.
fn escape_json(json: &str) -> Cow<'_, str> {
    if json.contains('\u{fffe}') || json.contains('\u{ffff}') {
        json.replace('\u{fffe}', r"\ufffe")
            .replace('\u{ffff}', r"\uffff")
            .into()
    } else {
        json.into()
    }
}

fn is_attribute_value(value: &str) -> bool {
    let is_allowed = |c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    !value.trim().is_empty() && value.chars().all(is_allowed)
}

pub(super) fn is_attribute_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    let is_segment = |segment: &str| !segment.is_empty() && segment.chars().all(is_allowed);
    let is_reserved = name.split_once('.').is_some_and(|(prefix, _)| {
        prefix.eq_ignore_ascii_case("aws") || prefix.eq_ignore_ascii_case("amazon")
    });
    name.len() <= MAX_NAME_BYTES && name.split('.').all(is_segment) && !is_reserved
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bson::doc;
    use toa_outbox_core::{model::event::Change, sink::fixtures::tenant_message};

    use super::*;

    #[test]
    fn tenant_has_its_own_groups_and_one_of_the_ten_attributes() {
        let mut change = Change::created(doc! {});
        change.headers = (0..10).map(|n| (format!("h{n}"), n.into())).collect();
        let mut message = tenant_message("order-7");
        Arc::make_mut(&mut message.row).event = change.into();
        message.address.destination = "orders.fifo".into();

        let entry = Entry::new(&message, &Format::default(), true).unwrap();
        assert_eq!(entry.group.as_deref(), Some("acme/order-7"));
        assert_eq!(entry.attributes.len(), 10);

        let attributes: BTreeMap<_, _> = entry.attributes.into_iter().collect();
        assert_eq!(attributes["toa-tenant"], "acme");
        assert!(attributes["toa-meta"].contains(r#""row":"acme/a""#));
    }
}
