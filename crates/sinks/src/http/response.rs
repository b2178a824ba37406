//! Reads a response and maps it to outcomes. A disposition in the body overrides the status.
//!
//! A *disposition* is the receiver's explicit result in a JSON body, such as
//! `{"disposition":"retry"}`. It applies to the whole request, or to the message with a given id.
//!
//! `Retry` uses up one of the message's attempts, `Reject` dead-letters it, and `Throttled` delays
//! it without using an attempt. `Pause` stops the sink until an operator resumes it.
//!
//! A response is untrusted and may contain sensitive data, so reasons quote it only on request.

use std::{
    borrow::Cow,
    collections::HashMap,
    io,
    time::{Duration, SystemTime},
};
use toa_outbox_core::{
    model::{
        failure::{EXCERPT_PREFIX, Reason},
        pause::is_valid_circuit,
    },
    routing::{cloud_event::message_id, message::Message},
    sink::{BatchError, Outcome},
    util::text::{is_visible, unescape},
};

use encoding_rs::{Encoding, UTF_8};
use reqwest::{
    StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, RETRY_AFTER, TRANSFER_ENCODING},
};
use serde::Deserialize;
use serde_json::Value;

use super::{causes, signature::webhook_id};

const MAX_BODY_BYTES: usize = 64 * 1024;
const MAX_EXCERPT_CHARS: usize = 256;

const INVALID_DISPOSITION: &str =
    "invalid disposition in the response: check its syntax, value, ids and retry_after";
const CUT_OFF: &str = "the response body is incomplete";
const TOO_LARGE: &str =
    "the response is JSON over 64 KiB, which may hide a disposition; make it smaller";

pub(super) struct Response {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    /// At most [`MAX_BODY_BYTES`].
    body: Vec<u8>,
    end: BodyEnd,
    /// Whether the request had an `Idempotency-Key` header.
    has_idempotency_key: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum BodyEnd {
    Complete,
    TooLarge,
    CutOff,
}

/// What the body says about the messages.
enum Dispositions {
    All(Disposition),
    /// By message id. Empty if the body has no dispositions.
    Each(HashMap<String, Disposition>),
}

impl Response {
    pub(super) async fn read(mut response: reqwest::Response, has_idempotency_key: bool) -> Self {
        let headers = std::mem::take(response.headers_mut());
        let mut body = Vec::new();
        let end = loop {
            match response.chunk().await {
                Ok(None) => break BodyEnd::Complete,
                Ok(Some(chunk)) => {
                    let capacity = MAX_BODY_BYTES - body.len();
                    body.extend_from_slice(&chunk[..chunk.len().min(capacity)]);
                    if chunk.len() > capacity {
                        break BodyEnd::TooLarge;
                    }
                }
                Err(error) if is_unclean_tls_close(&error, &headers) => break BodyEnd::Complete,
                Err(_) => break BodyEnd::CutOff,
            }
        };

        let status = response.status();
        Self {
            status,
            headers,
            body,
            end,
            has_idempotency_key,
        }
    }

    /// Returns the response as if it had no body, and so no disposition.
    pub(super) fn without_body(response: &reqwest::Response) -> Self {
        Self {
            status: response.status(),
            headers: response.headers().clone(),
            body: Vec::new(),
            end: BodyEnd::Complete,
            has_idempotency_key: false,
        }
    }

    /// Returns the start of the body as a one-line suffix for a reason, without `redactions`.
    pub(super) fn excerpt(&self, redactions: &[String]) -> String {
        // Escapes would use up six times the room, and could hide a secret.
        let mut text = unescape(&self.text());
        for secret in redactions {
            text = text.replace(&unescape(secret), "…");
        }

        let words = text
            .split(|c| !is_visible(c))
            .filter(|word| !word.is_empty());
        let chars = words.flat_map(|word| [' '].into_iter().chain(word.chars()));
        let excerpt: String = chars.take(1 + MAX_EXCERPT_CHARS).collect();

        if excerpt.is_empty() {
            return excerpt;
        }
        format!("{EXCERPT_PREFIX}{excerpt}")
    }

