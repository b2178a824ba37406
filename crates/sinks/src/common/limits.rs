//! The settings that override a sink's default [`Limits`].

use std::time::Duration;

use serde::{Deserialize, Deserializer};
use toa_outbox_core::{
    error::{Error, Result},
    settings::de,
    sink::Limits,
};

/// `None` means the default, which depends on the kind of sink.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Batching {
    #[serde(deserialize_with = "count")]
    pub(crate) concurrency: Option<usize>,
    #[serde(deserialize_with = "count")]
    pub(crate) batch_size: Option<usize>,
    #[serde(deserialize_with = "de::duration")]
    pub(crate) timeout: Option<Duration>,
}

impl Batching {
    /// Overrides the concurrency and the batch size. Most kinds enforce the timeout themselves.
    pub(crate) fn apply(self, defaults: Limits) -> Limits {
        let mut limits = defaults;
        limits.concurrency = self.concurrency.unwrap_or(defaults.concurrency);
        limits.batch_size = self.batch_size.unwrap_or(defaults.batch_size);
        limits
    }

    pub(crate) fn validate(self, origin: &'static str) -> Result<()> {
        let name = match (self.concurrency, self.batch_size, self.timeout) {
            (Some(0), ..) => "concurrency",
            (_, Some(0), _) => "batch_size",
            (.., Some(Duration::ZERO)) => "timeout",
            _ => return Ok(()),
        };
        let expected = "must be greater than zero";
        Err(Error::setting(name, origin, "…", expected))
    }
}

fn count<'de, D: Deserializer<'de>>(input: D) -> Result<Option<usize>, D::Error> {
    de::positive(input).map(|count: u32| Some(count as usize))
}
