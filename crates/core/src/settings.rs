//! Library settings: defaults, validation and loading from the environment.

pub mod de;
pub mod env;
mod events;
pub mod keys;
pub mod layer;
pub mod query;
pub mod quotes;
pub mod section;
mod uri;

use std::{collections::HashMap, fmt, path::PathBuf, time::Duration};

use bytesize::{ByteSize, GIB, KIB};
use serde::Deserialize;

use crate::{
    error::{Error, Result},
    model::{
        backlog_limit::{self, BacklogLimit},
        retention::{self, Retention},
    },
    util::{clock::format_duration, text::plural},
};
use layer::Layer;

pub use uri::URI_SEPARATORS;
pub use uri::mask_uris;

/// One for leases, and one for everything else.
pub const MIN_CONNECTIONS: u32 = 2;

/// Settings of an outbox and its relay.
///
/// Start from [`Settings::default`] or [`Settings::from_env`] and assign to its fields.
///
/// ```
/// # use std::time::Duration;
/// use toa_outbox::Settings;
///
/// let mut settings = Settings::default();
/// settings.interval = Duration::from_secs(1);
/// assert_eq!(settings.gap(), Duration::from_secs(3));
/// ```
#[derive(Clone, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Settings {
    /// The most connections that this process opens to a SQL database, from 2 to 100. Defaults to
    /// 4, of which one is reserved for leases. All outboxes that were opened with one sqlx pool
    /// share the largest of their values. Set by `TOA_OUTBOX_MAX_CONNECTIONS`.
    ///
    /// For MongoDB, set `maxPoolSize` in the connection string instead.
    #[serde(deserialize_with = "de::positive")]
    pub max_connections: u32,
    /// AMQP URIs, tried in order. Set by `TOA_OUTBOX_AMQP` (space-separated) or
    /// `TOA_OUTBOX_AMQP_FILE`.
    #[serde(deserialize_with = "de::words")]
    pub amqp: Vec<String>,
    /// File that contains the space-separated [`amqp`](Self::amqp) URIs. It is read again for each
    /// connection, so credentials can rotate, and is ignored if `amqp` starts out with other URIs.
    /// Set by `TOA_OUTBOX_AMQP_FILE`.
    pub amqp_file: Option<PathBuf>,
    /// PEM file with the CA certificates that verify the broker. Defaults to the system roots.
    /// Set by `TOA_OUTBOX_AMQP_CA`.
    pub amqp_ca: Option<PathBuf>,
    /// PEM file with the client certificate chain. Set by `TOA_OUTBOX_AMQP_CERT`.
    pub amqp_cert: Option<PathBuf>,
    /// PEM file with the client private key. Set by `TOA_OUTBOX_AMQP_KEY`.
    pub amqp_key: Option<PathBuf>,
    /// The value of [`SinkOptions::mandatory`](crate::sink::options::SinkOptions::mandatory) for
    /// the sinks that do not set it. Set by `TOA_OUTBOX_MANDATORY`.
    pub mandatory: Option<bool>,
    /// Poll interval of the pump, from 10 ms to 1 hour. Defaults to 5 s and determines
    /// [`gap`](Self::gap). Set by `TOA_OUTBOX_INTERVAL`.
    #[serde(deserialize_with = "de::duration")]
    pub interval: Duration,
    /// Maximum rows per read, from 1 to 10,000. Reads start at 200 rows and grow with the backlog,
    /// to about 1 MiB and by default to 2,000 rows. Set by `TOA_OUTBOX_BATCH`.
    #[serde(deserialize_with = "de::positive")]
    pub batch: Option<u32>,
    /// How long published rows are kept. `None` keeps the outbox's current retention, which is one
    /// day for a new outbox. Set by `TOA_OUTBOX_RETENTION`.
    #[serde(deserialize_with = "de::from_str")]
    pub retention: Option<Retention>,
    /// Skips publishing on commit, so that only the pump delivers. Defaults to `false`.
    /// Set by `TOA_OUTBOX_DEFER`.
    pub defer: bool,
    /// Maximum rows in flight per sink, from 1 to 100,000. Defaults to the sink's batch size times
    /// its concurrency, but to at least 1,000 and at most 4,000. The relay tracks up to ten times
    /// as many row ids. Set by `TOA_OUTBOX_MAX_IN_FLIGHT`.
    #[serde(deserialize_with = "de::positive")]
    pub max_in_flight: Option<u32>,
    /// Memory budget per sink for the rows in flight and their message bodies, in bytes, from 1 KiB
    /// to 64 GiB. Defaults to 16 MiB. A larger row is still delivered. Also limits the buffer of a
    /// `Subscription`. Set by `TOA_OUTBOX_MAX_IN_FLIGHT_BYTES`, with a unit.
    #[serde(deserialize_with = "de::size")]
    pub max_in_flight_bytes: u64,
    /// Heartbeat interval, from 10 ms to 1 minute. Defaults to 2 s. An instance loses its lanes
    /// after three missed heartbeats. The interval grows while the database is too slow for it.
    /// Set by `TOA_ATOMICITY_INTERVAL`.
    #[serde(deserialize_with = "de::duration")]
    pub heartbeat: Duration,
    /// Creates the outbox collection and its indexes at startup, and the entity collection on the
    /// first `Outbox::create`. Defaults to `true`.
    /// Set by `TOA_OUTBOX_AUTO_MIGRATE`.
    pub auto_migrate: bool,
    /// Backlog size at which writes fail with [`Error::BacklogFull`]. Unlimited by default.
    /// Set by `TOA_OUTBOX_BACKLOG_LIMIT` as a row count (`100000`) or a size (`64MiB`).
    ///
    /// It counts pending, retrying and dead rows. The limit is approximate: each
    /// instance counts periodically, so concurrent writers can exceed it, and a failed count
    /// rejects nothing. It has no effect where no rows are written, such as on a standalone server.
    ///
    /// Events from a `consume_once` handler count but are never
    /// rejected. A `consume` handler that writes events can block itself
    /// if the whole backlog is waiting for that handler.
    #[serde(deserialize_with = "de::from_str")]
    pub backlog_limit: Option<BacklogLimit>,
    /// Restricts which [labels](crate::routing::label::Label) and named events a component
    /// publishes to the default sink, `amqp`. A component without an entry publishes all of them,
    /// and one that lists nothing but labels still publishes all named events. Set by
    /// `TOA_EVENTS_<NAMESPACE>_<NAME>` (space-separated), with `_` in place of `-` and `.`. That
    /// variable's name is the map's key.
    ///
    /// Names are case-sensitive. Quotes, brackets, commas and wildcards are refused. If a list
    /// selects nothing while other events pass by, the health report has the issue `unselected`.
    pub events: HashMap<String, Vec<String>>,
    /// How long a transaction is retried, and how long a commit waits for a majority. Does not
    /// limit the transaction body. Defaults to 10 s.
    #[serde(skip)]
    pub transaction_timeout: Duration,
    /// How long to wait for the publisher confirms of a batch on an unblocked connection before
    /// treating its unconfirmed messages as unsent. Defaults to 60 s.
    #[serde(skip)]
    pub confirm_timeout: Duration,
    /// Timeout for one handler call, or one batch of a sink that sets no
    /// [`Limits::timeout`](crate::sink::Limits::timeout). Webhooks and RabbitMQ have their own
    /// timeouts. Defaults to 30 s.
    #[serde(skip)]
    pub sink_timeout: Duration,
    /// How long rows wait for a handler that no instance runs, before it
    /// is abandoned and **misses later events**. Only time in which another instance runs counts.
    /// Must cover a deploy; the effective minimum is 4 to 16 s, depending on the interval. Defaults
    /// to `None`, with which rows wait until the handler returns or an operator removes it.
    #[serde(skip)]
    pub consumer_grace: Option<Duration>,
    /// How long a graceful shutdown waits for in-flight deliveries. Defaults to 10 s.
    #[serde(skip)]
    pub shutdown_timeout: Duration,
    /// How long a write waits for a count of the backlog, before it proceeds without the limit.
    #[doc(hidden)]
    #[serde(skip)]
    pub backlog_count_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            max_connections: 4,
            amqp: Vec::new(),
            amqp_file: None,
            amqp_ca: None,
            amqp_cert: None,
            amqp_key: None,
            mandatory: None,
            interval: Duration::from_secs(5),
            batch: None,
            retention: None,
            defer: false,
            max_in_flight: None,
            max_in_flight_bytes: 16 << 20,
            heartbeat: Duration::from_secs(2),
            auto_migrate: true,
            backlog_limit: None,
            events: HashMap::new(),
            transaction_timeout: Duration::from_secs(10),
            confirm_timeout: Duration::from_secs(60),
            sink_timeout: Duration::from_secs(30),
            consumer_grace: None,
            shutdown_timeout: Duration::from_secs(10),
            backlog_count_timeout: Duration::from_secs(2),
        }
    }
}

