//! Webhooks: messages by HTTP, signed.
//!
//! ```text
//!   as many as fit ──► signed request ──┬─ answered ────► verdicts
//!                                       ├─ failed ──────► the caller halves it
//!                                       └─ nobody there ► no attempt is counted
//! ```
//!
//! One request at a time on one connection, which is kept. What a destination writes is read up to a bound and kept nowhere: all
//! texts are ours.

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
    Outcome, Sink, Unavailable,
    tls::{PemFile, config_builder},
};
use crate::{
    error::{BoxError, Error, Result},
    model::lock::lock,
};
use crate::{
    model::rate_limit::RateLimit,
    routing::{
        cloud_event::{delivery_kind, message_id},
        message::Message,
    },
};

pub use builder::HttpBuilder;

/// How long a request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that was idle for longer is not used again. Firewalls and load balancers forget idle connections after some minutes, often without
/// closing them. A request on such a connection is lost, and nobody answers.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The most a request carries, in bytes.
const MAX_BODY_BYTES: usize = 1024 * 1024;

/// A [`Sink`] that sends messages by HTTP/1.1 `POST`, signed as [Standard Webhooks] say, to a URL.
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
/// | header | |
/// | --- | --- |
/// | `webhook-id` | of a batch the same whenever the same messages are in it; of a [single](HttpBuilder::single) message its id |
/// | `webhook-timestamp` | when it was sent, in seconds since the epoch |
/// | `webhook-signature` | `v1,` and the HMAC-SHA256 of `id.timestamp.body` in base64 |
/// | `toa-delivery` | `live`, or `replay` for what an operator asked for again |
/// | `toa-attempt` | which attempt it is, 1 is the first; the most of those in a batch |
///
/// A body is an array of objects, also where there is one message in it. `entity` and `time` are null where nobody knows
/// them. A payload that is not JSON is base64 text in `data_base64`:
///
/// ```json
/// [{"id":"0193….created","row":"0193…","label":"created","component":"tea.pots","entity":7,"time":"2026-01-02T03:04:05Z",
///   "attempt":1,"content_type":"application/json","data":{"_id":7}}]
/// ```
///
/// A single message is sent as it is, under its own content type, with `toa-row`, `toa-label`, `toa-component`, `toa-entity` (JSON)
/// and, where it is known, `toa-time` as headers. As [CloudEvents](HttpBuilder::cloud_events) the type is
/// `<component>.<label>`, the source the component, the subject the entity, and row, label, attempt and delivery are
/// the extensions `toarow`, `toalabel`, `toaattempt` and `toadelivery`.
///
/// The id of a message is its row, a dot and its label. In ids and headers the percent sign and all but visible ASCII is
/// percent-encoded, and in an id the dots of the row.
///
/// A request whose connection ends without an answer, and has had one before, is sent once more on a new connection.
///
/// A body has at most 1 MiB, a batch that is larger is cut. A message that is larger by itself is rejected and not sent.
///
/// A backlog, and what is sent again, is limited as [`Safety::default`] says, unless [the options](crate::SinkOptions::safety) say otherwise: at most 2 MiB
/// in 30 requests a minute from each replica.
///
/// # Answers
///
/// A destination may say in the body of any answer, in JSON of at most 64 KiB, what becomes of the messages: of all of them,
/// or of some by their ids. `retry_after` is a whole number of seconds, `circuit` 1 to 128 letters, digits or `_ -`:
///
/// ```json
/// {"disposition":"accepted"}
/// {"disposition":"retry","retry_after":30}
/// {"disposition":"paused","circuit":"db-1","retry_after":3600}
/// {"dispositions":[{"id":"0193….created","disposition":"duplicate"},{"id":"0194….created","disposition":"rejected"}]}
/// ```
///
/// If a disposition cannot be understood, such as `"disposition":"ok"`, a 2xx does not count: the request has [failed](Verdict::Failed). For messages
/// of which the body says nothing, the status counts:
///
/// | status | |
/// | --- | --- |
/// | 2xx | [accepted](Verdict::Accepted) |
/// | 429, 503 | [busy](Verdict::Busy), until `Retry-After` if that is a positive whole number of seconds or a date to come |
/// | 401, 403, 404, 407, 408, 425 | busy: the destination is not as it should be, or one message is to blame, which then comes after the others |
/// | 1xx, 3xx | busy; a redirect is never followed |
/// | 410 | [paused](Verdict::Paused) |
/// | 409, 413 and every other 4xx | [rejected](Verdict::Rejected) |
/// | 5xx and others, no whole answer in time | [failed](Verdict::Failed); a batch is halved until what fails is alone |
///
/// Where no connection can be made the delivery is [`Unreachable`], and that is nobody's fault.
///
/// Nothing that a destination writes is kept, logged or shown, but for a circuit.
///
/// [Standard Webhooks]: https://www.standardwebhooks.com
pub struct Http {
    endpoint: Endpoint,
    key: SigningKey,
    /// Whose signatures are believed; none: whom the system believes.
    ca: Option<PemFile>,
    timeout: Duration,
    format: BodyFormat,
    /// The connection of the last request, if it can have another, and since when it is idle.
    idle: Mutex<Option<(Instant, Connection)>>,
}

