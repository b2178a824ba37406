//! Translates the sink's settings into librdkafka properties.

use std::{collections::BTreeMap, env, path::Path, time::Duration};

use rdkafka::{
    ClientConfig, ClientContext,
    config::{FromClientConfigAndContext, RDKafkaLogLevel},
    error::KafkaError,
    types::RDKafkaConfRes,
};
use toa_outbox_core::error::Result;

use super::{ORIGIN, invalid_setting, is_plain, oauth::OAuth, settings::KafkaConfig};
use crate::common::secret::{Login, Secret};

pub(super) type Properties = BTreeMap<String, String>;

/// The properties that the sink depends on. A user may only repeat their values.
const FIXED: [(&str, &str); 9] = [
    ("acks", "all"),
    ("enable.idempotence", "true"),
    ("delivery.report.only.error", "false"),
    // If one request ran out of retries, later ones would overtake it.
    ("retries", "2147483647"),
    ("queue.buffering.max.messages", "0"),
    ("queue.buffering.max.kbytes", "2147483647"),
    // The monitor reads the statistics and the log.
    ("statistics.interval.ms", "500"),
    ("log.connection.close", "true"),
    ("log.thread.name", "false"),
];

/// As in the Java client. librdkafka's default puts most keys on other partitions.
const DEFAULT_PARTITIONER: &str = "murmur2_random";

const DEFAULTS: [(&str, &str); 10] = [
    ("client.id", "toa-outbox"),
    ("partitioner", DEFAULT_PARTITIONER),
    // The relay has already formed a batch.
    ("linger.ms", "1"),
    // The default limit of a broker.
    ("message.max.bytes", "1048588"),
    // Messages wait this long for a topic that the broker may be creating, instead of 30 seconds.
    ("topic.metadata.propagation.max.ms", "500"),
    // All instances learn of added partitions within this time, instead of five minutes.
    ("topic.metadata.refresh.interval.ms", "10000"),
    // The default, which would otherwise shrink with that interval.
    ("metadata.max.age.ms", "900000"),
    ("reconnect.backoff.max.ms", "2000"),
    ("socket.connection.setup.timeout.ms", "10000"),
    ("socket.keepalive.enable", "true"),
];

const GAPLESS: [(&str, &str); 2] = [
    ("enable.gapless.guarantee", "true"),
    // The guarantee does not cover a record that expires, so the sink closes the producer instead.
    ("message.timeout.ms", "0"),
];

/// A refused request is fatal for a gapless producer, so its requests stay below the limit of most
/// topics.
const GAPLESS_BATCH_BYTES: usize = 128 << 10;

impl KafkaConfig {
    /// Validates everything but the files.
    pub(super) fn validate(&self) -> Result<()> {
        if self.brokers.is_empty() || !self.brokers.iter().all(|broker| is_address(broker)) {
            let expected = "expected a list of host:port, without a scheme or credentials";
            return Err(invalid_setting("brokers", expected));
        }
        if !(Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&self.timeout()) {
            return Err(invalid_setting("timeout", "expected 1ms to 1 day"));
        }

        for (name, value) in &self.properties {
            if !is_plain(name) {
                let expected = "expected librdkafka property names, such as linger.ms";
                return Err(invalid_setting("properties", expected));
            }
            if let Some(problem) = refusal(canonical(name), value) {
                return Err(invalid_setting(&format!("properties.{name}"), problem));
            }
        }

        if !self.uses_oauth() {
            if self.oauth != OAuth::default() {
                let problem = "the `oauth_` settings need the mechanism OAUTHBEARER";
                return Err(invalid_setting("sasl_mechanism", problem));
            }
            return Ok(());
        }

        if self.login != Login::default() {
            let problem = "OAUTHBEARER takes `oauth_` settings instead of a user name and password";
            return Err(invalid_setting("sasl_mechanism", problem));
        }
        self.oauth.validate()
    }

    /// Fails if a file that tokens come from cannot be used. Blocks.
    pub(super) fn check_oauth_files(&self) -> Result<()> {
        if !self.uses_oauth() {
            return Ok(());
        }
        self.oauth.check_files()
    }

    pub(super) fn partitioner(&self) -> &str {
        self.properties
            .iter()
            .rfind(|(name, _)| canonical(name) == "partitioner")
            .map_or(DEFAULT_PARTITIONER, |(_, value)| value)
    }