/// Omits connection strings, which may contain credentials, and `amqp_key`, in case it is set to
/// the key instead of its path.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("max_connections", &self.max_connections)
            .field("amqp", &format_args!("{}", plural(self.amqp.len(), "node")))
            .field("amqp_file", &self.amqp_file)
            .field("amqp_ca", &self.amqp_ca)
            .field("amqp_cert", &self.amqp_cert)
            .field("amqp_key", &self.amqp_key.as_ref().map(|_| "…"))
            .field("mandatory", &self.mandatory)
            .field("interval", &self.interval)
            .field("batch", &self.batch)
            .field("retention", &self.retention)
            .field("defer", &self.defer)
            .field("max_in_flight", &self.max_in_flight)
            .field("max_in_flight_bytes", &self.max_in_flight_bytes)
            .field("heartbeat", &self.heartbeat)
            .field("auto_migrate", &self.auto_migrate)
            .field("backlog_limit", &self.backlog_limit)
            .field("events", &self.events)
            .field("transaction_timeout", &self.transaction_timeout)
            .field("confirm_timeout", &self.confirm_timeout)
            .field("sink_timeout", &self.sink_timeout)
            .field("consumer_grace", &self.consumer_grace)
            .field("shutdown_timeout", &self.shutdown_timeout)
            .finish()
    }
}

