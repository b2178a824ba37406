//! Configuration and validation for the webhook sink.

use std::{fmt, fs, path::PathBuf, sync::Mutex, time::Duration};

use super::{
    Http, REQUEST_TIMEOUT, body::BodyFormat, endpoint::Endpoint, invalid_setting,
    signature::SigningKey,
};
use crate::{
    error::Result,
    sink::tls::{PemFile, config_builder},
};

/// A builder for [`Http`], created by [`Http::builder`].
#[must_use]
pub struct HttpBuilder {
    url: String,
    secret: Option<Secret>,
    ca: Option<PathBuf>,
    timeout: Duration,
    format: BodyFormat,
}

enum Secret {
    Text(String),
    File(PathBuf),
}

impl HttpBuilder {
    pub(super) fn new(url: String) -> Self {
        Self {
            url,
            secret: None,
            ca: None,
            timeout: REQUEST_TIMEOUT,
            format: BodyFormat::default(),
        }
    }

    /// Sets the signing secret. A `whsec_` prefix marks it as base64; otherwise it is used as is.
    ///
    /// Either this or [`secret_file`](Self::secret_file) is required. The last call wins.
    pub fn secret(mut self, secret: impl Into<String>) -> Self {
        self.secret = Some(Secret::Text(secret.into()));
        self
    }

    /// Reads the [`secret`](Self::secret) from a file, ignoring a trailing newline.
    ///
    /// The file is read once, by [`build`](Self::build).
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.secret = Some(Secret::File(path.into()));
        self
    }

    /// Trusts the CA certificates in this PEM file instead of the system roots.
    ///
    /// The file is reloaded for each connection.
    pub fn ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca = Some(path.into());
        self
    }

    /// Sets the request timeout, which includes connecting and reading the response.
    ///
    /// It must be greater than zero and at most 10 seconds, which is the default.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sends one message per request instead of batching.
    pub fn single(mut self) -> Self {
        self.format.is_single = true;
        self
    }

    /// Sends CloudEvents 1.0 JSON: batched, or in structured mode with [`single`](Self::single).
    pub fn cloud_events(mut self) -> Self {
        self.format.is_cloud_events = true;
        self
    }

    /// Builds the sink without connecting.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](crate::Error::Setting) if a setting is missing or invalid. The
    /// error never contains the secret or the URL path.
    pub fn build(self) -> Result<Http> {
        let endpoint = Endpoint::parse(&self.url)?;
        let key = self.key()?;
        if self.timeout.is_zero() || self.timeout > REQUEST_TIMEOUT {
            let value = format!("{:?}", self.timeout);
            let expected =
                format!("expected a duration greater than zero and at most {REQUEST_TIMEOUT:?}");
            return Err(invalid_setting("timeout", &value, &expected));
        }
        let ca = self.ca.map(|path| PemFile::new("ca", "http sink", path));
        if endpoint.is_secure {
            config_builder("ca", ca.as_ref())?;
        } else if let Some(ca) = &ca {
            return Err(ca.invalid("`ca` requires an https:// URL"));
        }
        Ok(Http {
            endpoint,
            key,
            ca,
            timeout: self.timeout,
            format: self.format,
            idle: Mutex::default(),
        })
    }

    fn key(&self) -> Result<SigningKey> {
        match &self.secret {
            None => Err(invalid_setting(
                "secret",
                "",
                "set `secret` or `secret_file`, because requests are signed",
            )),
            Some(Secret::Text(secret)) => SigningKey::parse("secret", secret),
            Some(Secret::File(path)) => {
                let text = fs::read_to_string(path).map_err(|error| {
                    let expected =
                        format!("cannot read the file: {error}; check its path and permissions");
                    invalid_setting("secret_file", &path.display().to_string(), &expected)
                })?;
                let line = text.strip_suffix('\n').unwrap_or(&text);
                SigningKey::parse("secret_file", line.strip_suffix('\r').unwrap_or(line))
            }
        }
    }
}

/// Omits the secret and the URL, which may contain a token.
impl fmt::Debug for HttpBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpBuilder")
            .field("ca", &self.ca)
            .field("timeout", &self.timeout)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URL: &str = "https://a/hunter2?t=hunter2";

    #[test]
    fn invalid_settings_fail_without_leaking_secrets() {
        let builder = || Http::builder(URL).secret("hunter2");
        println!("{:?} {:?}", builder(), builder().build().unwrap());
        let output = format!("{:?} {:?}", builder(), builder().build().unwrap());
        assert!(!output.contains("hunter2"), "{output}");
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = dir.path().join(name);
            fs::write(&path, text).unwrap();
            path
        };
        let plain = Http::builder("http://a/").secret("hunter2");
        for (builder, name, reason) in [
            (Http::builder(URL), "secret", "requests are signed"),
            (Http::builder("hunter2").secret("x"), "url", "http://"),
            (builder().secret(""), "secret", "not empty"),
            (
                builder().secret_file("/no/such"),
                "secret_file",
                "No such file",
            ),
            (
                builder().secret_file(file("empty", "\n")),
                "secret_file",
                "not empty",
            ),
            (
                builder().secret_file(file("odd", "whsec_hunter2!")),
                "secret_file",
                "base64",
            ),
            (builder().timeout(Duration::ZERO), "timeout", "10s"),
            (builder().timeout(Duration::from_secs(11)), "timeout", "10s"),
            (builder().ca("/no/such"), "ca", "No such file"),
            (
                builder().ca(file("ca", "hunter2")),
                "ca",
                "none found in the file",
            ),
            (plain.ca("/no/such"), "ca", "https://"),
        ] {
            let text = builder.build().unwrap_err().to_string();
            println!("{text}");
            assert!(text.contains(&format!("`{name}` (http sink)")), "{text}");
            assert!(text.contains(reason) && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn secret_file_trailing_newline_is_stripped() {
        let dir = tempfile::tempdir().unwrap();
        let sign = |http: Http| http.key.sign("a", 1, b"x");
        let expected = sign(Http::builder(URL).secret("hunter2 ").build().unwrap());
        for text in ["hunter2 ", "hunter2 \n", "hunter2 \r\n"] {
            let path = dir.path().join("secret");
            fs::write(&path, text).unwrap();
            let http = Http::builder(URL).secret_file(path).build().unwrap();
            assert_eq!(sign(http), expected, "{text:?}");
        }
    }
}
