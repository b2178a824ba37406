//! The webhook sink.

mod body;
pub(super) mod builder;
#[cfg(feature = "config")]
mod config;
mod credentials;
mod destinations;
#[cfg(feature = "config")]
mod endpoints;
mod headers;
mod response;
mod signature;
mod templates;

use std::{borrow::Cow, error::Error as StdError, fmt, io, iter::successors, sync::Arc};

use reqwest::{
    Method, Request, StatusCode, Url,
    header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue},
};
use toa_outbox_core::{
    error::{BoxError, Error, old_certificate_remedy},
    model::{failure::Reason, sink::HealthIssue},
    routing::{cloud_event::delivery_kind, encoding::Encoding, format::Format, message::Message},
    sink::{BatchError, Limits, Outcome, Sink},
};

use self::{
    body::BodyFormat,
    builder::HttpConfig,
    credentials::{CredentialStore, Credentials},
    destinations::Destinations,
    response::Response,
    signature::{batch_id, sign_request, webhook_id},
    templates::Templates,
};

pub use builder::HttpBuilder;

/// The origin of a setting in errors.
const ORIGIN: &str = "http sink";

/// A [`Sink`] that sends HTTP/1.1 `POST` requests: by default one per message, up to 32 at a time.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::Http;
///
/// let hook = Http::builder("https://hooks.example/tea")
///     .header("x-tenant", "kitchen")
///     .secret_file("/run/secrets/hook") // or .secret("whsec_…")
///     .build()?;
/// # Ok(()) }
/// ```
///
/// The sink uses the proxy named by `HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY`, except for hosts
/// listed in `NO_PROXY`.
///
/// # Requests
///
/// The body is the message's payload, with its own content type.
///
/// | Header | Value |
/// | --- | --- |
/// | `webhook-id` | `<component>/<label>/<row>`; see `WebhookId`. For a batch, a hash of those of its messages. |
/// | `webhook-timestamp` | The send time in Unix seconds. |
/// | `webhook-signature` | One [Standard Webhooks] signature per [secret](HttpBuilder::secret), if any. |
/// | `toa-delivery` | `replay` if the request has a message that an operator replayed, else `live`. |
/// | `toa-attempt` | The highest attempt number in the request, starting at 1. |
/// | `toa-row`, `toa-label`, `toa-component`, `toa-entity` (JSON), `toa-time` | The message's metadata. |
/// | `toa-key`, `toa-seq` | The [key](Message::key) and [sequence number](Message::sequence), if the row has them. |
///
/// In ids and metadata headers, `%` and everything except visible ASCII is percent-encoded. In a
/// body's `id`, so are dots in the row id. The event's trace headers and `x-` headers are sent too,
/// unless they are configured on the sink or commonly control authentication, forwarding or the
/// method.
///
/// With a [batch size](HttpBuilder::batch_size) above 1, the body is a JSON array, even for one
/// message, and holds the metadata and event headers. `entity` and `time` are null if unknown, and
/// `key` and `seq` are omitted if the row has none. A binary or other non-JSON payload is base64
/// encoded in `data_base64`.
///
/// ```json
/// [{"id":"0193….created","row":"0193…","label":"created","component":"tea.pots","entity":7,"time":"2026-01-02T03:04:05.000Z",
///   "attempt":1,"delivery":"live","content_type":"application/json","data":{"_id":7}}]
/// ```
///
/// With [CloudEvents](HttpBuilder::cloud_events), the body holds them too: `type` is
/// `<component>.<label>`, `source` is the component and `subject` is the entity id. The extensions
/// are `toarow`, `toalabel`, `toaattempt` and `toadelivery`, plus `partitionkey` and `sequence`
/// (zero-padded to 20 digits, and counted per key) if the row has a sequence number.
///
/// # Responses
///
/// | Status | Result |
/// | --- | --- |
/// | 2xx | `Delivered` |
/// | 429, 503 | `Throttled` if `Retry-After` is positive seconds or a future date, else [`Overloaded`] |
/// | 502, 504 | [`Overloaded`] |
/// | 3xx, 401, 402, 405 to 407, 414, 421, 423, 425, 426, 499 | `Throttled` without a delay; redirects are never followed |
/// | 410 | `Pause`, or `Reject` if the URL is a template |
/// | 409, if the request has an `Idempotency-Key` header | `Retry` |
/// | Other 4xx, including 413 | `Reject`, which [`RetryPolicy::webhook`](toa_outbox_core::model::retry::RetryPolicy::webhook) retries |
/// | 403, 404, 408, other 5xx, or no response | `Retry` |
///
/// A batch is bisected instead of getting `Reject` or `Retry` as a whole. A failure to connect is
/// [`Unavailable`]. If the connection closes before the response starts, the request is resent once
/// on a new connection.
///
/// A JSON body of up to 64 KiB can override the status with a disposition, for all messages or for
/// individual ids. `retry_after` is in whole seconds. `circuit` is 1 to 128 letters, digits, `_` or
/// `-`.
///
/// ```json
/// {"disposition":"accepted"}
/// {"disposition":"retry","retry_after":30}
/// {"disposition":"paused","circuit":"db-1","retry_after":3600}
/// {"dispositions":[{"id":"0193….created","disposition":"duplicate"},{"id":"0194….created","disposition":"rejected"}]}
/// ```
///
/// A 2xx response fails the request if it is cut off, has a larger JSON body, or has an invalid
/// disposition such as `"disposition":"ok"`.
///
/// If the URL is a template, no response pauses the sink. A URL that fails becomes a
/// [partition](Sink::partition) of its own until it accepts a message, so that its backoff, its
/// `Retry-After` and its `paused` disposition delay no other URL.
///
/// # Credential files
///
/// Files are read again on [`reload`](Sink::reload), after a connection error, and after a 400,
/// 401 or 403. If one has become invalid, the sink keeps all previous values and reports a
/// [health issue](Sink::health) until it is fixed.
///
/// [Standard Webhooks]: https://www.standardwebhooks.com
/// [`Overloaded`]: BatchError::Overloaded
/// [`Unavailable`]: BatchError::Unavailable
pub struct Http {
    /// The path and query must never be displayed, because they often contain a token.
    url: Url,
    templates: Arc<Templates>,
    /// `None` if the URL is constant.
    destinations: Option<Destinations>,
    encoding: Encoding,
    format: BodyFormat,
    limits: Limits,
    captures_response: bool,
    credentials: Arc<CredentialStore>,
}

