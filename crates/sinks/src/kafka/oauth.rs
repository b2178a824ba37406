//! Tokens for SASL `OAUTHBEARER` (RFC 7628), from a file or from the client credentials grant
//! (RFC 6749, section 4.4).
//!
//! librdkafka's own grant needs libcurl, and cannot read a file. It asks for a token on the thread
//! that also reports deliveries, so renewals run in the background.

use std::{
    error::Error as StdError,
    iter::successors,
    path::PathBuf,
    sync::Mutex,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::{Client, RequestBuilder, StatusCode, Url, header, redirect};
use serde::Deserialize;
use serde_json::Value;
use toa_outbox_core::{error::Result, util::lock::lock};

use super::{ORIGIN, invalid_setting};
use crate::common::{secret::Secret, tls::Tls};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The lifetime of a token whose response has no `expires_in`.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(120);

/// The delay before a failed request is repeated, or a token that a broker refuses is replaced.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What a form encodes. Servers that forget to decode a client's credentials still get most right.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The `oauth_*` keys of the sink.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct OAuth {
    pub(super) oauth_token_file: Option<PathBuf>,
    pub(super) oauth_token_url: Option<String>,
    pub(super) oauth_client_id: Option<String>,
    pub(super) oauth_client_secret: Option<String>,
    pub(super) oauth_client_secret_file: Option<PathBuf>,
    pub(super) oauth_scope: Option<String>,
    pub(super) oauth_audience: Option<String>,
    pub(super) oauth_ca: Option<PathBuf>,
}

struct Token {
    value: String,
    renew_at: Instant,
}

impl OAuth {
    /// Validates everything but the files. The token must come either from `oauth_token_file`
    /// alone, or from `oauth_token_url` with a client id and exactly one source for its secret.
    pub(super) fn validate(&self) -> Result<()> {
        if self.oauth_token_file.is_some() {
            let only_file = Self {
                oauth_token_file: self.oauth_token_file.clone(),
                ..Self::default()
            };
            if *self == only_file {
                return Ok(());
            }
            let problem = "remove the other `oauth_` settings";
            return Err(invalid_setting("oauth_token_file", problem));
        }

        let (name, problem) = if self.oauth_token_url.is_none() {
            (
                "sasl_mechanism",
                "also set `oauth_token_url` and the client's credentials, or `oauth_token_file`",
            )
        } else if self.oauth_client_id.is_none() {
            ("oauth_token_url", "also set `oauth_client_id`")
        } else if self.oauth_client_secret.is_some() == self.oauth_client_secret_file.is_some() {
            (
                "oauth_client_id",
                "also set either `oauth_client_secret` or `oauth_client_secret_file`",
            )
        } else {
            return self.url().map(drop);
        };
        Err(invalid_setting(name, problem))
    }

    /// Fails if a file cannot be used. Blocks.
    pub(super) fn check_files(&self) -> Result<()> {
        match &self.oauth_token_file {
            Some(path) => read_token(path.clone()).map(drop),
            None => self.request().map(drop),
        }
    }

    /// Describes the settings without secrets.
    #[cfg(feature = "config")]
    pub(super) fn summary(&self) -> Value {
        let origin = self
            .url()
            .ok()
            .map(|url| url.origin().ascii_serialization());
        serde_json::json!({
            "provider": origin, "client_id": self.oauth_client_id, "scope": self.oauth_scope,
            "audience": self.oauth_audience,
        })
    }

    fn url(&self) -> Result<Url> {
        let expected = "expected an https:// or http:// URL without credentials";
        Url::parse(self.oauth_token_url.as_deref().unwrap_or_default())
            .ok()
            .filter(|url| {
                matches!(url.scheme(), "https" | "http") && !url.authority().contains('@')
            })
            .ok_or_else(|| invalid_setting("oauth_token_url", expected))
    }

    /// Builds a token request from the current contents of the files. Blocks.
    fn request(&self) -> Result<RequestBuilder> {
        let tls = Tls {
            ca: self.oauth_ca.clone(),
            ..Tls::default()
        };
        let client = Client::builder()
            .tls_backend_preconfigured(tls.load(ORIGIN, "oauth_")?)
            // A redirect would send the request to a URL that nobody configured.
            .redirect(redirect::Policy::none())
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|error| invalid_setting("oauth_token_url", error.to_string()))?;

        let encode = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let mut form = String::from("grant_type=client_credentials");
        for (name, value) in [
            ("scope", &self.oauth_scope),
            ("audience", &self.oauth_audience),
        ] {
            if let Some(value) = value {
                form += &format!("&{name}={}", encode(value));
            }
        }