    pub(super) fn uses_tls(&self) -> bool {
        let has_property = self
            .properties
            .iter()
            .any(|(name, _)| name.starts_with("ssl."));
        self.tls == Some(true) || self.certificates.paths().next().is_some() || has_property
    }

    /// Returns the librdkafka properties for these settings. They hold the contents of the secret
    /// files, so a producer can be rebuilt while those are being replaced. Blocks.
    pub(super) fn load(&self) -> Result<Properties> {
        let mut properties = Properties::new();
        let mut set = |name: &str, value: &str| properties.insert(name.into(), value.into());

        // A request gets a third of the message timeout, which leaves time to retry it. The
        // broker's own timeout is slightly shorter, so that it expires first.
        let timeout_ms = self.timeout().as_millis();
        let request_ms = (timeout_ms / 3).clamp(1000, 300_000);
        set("socket.timeout.ms", &request_ms.to_string());
        set("request.timeout.ms", &(request_ms * 9 / 10).to_string());

        // The user's properties override the defaults, and the fixed ones override both.
        let configured = self
            .properties
            .iter()
            .map(|(name, value)| (canonical(name), value.as_str()));
        for (name, value) in DEFAULTS.into_iter().chain(configured).chain(FIXED) {
            set(name, value);
        }
        set("bootstrap.servers", &self.brokers.join(","));
        set("message.timeout.ms", &timeout_ms.to_string());
        set(
            "compression.type",
            &variant_name(self.compression.unwrap_or_default()),
        );

        let protocol = if self.uses_tls() { "ssl" } else { "plaintext" };
        if let Some(mechanism) = self.sasl_mechanism {
            set("security.protocol", &format!("sasl_{protocol}"));
            set("sasl.mechanism", &variant_name(mechanism));
        } else {
            set("security.protocol", protocol);
        }
        if let Some(username) = &self.login.username {
            set("sasl.username", username);
            set("sasl.password", &self.login.password(ORIGIN).read()?);
        }

        self.load_certificates(&mut properties)?;
        Ok(properties)
    }

    /// Adds the contents of the certificate files, or else the location of the system roots.
    fn load_certificates(&self, properties: &mut Properties) -> Result<()> {
        for (name, property, path) in [
            ("ca", "ssl.ca.pem", &self.certificates.ca),
            ("cert", "ssl.certificate.pem", &self.certificates.cert),
            ("key", "ssl.key.pem", &self.certificates.key),
        ] {
            if let Some(path) = path {
                let pem = Secret::file(ORIGIN, name, path.clone()).read()?;
                properties.insert(property.into(), pem);
            }
        }

        let key = properties.get("ssl.key.pem");
        if key.is_some_and(|key| key.contains("ENCRYPTED"))
            && !properties.contains_key("ssl.key.password")
        {
            let problem = "the key is encrypted; set `properties.ssl.key.password`";
            return Err(invalid_setting("key", problem));
        }

        if self.uses_tls() && !properties.contains_key("ssl.ca.pem") {
            // A statically linked OpenSSL looks for the roots where it was built. With `probe`,
            // librdkafka tries the usual locations, but ignores OpenSSL's variables.
            let roots = env::var("SSL_CERT_FILE")
                .or_else(|_| env::var("SSL_CERT_DIR"))
                .ok()
                .filter(|path| Path::new(path).exists());
            properties.insert("ssl.ca.location".into(), roots.unwrap_or("probe".into()));
        }
        Ok(())
    }
}

/// Returns the properties of the producer for runs.
pub(super) fn to_gapless(properties: &Properties) -> Properties {
    let mut properties = properties.clone();
    properties.extend(GAPLESS.map(|(name, value)| (name.into(), value.into())));
    let batch_bytes = properties.entry("batch.size".into());
    batch_bytes.or_insert(GAPLESS_BATCH_BYTES.to_string());
    properties
}

pub(super) fn is_gapless(properties: &Properties) -> bool {
    properties.contains_key(GAPLESS[0].0)
}