impl Settings {
    /// Returns the defaults, overridden by the `TOA_*` environment variables.
    ///
    /// Durations take units, such as `5s`. As in Toa, a bare number means milliseconds in
    /// `TOA_OUTBOX_INTERVAL` and `TOA_ATOMICITY_INTERVAL`, and seconds in `TOA_OUTBOX_RETENTION`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] for an invalid value or an unknown `TOA_OUTBOX_*` variable.
    /// Those that Kubernetes and Docker inject for a service of that name are ignored.
    pub fn from_env() -> Result<Self> {
        Self::load(&env::load(std::env::vars_os())?)
    }

    #[doc(hidden)]
    pub fn load(layer: &Layer) -> Result<Self> {
        let settings: Self = layer.deserialize()?;
        settings
            .validate("settings")
            .map_err(|error| layer.locate("", error))?;
        Ok(settings)
    }

    /// Checks that every value is in range. Errors report `origin` as the source of the value.
    #[doc(hidden)]
    pub fn validate(&self, origin: &'static str) -> Result<()> {
        const MILLISECOND: Duration = Duration::from_millis(1);
        const MINUTE: Duration = Duration::from_mins(1);
        const DAY: Duration = Duration::from_hours(24);

        let invalid = |name: &str, value: &dyn fmt::Display, expected: &str| {
            let expected = format!("expected {expected}");
            Err(Error::setting(name, origin, value.to_string(), expected))
        };

        let durations = [
            ("interval", self.interval, 10 * MILLISECOND, 60 * MINUTE),
            ("heartbeat", self.heartbeat, 10 * MILLISECOND, MINUTE),
            (
                "transaction_timeout",
                self.transaction_timeout,
                MILLISECOND,
                DAY,
            ),
            ("confirm_timeout", self.confirm_timeout, MILLISECOND, DAY),
            ("sink_timeout", self.sink_timeout, MILLISECOND, DAY),
            ("shutdown_timeout", self.shutdown_timeout, MILLISECOND, DAY),
        ];
        let grace = self
            .consumer_grace
            .map(|grace| ("consumer_grace", grace, MILLISECOND, DAY));
        for (name, value, min, max) in durations.into_iter().chain(grace) {
            if !(min..=max).contains(&value) {
                let expected = format!(
                    "a duration from {} to {}",
                    format_duration(min),
                    format_duration(max)
                );
                return invalid(name, &format_duration(value), &expected);
            }
        }

        let integers = [
            ("batch", self.batch, 1, 10_000),
            ("max_in_flight", self.max_in_flight, 1, 100_000),
            (
                "max_connections",
                Some(self.max_connections),
                MIN_CONNECTIONS,
                100,
            ),
        ];
        for (name, value, min, max) in integers {
            if let Some(value) = value
                && !(min..=max).contains(&value)
            {
                return invalid(name, &value, &format!("an integer from {min} to {max}"));
            }
        }

        if !(KIB..=64 * GIB).contains(&self.max_in_flight_bytes) {
            let value = ByteSize(self.max_in_flight_bytes);
            return invalid("max_in_flight_bytes", &value, "a size from 1KiB to 64GiB");
        }
        if let Some(limit) = self.backlog_limit.filter(|limit| !limit.is_valid()) {
            return invalid("backlog_limit", &limit, backlog_limit::EXPECTED);
        }
        if let Some(retention) = self.retention.filter(|retention| !retention.is_valid()) {
            return invalid("retention", &retention, retention::EXPECTED);
        }
        events::validate(&self.events, origin)
    }