        let id = self.oauth_client_id.as_deref().unwrap_or_default();
        let secret = Secret::either(
            ORIGIN,
            "oauth_client_secret",
            self.oauth_client_secret.clone(),
            self.oauth_client_secret_file.as_deref(),
        );
        // RFC 6749, section 2.3.1, wants the id and the secret form-encoded inside Basic auth.
        Ok(client
            .post(self.url()?)
            .basic_auth(encode(id), Some(encode(&secret.read()?)))
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
            .header(header::ACCEPT, "application/json")
            .body(form))
    }

    /// Obtains a token. Blocks, and must not run inside a Tokio runtime.
    fn fetch(&self) -> Result<Token, String> {
        if let Some(path) = &self.oauth_token_file {
            return read_token(path.clone()).map_err(|error| error.to_string());
        }

        let request = self.request().map_err(|error| error.to_string())?;
        let started_at = Instant::now();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        let response = runtime.block_on(async {
            let response = request.send().await?;
            Ok((response.status(), response.bytes().await?))
        });

        let (status, body) = response.map_err(|error: reqwest::Error| {
            // `error` itself contains the URL.
            let cause = successors(error.source(), |&cause| cause.source())
                .last()
                .map_or_else(|| "no response".into(), ToString::to_string);
            format!("cannot reach `oauth_token_url`: {cause}; check it, and `oauth_ca`")
        })?;
        parse_response(status, &body, started_at)
    }
}

/// Returns the token in the response to a request that was sent at `started_at`, or why there is
/// none. The token is renewed after half its lifetime, which leaves time to retry a failed renewal.
fn parse_response(status: StatusCode, body: &[u8], started_at: Instant) -> Result<Token, String> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let Some(token) = body["access_token"].as_str().filter(|text| is_token(text)) else {
        // Report only the error code. `error_description` may quote the credentials.
        let code = body["error"].as_str().filter(|text| is_token(text));
        let remedy = match status.as_u16() {
            400 | 401 | 403 => "check the client's credentials and `oauth_scope`",
            429 | 500.. => "check the provider",
            _ => "check the URL, which must not redirect",
        };
        return Err(format!(
            "`oauth_token_url` responded with status {} and {}; {remedy}",
            status.as_u16(),
            code.unwrap_or("no token")
        ));
    };

    // Some servers send the number as a string.
    let expires_in = &body["expires_in"];
    let lifetime = expires_in
        .as_u64()
        .or_else(|| expires_in.as_str()?.parse().ok())
        .map_or(DEFAULT_LIFETIME, |seconds| {
            // The cap keeps the addition to `started_at` from overflowing.
            Duration::from_secs(seconds.min(u32::MAX.into()))
        });
    Ok(Token {
        value: token.to_owned(),
        renew_at: started_at + lifetime / 2,
    })
}

fn read_token(path: PathBuf) -> Result<Token> {
    let file = Secret::file(ORIGIN, "oauth_token_file", path);
    let value = file.read()?.trim().to_owned();
    if !is_token(&value) {
        return Err(file.invalid("expected a file that contains only the access token"));
    }

    let renew_at = Instant::now();
    Ok(Token { value, renew_at })
}

fn is_token(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The current token, which all producers of a sink share.
pub(super) struct Tokens {
    settings: OAuth,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    token: Option<Token>,
    renewal: Option<JoinHandle<Result<Token, String>>>,
    /// When the last renewal ended.
    renewed_at: Option<Instant>,
    /// Why the last renewal failed.
    error: Option<String>,
}

impl State {
    fn is_renewal_due(&self, has_refused: bool, now: Instant) -> bool {
        let may_retry = self.renewed_at.is_none_or(|at| now >= at + RETRY_INTERVAL);
        if self.error.is_some() {
            return may_retry;
        }

        let is_expiring = self
            .token
            .as_ref()
            .is_none_or(|token| now >= token.renew_at);
        is_expiring || (has_refused && may_retry)
    }

    fn on_renewal(&mut self, result: Result<Token, String>) {
        self.renewed_at = Some(Instant::now());
        match result {
            Ok(token) => {
                self.token = Some(token);
                self.error = None;
            }
            Err(error) => self.error = Some(error),
        }
    }
}

impl Tokens {
    pub(super) fn new(settings: OAuth) -> Self {
        let state = Mutex::default();
        Self { settings, state }
    }

    /// Returns the latest token, and why the last renewal failed. Starts a renewal if one is due,
    /// or if a broker `has_refused` the token. Blocks only while there is no token.
    pub(super) fn get(&self, has_refused: bool) -> (Option<String>, Option<String>) {
        let mut state = lock(&self.state);
        if state.is_renewal_due(has_refused, Instant::now()) && state.renewal.is_none() {
            let settings = self.settings.clone();
            let thread = thread::Builder::new().name("oauth".into());
            match thread.spawn(move || settings.fetch()) {
                Ok(renewal) => state.renewal = Some(renewal),
                Err(error) => state.on_renewal(Err(error.to_string())),
            }
        }

        let has_no_token = state.token.is_none();
        if let Some(renewal) = state
            .renewal
            .take_if(|renewal| renewal.is_finished() || has_no_token)
        {
            state.on_renewal(renewal.join().unwrap_or(Err("the request panicked".into())));
        }

        let token = state.token.as_ref().map(|token| token.value.clone());
        (token, state.error.clone())
    }
}
