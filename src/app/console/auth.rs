//! Authentication, authorization and CSRF protection.
//!
//! A console bound to loopback allows anonymous reads, unless the request has proxy headers or a
//! non-local `Host` (DNS rebinding). Everything else requires a token from `console_tokens`.
//!
//! Sessions are stateless. The cookie holds the token's name and an expiry time, signed with the
//! token's secret, so any instance with that token accepts it and removing the token revokes it.
//! Writes that use the cookie also require a CSRF token and a same-origin request.

use std::sync::Arc;

use axum::{
    extract::{FromRequestParts, State},
    http::{
        HeaderMap, Method, StatusCode, Uri,
        header::{AUTHORIZATION, COOKIE, HOST, HeaderName, ORIGIN, REFERER, SET_COOKIE},
        request::Parts,
    },
    response::{IntoResponse, Redirect, Response},
};
use maud::{Markup, html};
use ring::hmac;
use secrecy::ExposeSecret;

use super::{
    Console,
    form::{Fields, url},
    view::{HttpError, layout},
};
use crate::{app::config::Token, model::row::now_millis};

const SESSION_SECS: i64 = 12 * 3600;

const SIGNED_OUT_MESSAGE: &str = "You are not signed in, or your session expired. Nothing was \
    changed. Sign in with a write token and try again.";

const COOKIE_NAME: &str = "toa-outbox";

const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Headers that identify a request as proxied.
const PROXY_HEADERS: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

pub(super) struct Authenticator {
    tokens: Vec<Token>,
    /// Whether the listener is bound to a loopback address.
    is_loopback: bool,
}

/// The identity and permissions of a request.
#[derive(Clone, Debug, Default)]
pub(super) struct Session {
    /// The token's name, or `None` for anonymous local access.
    pub(super) name: Option<String>,
    pub(super) can_write: bool,
    /// Set only for cookie sessions.
    pub(super) csrf_token: Option<String>,
    /// The path and query of the referring console page.
    pub(super) referer: Option<String>,
}

impl Session {
    fn from_token(token: &Token, csrf_token: Option<String>) -> Self {
        Self {
            name: Some(token.name.clone()),
            can_write: token.can_write,
            csrf_token,
            referer: None,
        }
    }

    pub(super) fn csrf_input(&self) -> Markup {
        html! { input type="hidden" name="csrf_token" value=[self.csrf_token.as_deref()]; }
    }

    /// Checks write access, the CSRF token and the origin. Returns the user's name.
    pub(super) fn authorize_write(
        &self,
        headers: &HeaderMap,
        fields: &Fields,
    ) -> Result<&str, HttpError> {
        let is_csrf_valid =
            self.csrf_token.is_none() || fields.get("csrf_token") == self.csrf_token.as_deref();
        let reason = match &self.name {
            None => SIGNED_OUT_MESSAGE,
            Some(_) if !self.can_write => {
                "This action requires a write token. Your token is read-only."
            }
            Some(name) if is_csrf_valid && is_same_origin(headers) => return Ok(name),
            Some(_) => "CSRF check failed. Nothing was changed. Reload the page and try again.",
        };
        Err(HttpError::new(StatusCode::FORBIDDEN, reason))
    }
}

impl Authenticator {
    pub(super) fn new(tokens: Vec<Token>, is_loopback: bool) -> Self {
        Self {
            tokens,
            is_loopback,
        }
    }

    fn authenticate(&self, headers: &HeaderMap) -> Option<Session> {
        let authorization = header(headers, AUTHORIZATION);
        if let Some(secret) = authorization.and_then(|value| value.strip_prefix("Bearer ")) {
            let token = self.find_token(secret)?;
            return Some(Session::from_token(token, None));
        }
        let cookies = header(headers, COOKIE).unwrap_or_default().split("; ");
        let mut cookies =
            cookies.filter_map(|cookie| cookie.strip_prefix(COOKIE_NAME)?.strip_prefix('='));
        if let Some(session) = cookies.find_map(|cookie| self.verify_cookie(cookie, now_millis())) {
            return Some(session);
        }
        let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        let allow_anonymous =
            self.is_loopback && !is_proxied && header(headers, HOST).is_some_and(is_localhost);
        allow_anonymous.then(Session::default)
    }

    /// Looks up a token by its secret. Compares HMACs so that timing does not leak secrets.
    fn find_token(&self, secret: &str) -> Option<&Token> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, COOKIE_NAME.as_bytes());
        let tag = hmac::sign(&key, secret.trim().as_bytes());
        let matches = |token: &&Token| {
            hmac::verify(&key, token.secret.expose_secret().as_bytes(), tag.as_ref()).is_ok()
        };
        self.tokens.iter().find(matches)
    }

    /// Returns the session if the cookie has a valid signature and has not expired.
    fn verify_cookie(&self, cookie: &str, now: i64) -> Option<Session> {
        let (payload, _) = cookie.rsplit_once('.')?;
        let (name, expires_at) = payload.split_once('.')?;
        let token = self.tokens.iter().find(|token| token.name == name)?;
        let is_valid = sign(token, payload) == cookie && expires_at.parse::<i64>().ok()? > now;
        is_valid.then(|| Session::from_token(token, Some(signature(token, cookie))))
    }
}

fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns `<text>.<signature>`.
fn sign(token: &Token, text: &str) -> String {
    format!("{text}.{}", signature(token, text))
}

fn signature(token: &Token, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.secret.expose_secret().as_bytes());
    hex::encode(hmac::sign(&key, text.as_bytes()))
}

fn is_localhost(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.chars().all(|c| c.is_ascii_digit()) => name,
        _ => host,
    };
    ["localhost", "127.0.0.1", "[::1]"].contains(&name)
}

/// Checks `Sec-Fetch-Site` and `Origin`. Non-browser clients send neither, and pass.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let is_same_site = header(headers, SEC_FETCH_SITE).is_none_or(|site| site == "same-origin");
    let host = header(headers, HOST).unwrap_or_default();
    let is_same_host = header(headers, ORIGIN).is_none_or(|origin| {
        let origin = origin.split_once("://");
        origin.is_some_and(|(_, origin)| origin == host)
    });
    is_same_site && is_same_host
}

/// Returns the path and query of `Referer`, unless it is another host or the login page.
fn referer_path(headers: &HeaderMap) -> Option<String> {
    let page: Uri = header(headers, REFERER)?.parse().ok()?;
    let is_same_host =
        page.authority().map(|authority| authority.as_str()) == header(headers, HOST);
    let is_returnable = is_same_host && page.path() != "/login";
    let path = page.path_and_query().filter(|_| is_returnable)?;
    Some(path.as_str().to_owned())
}

impl FromRequestParts<Arc<Console>> for Session {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Response> {
        if let Some(session) = console.auth.authenticate(&parts.headers) {
            let referer = referer_path(&parts.headers);
            return Ok(Session { referer, ..session });
        }
        let target = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        if target.starts_with("/api/") {
            let reason = "authentication required: send `Authorization: Bearer TOKEN`";
            return Err(HttpError::new(StatusCode::UNAUTHORIZED, reason).into_json());
        }
        if parts.method == Method::POST {
            // Redirecting through the login page would lose the form body.
            return Err(HttpError::new(StatusCode::FORBIDDEN, SIGNED_OUT_MESSAGE).into_response());
        }
        Err(Redirect::to(&url("/login", [("next", target)])).into_response())
    }
}

pub(super) async fn login_form(State(console): State<Arc<Console>>, fields: Fields) -> Response {
    render_login(&console, &fields, None)
}

fn render_login(console: &Console, fields: &Fields, error: Option<&str>) -> Response {
    let body = html! {
        @if console.auth.tokens.is_empty() {
            div.card.narrow {
                p { "Sign-in is disabled because no tokens are configured." }
                p { "Create a file with one line per user: a name, " code { "read" } " or " code { "write" } ", and a long random \
                    token. Set " code { "console_tokens" } " to its path and restart toa-outbox." }
            }
        } @else {
            form.card.narrow method="post" action="/login" {
                @if let Some(error) = error {
                    p.error role="alert" { (error) }
                }
                input type="hidden" name="next" value=(fields.get("next").unwrap_or("/"));
                label { "Token"
                    input type="password" name="token" required autofocus autocomplete="current-password";
                }
                button.primary { "Sign in" }
            }
        }
    };
    let status = match error {
        Some(_) => StatusCode::FORBIDDEN,
        None => StatusCode::OK,
    };
    (status, layout(None, "/login", "Sign in", &body)).into_response()
}

pub(super) async fn login(
    State(console): State<Arc<Console>>,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let secret = fields.get("token").unwrap_or_default();
    let token = console.auth.find_token(secret);
    let Some(token) = token.filter(|_| is_same_origin(&headers)) else {
        return render_login(&console, &fields, Some("Invalid token."));
    };
    let expires_at = now_millis() + SESSION_SECS * 1000;
    let cookie = sign(token, &format!("{}.{expires_at}", token.name));
    // Allow only local paths, to prevent an open redirect.
    let target = fields.get("next").filter(|target| {
        target.starts_with('/') && !target.starts_with("//") && !target.contains('\\')
    });
    let redirect = Redirect::to(target.unwrap_or("/"));
    tracing::info!(user = token.name, "console user signed in");
    let set_cookie = [(SET_COOKIE, session_cookie(&headers, &cookie, SESSION_SECS))];
    (set_cookie, redirect).into_response()
}

pub(super) async fn logout(headers: HeaderMap) -> Response {
    let clear_cookie = [(SET_COOKIE, session_cookie(&headers, "", 0))];
    (clear_cookie, Redirect::to("/")).into_response()
}

