//! Configuration of the webhook sink.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

use reqwest::{Url, header::HeaderName};
use serde::Deserialize;
use toa_outbox_core::{
    error::Result,
    routing::{encoding::Encoding, template::Template},
    settings::de,
    sink::Limits,
};

use super::{
    Http, ORIGIN,
    body::BodyFormat,
    credentials::{CredentialSources, CredentialStore, HeaderSource, Scheme},
    destinations::Destinations,
    invalid_setting,
    templates::{Templates, constant_prefix},
};
use crate::common::{
    content::Content,
    limits::Batching,
    secret::{Login, Secret},
    tls::Tls,
};

const DEFAULT_CONCURRENCY: usize = 32;
pub(super) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The most payload in a batch. Many servers refuse much larger bodies by default.
const BATCH_BYTES: usize = 1024 * 1024;

const AUTHORIZATION: &str = "authorization";

/// The sink's settings, and the keys of a `[[sink]]` table with `kind = "http"`.
///
/// Only the file sets the headers, secrets and `login` here. They are then added to the builder's
/// lists, whose order decides which of two conflicting settings an error names.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(crate) struct HttpConfig {
    pub(super) url: String,
    #[serde(rename = "<content>")]
    pub(super) content: Content,
    pub(super) cloud_events: bool,
    pub(super) capture_response: bool,
    #[serde(deserialize_with = "de::words")]
    pub(super) secret: Vec<String>,
    pub(super) secret_file: Option<PathBuf>,
    pub(super) header_files: BTreeMap<String, PathBuf>,
    pub(super) bearer_token_file: Option<PathBuf>,
    #[serde(rename = "<login>")]
    pub(super) login: Login,
    #[serde(rename = "<tls>")]
    pub(super) tls: Tls,
    #[serde(rename = "<batching>")]
    pub(super) batching: Batching,
    /// Replaces `url`. The remaining keys require it.
    pub(super) endpoints: Option<String>,
    #[serde(deserialize_with = "de::words")]
    pub(super) allowed_networks: Vec<String>,
    #[serde(deserialize_with = "de::duration")]
    pub(super) disable_after: Option<Duration>,
    #[serde(deserialize_with = "de::words")]
    pub(super) forward_headers: Vec<String>,
    pub(super) proxy: Option<String>,
}

/// A builder for [`Http`], created by [`Http::builder`].
///
/// Files are read by [`build`](Self::build), and [again](Http#credential-files) when they may have
/// changed. A trailing newline is ignored.
#[derive(Clone)]
#[must_use]
pub struct HttpBuilder {
    pub(super) config: HttpConfig,
    sources: CredentialSources,
    header_templates: Vec<(String, Template)>,
}

impl HttpBuilder {
    pub(super) fn new(config: HttpConfig) -> Self {
        Self {
            config,
            sources: CredentialSources::default(),
            header_templates: Vec::new(),
        }
    }

