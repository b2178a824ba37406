//! The AMQP 0-9-1 sink, which publishes to exchanges with publisher confirms.
//!
//! Each exchange is a partition, and so is each queue of the default exchange and each routing key
//! that depends only on the event's name. A batch has a channel to itself, so every confirm, return
//! and channel error on it belongs to that batch. See
//! [`isolation`] for connection errors.
//!
//! An exchange that exists is used as it is. A missing one is created, unless it has had a
//! consumer, whose own declaration could then conflict with it.
//!
//! lapin's automatic recovery is not used. When a connection ends, its unconfirmed messages count
//! as undelivered and a new [`Session`] starts.

mod addressing;
#[cfg(feature = "config")]
pub(super) mod config;
mod connection;
mod connector;
mod exchange;
mod isolation;
#[cfg(feature = "config")]
mod probe;
mod properties;
mod publish;
mod session;
mod tls;

use std::{
    borrow::Cow,
    collections::HashMap,
    fmt,
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::sink::HealthIssue,
    routing::{
        encoding::Encoding, envelope::Envelope, format::Format, message::Message,
        template::Template,
    },
    settings::Settings,
    sink::{BatchError, Limits, Outcome, Sink},
    telemetry::metrics::ConnectionMetrics,
    util::task::spawn,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::common::{limits::Batching, monitor::ConnectionMonitor};
use addressing::Addressing;
use connector::Connector;
use exchange::Presence;
use isolation::Isolation;
use session::Session;

pub use addressing::ExchangeType;

const DEFAULT_CONCURRENCY: usize = 8;
const DEFAULT_BATCH_SIZE: usize = 50;

/// RabbitMQ gives a channel credit for 400 messages and renews it in steps of 200. If a channel
/// runs out because a queue is unresponsive, the broker stops reading the whole connection.
const MAX_BATCH_SIZE: usize = 200;

/// The AMQP sink. It reconnects automatically for as long as a handle exists.
///
/// Handles are cheap to clone, and outboxes that share one also share its connection. Each
/// exchange has at most [`concurrency`](Self::concurrency) times [`batch_size`](Self::batch_size)
/// unconfirmed messages, and at most half of [`Settings::max_in_flight`].
///
/// Addressing is a property of the handle. By default, each event has its own fanout exchange.
///
/// ```no_run
/// # fn example(settings: &toa_outbox::Settings) -> toa_outbox::Result<()> {
/// use toa_outbox::{Amqp, ExchangeType};
///
/// let amqp = Amqp::start(settings)?
///     .exchange("shop.events".parse()?)
///     .exchange_type(ExchangeType::Topic)
///     .routing_key("{name}.{label}".parse()?);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Amqp {
    shared: Arc<Shared>,
    addressing: Addressing,
    batching: Batching,
    _stop_guard: Arc<DropGuard>,
}

impl fmt::Debug for Amqp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Amqp").finish_non_exhaustive()
    }
}

struct Shared {
    confirm_timeout: Duration,
    exchanges: Mutex<HashMap<String, Presence>>,
    isolation: Isolation,
    /// Holds the session that all exchanges share.
    monitor: ConnectionMonitor<Session>,
    metrics: Arc<ConnectionMetrics>,
    reload: Notify,
}

impl Amqp {
    /// Starts connecting in the background to the brokers in `settings`.
    ///
    /// Must be called within a tokio runtime. An unreachable broker is retried indefinitely.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](toa_outbox_core::error::Error::Setting) if no URI is set, or if a
    /// setting such as a URI, certificate or key is invalid.
    pub fn start(settings: &Settings) -> Result<Self> {
        settings.validate("builder")?;

        let metrics = Arc::new(ConnectionMetrics::register());
        let gauges = metrics.clone();
        let adjust_gauges = move |open, blocked| gauges.adjust(open, blocked);
        let shared = Arc::new(Shared {
            confirm_timeout: settings.confirm_timeout,
            exchanges: Mutex::default(),
            isolation: Isolation::default(),
            monitor: ConnectionMonitor::new("RabbitMQ", "not connected yet", adjust_gauges),
            metrics,
            reload: Notify::new(),
        });

        let stop = CancellationToken::new();
        spawn(Connector::new(shared.clone(), settings)?.run(stop.clone()));
        Ok(Self {
            shared,
            addressing: Addressing::default(),
            batching: Batching::default(),
            _stop_guard: Arc::new(stop.drop_guard()),
        })
    }

    /// Sets the exchange. Defaults to `{namespace}.{name}.{label}`.
    ///
    /// An exchange that exists is used as it is. The literal empty name is the default exchange,
    /// which needs a queue as the [`routing_key`](Self::routing_key).
    #[must_use]
    pub fn exchange(mut self, template: Template) -> Self {
        self.addressing.set_exchange(template);
        self
    }

