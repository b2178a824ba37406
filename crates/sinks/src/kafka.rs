//! The Kafka sink, built on an idempotent librdkafka producer.
//!
//! Each topic is a partition of the sink, and so is a Kafka partition that has [stalled](stalls).
//! All topics share one [`Producer`], whose queue has no limit of its own, so that no topic can
//! fill it. The relay bounds what is in flight.

mod batch;
mod builder;
#[cfg(feature = "config")]
mod config;
mod monitor;
pub(super) mod oauth;
#[cfg(feature = "config")]
mod probe;
mod producer;
mod properties;
mod record;
mod report;
mod round;
pub(super) mod settings;
mod stalls;
mod statistics;

use std::{borrow::Cow, fmt, sync::Arc};

use toa_outbox_core::{
    error::Error,
    model::sink::HealthIssue,
    routing::{format::Format, message::Message},
    sink::{
        BatchError, Limits, Outcome, Sink,
        options::{OrderSupport, SinkOptions},
    },
    util::lock::lock,
};
use tokio::sync::{Mutex, watch};

use self::{monitor::Monitor, producer::Producer, settings::KafkaConfig};

pub use builder::KafkaBuilder;
pub use settings::{KafkaCompression, SaslMechanism};

/// The origin of a setting in errors.
const ORIGIN: &str = "kafka sink";

/// A [`Sink`] that produces to Kafka with `acks=all` and idempotence.
///
/// ```
/// # fn example() -> toa_outbox::Result<()> {
/// use toa_outbox::{Kafka, SaslMechanism};
///
/// let kafka = Kafka::builder(["kafka-1:9093", "kafka-2:9093"])
///     .topic("events.{name}".parse()?)
///     .tls()
///     .sasl_file(SaslMechanism::ScramSha512, "relay", "/run/secrets/kafka")
///     .build()?;
/// # Ok(()) }
/// ```
///
/// A record's value is the payload, and its timestamp is the time of sending. Keys are partitioned
/// as by the Java client. The headers are those of the event and the sink, as text, followed by
/// `content-type`, `toa-row`, `toa-label`, `toa-component`, `toa-time` and, if the row has a
/// [sequence number](Message::sequence), `toa-key` and `toa-seq`.
///
/// | Failure | Result |
/// | --- | --- |
/// | No broker is reachable, or the login fails | The sink is not [ready](Sink::readiness). |
/// | A missing or forbidden topic, or a timeout | [`Unavailable`](BatchError::Unavailable), for that topic |
/// | A Kafka partition has no leader, or acknowledges nothing | `Unavailable`, for that partition |
/// | A policy violation | `Throttled` |
/// | An oversized or invalid record, or an illegal topic name | `Reject` |
///
/// Credential files are read again on [`reload`](Sink::reload), and while the sink cannot connect.
/// An OAuth token is renewed in the background.
///
/// # Order
///
/// Sharing a partition does not order events, so this sink has no default options, and opening an
/// outbox fails if it was added with `Builder::sink`. Pass it to
/// `Builder::sink_with`, with [`SinkOptions::key_order`],
/// [`SinkOptions::commit_order`], or [`SinkOptions::new`] for no order.
pub struct Kafka {
    /// The current producer. Dropping this receiver stops it, without blocking.
    producer: watch::Receiver<Arc<Producer>>,
    monitor: Arc<Monitor>,
    /// Held by the one batch that is sent while a quota applies.
    turn: Mutex<()>,
    format: Format,
    config: KafkaConfig,
}

impl Kafka {
    /// Returns a builder for the cluster with these bootstrap brokers, each as `host:port`.
    pub fn builder(brokers: impl IntoIterator<Item = impl Into<String>>) -> KafkaBuilder {
        KafkaBuilder::new(KafkaConfig {
            brokers: brokers.into_iter().map(Into::into).collect(),
            ..KafkaConfig::default()
        })
    }
}

// `abort` has nothing to do, because a dropped `send` future purges the producer itself.
impl Sink for Kafka {
    fn kind(&self) -> &'static str {
        "kafka"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        batch::send(self, batch).await
    }

    fn limits(&self) -> Limits {
        self.config.limits()
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn default_options(&self) -> SinkOptions {
        SinkOptions {
            order_support: OrderSupport::Required,
            ..SinkOptions::for_kind(self.kind())
        }
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        let stalled = lock(&self.monitor.stalls).sink_partition(message);
        stalled.map_or(message.destination().into(), Cow::Owned)
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.monitor.readiness.subscribe())
    }

    fn health(&self) -> Vec<HealthIssue> {
        self.monitor.health_issues()
    }

    fn reload(&self) {
        self.monitor.request_reload();
    }
}

/// Omits the credentials and the properties.
impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kafka").finish_non_exhaustive()
    }
}

/// Creates an error that omits the setting's value, which may be secret.
fn invalid_setting(name: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, ORIGIN, "…", expected)
}

/// Returns `true` if `name` has only the characters that topic and property names may have.
fn is_plain(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    name.chars().all(is_allowed)
}