impl Http {
    /// To send messages to a URL, which begins with `http://` or `https://` and has no user and no password in it.
    pub fn builder(url: impl Into<String>) -> HttpBuilder {
        HttpBuilder::new(url.into())
    }

    /// Where it sends them, as far as that may be shown.
    pub(crate) fn address(&self) -> String {
        self.endpoint.address()
    }

    /// Sends one request, and says what becomes of each message.
    async fn post(&self, batch: &[Message], body: RequestBody) -> Result<Vec<Outcome>, BoxError> {
        let ids: Vec<String> = batch.iter().map(message_id).collect();
        let request = self
            .build_request(batch, body)
            .map_err(|error| format!("making the request: {error}"))?;
        let deadline = Instant::now() + self.timeout;
        let mut connection = self.connection(deadline).await?;
        let mut response = timeout_at(deadline, connection.round_trip(request.clone())).await;
        // The destination closes a connection that was idle for long, perhaps just as the request leaves. No message is to
        // blame for that, and a new connection tells whether one is.
        if connection.is_reused && matches!(&response, Ok(Err(error)) if !error.is_parse()) {
            connection = self.connection(deadline).await?;
            response = timeout_at(deadline, connection.round_trip(request)).await;
        }
        let response = match response {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return Err(describe_error(&error).into()),
            Err(_) => return Err(format!("no whole answer within {:?}", self.timeout).into()),
        };
        if response.body().is_some() {
            *lock(&self.idle) = Some((Instant::now(), connection));
        }
        Ok(classify(&response, &ids, SystemTime::now())?)
    }

    /// The one that is kept, or a new one.
    async fn connection(&self, deadline: Instant) -> Result<Connection, Unavailable> {
        let idle = lock(&self.idle).take();
        if let Some((since, mut connection)) = idle
            && since.elapsed() < IDLE_TIMEOUT
            && let Ok(true) = timeout_at(deadline, connection.is_open()).await
        {
            return Ok(connection);
        }
        let address = self.endpoint.address();
        let connect_error =
            |reason: String| Unavailable::new(format!("connecting to {address}: {reason}"));
        let tls = if self.endpoint.is_secure {
            // As the file is now.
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
                    format!("{error}; is it to be believed, and by what `ca`?")
                }
                _ => error.to_string(),
            },
            Err(_) => format!("nothing within {:?}", self.timeout),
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
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        let body = self.format.encode(batch, MAX_BODY_BYTES)?;
        if body.count < batch.len() {
            return Err("more than goes into one request".into());
        }
        let size = body.bytes.len();
        if size > MAX_BODY_BYTES {
            return Ok(vec![Outcome::Reject(format!(
                "413, not sent: a body of {size} bytes, over the {MAX_BODY_BYTES} of a request; make the payload of the label smaller"
            ))]);
        }
        self.post(batch, body).await
    }

    /// One request.
    fn batch_len(&self, batch: &[Message]) -> usize {
        // What cannot be written is to be found out by trying.
        let body = self.format.encode(batch, MAX_BODY_BYTES);
        body.map_or(batch.len(), |body| body.count)
    }

    fn rate_limit(&self) -> Option<RateLimit> {
        Some(RateLimit::default())
    }
}

/// A setting that cannot be used.
fn invalid_setting(name: &str, value: &str, expected: &str) -> Error {
    Error::setting(name, "http sink", value, expected)
}

/// Without the path of the URL, which may hold a token, and without the secret.
impl fmt::Debug for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("address", &self.endpoint.address())
            .field("timeout", &self.timeout)
            .field("form", &self.format)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