impl Http {
    /// Returns a builder for an `http://` or `https://` URL, which must not contain credentials.
    ///
    /// The path and the query may be a [`Template`](toa_outbox_core::routing::template::Template),
    /// such as `https://partner.example/hooks/{label}`. Its values are percent-encoded. That
    /// requires a [batch size](HttpBuilder::batch_size) of 1.
    pub fn builder(url: impl Into<String>) -> HttpBuilder {
        HttpBuilder::new(HttpConfig {
            url: url.into(),
            ..HttpConfig::default()
        })
    }

    /// Returns the scheme, host and port, which are safe to log.
    fn address(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    /// Builds and signs the request for `batch`.
    fn request(&self, batch: &[Message], credentials: &Credentials) -> Result<Request, BoxError> {
        let (body, content_type) = self.format.encode(batch)?;
        let mut headers = headers::for_request(&credentials.headers);

        // Only a request for a single message has per-message headers and a templated URL.
        let mut url = None;
        let id = match batch {
            [message] if !self.format.is_batched => {
                // A CloudEvent has the metadata in its body.
                if !self.format.is_cloud_events {
                    headers::add_metadata(&mut headers, message)?;
                    // A configured content type describes the sink's encoding, which a binary
                    // payload bypasses. Remove it, so that the payload's own is set below.
                    if message.is_binary() {
                        headers.remove(CONTENT_TYPE);
                    }
                }
                self.templates.set_headers(&mut headers, message)?;
                url = self.templates.url(message)?;
                webhook_id(message)
            }
            _ => batch_id(batch),
        };

        let content_type = HeaderValue::from_str(content_type)?;
        headers.entry(CONTENT_TYPE).or_insert(content_type);
        // The client would omit this header for an empty body, which some servers refuse.
        headers.insert(CONTENT_LENGTH, body.len().into());

        sign_request(&mut headers, &credentials.keys, &id, &body)?;

        // Tell the receiver whether an operator has replayed any of the messages.
        let replay = batch.iter().find(|message| message.is_replay());
        let delivery = replay.map_or("live", delivery_kind);
        let attempt = batch.iter().map(Message::attempt).max().unwrap_or(1);
        headers.insert("toa-delivery", HeaderValue::from_static(delivery));
        headers.insert("toa-attempt", attempt.into());

        let mut request = Request::new(Method::POST, url.unwrap_or_else(|| self.url.clone()));
        *request.headers_mut() = headers;
        *request.body_mut() = Some(body.into());
        Ok(request)
    }

    /// Sends `batch` as one request, and classifies the response. Reloads the credential files
    /// after a failure that they may have caused.
    async fn post(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        if let [message] = batch
            && !self.format.is_batched
            && !self.format.is_cloud_events
            && let Err(problem) = headers::check_count(message)
        {
            return Ok(vec![Outcome::unsendable(problem)]);
        }

        let credentials = self.credentials.current();
        let request = || {
            self.request(batch, &credentials)
                .map_err(|error| BatchError::Failed(Reason::unbuildable(error)))
        };

        let first = request()?;
        let has_idempotency_key = first.headers().contains_key("idempotency-key");

        let mut result = credentials.pooled.execute(first).await;
        // `Failed` means that the connection was established, but no response came. The server may
        // have closed an idle connection just as the request was sent, so try once more. The other
        // idle connections are probably stale too, so bypass the pool.
        if let Err(error) = &result
            && let BatchError::Failed(_) = transport_error(&self.address(), error)
        {
            result = credentials.unpooled.execute(request()?).await;
        }

        let response = match result {
            Ok(response) => Response::read(response, has_idempotency_key).await,
            Err(error) => {
                // The cause may be a certificate that has been renewed on disk.
                self.credentials.reload_async().await;
                return Err(transport_error(&self.address(), &error));
            }
        };

        // If the credentials were rotated in the meantime, the refusal is not the message's fault.
        // 400 counts too, because nginx responds with it to an expired client certificate.
        if let StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN =
            response.status
        {
            self.credentials.reload_async().await;
            // A reload replaces the `Arc` only if the files have changed.
            if !Arc::ptr_eq(&credentials, &self.credentials.current()) {
                let address = self.address();
                let status = response.status;
                let reason = format!("{address} responded with {status} to outdated credentials");
                return Err(BatchError::unavailable(reason));
            }
        }

        // If the sink is configured to, quote the start of the body in errors, without secrets.
        let excerpt = if self.captures_response {
            response.excerpt(&credentials.redactions)
        } else {
            String::new()
        };
        // `destinations` is set if the URL is a template. HTTP 410 then rejects only this message
        // instead of pausing the sink.
        if self.destinations.is_some() {
            response.classify_for_url(batch, &excerpt)
        } else {
            response.classify(batch, &excerpt)
        }
    }
}

impl Sink for Http {
    fn kind(&self) -> &'static str {
        "http"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        match (&self.destinations, batch) {
            (Some(destinations), [message]) => {
                destinations.confine(message, self.post(batch)).await
            }
            _ => self.post(batch).await,
        }
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn format(&self) -> Format {
        Format {
            destination: self.destinations.as_ref().map(Destinations::template),
            ..Format::default().encoding(self.encoding)
        }
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        destinations::partition(message).into()
    }