/// Builds the `Set-Cookie` value. `SameSite=Lax` keeps shared links working, but withholds the
/// cookie from cross-site POSTs.
fn session_cookie(headers: &HeaderMap, value: &str, seconds: i64) -> String {
    let is_secure = header(headers, FORWARDED_PROTO) == Some("https");
    let secure = if is_secure { "; Secure" } else { "" };
    format!("{COOKIE_NAME}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    const SECRET: &str = "0123456789abcdefghij";

    fn authenticator(is_loopback: bool) -> Authenticator {
        let token = |name: &str, can_write, secret: String| Token {
            name: name.into(),
            can_write,
            secret: secret.into(),
        };
        let tokens = vec![
            token("anna", true, SECRET.into()),
            token("screen", false, format!("{SECRET}x")),
        ];
        Authenticator::new(tokens, is_loopback)
    }

    fn headers<const N: usize>(pairs: [(HeaderName, &str); N]) -> HeaderMap {
        let header = |(name, value): (_, &str)| (name, HeaderValue::from_str(value).unwrap());
        pairs.map(header).into_iter().collect()
    }

    #[test]
    fn localhost_has_anonymous_read_access() {
        for (host, is_allowed) in [
            ("localhost:9464", true),
            ("127.0.0.1:9464", true),
            ("[::1]", true),
            ("rebound.example:9464", false),
            ("localhost.example", false),
        ] {
            let session = authenticator(true).authenticate(&headers([(HOST, host)]));
            assert_eq!(session.is_some(), is_allowed, "{host}");
            assert!(session.is_none_or(|session| !session.can_write));
        }
        let remote = authenticator(false).authenticate(&headers([(HOST, "localhost")]));
        assert!(remote.is_none());
    }

    /// By default nginx rewrites `Host` to the upstream address, which may be `localhost`.
    #[test]
    fn proxied_request_is_not_local() {
        for name in PROXY_HEADERS {
            let proxy_header = (HeaderName::from_static(name), "203.0.113.7");
            let session = authenticator(true)
                .authenticate(&headers([(HOST, "localhost:9464"), proxy_header]));
            assert!(session.is_none(), "{name}");
        }
    }

    #[test]
    fn bearer_token_is_matched_by_secret() {
        let with_bearer = |secret: &str| {
            let bearer = format!("Bearer {secret}");
            authenticator(false).authenticate(&headers([(AUTHORIZATION, &bearer)]))
        };
        assert_eq!(with_bearer(SECRET).unwrap().name.as_deref(), Some("anna"));
        assert!(!with_bearer(&format!("{SECRET}x")).unwrap().can_write);
        assert!(with_bearer("").is_none() && with_bearer("0123456789").is_none());
    }

    #[test]
    fn cookie_expires_and_cannot_be_forged() {
        let auth = authenticator(false);
        let anna = &auth.tokens[0];
        let cookie = sign(anna, "anna.1000");
        let session = auth.verify_cookie(&cookie, 999).unwrap();
        assert!(session.can_write && session.csrf_token.is_some());
        assert!(auth.verify_cookie(&cookie, 1000).is_none(), "expired");
        let extended = cookie.replace("1000", "2000");
        assert!(auth.verify_cookie(&extended, 999).is_none());
        assert!(
            auth.verify_cookie(&sign(anna, "screen.1000"), 999)
                .is_none()
        );
    }

    #[test]
    fn referer_excludes_login_and_other_hosts() {
        let path_of = |referer| referer_path(&headers([(HOST, "console:1"), (REFERER, referer)]));
        let search = path_of("http://console:1/rows?state=dead&sink=shop");
        assert_eq!(search.as_deref(), Some("/rows?state=dead&sink=shop"));
        for other in [
            "http://console:1/login?next=%2Freview",
            "http://evil.example/rows",
            "/rows",
        ] {
            assert_eq!(path_of(other), None, "{other}");
        }
        assert_eq!(referer_path(&headers([(HOST, "console:1")])), None);
    }

    #[test]
    fn cross_site_form_is_rejected() {
        let auth = authenticator(false);
        let anna = auth.verify_cookie(&sign(&auth.tokens[0], "anna.1000"), 0);
        let anna = anna.unwrap();
        let form = Fields::parse(&format!("csrf_token={}", anna.csrf_token.as_ref().unwrap()));
        let same_origin = [(HOST, "console:1"), (ORIGIN, "http://console:1")];
        assert!(
            anna.authorize_write(&headers(same_origin.clone()), &form)
                .is_ok()
        );
        assert!(
            anna.authorize_write(&headers(same_origin), &Fields::default())
                .is_err()
        );
        let cross_origin = [(HOST, "console:1"), (ORIGIN, "http://evil.example")];
        assert!(anna.authorize_write(&headers(cross_origin), &form).is_err());
        assert!(
            anna.authorize_write(&headers([(SEC_FETCH_SITE, "cross-site")]), &form)
                .is_err()
        );
        let reader = Session {
            can_write: false,
            ..anna
        };
        assert!(reader.authorize_write(&headers([]), &form).is_err());
    }
}