    /// Returns how long the pump leaves a new row to its writer: three intervals, two to cover a
    /// lane handover and one as margin.
    pub fn gap(&self) -> Duration {
        self.interval * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(vars: &[(&str, &str)]) -> Result<Settings> {
        let vars = vars
            .iter()
            .map(|&(name, value)| (name.into(), value.into()));
        Settings::load(&env::load(vars)?)
    }

    fn error(name: &str, value: &str) -> String {
        load(&[(name, value)]).unwrap_err().to_string()
    }

    #[test]
    fn variables_override_defaults() {
        let settings = load(&[
            ("PATH", "/bin"),
            ("TOA_OUTBOX_INTERVAL", "100"),
            ("TOA_OUTBOX_AMQP", "amqp://a  amqp://b"),
            ("TOA_OUTBOX_DEFER", "1"),
            ("TOA_ATOMICITY_INTERVAL", "500"),
            ("TOA_OUTBOX_BACKLOG_LIMIT", "64MiB"),
            ("TOA_EVENTS_TEA_POTS", " created  boiled "),
            ("TOA_EVENTS_TEA_CUPS", ""),
        ])
        .unwrap();
        assert_eq!(settings.gap(), Duration::from_millis(300));
        assert_eq!(settings.amqp, ["amqp://a", "amqp://b"]);
        assert_eq!(settings.heartbeat, Duration::from_millis(500));
        assert!(settings.defer);
        assert_eq!(settings.backlog_limit, Some(BacklogLimit::Bytes(64 << 20)));
        assert_eq!(
            settings.shutdown_timeout,
            Settings::default().shutdown_timeout
        );
        let events = &settings.events;
        assert_eq!(events["TOA_EVENTS_TEA_POTS"], ["created", "boiled"]);
        assert!(events["TOA_EVENTS_TEA_CUPS"].is_empty());
    }

    #[test]
    fn retention_variable_takes_seconds_or_units() {
        let hour = Some(Retention::For(Duration::from_secs(3600)));
        for value in ["3600", "1h"] {
            let settings = load(&[("TOA_OUTBOX_RETENTION", value)]).unwrap();
            assert_eq!(settings.retention, hour);
        }
    }

    #[test]
    fn invalid_value_names_its_variable() {
        for (name, value) in [
            ("TOA_OUTBOX_INTERVAL", "soon"),
            ("TOA_OUTBOX_INTERVAL", "0"),
            ("TOA_OUTBOX_INTERVAL", ""),
            ("TOA_OUTBOX_DATABASE", ""),
            ("TOA_OUTBOX_BATCH", "0"),
            ("TOA_OUTBOX_BATCH", "-1"),
            ("TOA_OUTBOX_MAX_CONNECTIONS", "1"),
            ("TOA_OUTBOX_RETENTION", "0"),
            ("TOA_OUTBOX_RETENTION", "1.5"),
            ("TOA_OUTBOX_RETENTION", "99999999999"),
            ("TOA_OUTBOX_DEFER", "maybe"),
            ("TOA_OUTBOX_MAX_IN_FLIGHT", "1e3"),
            ("TOA_OUTBOX_MAX_IN_FLIGHT_BYTES", "4096"),
            ("TOA_OUTBOX_MAX_IN_FLIGHT_BYTES", "16B"),
            ("TOA_OUTBOX_BACKLOG_LIMIT", "0"),
            ("TOA_OUTBOX_BACKLOG_LIMIT", "64XB"),
            ("TOA_ATOMICITY_INTERVAL", "5"),
            ("TOA_ATOMICITY_INTERVAL", "2m"),
        ] {
            let text = error(name, value);
            assert!(text.contains(&format!("`{name}` (environment)")), "{text}");
            assert!(text.contains("expected"), "{text}");
        }
    }

    #[test]
    fn quoted_list_of_events_names_its_variable() {
        let text = error("TOA_EVENTS_TEA_POTS", r#""created boiled""#);
        let expected = "`TOA_EVENTS_TEA_POTS` (environment): cannot list";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn validate_rejects_out_of_range_values_set_in_code() {
        let rejects = |change: fn(&mut Settings)| {
            let mut settings = Settings::default();
            change(&mut settings);
            assert!(settings.validate("builder").is_err(), "{settings:?}");
        };
        rejects(|settings| settings.transaction_timeout = Duration::MAX);
        rejects(|settings| settings.confirm_timeout = Duration::ZERO);
        rejects(|settings| settings.shutdown_timeout = Duration::MAX);
        rejects(|settings| settings.backlog_limit = Some(BacklogLimit::Bytes(0)));
        rejects(|settings| settings.retention = Some(Retention::For(Duration::from_millis(500))));
        assert!(Settings::default().validate("builder").is_ok());
    }

    #[test]
    fn unknown_variable_suggests_closest_name() {
        let text = error("TOA_OUTBOX_INTERVALL", "100");
        assert!(text.contains("did you mean TOA_OUTBOX_INTERVAL?"), "{text}");
        let text = error("TOA_OUTBOX_XYZZY_PLUGH", "secret");
        assert!(text.contains("RETENTION") && !text.contains("secret"));
    }

    #[test]
    fn debug_omits_credentials() {
        let settings = load(&[
            ("TOA_OUTBOX_STORE", "mongodb://me:secret@db"),
            ("TOA_OUTBOX_AMQP", "amqp://me:secret@mq"),
        ]);
        assert!(!format!("{:?}", settings.unwrap()).contains("secret"));
    }
}
