//! The NATS JetStream sink.

mod ack;
mod builder;
mod capacity;
#[cfg(feature = "config")]
mod check;
#[cfg(feature = "config")]
mod config;
mod connection;
mod connector;
mod encoder;
mod servers;
pub(super) mod settings;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use toa_outbox_core::{
    error::Error,
    model::{failure::Reason, sink::HealthIssue},
    routing::{format::Format, message::Message},
    sink::{BatchError, Limits, Outcome, Sink},
    util::text::abbreviate,
};
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use self::{
    ack::Ack,
    capacity::Capacities,
    connection::{Connection, NoReply},
    connector::Connector,
    encoder::Encoder,
    settings::NatsConfig,
};

pub use builder::NatsBuilder;

/// The origin of a setting in errors.
const ORIGIN: &str = "nats sink";

/// A [`Sink`] that publishes to existing NATS JetStream streams, and retries forever by default.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::Nats;
///
/// let nats = Nats::builder("tls://a.example:4222,tls://b.example:4222")
///     .subject("events.{name}.{label}".parse()?)
///     .credentials_file("/run/secrets/outbox.creds")
///     .build()?;
/// # Ok(()) }
/// ```
///
/// The body is the message's payload. Its headers are followed by `content-type`, `toa-row`,
/// `toa-label`, `toa-component`, `toa-time` and, for a numbered row, `toa-key` and `toa-seq`. An
/// event's `Nats-*` headers are dropped. `Nats-Msg-Id` is a hash of the subject, the row, the
/// message and its replay count, so a stream drops retries within its duplicate window.
///
/// Each subject is a [partition](Sink::partition). In commit order, each message waits for the
/// acknowledgement of the previous one.
///
/// | Response | Result |
/// | --- | --- |
/// | A stream acknowledges the message with a sequence above 0 | `Delivered` |
/// | The stream, the account or the server is full or busy | `Throttled` |
/// | The subject is invalid, or the message would not fit in the empty stream | `Reject` |
/// | No stream covers the subject, it is denied, or nothing answers | [`BatchError::Unavailable`] |
///
/// The sink has one connection and a thread that serves it. Files are read again for each new
/// connection, and [`reload`](Sink::reload) opens one.
pub struct Nats {
    connector: Arc<Connector>,
    encoder: Encoder,
    capacities: Capacities,
    _stop_guard: DropGuard,
}

impl Nats {
    /// Returns a builder for `nats://` or `tls://` URLs, or `host:port`, separated by commas or
    /// whitespace.
    ///
    /// List every server of a cluster, because no others are used. A URL may contain
    /// `user:password@` or `token@`, percent-encoded.
    pub fn builder(urls: impl Into<String>) -> NatsBuilder {
        NatsBuilder::new(NatsConfig {
            url: vec![urls.into()],
            ..NatsConfig::default()
        })
    }

    /// Like [`publish`](Self::publish), but replaces each id that the stream has blocked. It would
    /// stay unusable for the whole duplicate window.
    async fn store(
        &self,
        connection: &Connection,
        batch: &[Message],
    ) -> Result<Vec<Result<Ack, NoReply>>, BatchError> {
        let messages: Vec<_> = batch.iter().collect();
        let mut replies = self.publish(connection, &messages, None).await?;

        let blocked: Vec<usize> = (0..batch.len())
            .filter(|&index| replies[index].as_ref().is_ok_and(Ack::is_id_blocked))
            .collect();
        let messages: Vec<_> = blocked.iter().map(|&index| &batch[index]).collect();
        let resent = self
            .publish(connection, &messages, Some(rand::random()))
            .await?;
        for (index, reply) in blocked.into_iter().zip(resent) {
            replies[index] = reply;
        }
        Ok(replies)
    }