    /// Sets the maximum number of concurrent requests per instance. Defaults to 32. The relay
    /// [sends fewer](toa_outbox_core::sink::Sink#concurrency) if the receiver cannot keep up.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.config.batching.concurrency = Some(concurrency);
        self
    }

    /// Sets the maximum number of messages per request. Defaults to 1.
    ///
    /// Above 1, every body is a JSON array. It contains at most 1 MiB, or one larger payload.
    pub fn batch_size(mut self, batch_size: usize) -> Self {
        self.config.batching.batch_size = Some(batch_size);
        self
    }

    /// Sets the request timeout, which the relay enforces. Defaults to 30 seconds.
    ///
    /// It includes reading the response, and connecting, which may take half of it or 10 seconds,
    /// whichever is less.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.config.batching.timeout = Some(timeout);
        self
    }

    /// Sets the encoding of payloads. Defaults to [`Encoding::Json`].
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.config.content.encoding = Some(encoding);
        self
    }

    /// Sends CloudEvents 1.0 JSON, in structured mode or, with a batch size, in batched mode.
    pub fn cloud_events(mut self) -> Self {
        self.config.cloud_events = true;
        self
    }

    /// Appends the first 256 characters of an error response to the reason that is logged and
    /// stored in the row. Off by default, because a response may contain sensitive data.
    ///
    /// Control characters and literal copies of the URL path, query and configured header values
    /// are removed.
    pub fn capture_response(mut self) -> Self {
        self.config.capture_response = true;
        self
    }

    /// Adds a header to every request. Events cannot override it.
    ///
    /// Transport headers such as `Content-Length`, `webhook-*` and `toa-*` are reserved.
    pub fn header(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        let secret = Secret::text(ORIGIN, &header_setting("headers", &name), value.into());
        self.add_header(name, Scheme::Verbatim, secret)
    }

    /// Like [`header`](Self::header), but computes the value for each message. A null value omits
    /// the header. Requires a [batch size](Self::batch_size) of 1.
    pub fn header_template(mut self, name: impl Into<String>, template: Template) -> Self {
        self.header_templates.push((name.into(), template));
        self
    }

    /// Like [`header`](Self::header), but reads the value from a file.
    pub fn header_file(self, name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        let name = name.into();
        let secret = Secret::file(ORIGIN, &header_setting("header_files", &name), path.into());
        self.add_header(name, Scheme::Verbatim, secret)
    }

    /// Sends `Authorization: Bearer` with the token in a file.
    pub fn bearer_token_file(self, path: impl Into<PathBuf>) -> Self {
        let secret = Secret::file(ORIGIN, "bearer_token_file", path.into());
        self.add_header(AUTHORIZATION.into(), Scheme::Bearer, secret)
    }

    /// Uses HTTP basic authentication.
    pub fn basic_auth(self, username: impl Into<String>, password: impl Into<String>) -> Self {
        self.login(&Login::text(username.into(), password.into()))
    }

    /// Like [`basic_auth`](Self::basic_auth), but reads the password from a file.
    pub fn basic_auth_file(self, username: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        self.login(&Login::file(username.into(), path.into()))
    }

    pub(super) fn login(self, login: &Login) -> Self {
        let Some(username) = login.username.clone() else {
            return self;
        };
        // Some APIs take a key as the user name, with an empty password.
        let password = login.password(ORIGIN);
        self.add_header(AUTHORIZATION.into(), Scheme::Basic { username }, password)
    }

    fn add_header(mut self, name: String, scheme: Scheme, secret: Secret) -> Self {
        self.sources.headers.push(HeaderSource {
            name,
            scheme,
            secret,
        });
        self
    }

    /// Adds a signing secret: `whsec_` followed by padded base64. By default, requests are
    /// unsigned.
    ///
    /// Requests carry one signature per secret, so add two while rotating.
    pub fn secret(mut self, secret: impl Into<String>) -> Self {
        let secret = Secret::text(ORIGIN, "secret", secret.into());
        self.sources.secrets.push(secret);
        self
    }

    /// Adds the signing [secrets](Self::secret) in a file, one per line.
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        let secret = Secret::file(ORIGIN, "secret_file", path.into());
        self.sources.secrets.push(secret);
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system roots.
    pub fn ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.config.tls.ca = Some(path.into());
        self
    }

    /// Presents a client certificate. Both files are PEM, and the key is unencrypted.
    pub fn client_cert(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.config.tls.set_client_cert(cert.into(), key.into());
        self
    }

    /// Builds the sink without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](toa_outbox_core::error::Error::Setting) if a setting or file is
    /// invalid, or if a header is set twice. The error never contains credentials or the URL.
    pub fn build(mut self) -> Result<Http> {
        let config = self.config;
        let url = parse_url(&config.url)?;
        config.batching.validate(ORIGIN)?;

        let timeout = config.batching.timeout.unwrap_or(DEFAULT_TIMEOUT);
        // The configured batching overrides these defaults.
        let mut defaults = Limits::default();
        defaults.batch_size = 1;
        defaults.batch_bytes = BATCH_BYTES;
        defaults.concurrency = DEFAULT_CONCURRENCY;
        defaults.timeout = Some(timeout);
        defaults.keeps_order = true;
        // HTTP has no response that means "accepted, but there is no recipient".
        defaults.reports_unroutable = false;

        let limits = config.batching.apply(defaults);

        let is_batched = limits.batch_size > 1;
        let templates = Templates::new(&config.url, &self.header_templates, is_batched)?;
        // A header cannot have both a template and a constant value.
        for (name, _) in &self.header_templates {
            let is_constant = self
                .sources
                .headers
                .iter()
                .any(|header| header.name.eq_ignore_ascii_case(name));
            if is_constant {
                let expected = "another setting also sets this header; remove one of them";
                return Err(invalid_setting(&header_setting("headers", name), expected));
            }
        }

        self.sources.tls = config.tls;
        let credentials = CredentialStore::new(self.sources, url.clone(), timeout)?;

        let templates = Arc::new(templates);
        Ok(Http {
            url,
            // With a templated URL, track the failing URLs so that they do not delay the others.
            destinations: templates
                .has_url()
                .then(|| Destinations::new(templates.clone())),
            templates,
            encoding: config.content.encoding.unwrap_or_default(),
            format: BodyFormat {
                is_batched,
                is_cloud_events: config.cloud_events,
            },
            limits,
            captures_response: config.capture_response,
            credentials: Arc::new(credentials),
        })
    }
}