    /// Sets the type for creating a missing exchange. Defaults to [`ExchangeType::Fanout`].
    ///
    /// With a [`routing_key`](Self::routing_key) there is no default, and messages wait until
    /// someone else declares the exchange.
    #[must_use]
    pub fn exchange_type(mut self, exchange_type: ExchangeType) -> Self {
        self.addressing.exchange_type = Some(exchange_type);
        self
    }

    /// Sets the routing key, of at most 255 bytes. Fanout exchanges ignore it. Defaults to empty.
    ///
    /// If it depends only on the event's name, each key fails independently. Otherwise, as with a
    /// [function](Template::from_fn), the sink must set
    /// [`SinkOptions::mandatory`](toa_outbox_core::sink::options::SinkOptions::mandatory).
    #[must_use]
    pub fn routing_key(mut self, template: Template) -> Self {
        self.addressing.set_routing_key(template);
        self
    }

    /// Adds a header, replacing the event's. A null value removes it.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.addressing.format.headers.push((name.into(), template));
        self
    }

    /// Sets the priority: an integer from 0 to 255, or null for none. It applies to queues declared
    /// with `x-max-priority`.
    #[must_use]
    pub fn priority(mut self, template: Template) -> Self {
        self.addressing.priority = Some(template.named("priority"));
        self
    }

    /// Sets the TTL after which a queue drops the message: an integer number of milliseconds up to
    /// 49 days, or null for none.
    #[must_use]
    pub fn expiration(mut self, template: Template) -> Self {
        self.addressing.expiration = Some(template.named("expiration"));
        self
    }

    /// Sets the `correlation_id` property: text of at most 255 bytes, or null for none. A longer
    /// one fails only its message.
    ///
    /// The template `{headers.?request_id}` yields null for an event without that header.
    #[must_use]
    pub fn correlation_id(mut self, template: Template) -> Self {
        self.addressing.correlation_id = Some(template.named("correlation_id"));
        self
    }

    /// Sets the encoding of message bodies. Defaults to [`Encoding::Json`].
    #[must_use]
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.addressing.format.encoding = encoding;
        self
    }

    /// Sets what the payload is wrapped in. Defaults to [`Envelope::Auto`].
    #[must_use]
    pub fn envelope(mut self, envelope: Envelope) -> Self {
        self.addressing.format.envelope = envelope;
        self
    }

    /// Publishes binary-mode [CloudEvents](https://cloudevents.io), which adds headers such as
    /// `ce-type` and leaves the body unchanged.
    #[must_use]
    pub fn cloud_events(mut self) -> Self {
        self.addressing.cloud_events = true;
        self
    }

    /// Sets the maximum number of unconfirmed batches per exchange for this handle. Defaults to 8.
    ///
    /// Each batch uses a channel. At the connection's channel limit, batches wait for a free one.
    #[must_use]
    pub fn concurrency(mut self, batches: usize) -> Self {
        self.batching.concurrency = Some(batches);
        self
    }

    /// Sets the maximum number of messages per batch for this handle. Defaults to 50.
    ///
    /// Values above 200 count as 200, because larger batches would let one unresponsive queue
    /// stall the whole connection.
    #[must_use]
    pub fn batch_size(mut self, messages: usize) -> Self {
        self.batching.batch_size = Some(messages);
        self
    }

    /// Returns `true` if connected, even if the broker is blocking the connection.
    pub fn is_connected(&self) -> bool {
        self.shared.monitor.is_connected()
    }

    /// Waits until the sink is connected. Cancel safe.
    pub async fn connected(&self) {
        self.shared.monitor.connected().await;
    }
}

impl Sink for Amqp {
    fn kind(&self) -> &'static str {
        "amqp"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.shared.send(&self.addressing, batch).await
    }

    fn limits(&self) -> Limits {
        let mut defaults = Limits::default();
        defaults.batch_size = DEFAULT_BATCH_SIZE;
        defaults.concurrency = DEFAULT_CONCURRENCY;
        // The confirm timeout applies instead, which does not run while the broker blocks.
        defaults.timeout = Some(Duration::MAX);
        defaults.mixes_partitions = true;
        defaults.routes_by_content = self.addressing.routes_by_content();

        let mut limits = self.batching.apply(defaults);
        limits.batch_size = limits.batch_size.min(MAX_BATCH_SIZE);
        limits
    }

    fn format(&self) -> Format {
        self.addressing.message_format()
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        self.addressing.partition(message)
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.shared.monitor.readiness.subscribe())
    }

    fn health(&self) -> Vec<HealthIssue> {
        let monitor = &self.shared.monitor;
        let issues = [monitor.health_issue(), monitor.reload_issue()];
        issues.into_iter().flatten().collect()
    }

    fn abort(&self) {
        self.shared.isolation.abort();
        if let Some(session) = self.shared.monitor.connection() {
            session.abort();
        }
    }

    fn reload(&self) {
        self.shared.reload.notify_one();
    }
}
