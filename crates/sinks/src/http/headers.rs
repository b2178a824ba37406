//! Decides which request headers the configuration and the events may set.

use std::borrow::Cow;

use reqwest::header::{HeaderMap, HeaderName};
use toa_outbox_core::{
    error::BoxError,
    routing::{
        cloud_event::{escape, escape_controls},
        encoding::{Encoding, to_text},
        message::Message,
        tenant::TENANT_HEADER,
    },
};

use crate::common::metadata;

/// The most headers that the sink generates for one request.
const GENERATED_HEADERS: usize = 13;

/// The most headers of an event that one request carries. Many servers refuse more than 100 in all.
const MAX_EVENT_HEADERS: usize = 100;

/// Headers that control the connection or the framing, or that would make the response unreadable.
const TRANSPORT_HEADERS: [&str; 9] = [
    "accept-encoding",
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Trace propagation headers. See <https://www.w3.org/TR/trace-context/>.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// Prefixes of the `x-` headers that proxies, gateways and frameworks act on.
const PRIVILEGED_PREFIXES: [&str; 19] = [
    "x-amz",
    "x-api-key",
    "x-client-cert",
    "x-consumer-",
    "x-envoy-",
    "x-forward",
    "x-goog-",
    "x-host",
    "x-http-",
    "x-method",
    "x-middleware-",
    "x-ms-",
    "x-original-",
    "x-proxy",
    "x-remote-",
    "x-rewrite-",
    "x-scheme",
    "x-ssl-",
    "x-url-scheme",
];

/// Words that mark an `x-` header as a credential or a client address, wherever they appear.
const PRIVILEGED_WORDS: [&str; 14] = [
    "apikey",
    "auth",
    "authenticated",
    "authentication",
    "authorization",
    "cookie",
    "csrftoken",
    "ip",
    "jwt",
    "password",
    "secret",
    "signature",
    "token",
    "webauth",
];

/// Returns `true` if only the sink itself may set the header.
pub(super) fn is_reserved(name: &HeaderName) -> bool {
    let name = name.as_str();
    TRANSPORT_HEADERS.contains(&name) || name.starts_with("toa-") || name.starts_with("webhook-")
}

/// Returns a copy of the configured headers, with capacity for the generated ones.
pub(super) fn for_request(configured: &HeaderMap) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(configured.len() + GENERATED_HEADERS);
    for (name, value) in configured {
        headers.insert(name, value.clone());
    }
    headers
}

/// Fails if `message` has more headers to forward than a request can carry.
pub(super) fn check_count(message: &Message) -> Result<(), String> {
    let headers = message.headers();
    let forwarded = headers
        .keys()
        .filter(|name| is_allowed_for_events(&normalize(name)));
    if headers.len() <= MAX_EVENT_HEADERS || forwarded.count() <= MAX_EVENT_HEADERS {
        return Ok(());
    }

    Err(format!(
        "the event has more than {MAX_EVENT_HEADERS} headers to send; move the data to its payload"
    ))
}

/// Adds the metadata and event headers that accompany a raw payload.
pub(super) fn add_metadata(headers: &mut HeaderMap, message: &Message) -> Result<(), BoxError> {
    for (name, value) in message.headers() {
        let normalized = normalize(name);
        let is_same = |other: &HeaderName| other.as_str().replace('_', "-") == normalized;
        if is_allowed_for_events(&normalized) && !headers.keys().any(is_same) {
            let value = escape_controls(&to_text(value)?);
            headers.insert(HeaderName::try_from(name)?, value.try_into()?);
        }
    }

    for (name, value) in metadata(message)? {
        headers.insert(name, (*value).try_into()?);
    }
    remove_unsigned_tenant(headers, message);
    Ok(())
}

/// The signature covers only a tenant that is part of `webhook-id`. Receivers refuse any other.
pub(super) fn remove_unsigned_tenant(headers: &mut HeaderMap, message: &Message) {
    if message.database_tenant().is_none() {
        headers.remove(TENANT_HEADER);
    }
}

/// Returns the `toa-*` headers that describe `message`, as visible ASCII.
pub(super) fn metadata(
    message: &Message,
) -> Result<impl Iterator<Item = (&'static str, Cow<'_, str>)>, BoxError> {
    let entity = String::from_utf8(Encoding::Json.encode(message.entity_id())?)?;
    let entity = ("toa-entity", escape(&entity).into_owned().into());
    Ok(metadata::headers(message).chain([entity]))
}

/// CGI-style servers do not distinguish `_` from `-`.
pub(super) fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', "-")
}

/// Takes a [normalized](normalize) name.
pub(super) fn is_allowed_for_events(name: &str) -> bool {
    let is_custom =
        name.starts_with("x-") && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let is_privileged = || {
        PRIVILEGED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
            || name.split('-').any(|word| PRIVILEGED_WORDS.contains(&word))
    };
    TRACE_HEADERS.contains(&name) || (is_custom && !is_privileged())
}
