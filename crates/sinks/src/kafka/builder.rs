//! Configuration of the Kafka sink.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use toa_outbox_core::{
    error::Result,
    routing::{encoding::Encoding, format::Format, template::Template},
};

use super::{
    Kafka, ORIGIN, invalid_setting,
    monitor::Monitor,
    producer,
    settings::{KafkaCompression, KafkaConfig, SaslMechanism},
};
use crate::common::{broker::is_reserved, secret::Login};

pub(super) const DEFAULT_TOPIC: &str = "{namespace}.{name}";

/// A builder for [`Kafka`], created by [`Kafka::builder`].
#[derive(Clone)]
#[must_use]
pub struct KafkaBuilder {
    pub(super) config: KafkaConfig,
    pub(super) format: Format,
}

impl KafkaBuilder {
    pub(super) fn new(config: KafkaConfig) -> Self {
        let key = Template::from_fn(|message| {
            let copied = message
                .row
                .event
                .source()
                .and_then(|source| source.key.clone());
            Ok(copied.unwrap_or_else(|| message.qualified_key().as_deref().into()))
        });
        let format = Format::default()
            .destination(Template::built_in(DEFAULT_TOPIC))
            .routing_key(key);
        Self { config, format }
    }

    /// Sets the topic. Defaults to `{namespace}.{name}`, which keeps an entity's events together.
    pub fn topic(mut self, template: Template) -> Self {
        self.format = self.format.destination(template.named("topic"));
        self
    }

    /// Sets the record key: bytes as they are, and anything else as text. Null means no key.
    /// Defaults to the [event's key](toa_outbox_core::routing::message::Message::key).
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
        self.config.cloud_events = true;
        self
    }

    /// Sends a null payload as a record without a value, which deletes its key from a compacted
    /// topic. Binary payloads are not affected.
    pub fn tombstones(mut self) -> Self {
        self.config.tombstones = true;
        self
    }

    /// Sets the compression. Defaults to none.
    pub fn compression(mut self, codec: KafkaCompression) -> Self {
        self.config.compression = Some(codec);
        self
    }

    /// Sets a [librdkafka property], such as `message.max.bytes`. Those that could lose or reorder
    /// messages are refused, and so are those that another method sets.
    ///
    /// [librdkafka property]: https://github.com/confluentinc/librdkafka/blob/master/CONFIGURATION.md
    pub fn property(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.config.properties.push((name.into(), value.into()));
        self
    }

    /// Connects with TLS and trusts the system roots. Any other TLS setting implies this.
    pub fn tls(mut self) -> Self {
        self.config.tls = Some(true);
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system roots.
    pub fn ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.certificates.ca = Some(path.into());
        self
    }

    /// Presents a client certificate. Both files are PEM.
    pub fn client_cert(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.config
            .certificates
            .set_client_cert(cert.into(), key.into());
        self
    }

    /// Logs in with SASL and a password.
    pub fn sasl(
        mut self,
        mechanism: SaslMechanism,
        username: impl Into<String>,
        password: impl Into<String>,
    ) -> Self {
        self.config.sasl_mechanism = Some(mechanism);
        self.config.login = Login::text(username.into(), password.into());
        self
    }

    /// Like [`sasl`](Self::sasl), but reads the password from a file, without a trailing newline.
    pub fn sasl_file(
        mut self,
        mechanism: SaslMechanism,
        username: impl Into<String>,
        path: impl Into<PathBuf>,
    ) -> Self {
        self.config.sasl_mechanism = Some(mechanism);
        self.config.login = Login::file(username.into(), path.into());
        self
    }

    /// Logs in with SASL `OAUTHBEARER`, and gets tokens from `token_url` with the client
    /// credentials grant of [RFC 6749]. A token is renewed after half of its lifetime.
    ///
    /// [RFC 6749]: https://www.rfc-editor.org/rfc/rfc6749#section-4.4
    pub fn oauth_client(
        mut self,
        token_url: impl Into<String>,
        id: impl Into<String>,
        secret: impl Into<String>,
    ) -> Self {
        self.config.oauth.oauth_client_secret = Some(secret.into());
        self.with_oauth_client(token_url.into(), id.into())
    }

    /// Like [`oauth_client`](Self::oauth_client), but reads the secret from a file for each token.
    pub fn oauth_client_file(
        mut self,
        token_url: impl Into<String>,
        id: impl Into<String>,
        path: impl Into<PathBuf>,
    ) -> Self {
        self.config.oauth.oauth_client_secret_file = Some(path.into());
        self.with_oauth_client(token_url.into(), id.into())
    }

    fn with_oauth_client(mut self, token_url: String, id: String) -> Self {
        self.config.sasl_mechanism = Some(SaslMechanism::OAuthBearer);
        self.config.oauth.oauth_token_url = Some(token_url);
        self.config.oauth.oauth_client_id = Some(id);
        self
    }

    /// Sets the `scope` of a token request: names that are separated by spaces.
    pub fn oauth_scope(mut self, scope: impl Into<String>) -> Self {
        self.config.oauth.oauth_scope = Some(scope.into());
        self
    }

    /// Sets the `audience` of a token request, which some providers require.
    pub fn oauth_audience(mut self, audience: impl Into<String>) -> Self {
        self.config.oauth.oauth_audience = Some(audience.into());
        self
    }

    /// Trusts the CA certificates in this PEM file for token requests, instead of the system roots.
    pub fn oauth_ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.oauth.oauth_ca = Some(path.into());
        self
    }

    /// Logs in with SASL `OAUTHBEARER` and the token in this file, which is read again about once
    /// a second.
    pub fn oauth_token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.sasl_mechanism = Some(SaslMechanism::OAuthBearer);
        self.config.oauth.oauth_token_file = Some(path.into());
        self
    }

    /// Sets the maximum number of unacknowledged batches per topic. Defaults to 8.
    pub fn concurrency(mut self, batches: usize) -> Self {
        self.config.batching.concurrency = Some(batches);
        self
    }

    /// Sets the maximum number of messages per batch. Defaults to 500.
    pub fn batch_size(mut self, messages: usize) -> Self {
        self.config.batching.batch_size = Some(messages);
        self
    }

    /// Sets how long the producer tries to deliver a message before the relay takes it back, from
    /// 1 ms to 1 day. Defaults to 30 seconds.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.batching.timeout = Some(timeout);
        self
    }

    /// Validates everything but the files.
    pub(super) fn check_settings(&self) -> Result<()> {
        // The timeout has a range of its own.
        let mut batching = self.config.batching;
        batching.timeout = None;
        batching.validate(ORIGIN)?;

        if self
            .format
            .headers
            .iter()
            .any(|(name, _)| is_reserved(name))
        {
            let problem = "the sink controls `content-type` and `toa-*`; remove that header";
            return Err(invalid_setting("headers", problem));
        }
        self.config.validate()
    }

    /// Builds the sink, which connects in the background and reconnects until it is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](toa_outbox_core::error::Error::Setting) if a setting, property or
    /// file is invalid. The error never contains a password or the value of a property.
    pub fn build(self) -> Result<Kafka> {
        self.check_settings()?;

        let monitor = Arc::new(Monitor::new(&self.config, self.config.brokers.join(",")));
        Ok(Kafka {
            producer: producer::start(self.config.clone(), monitor.clone())?,
            monitor,
            turn: Default::default(),
            format: self.format,
            config: self.config,
        })
    }
}

/// Omits the credentials and the properties.
impl fmt::Debug for KafkaBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaBuilder").finish_non_exhaustive()
    }
}