    /// Decodes the body. The declared charset is often a server's default, so UTF-8 goes first.
    fn text(&self) -> Cow<'_, str> {
        // Only an error without a length is a character that was cut off.
        let is_utf8 = str::from_utf8(&self.body)
            .err()
            .is_none_or(|error| error.error_len().is_none());
        let declared = self.header(CONTENT_TYPE.as_str()).and_then(|content_type| {
            let (_, charset) = content_type.split_once("charset=")?;
            Encoding::for_label(charset.split(';').next()?.trim_matches('"').as_bytes())
        });
        let encoding = declared.filter(|_| !is_utf8).unwrap_or(UTF_8);
        encoding.decode(&self.body).0
    }

    /// Returns one outcome per message. A disposition in the response body takes precedence over
    /// the status: one for the message's id, or one for the whole request. `excerpt` is appended to
    /// reasons about the whole request.
    pub(super) fn classify(
        &self,
        batch: &[Message],
        excerpt: &str,
    ) -> Result<Vec<Outcome>, BatchError> {
        // `listed` has the dispositions by message id, and `overall` applies to all other messages.
        let (overall, mut listed) = match self.dispositions(batch) {
            Ok(Dispositions::All(all)) => (Ok(all.into_outcome(excerpt)), HashMap::new()),
            Ok(Dispositions::Each(each)) => (self.status_outcome(excerpt), each),
            // The body may hold a disposition that cannot be read. It may have been meant as a
            // refusal, so do not trust the 2xx.
            Err(reason) if self.status.is_success() => {
                return Err(BatchError::failed(format!("{reason}{excerpt}")));
            }
            Err(_) => (self.status_outcome(excerpt), HashMap::new()),
        };

        let overall = match overall {
            // A single message may be at fault, so fail the batch, which makes the relay split it.
            Ok(Outcome::Retry(reason) | Outcome::Reject(reason)) if batch.len() > 1 => {
                Err(BatchError::Failed(reason))
            }
            overall => overall,
        };

        if listed.is_empty() {
            return match overall? {
                // The delay names no message, so it applies to the destination.
                Outcome::Throttled {
                    reason,
                    retry_after: retry_after @ Some(_),
                    ..
                } => Err(BatchError::throttled(reason, retry_after)),
                outcome => Ok(vec![outcome; batch.len()]),
            };
        }

        // Some messages have their own disposition, so the batch cannot fail as a whole.
        let unlisted = overall.unwrap_or_else(|error| match error {
            BatchError::Failed(reason) => Outcome::Retry(reason),
            error => Outcome::throttled(error.to_string(), None),
        });
        let outcome = |message| match listed.remove(&message_id(message)) {
            Some(disposition) => disposition.into_outcome(""),
            None => unlisted.clone(),
        };
        Ok(batch.iter().map(outcome).collect())
    }

    /// Like [`classify`](Self::classify), for a sink that has other URLs than this response's.
    pub(super) fn classify_for_url(
        &self,
        batch: &[Message],
        excerpt: &str,
    ) -> Result<Vec<Outcome>, BatchError> {
        let outcomes = self.classify(batch, excerpt)?;
        if self.status == StatusCode::GONE && matches!(outcomes[..], [Outcome::Pause { .. }]) {
            let reason = format!(
                "the destination returned HTTP 410; the URL of this message is gone{excerpt}"
            );
            return Ok(vec![Outcome::Reject(reason.into())]);
        }
        Ok(outcomes)
    }

    /// Fails if the body has, or may have, a disposition that cannot be read.
    fn dispositions(&self, batch: &[Message]) -> Result<Dispositions, &'static str> {
        let mut json = self.json()?;
        let entries = json.get_mut("dispositions").map(Value::take);
        let has_overall = json.get("disposition").is_some();

