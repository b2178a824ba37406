//! Loads and reloads the parts of a webhook's configuration that can come from files.

use std::{
    cmp::Reverse,
    fs,
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use aws_lc_rs::hmac;
use base64::{Engine, engine::general_purpose::STANDARD};
use reqwest::{
    Client, ClientBuilder, Url,
    header::{HeaderMap, HeaderName, HeaderValue, USER_AGENT},
    redirect, retry,
};
use rustls::{ClientConfig, RootCertStore};
use toa_outbox_core::{error::Result, util::lock::lock};

use super::{ORIGIN, headers::is_reserved, invalid_setting, signature::parse_secret};
use crate::common::{
    secret::Secret,
    tls::{Tls, provider_builder},
};

const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Below the 60 seconds after which many load balancers drop idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// Shorter paths and header values are not treated as secrets, because they match ordinary text.
const MIN_REDACTED_LEN: usize = 4;

const EXPECTED_SECRET: &str = "expected whsec_ followed by padded base64, as Standard Webhooks \
    libraries require; generate a secret with: echo whsec_$(openssl rand -base64 32)";

pub(super) const DEFAULT_USER_AGENT: HeaderValue =
    HeaderValue::from_static(concat!("toa-outbox/", env!("CARGO_PKG_VERSION")));

/// Returns the settings that the clients of all webhooks share.
pub(super) fn client_builder(tls: &ClientConfig, timeout: Duration) -> ClientBuilder {
    Client::builder()
        .tls_backend_preconfigured(tls.clone())
        .http1_only()
        // A redirect could send the event and the credentials to another host.
        .redirect(redirect::Policy::none())
        // With no retries allowed, reqwest does not copy each request.
        .retry(retry::never().max_retries_per_request(0))
        // Must expire before the request timeout. A failure to connect is an outage, whereas a
        // request timeout would use up one of the message's attempts.
        .connect_timeout(MAX_CONNECT_TIMEOUT.min(timeout / 2))
}

/// How a [`Secret`] becomes a header value.
#[derive(Clone)]
pub(super) enum Scheme {
    Verbatim,
    Bearer,
    Basic { username: String },
}

/// A header of every request.
#[derive(Clone)]
pub(super) struct HeaderSource {
    pub(super) name: String,
    pub(super) scheme: Scheme,
    pub(super) secret: Secret,
}

/// Where the credentials come from.
#[derive(Clone, Default)]
pub(super) struct CredentialSources {
    pub(super) headers: Vec<HeaderSource>,
    pub(super) secrets: Vec<Secret>,
    pub(super) tls: Tls,
}

/// One consistent version of the credentials.
pub(super) struct Credentials {
    pub(super) pooled: Client,
    /// Opens a new connection for every request.
    pub(super) unpooled: Client,
    pub(super) headers: HeaderMap,
    pub(super) keys: Vec<hmac::Key>,
    /// Strings to remove from a captured response, which may echo the request. Longest first.
    pub(super) redactions: Vec<String>,
}

pub(super) struct CredentialStore {
    sources: CredentialSources,
    url: Url,
    timeout: Duration,
    current: Mutex<Arc<Credentials>>,
    /// Locked for the duration of a reload, which therefore does not delay other requests.
    last_load: Mutex<ReloadState>,
}

struct ReloadState {
    /// The contents of the files, or `None` for one that was unreadable.
    contents: Vec<Option<Vec<u8>>>,
    error: Option<String>,
}

impl CredentialStore {
    pub(super) fn new(sources: CredentialSources, url: Url, timeout: Duration) -> Result<Self> {
        let contents = sources.contents();
        Ok(Self {
            current: Mutex::new(Arc::new(sources.load(&url, timeout)?)),
            last_load: Mutex::new(ReloadState {
                contents,
                error: None,
            }),
            sources,
            url,
            timeout,
        })
    }

    pub(super) fn current(&self) -> Arc<Credentials> {
        lock(&self.current).clone()
    }

    /// Replaces the credentials and the connection pool if a file has changed. Blocks.
    pub(super) fn reload(&self) {
        let mut last_load = lock(&self.last_load);
        let contents = self.sources.contents();
        if contents == last_load.contents {
            return;
        }

        let address = self.url.origin().ascii_serialization();
        let error = match self.sources.load(&self.url, self.timeout) {
            Ok(credentials) => {
                *lock(&self.current) = Arc::new(credentials);
                tracing::info!(address, "reloaded webhook credentials");
                None
            }
            Err(error) => {
                tracing::warn!(address, %error, "cannot reload webhook credentials, keeping the previous ones");
                Some(format!("using the previous credentials: {error}"))
            }
        };
        *last_load = ReloadState { contents, error };
    }

    /// Runs [`reload`](Self::reload) on the blocking pool.
    pub(super) async fn reload_async(self: &Arc<Self>) {
        if self.sources.paths().next().is_some() {
            let store = self.clone();
            // Fails only if the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(move || store.reload()).await;
        }
    }

    /// Returns the error of the last reload, unless the files have been fixed since.
    pub(super) fn recheck_error(&self) -> Option<String> {
        lock(&self.last_load).error.as_ref()?;
        self.reload();
        lock(&self.last_load).error.clone()
    }
}

impl CredentialSources {
    fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        let secrets = self.headers.iter().map(|header| &header.secret);
        let paths = secrets.chain(&self.secrets).flat_map(|secret| &secret.path);
        paths.chain(self.tls.paths())
    }

    fn contents(&self) -> Vec<Option<Vec<u8>>> {
        self.paths().map(|path| fs::read(path).ok()).collect()
    }

    /// Reads all files, and creates clients with new connection pools. Blocks the thread.
    fn load(&self, url: &Url, timeout: Duration) -> Result<Credentials> {
        // Collect the secrets to remove from quoted responses. The URL's path and query often
        // contain a token. Very short ones would match ordinary text. The longest go first, so that
        // a secret which contains another is removed whole.
        let mut redactions = vec![url.path().to_owned()];
        redactions.extend(url.query().map(str::to_owned));
        let headers = self.load_headers(&mut redactions)?;
        redactions.retain(|text| text.len() >= MIN_REDACTED_LEN);
        redactions.sort_by_key(|text| Reverse(text.len()));
        let keys = self.load_keys()?;

        let tls = self.load_tls(url)?;
        let client = |max_idle| {
            client_builder(&tls, timeout)
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(max_idle)
                .build()
                .map_err(|error| invalid_setting("url", format!("cannot create a client: {error}")))
        };

        Ok(Credentials {
            pooled: client(usize::MAX)?,
            // Always opens a new connection, for a resend after a pooled one has turned out stale.
            unpooled: client(0)?,
            headers,
            keys,
            redactions,
        })
    }

    fn load_keys(&self) -> Result<Vec<hmac::Key>> {
        let mut keys = Vec::new();
        for secret in &self.secrets {
            let text = secret.read()?;
            if text.trim().is_empty() {
                return Err(secret.invalid(EXPECTED_SECRET));
            }
            for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
                keys.push(parse_secret(line).ok_or_else(|| secret.invalid(EXPECTED_SECRET))?);
            }
        }
        Ok(keys)
    }

    /// Returns the headers of every request. Adds their secrets to `redactions`, the texts that are
    /// removed from a response before it is quoted in an error.
    fn load_headers(&self, redactions: &mut Vec<String>) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        for HeaderSource {
            name,
            scheme,
            secret,
        } in &self.headers
        {
            let name = HeaderName::try_from(name).map_err(|_| {
                invalid_setting(
                    &secret.setting,
                    "expected HTTP header names, without colons or spaces",
                )
            })?;
            if is_reserved(&name) {
                return Err(secret.invalid("the sink controls this header; remove it"));
            }

            let text = secret.read()?;
            let value = match scheme {
                Scheme::Verbatim => text.trim().to_owned(),
                Scheme::Bearer => format!("Bearer {}", text.trim()),
                Scheme::Basic { username } if username.contains(':') => {
                    return Err(invalid_setting("username", "must not contain a colon"));
                }
                Scheme::Basic { username } => {
                    format!("Basic {}", STANDARD.encode(format!("{username}:{text}")))
                }
            };

            // The last word is the token in a value such as `Bearer TOKEN`.
            redactions.extend(value.split_whitespace().next_back().map(str::to_owned));
            redactions.push(text);

            let mut value = HeaderValue::try_from(value)
                .map_err(|_| secret.invalid("expected one line without control characters"))?;
            value.set_sensitive(true);
            if headers.insert(&name, value).is_some() {
                return Err(
                    secret.invalid(format!("another setting also sets `{name}`; remove one"))
                );
            }
        }

        headers.entry(USER_AGENT).or_insert(DEFAULT_USER_AGENT);
        Ok(headers)
    }

    fn load_tls(&self, url: &Url) -> Result<ClientConfig> {
        if url.scheme() != "http" {
            return self.tls.load(ORIGIN, "");
        }

        self.tls
            .forbid(ORIGIN, "", "certificates require an https:// URL")?;
        // Plain HTTP must work on a system without root certificates.
        let builder = provider_builder()
            .map_err(|error| invalid_setting("url", error.to_string()))?
            .with_root_certificates(RootCertStore::empty());
        Ok(builder.with_no_client_auth())
    }
}
