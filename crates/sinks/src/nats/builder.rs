//! Configuration of the NATS sink.

use std::{fmt, path::PathBuf, sync::Arc, time::Duration};

use async_nats::HeaderName;
use toa_outbox_core::{
    error::Result,
    routing::{
        encoding::Encoding,
        format::{EVENT_NAME, Format},
        template::Template,
    },
};
use tokio_util::sync::CancellationToken;

use super::{
    Nats, ORIGIN,
    capacity::Capacities,
    connector::Connector,
    encoder::{Encoder, is_directive, syntax_error},
    invalid_setting,
    settings::NatsConfig,
};
use crate::common::{broker, secret::Login};

pub(super) const DEFAULT_SUBJECT: &str = EVENT_NAME;

/// The `Nats-*` headers that a sink may set. Others could drop or erase messages.
const ALLOWED_DIRECTIVES: [&str; 2] = ["Nats-Expected-Stream", "Nats-TTL"];

/// A builder for [`Nats`], created by [`Nats::builder`]. Of the ways to log in, the last applies.
#[derive(Clone)]
#[must_use]
pub struct NatsBuilder {
    pub(super) config: NatsConfig,
    pub(super) format: Format,
}

impl NatsBuilder {
    pub(super) fn new(config: NatsConfig) -> Self {
        let format = Format::default();
        Self { config, format }.subject(Template::built_in(DEFAULT_SUBJECT))
    }

    /// Sets the subject. Defaults to `{namespace}.{name}.{label}`.
    ///
    /// A message is rejected if its subject has a wildcard, whitespace, an empty token or more than
    /// 1024 bytes, or starts with `$` or `_INBOX`.
    pub fn subject(mut self, template: Template) -> Self {
        self.format.destination = Some(template.named("subject"));
        self
    }

    /// Adds a header, replacing the event's. A null value removes it. `content-type`, `toa-*` and
    /// `Nats-*` are reserved, except for `Nats-Expected-Stream` and `Nats-TTL`.
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.format.headers.push((name.into(), template));
        self
    }

    /// Sets the encoding of the body. Defaults to [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.format.encoding = encoding;
        self
    }

    /// Adds the CloudEvents attributes as `ce-` headers, as in the NATS binding's binary mode.
    pub fn cloud_events(mut self) -> Self {
        self.config.cloud_events = true;
        self
    }

    /// Logs in with a user name and a password.
    pub fn user(mut self, username: impl Into<String>, password: impl Into<String>) -> Self {
        self.reset_login().login = Login::text(username.into(), password.into());
        self
    }

    /// Like [`user`](Self::user), but reads the password from a file.
    pub fn user_file(mut self, username: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        self.reset_login().login = Login::file(username.into(), path.into());
        self
    }

    /// Logs in with a token.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.reset_login().token = Some(token.into());
        self
    }

    /// Like [`token`](Self::token), but reads it from a file.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.reset_login().token_file = Some(path.into());
        self
    }

    /// Logs in with a `.creds` file, which holds a user JWT and an NKey seed.
    pub fn credentials_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.reset_login().credentials_file = Some(path.into());
        self
    }

    fn reset_login(&mut self) -> &mut NatsConfig {
        let config = &mut self.config;
        config.login = Login::default();
        config.token = None;
        config.token_file = None;
        config.credentials_file = None;
        config
    }

    /// Requires TLS, and trusts the CA certificates in this PEM file instead of the system roots.
    pub fn ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.tls.ca = Some(path.into());
        self
    }

    /// Requires TLS, and presents a client certificate. Both files are PEM, and the key is
    /// unencrypted.
    pub fn client_cert(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.config.tls.set_client_cert(cert.into(), key.into());
        self
    }

    /// Requires TLS, and starts it before the server has sent `INFO`. Use this if, and only if, the
    /// servers set `handshake_first: true`.
    pub fn handshake_first(mut self) -> Self {
        self.config.handshake_first = true;
        self
    }

    /// Sets the prefix of the subjects that acknowledgements arrive on. Defaults to `_INBOX`.
    pub fn inbox_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.config.inbox_prefix = Some(prefix.into());
        self
    }

    /// Sets the maximum number of unacknowledged batches per subject. Defaults to 8.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.config.batching.concurrency = Some(concurrency);
        self
    }

    /// Sets the maximum number of messages per batch. Defaults to 100.
    pub fn batch_size(mut self, batch_size: usize) -> Self {
        self.config.batching.batch_size = Some(batch_size);
        self
    }

    /// Sets how long a message that was sent waits for its acknowledgement. Defaults to 5 seconds.
    /// A server that ignores pings for three quarters of that is considered down.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.batching.timeout = Some(timeout);
        self
    }

    /// Builds the sink, which connects in the background and reconnects until it is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](toa_outbox_core::error::Error::Setting) if a setting or file is
    /// invalid. The error never contains credentials.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime.
    pub fn build(self) -> Result<Nats> {
        self.check_settings()?;
        let Self { config, format } = self;
        config.load()?;

        let encoder = Encoder {
            format,
            is_cloud_events: config.cloud_events,
        };

        let connector = Arc::new(Connector::new(config));
        let stop = CancellationToken::new();
        let run = connector.clone().run();
        tokio::spawn(stop.clone().run_until_cancelled_owned(run));

        Ok(Nats {
            connector,
            encoder,
            capacities: Capacities::default(),
            _stop_guard: stop.drop_guard(),
        })
    }

    /// Validates the settings that need no file.
    pub(super) fn check_settings(&self) -> Result<()> {
        self.config.batching.validate(ORIGIN)?;
        if let Some(problem) = self.config.inbox_prefix.as_deref().and_then(syntax_error) {
            return Err(invalid_setting("inbox_prefix", problem));
        }

        for (name, _) in &self.format.headers {
            if name.is_empty() || name.parse::<HeaderName>().is_err() {
                let expected = "expected ASCII header names, without colons or spaces";
                return Err(invalid_setting("headers", expected));
            }

            let is_denied = is_directive(name) && !ALLOWED_DIRECTIVES.contains(&name.as_str());
            if is_denied || broker::is_reserved(name) {
                let problem = "the sink controls this header; remove it";
                return Err(invalid_setting(&format!("headers.{name}"), problem));
            }
        }
        Ok(())
    }
}

