//! The settings of the Kafka sink, which the builder or the configuration file fills in.

use std::time::Duration;

use config::{Map, Value as RawValue};
use serde::{Deserialize, Serialize};
use toa_outbox_core::{settings::de, sink::Limits};

use super::oauth::OAuth;
use crate::common::{content::Content, limits::Batching, secret::Login, tls::Tls};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

fn default_limits() -> Limits {
    let mut limits = Limits::default();
    limits.batch_size = 500;
    // Below librdkafka's `batch.size`, so a batch rarely needs two requests per Kafka partition.
    limits.batch_bytes = 512 * 1024;
    limits.concurrency = 8;
    // The producer times out instead, because only it can expire single messages.
    limits.timeout = Some(Duration::MAX);
    limits.mixes_partitions = true;
    limits.keeps_order = true;
    limits.reports_unroutable = false;
    limits
}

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
    /// An OAuth 2 access token. [`oauth_client`](crate::kafka::KafkaBuilder::oauth_client) and
    /// [`oauth_token_file`](crate::kafka::KafkaBuilder::oauth_token_file) select it.
    #[serde(rename = "OAUTHBEARER", alias = "oauthbearer")]
    OAuthBearer,
}

/// The sink's settings, and the keys of a `[[sink]]` table with `kind = "kafka"`.
///
/// Only the file sets `topic`, `message_key`, `content` and `property_table`, as text to parse.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct KafkaConfig {
    #[serde(deserialize_with = "de::words")]
    pub(super) brokers: Vec<String>,
    pub(super) topic: Option<String>,
    pub(super) message_key: Option<String>,
    #[serde(rename = "<content>")]
    pub(super) content: Content,
    pub(super) cloud_events: bool,
    pub(super) tombstones: bool,
    #[serde(deserialize_with = "de::variant")]
    pub(super) compression: Option<KafkaCompression>,
    #[serde(rename = "properties")]
    pub(super) property_table: Map<String, RawValue>,
    #[serde(skip)]
    pub(super) properties: Vec<(String, String)>,
    pub(super) tls: Option<bool>,
    #[serde(rename = "<tls>")]
    pub(super) certificates: Tls,
    #[serde(deserialize_with = "de::variant")]
    pub(super) sasl_mechanism: Option<SaslMechanism>,
    #[serde(rename = "<login>")]
    pub(super) login: Login,
    #[serde(rename = "<oauth>")]
    pub(super) oauth: OAuth,
    #[serde(rename = "<batching>")]
    pub(super) batching: Batching,
}

impl KafkaConfig {
    pub(super) fn limits(&self) -> Limits {
        self.batching.apply(default_limits())
    }

    pub(super) fn timeout(&self) -> Duration {
        self.batching.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }

    pub(super) fn uses_oauth(&self) -> bool {
        self.sasl_mechanism == Some(SaslMechanism::OAuthBearer)
    }
}
