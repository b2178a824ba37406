//! Configuration of the Kafka sink.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    Kafka, invalid_setting,
    monitor::Monitor,
    producer,
    properties::{ClientSettings, Password},
};
use crate::{
    error::Result,
    routing::{encoding::Encoding, format::Format, template::Template},
    sink::common::broker::is_reserved,
};

pub(super) const DEFAULT_TOPIC: &str = "{namespace}.{name}";
const DEFAULT_CONCURRENCY: usize = 8;
const DEFAULT_BATCH_SIZE: usize = 500;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// A compression codec for Kafka record batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum KafkaCompression {
    /// No compression.
    #[default]
    None,
    /// Gzip.
    Gzip,
    /// Snappy.
    Snappy,
    /// LZ4.
    Lz4,
    /// Zstandard, which needs Kafka 2.1 or later.
    Zstd,
}

/// A SASL mechanism for logging in to Kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub enum SaslMechanism {
    /// Sends the password itself, so use it only with TLS.
    #[serde(rename = "PLAIN", alias = "plain")]
    Plain,
    /// SCRAM with SHA-256.
    #[serde(rename = "SCRAM-SHA-256", alias = "scram-sha-256")]
    ScramSha256,
    /// SCRAM with SHA-512.
    #[serde(rename = "SCRAM-SHA-512", alias = "scram-sha-512")]
    ScramSha512,
}

/// A builder for [`Kafka`], created by [`Kafka::builder`].
#[derive(Clone)]
#[must_use]
pub struct KafkaBuilder {
    pub(super) client: ClientSettings,
    pub(super) format: Format,
    pub(super) cloud_events: bool,
    pub(super) tombstones: bool,
    pub(super) concurrency: usize,
    pub(super) batch_size: usize,
}

impl KafkaBuilder {
    pub(super) fn new(brokers: Vec<String>) -> Self {
        let key = Template::from_fn(|message| Ok(message.key().map(str::to_owned)));
        Self {
            client: ClientSettings {
                brokers,
                timeout: DEFAULT_TIMEOUT,
                ..ClientSettings::default()
            },
            format: Format::default()
                .destination(Template::built_in(DEFAULT_TOPIC))
                .routing_key(key),
            cloud_events: false,
            tombstones: false,
            concurrency: DEFAULT_CONCURRENCY,
            batch_size: DEFAULT_BATCH_SIZE,
        }
    }

    /// Sets the topic. Defaults to `{namespace}.{name}`, which keeps an entity's events together.
    pub fn topic(mut self, template: Template) -> Self {
        self.format = self.format.destination(template.named("topic"));
        self
    }

    /// Sets the record key, as text. Null means no key. Defaults to the
    /// [event's key](crate::Message::key).
    pub fn message_key(mut self, template: Template) -> Self {
        self.format = self.format.routing_key(template.named("message_key"));
        self
    }

    /// Adds a header, replacing the event's. `content-type` and `toa-*` are reserved.
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.format = self.format.header(name, template);
        self
    }

    /// Sets the encoding of the payload. Defaults to [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.format = self.format.encoding(encoding);
        self
    }

    /// Adds `ce_` headers, as in the binary mode of the CloudEvents 1.0 Kafka binding.
    pub fn cloud_events(mut self) -> Self {
        self.cloud_events = true;
        self
    }

    /// Sends a null payload as a record without a value, which deletes its key from a compacted
    /// topic. Binary payloads are not affected.
    pub fn tombstones(mut self) -> Self {
        self.tombstones = true;
        self
    }

    /// Sets the compression. Defaults to none.
    pub fn compression(mut self, codec: KafkaCompression) -> Self {
        self.client.compression = codec;
        self
    }

    /// Sets a [librdkafka property], such as `message.max.bytes`. Those that could lose or reorder
    /// messages are refused, and so are those that another method sets.
    ///
    /// [librdkafka property]: https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.client.properties.push((name.into(), value.into()));
        self
    }

    /// Connects with TLS and trusts the system roots. Any other TLS setting implies this.
    pub fn tls(mut self) -> Self {
        self.client.tls = true;
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system roots.
    pub fn ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.client.ca = Some(path.into());
        self
    }

    /// Presents a client certificate. Both files are PEM.
    pub fn client_cert(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.client.cert, self.client.key) = (Some(cert.into()), Some(key.into()));
        self
    }

    /// Logs in with SASL.
    pub fn sasl(
        mut self,
        mechanism: SaslMechanism,
        username: impl Into<String>,
        password: impl Into<String>,
    ) -> Self {
        self.client.login = Some((mechanism, username.into(), Password::Text(password.into())));
        self
    }

    /// Like [`sasl`](Self::sasl), but reads the password from a file, without a trailing newline.
    pub fn sasl_file(
        mut self,
        mechanism: SaslMechanism,
        username: impl Into<String>,
        path: impl Into<PathBuf>,
    ) -> Self {
        self.client.login = Some((mechanism, username.into(), Password::File(path.into())));
        self
    }

    /// Sets the maximum number of unacknowledged batches per topic. Defaults to 8.
    pub fn concurrency(mut self, batches: usize) -> Self {
        self.concurrency = batches;
        self
    }

    /// Sets the maximum number of messages per batch. Defaults to 500.
    pub fn batch_size(mut self, messages: usize) -> Self {
        self.batch_size = messages;
        self
    }

    /// Sets how long the producer tries to deliver a message before the relay takes it back, from
    /// 1 ms to 1 day. Defaults to 30 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }

    /// Validates everything but the files.
    pub(super) fn validate(&self) -> Result<()> {
        for (name, value) in [
            ("concurrency", self.concurrency),
            ("batch_size", self.batch_size),
        ] {
            if value == 0 {
                return Err(invalid_setting(name, "must be greater than zero"));
            }
        }
        if self.format.headers.iter().any(|it| is_reserved(&it.0)) {
            let problem = "the sink controls `content-type` and `toa-*`; remove that header";
            return Err(invalid_setting("headers", problem));
        }
        self.client.validate()
    }

    /// Builds the sink, which connects in the background and reconnects until it is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](crate::Error::Setting) if a setting, property or file is invalid.
    /// The error never contains a password or the value of a property.
    pub fn build(self) -> Result<Kafka> {
        self.validate()?;
        let monitor = Arc::new(Monitor::new(self.client.brokers.join(",")));
        Ok(Kafka {
            timeout: self.client.timeout,
            producer: producer::start(self.client, monitor.clone())?,
            monitor,
            format: self.format,
            cloud_events: self.cloud_events,
            tombstones: self.tombstones,
            concurrency: self.concurrency,
            batch_size: self.batch_size,
        })
    }
}

/// Omits the credentials and the properties.
impl fmt::Debug for KafkaBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaBuilder").finish_non_exhaustive()
    }
}
