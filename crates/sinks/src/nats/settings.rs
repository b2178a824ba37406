//! The settings of the NATS sink, which the builder or the configuration file fills in.

use std::{path::PathBuf, time::Duration};

use serde::Deserialize;
use toa_outbox_core::{settings::de, sink::Limits};

use crate::common::{content::Content, limits::Batching, secret::Login, tls::Tls};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// The sink's settings, and the keys of a `[[sink]]` table with `kind = "nats"`.
///
/// Only the file sets `subject` and `content`, which are then parsed. At most one of `login`, the
/// token and `credentials_file` is set.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NatsConfig {
    #[serde(deserialize_with = "de::words")]
    pub(super) url: Vec<String>,
    pub(super) url_file: Option<PathBuf>,
    pub(super) subject: Option<String>,
    #[serde(rename = "<content>")]
    pub(super) content: Content,
    pub(super) cloud_events: bool,
    #[serde(rename = "<tls>")]
    pub(super) tls: Tls,
    pub(super) handshake_first: bool,
    #[serde(rename = "<login>")]
    pub(super) login: Login,
    pub(super) token: Option<String>,
    pub(super) token_file: Option<PathBuf>,
    /// A `.creds` file with a user JWT and an NKey seed.
    pub(super) credentials_file: Option<PathBuf>,
    pub(super) inbox_prefix: Option<String>,
    #[serde(rename = "<batching>")]
    pub(super) batching: Batching,
}

impl NatsConfig {
    pub(super) fn limits(&self) -> Limits {
        let mut defaults = Limits::default();
        defaults.batch_size = 100;
        defaults.concurrency = 8;
        // The sink's own timeout applies, which excludes the wait for a busy connection.
        defaults.timeout = Some(Duration::MAX);
        defaults.reports_unroutable = false;

        self.batching.apply(defaults)
    }

    pub(super) fn timeout(&self) -> Duration {
        self.batching.timeout.unwrap_or(DEFAULT_TIMEOUT)
    }
}
