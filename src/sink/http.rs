//! The webhook sink.
//!
//! It sends one signed request at a time over a persistent connection. Responses are read up to a
//! size limit, and their text is never stored or logged.

mod body;
mod builder;
mod connection;
mod endpoint;
mod response;
mod signature;

use std::{
    fmt,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use http_body_util::Full;
use hyper::{Method, Request, body::Bytes, header};
use tokio::time::{Instant, timeout_at};

use self::{
    body::{BodyFormat, RequestBody, headers},
    connection::{Connection, describe_error},
    endpoint::Endpoint,
    response::classify,
    signature::{SigningKey, batch_id},
};
use super::{
    BatchError, Outcome, Sink,
    tls::{PemFile, config_builder},
};
use crate::{
    error::{BoxError, Error, Result},
    model::lock::lock,
    routing::{
        cloud_event::{delivery_kind, message_id},
        message::Message,
    },
};

pub use builder::HttpBuilder;

/// The default and maximum request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Connections idle for longer are not reused, because firewalls and load balancers often drop them
/// silently after a few minutes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

const MAX_BODY_BYTES: usize = 1024 * 1024;

/// A [`Sink`] that sends HTTP/1.1 `POST` requests signed according to [Standard Webhooks].
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::Http;
///
/// let hook = Http::builder("https://hooks.example/tea")
///     .secret_file("/run/secrets/hook") // or .secret("whsec_…")
///     .build()?;
/// # Ok(()) }
/// ```
///
/// # Requests
///
/// | Header | Value |
/// | --- | --- |
/// | `webhook-id` | A hash of the batch's message ids, or the id of a [single](HttpBuilder::single) message. |
/// | `webhook-timestamp` | The send time in Unix seconds. |
/// | `webhook-signature` | `v1,` followed by the base64 HMAC-SHA256 of `id.timestamp.body`. |
/// | `toa-delivery` | `live`, or `replay` for an operator replay. |
/// | `toa-attempt` | The highest attempt number in the batch, starting at 1. |
///
/// The body is a JSON array, even for one message. `entity` and `time` are null if unknown. A
/// non-JSON payload is base64 encoded in `data_base64`.
///
/// ```json
/// [{"id":"0193….created","row":"0193…","label":"created","component":"tea.pots","entity":7,"time":"2026-01-02T03:04:05Z",
///   "attempt":1,"content_type":"application/json","data":{"_id":7}}]
/// ```
///
/// In single mode, the body is the raw payload with its own content type, and metadata is sent in
/// the headers `toa-row`, `toa-label`, `toa-component`, `toa-entity` (JSON) and, if known,
/// `toa-time`. With [CloudEvents](HttpBuilder::cloud_events), `type` is `<component>.<label>`,
/// `source` is the component and `subject` is the entity id. The extensions are `toarow`,
/// `toalabel`, `toaattempt` and `toadelivery`.
///
/// A message id is `<row>.<label>`. In ids and headers, `%` and everything except visible ASCII is
/// percent-encoded. In ids, so are dots in the row id.
///
/// A request that fails on a reused connection is resent once on a new one. Bodies are limited to 1
/// MiB: larger batches are split, and a larger message is rejected without being sent.
///
/// Backlogs, retries and replays are limited by [`RateLimit::default`] (2 MiB and 30 requests per
/// minute per instance) unless [`SinkOptions::rate_limit`](crate::SinkOptions::rate_limit) is set.
///
/// # Responses
///
/// Any response may have a JSON body of up to 64 KiB with a disposition for all messages or for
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
/// A 2xx response with an invalid disposition, such as `"disposition":"ok"`, fails the request. For
/// messages without a disposition, the status determines the [`Outcome`]:
///
/// | Status | Outcome |
/// | --- | --- |
/// | 2xx | `Delivered` |
/// | 429, 503 | `Throttled`, honoring a `Retry-After` of positive seconds or a future date |
/// | 401, 403, 404, 407, 408, 425 | `Throttled` without a delay |
/// | 1xx, 3xx | `Throttled`; redirects are never followed |
/// | 410 | `Pause` |
/// | Other 4xx, including 409 and 413 | `Reject` |
/// | 5xx and above, or an incomplete response | The batch is bisected, then `Retry` |
///
/// A failure to connect is [`Unavailable`] and counts no attempt. Response text is never stored,
/// logged or displayed, except for the circuit id.
///
/// [Standard Webhooks]: https://www.standardwebhooks.com
pub struct Http {
    endpoint: Endpoint,
    key: SigningKey,
    /// Trusted CA certificates. `None` uses the system roots.
    ca: Option<PemFile>,
    timeout: Duration,
    format: BodyFormat,
    /// A reusable connection and the time it became idle.
    idle: Mutex<Option<(Instant, Connection)>>,
}

impl Http {
    /// Returns a builder for an `http://` or `https://` URL, which must not contain credentials.
    pub fn builder(url: impl Into<String>) -> HttpBuilder {
        HttpBuilder::new(url.into())
    }

    /// Returns the scheme, host and port, which are safe to log.
    #[cfg(feature = "sidecar")]
    pub(crate) fn address(&self) -> String {
        self.endpoint.address()
    }

    async fn post(&self, batch: &[Message], body: RequestBody) -> Result<Vec<Outcome>, BoxError> {
        let ids: Vec<String> = batch.iter().map(message_id).collect();
        let request = self
            .build_request(batch, body)
            .map_err(|error| format!("cannot build the request: {error}"))?;
        let deadline = Instant::now() + self.timeout;
        let mut connection = self.connection(deadline).await?;
        let mut response = timeout_at(deadline, connection.round_trip(request.clone())).await;
        // The server may have closed the idle connection just as the request was sent. Retry once
        // on a new connection before counting a failure.
        if connection.is_reused && matches!(&response, Ok(Err(error)) if !error.is_parse()) {
            connection = self.connection(deadline).await?;
            response = timeout_at(deadline, connection.round_trip(request)).await;
        }
        let response = match response {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(describe_error(&error).into()),
            Err(_) => return Err(format!("no complete response within {:?}", self.timeout).into()),
        };
        if response.body().is_some() {
            *lock(&self.idle) = Some((Instant::now(), connection));
        }
        Ok(classify(&response, &ids, SystemTime::now())?)
    }

    async fn connection(&self, deadline: Instant) -> Result<Connection, BatchError> {
        let idle = lock(&self.idle).take();
        if let Some((since, mut connection)) = idle
            && since.elapsed() < IDLE_TIMEOUT
            && let Ok(true) = timeout_at(deadline, connection.is_open()).await
        {
            return Ok(connection);
        }
        let address = self.endpoint.address();
        let connect_error = |reason: String| {
            BatchError::Unavailable(format!("cannot connect to {address}: {reason}"))
        };
        let tls = if self.endpoint.is_secure {
            // Reload the CA file for each connection.
            let config = config_builder("ca", self.ca.as_ref());
            let config = config.map_err(|error| connect_error(error.to_string()))?;
            Some(Arc::new(config.with_no_client_auth()))
        } else {
            None
        };
        let connect = Connection::open(&self.endpoint, tls, deadline - Instant::now());
        let reason = match timeout_at(deadline, connect).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => match error.get_ref() {
                Some(cause) if cause.is::<rustls::Error>() => {
                    format!("{error}; check the server's certificate and the `ca` setting")
                }
                _ => error.to_string(),
            },
            Err(_) => format!("timed out after {:?}", self.timeout),
        };
        Err(connect_error(reason))
    }

    fn build_request(
        &self,
        batch: &[Message],
        body: RequestBody,
    ) -> Result<Request<Full<Bytes>>, BoxError> {
        let id = match batch {
            [message] if self.format.is_single => message_id(message),
            _ => batch_id(batch),
        };
        let timestamp = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let attempt = batch.iter().map(Message::attempt).max().unwrap_or(1);
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(self.endpoint.target())
            .header(header::CONTENT_TYPE, body.media_type)
            .header(
                header::USER_AGENT,
                concat!("toa-outbox/", env!("CARGO_PKG_VERSION")),
            )
            .header(
                "webhook-signature",
                self.key.sign(&id, timestamp, &body.bytes),
            )
            .header("webhook-id", id)
            .header("webhook-timestamp", timestamp)
            .header("toa-delivery", batch.first().map_or("live", delivery_kind))
            .header("toa-attempt", attempt)
            .header(header::HOST, self.endpoint.authority.as_str());
        if let [message] = batch
            && self.format.is_single
            && !self.format.is_cloud_events
        {
            for (name, value) in headers(message)? {
                request = request.header(name, value);
            }
        }
        Ok(request.body(Full::new(body.bytes.into()))?)
    }
}

impl Sink for Http {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let body = self
            .format
            .encode(batch, MAX_BODY_BYTES)
            .map_err(BatchError::failed)?;
        if body.count < batch.len() {
            return Err(BatchError::failed("the batch does not fit in one request"));
        }
        let size = body.bytes.len();
        if size > MAX_BODY_BYTES {
            return Ok(vec![Outcome::Reject(format!(
                "413, not sent: the body is {size} bytes, over the limit of {MAX_BODY_BYTES}; make the payload smaller"
            ))]);
        }
        self.post(batch, body).await.map_err(|error| {
            error
                .downcast()
                .map_or_else(BatchError::failed, |error| *error)
        })
    }
}

fn invalid_setting(name: &str, value: &str, expected: &str) -> Error {
    Error::setting(name, "http sink", value, expected)
}

/// Omits the secret and the URL path, which may contain a token.
impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("address", &self.endpoint.address())
            .field("timeout", &self.timeout)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
