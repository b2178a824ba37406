//! The keys of a RabbitMQ sink.

use secrecy::{ExposeSecret, SecretString};
use serde::Deserializer;

use super::SinkTable;
use crate::{
    app::config::file::Section,
    error::{Error, Result},
    model::{
        settings::{Settings, de, env::key_for_var, layer::read_secret},
        sink::AMQP,
    },
    sink::amqp::{Amqp, Node},
};

pub(super) const KEYS: &[&str] = &[
    "url",
    "url_file",
    "ca",
    "cert",
    "key",
    "concurrency",
    "batch_size",
    "timeout",
    "mandatory",
];

/// A RabbitMQ sink that has not connected yet.
pub(crate) struct Broker {
    /// The process's settings, with this sink's URIs, certificates and confirm timeout. Only the
    /// default sink may lack a URI, so that operator commands work without the broker's password.
    pub(crate) settings: Settings,
    concurrency: Option<u32>,
    batch_size: Option<u32>,
}

impl Broker {
    pub(super) fn start(&self) -> Result<Amqp> {
        let mut amqp = Amqp::start(&self.settings)?;
        if let Some(concurrency) = self.concurrency {
            amqp = amqp.concurrency(concurrency as usize);
        }
        if let Some(batch_size) = self.batch_size {
            amqp = amqp.batch_size(batch_size as usize);
        }
        Ok(amqp)
    }
}

/// Deserializes `url`, joining a list with spaces.
pub(super) fn urls<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SecretString>, D::Error> {
    Ok(Some(de::words(input)?.join(" ").into()))
}

impl SinkTable {
    /// Only the default sink inherits the top-level `amqp*` settings, so that one broker's
    /// credentials are never sent to another.
    pub(super) fn broker(&self, section: &Section<'_>, defaults: &Settings) -> Result<Broker> {
        let mut settings = defaults.clone();
        if self.name != AMQP {
            settings.amqp.clear();
            (settings.amqp_ca, settings.amqp_cert, settings.amqp_key) = (None, None, None);
        }
        let url = match (&self.url, &self.url_file) {
            (Some(_), Some(_)) => {
                return Err(section.error("url_file", "url is also set; remove one of them"));
            }
            (Some(url), None) => Some(("url", url.expose_secret().to_owned())),
            (None, Some(path)) => {
                let url =
                    read_secret(path).map_err(|problem| section.error("url_file", problem))?;
                Some(("url_file", url))
            }
            (None, None) if self.name == AMQP => None,
            (None, None) => return Err(section.error("url", "set this key or `url_file`")),
        };
        if let Some((key, url)) = &url {
            if !settings.amqp.is_empty() {
                let other = section.layer.location("amqp");
                let problem = format!(
                    "the top-level `amqp` setting ({other}) is also set; remove one of them, or \
                     rename this sink"
                );
                return Err(section.error(key, problem));
            }
            settings.amqp = url.split_whitespace().map(str::to_owned).collect();
            settings.amqp_file = self.url_file.clone();
        }
        settings.amqp_ca = self.ca.clone().or(settings.amqp_ca);
        settings.amqp_cert = self.cert.clone().or(settings.amqp_cert);
        settings.amqp_key = self.key.clone().or(settings.amqp_key);
        settings.confirm_timeout = self.timeout.unwrap_or(settings.confirm_timeout);
        let url_key = url.map_or("url", |(key, _)| key);
        let locate = |error| locate(error, section, url_key);
        settings.validate("settings").map_err(locate)?;
        if !settings.amqp.is_empty() {
            Node::from_settings(&settings).map_err(locate)?;
        }
        Ok(Broker {
            settings,
            concurrency: self.concurrency,
            batch_size: self.batch_size,
        })
    }
}

/// Attributes an error about a top-level setting to the sink's key that overrides it, if any.
fn locate(error: Error, section: &Section<'_>, url_key: &str) -> Error {
    if let Error::Setting { name, expected, .. } = &error {
        let key = match key_for_var(name).unwrap_or(name) {
            "amqp" | "amqp_file" => url_key,
            "confirm_timeout" => "timeout",
            key => key.trim_start_matches("amqp_"),
        };
        if !section.path.is_empty() && section.is_set(key) {
            return section.error(key, expected);
        }
    }
    section.layer.locate("", error)
}