        let dispositions = match entries {
            Some(_) if has_overall => None,
            Some(entries) => dispositions_by_id(entries, batch).map(Dispositions::Each),
            None if has_overall => Disposition::deserialize(json).ok().map(Dispositions::All),
            None => Some(Dispositions::Each(HashMap::new())),
        };
        dispositions.ok_or(INVALID_DISPOSITION)
    }

    /// Parses the body as JSON, whatever its content type, which is often wrong.
    ///
    /// Returns `Null` for a body that cannot hold a disposition. Fails if it may hold one, but is
    /// incomplete, too large or malformed.
    fn json(&self) -> Result<Value, &'static str> {
        let bom = "\u{feff}".as_bytes();
        let text = self
            .body
            .strip_prefix(bom)
            .unwrap_or(&self.body)
            .trim_ascii_start();

        if self.end == BodyEnd::CutOff {
            return Err(CUT_OFF);
        }
        let is_object = text.starts_with(b"{");
        if self.end == BodyEnd::Complete && !is_object {
            return Ok(Value::Null);
        }

        // What remains is a complete body that starts like an object, or the start of a large one.
        let error = match serde_json::from_slice(text) {
            Ok(json) => return Ok(json),
            Err(error) => error,
        };

        if self.end == BodyEnd::TooLarge {
            // Only the start was read. It may hide a disposition if it is declared as JSON, starts
            // like an object, or is valid JSON as far as it goes.
            let has_json_type = self
                .header(CONTENT_TYPE.as_str())
                .is_some_and(|content_type| content_type.contains("json"));
            if has_json_type || is_object || error.is_eof() {
                return Err(TOO_LARGE);
            }
        } else if error.is_eof() {
            // Only the JSON shows that a body without a declared length was cut off.
            return Err(CUT_OFF);
        } else if String::from_utf8_lossy(text).contains("\"disposition") {
            // Malformed JSON matters only if it appears to contain a disposition.
            return Err(INVALID_DISPOSITION);
        }
        Ok(Value::Null)
    }

    /// Returns what the status alone means for every message.
    pub(super) fn status_outcome(&self, excerpt: &str) -> Result<Outcome, BatchError> {
        if self.status.is_success() {
            return Ok(Outcome::Delivered);
        }

        let status = self.status.as_u16();
        let retry_after = self.header(RETRY_AFTER.as_str());
        let delay = retry_after.and_then(|text| parse_retry_after(text, SystemTime::now()));
        let reason = |hint: &str| {
            Reason::from(format!(
                "the destination returned HTTP {status}{hint}{excerpt}"
            ))
        };

        match status {
            410 => Ok(Outcome::pause(
                reason("; the endpoint is gone, check the URL and resume the sink"),
                None,
                delay,
            )),
            // The server has said how long to wait.
            429 | 503 if delay.is_some() => {
                Ok(Outcome::throttled(reason(long_delay_hint(delay)), delay))
            }
            // Overload without a delay, for which the relay lowers its concurrency.
            429 | 502..=504 => Err(BatchError::Overloaded(reason(""))),
            // One message can trigger a firewall rule, name an unknown entity or slow the upload.
            403 | 404 | 408 => Ok(Outcome::Retry(reason(status_hint(status)))),
            // These usually come from a deploy or a misconfiguration, not from the message.
            ..=399 | 401..=408 | 414 | 421 | 423 | 425 | 426 | 499 => {
                Ok(Outcome::throttled(reason(status_hint(status)), None))
            }
            // An earlier request with this key is still running, and may yet fail.
            409 if self.has_idempotency_key => Ok(Outcome::Retry(reason(
                "; a request with the same Idempotency-Key may still be running",
            ))),
            // Many receivers answer a wrong signature with 400, so the message may be valid.
            400..=499 => {
                let mut reason = reason("; the message was rejected, see the destination's logs");
                reason.is_inferred = true;
                Ok(Outcome::Reject(reason))
            }
            500.. => Ok(Outcome::Retry(reason(""))),
        }
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Returns `None` if an entry is malformed or repeated, or does not name exactly one message.
fn dispositions_by_id(entries: Value, batch: &[Message]) -> Option<HashMap<String, Disposition>> {
    let ids: Vec<String> = batch.iter().map(message_id).collect();
    let mut by_id = HashMap::new();
    for mut entry in Vec::<NamedDisposition>::deserialize(entries).ok()? {
        // A raw payload has no other id than that of its request.
        if entry.id == webhook_id(&batch[0]) {
            entry.id.clone_from(&ids[0]);
        }

        // Rows of different outboxes can share an id. Bisection then separates them.
        let is_unique = ids.iter().filter(|id| **id == entry.id).count() == 1;
        if !is_unique || by_id.insert(entry.id, entry.disposition).is_some() {
            return None;
        }
    }
    Some(by_id)
}

/// Returns `true` if a body without a declared length ended without a TLS `close_notify`, which
/// some servers omit, such as Python's.
fn is_unclean_tls_close(error: &reqwest::Error, headers: &HeaderMap) -> bool {
    let mut io_errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    !headers.contains_key(CONTENT_LENGTH)
        && !headers.contains_key(TRANSFER_ENCODING)
        && io_errors.any(|error| error.kind() == io::ErrorKind::UnexpectedEof)
}

#[derive(Deserialize)]
struct NamedDisposition {
    id: String,
    #[serde(flatten)]
    disposition: Disposition,
}

/// The receiver's result for a message. Unknown fields are ignored.
#[derive(Deserialize)]
struct Disposition {
    disposition: DispositionKind,
    retry_after: Option<u64>,
    circuit: Option<String>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum DispositionKind {
    Accepted,
    Duplicate,
    Rejected,
    Retry,
    Paused,
}

impl Disposition {
    fn into_outcome(self, excerpt: &str) -> Outcome {
        let delay = self
            .retry_after
            .filter(|&seconds| seconds > 0)
            .map(Duration::from_secs);
        let reason = |kind: &str, hint: &str| {
            Reason::from(format!(
                "the destination returned disposition `{kind}`{hint}{excerpt}"
            ))
        };

        match self.disposition {
            DispositionKind::Accepted | DispositionKind::Duplicate => Outcome::Delivered,
            DispositionKind::Rejected => Outcome::Reject(reason("rejected", "")),
            DispositionKind::Retry if delay.is_none() => Outcome::Retry(reason("retry", "")),
            DispositionKind::Retry => {
                Outcome::throttled(reason("retry", long_delay_hint(delay)), delay)
            }
            DispositionKind::Paused => Outcome::pause(
                reason("paused", ""),
                self.circuit.filter(|id| is_valid_circuit(id)),
                delay,
            ),
        }
    }
}

/// Delays of at least this length are mentioned in the reason, to explain why the sink is idle.
const LONG_DELAY: Duration = Duration::from_secs(60);

/// Returns a suffix for the reason. It omits the duration, so that the health issue stays stable.
fn long_delay_hint(delay: Option<Duration>) -> &'static str {
    match delay {
        Some(delay) if delay >= LONG_DELAY => " and requested a long delay",
        _ => "",
    }
}

fn status_hint(status: u16) -> &'static str {
    match status {
        300..=399 => "; redirects are not followed, so update the URL if you trust the target",
        401 | 403 => "; check the credentials, the signing secret and the clocks",
        404 | 405 => "; check the URL",
        407 => "; the proxy requires credentials, add them to its URL",
        _ => "",
    }
}

/// Parses `Retry-After` as a positive number of seconds or a future HTTP date.
fn parse_retry_after(text: &str, now: SystemTime) -> Option<Duration> {
    let delay = if text.bytes().all(|byte| byte.is_ascii_digit()) {
        Duration::from_secs(text.parse().ok()?)
    } else {
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(now)
            .ok()?
    };
    (!delay.is_zero()).then_some(delay)
}

#[cfg(test)]
mod tests;