/// Names a header's setting in errors. Omits a malformed name, which may be a whole header line.
fn header_setting(table: &str, name: &str) -> String {
    if HeaderName::try_from(name).is_ok() {
        format!("{table}.{name}")
    } else {
        table.to_owned()
    }
}

pub(super) fn parse_url(text: &str) -> Result<Url> {
    let is_http = |url: &Url| matches!(url.scheme(), "http" | "https") && url.port() != Some(0);
    let Some(url) = Url::parse(constant_prefix(text)?).ok().filter(is_http) else {
        let expected = "expected a URL such as https://host[:port][/path][?query] (or http://)";
        return Err(invalid_setting("url", expected));
    };

    if !url.username().is_empty() || url.password().is_some() {
        let expected = "the URL must not contain credentials; set `username` and `password`";
        return Err(invalid_setting("url", expected));
    }
    Ok(url)
}

/// Omits the credentials and the URL, which may contain a token.
impl fmt::Debug for HttpBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpBuilder")
            .field("batching", &self.config.batching)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const URL: &str = "http://a/hunter2?t=hunter2";

    #[test]
    fn debug_omits_credentials() {
        let builder = || {
            let builder = Http::builder(URL).header("x-key", "hunter2");
            builder.basic_auth("me", "hunter2").secret("whsec_hunter22")
        };
        let output = format!("{:?} {:?}", builder(), builder().build().unwrap());
        assert!(!output.contains("hunter2"), "{output}");
    }

    #[test]
    fn invalid_settings_fail_without_leaking_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let empty = dir.path().join("empty");
        let junk = dir.path().join("junk");
        fs::write(&empty, "\n").unwrap();
        fs::write(&junk, "whsec_aGk=\nhunter2\n").unwrap();
        let plain = || Http::builder(URL);
        let secure = || Http::builder("https://a/hunter2");
        let twice = plain().header("Authorization", "hunter2");

        for (builder, name, reason) in [
            (Http::builder("hunter2"), "url", "http://"),
            (Http::builder("ftp://a/hunter2"), "url", "http://"),
            (Http::builder("http://a:0/hunter2"), "url", "http://"),
            (Http::builder("http://a b/hunter2"), "url", "http://"),
            (Http::builder("http://me:hunter2@a"), "url", "`username`"),
            (plain().secret(""), "secret", "whsec_"),
            (plain().secret("hunter2"), "secret", "openssl rand"),
            (plain().secret_file("/no/such"), "secret_file", "No such"),
            (plain().secret_file(&empty), "secret_file", "empty"),
            (plain().secret_file(&junk), "secret_file", "base64"),
            (plain().timeout(Duration::ZERO), "timeout", "zero"),
            (plain().concurrency(0), "concurrency", "zero"),
            (plain().batch_size(0), "batch_size", "zero"),
            (plain().header("a: hunter2", ""), "headers", "name"),
            (
                plain().header_file("a: hunter2", &junk),
                "header_files",
                "name",
            ),
            (plain().header("TE", "hunter2"), "headers.TE", "controls"),
            (plain().header_file("a", &junk), "header_files.a", "line"),
            (plain().basic_auth("a:b", "hunter2"), "username", "colon"),
            (twice.basic_auth("a", "hunter2"), "password", "also sets"),
            (plain().ca(&junk), "ca", "https://"),
            (plain().client_cert(&junk, &junk), "cert", "https://"),
            (secure().ca("/no/such"), "ca", "No such file"),
            (secure().ca(&junk), "ca", "none found in the file"),
        ] {
            let text = builder.build().unwrap_err().to_string();
            assert!(text.contains(&format!("`{name}` (http sink)")), "{text}");
            assert!(text.contains(reason) && !text.contains("hunter2"), "{text}");
        }
    }
}