    fn health(&self) -> Vec<HealthIssue> {
        let error = self.credentials.recheck_error();
        error.map(HealthIssue::credentials).into_iter().collect()
    }

    fn reload(&self) {
        self.credentials.reload();
    }
}

/// Describes a request that got no response.
fn transport_error(address: &str, error: &reqwest::Error) -> BatchError {
    // With TLS 1.3, a rejected client certificate is reported only after the handshake.
    if let Some(cause) = causes(error).find(|cause| cause.is::<rustls::Error>()) {
        let hint = old_certificate_remedy(&cause)
            .unwrap_or("check the server's certificate and the `ca`, `cert` and `key` settings");
        return BatchError::unavailable(format!("cannot connect to {address}: {cause}; {hint}"));
    }

    // `error` itself contains the URL, and its first cause only names the phase.
    let mut details: Vec<_> = causes(error).map(ToString::to_string).collect();
    if details.len() > 1 {
        details.remove(0);
    }
    details.dedup();
    let details = details.join(": ");

    if error.is_connect() {
        BatchError::unavailable(format!("cannot connect to {address}: {details}"))
    } else {
        BatchError::failed(format!("no response from {address}: {details}"))
    }
}

/// Returns the chain of errors below `error`.
fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn StdError + 'static)> {
    successors(error.source(), |&cause| {
        // The `source` of an I/O error skips the error that it wraps.
        match cause.downcast_ref::<io::Error>() {
            Some(cause) => cause.get_ref().map(|inner| inner as _),
            None => cause.source(),
        }
    })
}

/// Creates an error that omits the setting's value, which may be secret.
fn invalid_setting(name: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, ORIGIN, "…", expected)
}

/// Omits the credentials and the URL path.
impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("address", &self.address())
            .field("limits", &self.limits)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