/// Creates a client. Blocks, and so does dropping the client.
pub(super) fn create<C: ClientContext, T: FromClientConfigAndContext<C>>(
    properties: &Properties,
    context: C,
) -> Result<T> {
    // Otherwise OpenSSL frees its state at exit, while librdkafka's threads may still use it.
    openssl_sys::init();

    let mut config = ClientConfig::from_iter(properties.clone());
    config.set_log_level(RDKafkaLogLevel::Debug);
    config.create_with_context(context).map_err(|error| {
        // The other errors quote the value of a property.
        let KafkaError::ClientCreation(problem) = error else {
            return invalid_setting("properties", "a property or credential is malformed");
        };

        let name = if problem.contains("ssl.ca.") {
            "ca"
        } else if problem.contains("ssl.certificate.") {
            "cert"
        } else if problem.contains("ssl.key.") || problem.contains("Private key") {
            "key"
        } else if problem.contains("sasl.username") {
            "username"
        } else {
            "properties"
        };
        invalid_setting(name, problem)
    })
}

/// Returns the name under which this module knows a property that has several.
fn canonical(name: &str) -> &str {
    // Properties of topics take an optional prefix, which some others have in their names.
    match name.trim_start_matches("topic.") {
        rest if rest.starts_with("metadata.") || rest == "blacklist" => name,
        "request.required.acks" => "acks",
        "message.send.max.retries" => "retries",
        "queue.buffering.max.ms" => "linger.ms",
        rest => rest,
    }
}

/// Returns why a user may not set the librdkafka property `name` to `value`, or `None` if it is
/// allowed.
fn refusal(name: &str, value: &str) -> Option<String> {
    const UNSAFE: &str = "this could lose, reorder or hold up messages; remove it";

    if let Some(&(_, fixed)) = FIXED.iter().find(|(fixed_name, _)| *fixed_name == name) {
        // The user may repeat a fixed value. `acks = -1` is another spelling of `all`.
        let is_same = value.eq_ignore_ascii_case(fixed) || (name, value) == ("acks", "-1");
        return (!is_same).then(|| format!("the sink depends on the value {fixed}; remove it"));
    }

    // The `test.` properties start librdkafka's mock cluster, which acknowledges messages and
    // stores nothing. The random partitioner spreads a key over partitions, which reorders it.
    let is_mock = name.starts_with("test.");
    if is_mock || (name, value) == ("partitioner", "random") {
        return Some(UNSAFE.into());
    }

    // Most of these properties have a setting of the sink that replaces them.
    let key = match name {
        "enable.gapless.guarantee" | "transactional.id" | "queuing.strategy" | "enabled_events" => {
            return Some(UNSAFE.into());
        }
        "sasl.oauthbearer.extensions" => return Some("extensions are not supported".into()),
        name if name.contains("sasl.oauthbearer.") => "oauth_*",
        "bootstrap.servers" | "metadata.broker.list" => "brokers",
        "message.timeout.ms" | "delivery.timeout.ms" => "timeout",
        "compression.type" | "compression.codec" => "compression",
        // The message below adds the outer backticks.
        "security.protocol" => "tls` or `sasl_mechanism",
        "sasl.mechanism" | "sasl.mechanisms" => "sasl_mechanism",
        "sasl.username" => "username",
        "sasl.password" => "password",
        "ssl.ca.location" => "ca",
        "ssl.certificate.location" => "cert",
        "ssl.key.location" => "key",
        _ => return librdkafka_refusal(name, value).map(Into::into),
    };
    Some(format!("set the sink's `{key}` instead"))
}

/// Omits librdkafka's explanation, which may quote the value.
fn librdkafka_refusal(name: &str, value: &str) -> Option<&'static str> {
    let result = ClientConfig::new().set(name, value).create_native_config();
    Some(match result.err()? {
        KafkaError::ClientConfig(RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN, ..) => {
            "unknown property; librdkafka's names differ from those of the Java client"
        }
        _ => "librdkafka does not support this property or value; see its CONFIGURATION.md",
    })
}

fn is_address(address: &str) -> bool {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let is_ipv6 = host.starts_with('[') && host.ends_with(']') && !host.contains(['@', ',']);
    port.parse::<u16>().is_ok() && !host.is_empty() && (is_plain(host) || is_ipv6)
}

/// Returns the serialized name of a unit variant, which is also its name in librdkafka.
fn variant_name(variant: impl serde::Serialize) -> String {
    let name = serde_json::json!(variant);
    name.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests;