/// Omits the credentials and the URLs, which may contain some.
impl fmt::Debug for NatsBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsBuilder").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_fail_without_leaking_secrets() {
        let junk = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&junk, "hunter2").unwrap();
        let junk = junk.path();
        let nats = || Nats::builder("nats://a");
        let header = |name| nats().header(name, Template::literal("hunter2"));
        let twice = Nats::builder("nats://me:hunter2@a").token("hunter2");

        for (builder, name, reason) in [
            (Nats::builder(""), "url", "nats://"),
            (Nats::builder("hunter2"), "url", "nats://"),
            (Nats::builder("ws://hunter2@a"), "url", "nats://"),
            (Nats::builder("nats://hunter2/x@a"), "url", "percent"),
            (Nats::builder("nats://hunter2#x@a"), "url", "percent"),
            (Nats::builder("nats://hunter2,x@a"), "url", "percent"),
            (twice, "url", "remove one"),
            (nats().token_file("hunter2"), "token_file", "No such"),
            (
                nats().user_file("me", "hunter2"),
                "password_file",
                "No such",
            ),
            (nats().credentials_file(junk), "credentials_file", "JWT"),
            (nats().ca(junk), "ca", "none found"),
            (nats().inbox_prefix("a.>"), "inbox_prefix", "wildcards"),
            (nats().timeout(Duration::ZERO), "timeout", "zero"),
            (header("a: hunter2"), "headers", "colons"),
            (header("Nats-Msg-Id"), "headers.Nats-Msg-Id", "controls"),
            (header("toa-row"), "headers.toa-row", "controls"),
        ] {
            assert!(!format!("{builder:?}").contains("hunter2"));
            let text = builder.build().unwrap_err().to_string();
            assert!(text.contains(&format!("`{name}` (nats sink)")), "{text}");
            assert!(text.contains(reason) && !text.contains("hunter2"), "{text}");
        }
    }
}