    /// Publishes the messages of one subject, and returns the reply to each. A message that exceeds
    /// the limits of its stream is not sent.
    ///
    /// A `nonce` gives the messages new deduplication ids. A resend needs them if the stream has
    /// remembered the id of a message that it refused, and now takes the message for a duplicate.
    async fn publish(
        &self,
        connection: &Connection,
        messages: &[&Message],
        nonce: Option<u64>,
    ) -> Result<Vec<Result<Ack, NoReply>>, BatchError> {
        let Some(subject) = messages.first().map(|message| message.destination()) else {
            return Ok(Vec::new());
        };

        let mut requests = Vec::with_capacity(messages.len());
        for message in messages {
            let headers = self
                .encoder
                .headers(message, nonce)
                .map_err(|error| BatchError::Failed(Reason::unbuildable(error)))?;
            requests.push((headers, message.body.clone()));
        }

        let size = |(headers, body): &(_, Bytes)| capacity::size(subject, headers, body);
        let sizes: Vec<_> = requests.iter().map(size).collect();
        let largest = sizes.iter().copied().max().unwrap_or_default();
        // `None` means that there is no limit to check: the messages fit, or the limit is hidden.
        let capacity = match self.capacities.get(connection, subject, largest).await {
            Ok(capacity) => capacity,
            Err(error) => return Ok(messages.iter().map(|_| Err(error.clone())).collect()),
        };
        // The lease on the messages' lanes may have expired while the limits were looked up, and
        // another instance may be sending them by now.
        if !messages.iter().all(|message| message.deadline.is_valid()) {
            return Ok(messages.iter().map(|_| Err(NoReply::Withheld)).collect());
        }

        // An oversized request becomes an error, which `request` returns in place of its reply.
        let check = |(request, size)| {
            if let Some(capacity) = &capacity {
                capacity.check(size)?;
            }
            Ok(request)
        };
        let requests = requests.into_iter().zip(sizes).map(check).collect();
        Ok(connection.request(subject, requests, Ack::parse).await)
    }
}

impl Sink for Nats {
    fn kind(&self) -> &'static str {
        "nats"
    }

    /// Publishes a batch for one subject. An ordered batch is sent one message at a time, and stops
    /// at the first that is not stored.
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let subject = batch[0].destination();
        if let Some(problem) = encoder::subject_error(subject) {
            let start = abbreviate(subject, 100);
            let reason = format!("invalid subject {start:?}: {problem}");
            return Ok(vec![Outcome::unsendable(reason); batch.len()]);
        }

        let connection = self
            .connector
            .monitor
            .connection()
            .ok_or_else(|| BatchError::unavailable("not connected"))?;

        // A stream may refuse one message and store the next, which would reorder them. So an
        // ordered batch waits for each reply. Any other batch is published at once, as a single
        // chunk.
        let window = if batch[0].is_ordered { 1 } else { batch.len() };
        let mut replies = Vec::with_capacity(batch.len());
        for messages in batch.chunks(window) {
            replies.extend(self.store(&connection, messages).await?);
            if !matches!(replies.last(), Some(Ok(ack)) if ack.is_stored()) {
                break;
            }
        }

        // Let the monitor notice the lost connection before the batch fails. The relay then knows
        // that the whole sink is down, and leaves the rows unchanged.
        if connection.is_closed() {
            self.connector
                .monitor
                .wait_until_replaced(&connection)
                .await;
        }

        // `is_denied` tells whether our user lacks the permission to read the stream's size limits.
        let mut outcomes = ack::outcomes(subject, replies, self.capacities.is_denied())?;
        // The messages behind a failure were not sent, and wait for the same reason.
        if let Some(reason) = outcomes.last().and_then(Outcome::error) {
            outcomes.resize(batch.len(), Outcome::throttled(reason.clone(), None));
        }
        Ok(outcomes)
    }

    fn limits(&self) -> Limits {
        self.connector.config.limits()
    }

    fn format(&self) -> Format {
        self.encoder.format.clone()
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.connector.monitor.readiness.subscribe())
    }

    fn health(&self) -> Vec<HealthIssue> {
        let monitor = &self.connector.monitor;
        let issues = [
            monitor.health_issue(),
            monitor.reload_issue(),
            self.capacities.health_issue(),
        ];
        issues.into_iter().flatten().collect()
    }

    fn abort(&self) {
        if let Some(connection) = self.connector.monitor.connection() {
            connection.abort();
        }
    }

    fn reload(&self) {
        self.connector.reload.notify_one();
    }
}

/// Omits the URLs, which may contain credentials.
impl fmt::Debug for Nats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nats").finish_non_exhaustive()
    }
}

/// Creates an error that omits the setting's value, which may be secret.
fn invalid_setting(name: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, ORIGIN, "…", expected)
}
