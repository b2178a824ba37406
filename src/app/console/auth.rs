//! Authentication, authorization and CSRF protection.
//!
//! A console bound to loopback allows anonymous reads, unless the request has proxy headers or a
//! non-local `Host` (DNS rebinding). Everything else requires a token from `console_tokens`.
//!
//! Signing in starts a [`Login`], which a cookie identifies. Writes that use the cookie also
//! require a CSRF token and a same-origin request.

mod logins;
mod secret;
mod throttle;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Instant,
};

use axum::{
    extract::{ConnectInfo, FromRequestParts, State},
    http::{
        HeaderMap, Method, StatusCode, Uri,
        header::{
            AUTHORIZATION, COOKIE, HOST, HeaderName, ORIGIN, REFERER, RETRY_AFTER, SET_COOKIE,
        },
        request::Parts,
    },
    response::{IntoResponse, Redirect, Response},
};
use maud::{Markup, html};

use super::{
    Console,
    form::{Fields, hidden_inputs, url},
    response::{HttpError, layout},
};
use crate::{app::config::Token, util::lock::lock};
use logins::{LIFETIME, Login, Logins};
use secret::Secret;
use throttle::{Throttle, WINDOW};

const THROTTLED_MESSAGE: &str = "Too many failed sign-ins from this address. Wait a minute.";

const CSRF_MESSAGE: &str = "CSRF check failed. Nothing was changed. Reload the page and try again.";

const READ_ONLY_MESSAGE: &str = "This action requires a write token. Your token is read-only.";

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
    logins: Logins,
    throttle: Mutex<Throttle>,
}

/// How a client presented a token.
#[derive(Clone, Copy, Debug)]
enum Scheme {
    Form,
    Bearer,
}

#[derive(Debug)]
enum AuthError {
    /// The credentials are missing or wrong.
    Unauthenticated,
    /// The client has sent too many wrong tokens.
    Throttled,
}

/// The identity and permissions of a request.
#[derive(Clone, Debug, Default)]
pub(super) struct Session {
    /// The token's name, or `None` for anonymous local access.
    pub(super) name: Option<String>,
    pub(super) can_write: bool,
    /// Set only for cookie sessions.
    login: Option<Arc<Login>>,
    /// The path and query of the referring console page.
    pub(super) referer: Option<String>,
}

impl Session {
    fn from_token(token: &Token) -> Self {
        Self {
            name: Some(token.name.clone()),
            can_write: token.can_write,
            ..Self::default()
        }
    }

    fn from_login(login: Arc<Login>) -> Self {
        Self {
            name: Some(login.name.clone()),
            can_write: login.can_write,
            login: Some(login),
            referer: None,
        }
    }

    /// Renders the hidden inputs of a form that starts an action: the CSRF token and `fields`.
    pub(super) fn action_inputs<'a>(
        &self,
        fields: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Markup {
        let token = self.login.as_ref().map(|login| login.csrf_token.expose());
        html! { input type="hidden" name="csrf_token" value=[token]; (hidden_inputs(fields)) }
    }

    /// Checks write access, the CSRF token and the origin. Returns the user's name.
    pub(super) fn authorize_write(
        &self,
        headers: &HeaderMap,
        fields: &Fields,
    ) -> Result<&str, HttpError> {
        let forbidden = |reason| Err(HttpError::new(StatusCode::FORBIDDEN, reason));
        let Some(name) = &self.name else {
            return forbidden(SIGNED_OUT_MESSAGE);
        };
        if !self.can_write {
            return forbidden(READ_ONLY_MESSAGE);
        }

        // A bearer token needs no CSRF token, since browsers do not send it on their own.
        let token = fields.get("csrf_token").unwrap_or_default();
        let is_csrf_valid = self
            .login
            .as_ref()
            .is_none_or(|login| login.csrf_token.matches(token));
        if !is_csrf_valid || !is_same_origin(headers) {
            return forbidden(CSRF_MESSAGE);
        }

        Ok(name)
    }
}

impl Authenticator {
    pub(super) fn new(tokens: Vec<Token>, is_loopback: bool) -> Self {
        Self {
            tokens,
            is_loopback,
            logins: Logins::default(),
            throttle: Mutex::default(),
        }
    }

    /// Identifies a request by its bearer token, by its cookie, or as an anonymous local reader.
    fn authenticate(&self, headers: &HeaderMap, client: IpAddr) -> Result<Session, AuthError> {
        let authorization = header(headers, AUTHORIZATION);
        if let Some(secret) = authorization.and_then(|value| value.strip_prefix("Bearer ")) {
            let token = self.verify_token(secret, client, Scheme::Bearer)?;
            return Ok(Session::from_token(token));
        }

        if let Some(login) = self.find_login(headers) {
            return Ok(Session::from_login(login));
        }

        let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        if self.is_loopback && !is_proxied && header(headers, HOST).is_some_and(is_localhost) {
            Ok(Session::default())
        } else {
            Err(AuthError::Unauthenticated)
        }
    }

    /// Looks up a token by its secret, and logs and counts a failure.
    ///
    /// A blocked client is refused even with a valid token, or it could keep guessing.
    fn verify_token(
        &self,
        secret: &str,
        client: IpAddr,
        scheme: Scheme,
    ) -> Result<&Token, AuthError> {
        let matches = |token: &&Token| Secret::new(token.secret.clone()).matches(secret.trim());
        let token = self.tokens.iter().find(matches);

        let mut throttle = lock(&self.throttle);
        let now = Instant::now();
        if throttle.is_blocked(client, now) {
            return Err(AuthError::Throttled);
        }

        let Some(token) = token else {
            if throttle.record_failure(client, secret, now) {
                let blocked = throttle.is_blocked(client, now);
                tracing::warn!(%client, ?scheme, blocked, "console sign-in failed: invalid token");
            }
            return Err(AuthError::Unauthenticated);
        };
        Ok(token)
    }

    fn find_login(&self, headers: &HeaderMap) -> Option<Arc<Login>> {
        header(headers, COOKIE)?
            .split("; ")
            .filter_map(|cookie| cookie.strip_prefix(COOKIE_NAME)?.strip_prefix('='))
            .find_map(|value| self.logins.find(value))
    }

    /// Ends the login that the request's cookie identifies, if any.
    fn end_login(&self, headers: &HeaderMap) {
        if let Some(login) = self.find_login(headers) {
            self.logins.end(&login);
            tracing::info!(user = login.name, "console user signed out");
        }
    }
}

fn header(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns `true` if `target` is the path of a console page, with an optional query.
///
/// This is an allowlist because browsers repair URLs: they drop tabs and newlines, and read a
/// backslash as a slash, so many strings that look like paths name another host.
fn is_local_page(target: &str) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let is_page = |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase());
    path.strip_prefix('/').is_some_and(is_page) && query.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Adds `Retry-After` to the response for a throttled client.
fn with_retry_after(response: Response) -> Response {
    ([(RETRY_AFTER, WINDOW.as_secs().to_string())], response).into_response()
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
        origin
            .split_once("://")
            .is_some_and(|(_, authority)| authority == host)
    });
    is_same_site && is_same_host
}

/// Returns the path and query of `Referer`, unless it is another host or the login page.
fn referer_path(headers: &HeaderMap) -> Option<String> {
    let page: Uri = header(headers, REFERER)?.parse().ok()?;
    let is_same_host =
        page.authority().map(|authority| authority.as_str()) == header(headers, HOST);
    let path = page.path_and_query()?.as_str();
    let is_returnable = is_same_host && page.path() != "/login" && is_local_page(path);
    is_returnable.then(|| path.to_owned())
}

impl FromRequestParts<Arc<Console>> for Session {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Response> {
        let ConnectInfo(peer) = ConnectInfo::<SocketAddr>::from_request_parts(parts, console)
            .await
            .map_err(IntoResponse::into_response)?;

        match console.auth.authenticate(&parts.headers, peer.ip()) {
            Ok(session) => Ok(Session {
                referer: referer_path(&parts.headers),
                ..session
            }),
            Err(AuthError::Throttled) => {
                let error = HttpError::new(StatusCode::TOO_MANY_REQUESTS, THROTTLED_MESSAGE);
                Err(with_retry_after(error.into_json()))
            }
            Err(AuthError::Unauthenticated) => Err(demand_sign_in(parts)),
        }
    }
}

/// Answers a request without credentials. A browser is sent to the login page where possible.
fn demand_sign_in(request: &Parts) -> Response {
    let target = request
        .uri
        .path_and_query()
        .map_or("/", |path| path.as_str());
    if target.starts_with("/api/") {
        let reason = "authentication required: send `Authorization: Bearer TOKEN`";
        HttpError::new(StatusCode::UNAUTHORIZED, reason).into_json()
    } else if request.method == Method::POST {
        // Redirecting through the login page would lose the form body.
        HttpError::new(StatusCode::FORBIDDEN, SIGNED_OUT_MESSAGE).into_response()
    } else {
        Redirect::to(&url("/login", [("next", target)])).into_response()
    }
}

pub(super) async fn login_form(State(console): State<Arc<Console>>, fields: Fields) -> Response {
    render_login(&console, &fields, None)
}

fn render_login(console: &Console, fields: &Fields, error: Option<(StatusCode, &str)>) -> Response {
    let body = html! {
        h1 { "Sign in" }
        @if console.auth.tokens.is_empty() {
            div.card.narrow {
                p { "Sign-in is disabled because no tokens are configured." }
                p { "Create a file with one line per user: a name, " code { "read" } " or " code { "write" } ", and a long random \
                    token. Set " code { "console_tokens" } " to its path and restart toa-outbox." }
            }
        } @else {
            form.card.narrow method="post" action="/login" data-accepts-link[console.config.process.console_links] {
                @if let Some((_, error)) = error {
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

    let status = error.map_or(StatusCode::OK, |(status, _)| status);
    (status, layout("Sign in", None, &body)).into_response()
}

/// Handles the sign-in form: checks the token, sets the cookie and redirects to the `next` page.
pub(super) async fn login(
    State(console): State<Arc<Console>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let refuse = |status, message| render_login(&console, &fields, Some((status, message)));

    // Failed sign-ins are throttled by IP address. Check the origin first, so that another site
    // cannot use up a visitor's attempts.
    if !is_same_origin(&headers) {
        tracing::debug!(client = %peer.ip(), "console sign-in failed: cross-site request");
        return refuse(StatusCode::FORBIDDEN, CSRF_MESSAGE);
    }

    let secret = fields.get("token").unwrap_or_default();
    let token = match console.auth.verify_token(secret, peer.ip(), Scheme::Form) {
        Ok(token) => token,
        Err(AuthError::Unauthenticated) => return refuse(StatusCode::FORBIDDEN, "Invalid token."),
        Err(AuthError::Throttled) => {
            return with_retry_after(refuse(StatusCode::TOO_MANY_REQUESTS, THROTTLED_MESSAGE));
        }
    };

    // End any previous login of this browser. Its cookie is about to be overwritten, so the user
    // could not sign out of it later.
    console.auth.end_login(&headers);
    let login = console.auth.logins.start(token);
    tracing::info!(user = token.name, client = %peer.ip(), "console user signed in");

    let cookie = session_cookie(&headers, login.cookie.expose(), LIFETIME.as_secs());
    // Accept only a page of this console, to prevent an open redirect.
    let target = fields.get("next").filter(|target| is_local_page(target));
    ([(SET_COOKIE, cookie)], Redirect::to(target.unwrap_or("/"))).into_response()
}

pub(super) async fn logout(State(console): State<Arc<Console>>, headers: HeaderMap) -> Response {
    if !is_same_origin(&headers) {
        return HttpError::new(StatusCode::FORBIDDEN, CSRF_MESSAGE).into_response();
    }

    console.auth.end_login(&headers);
    let clear_cookie = [(SET_COOKIE, session_cookie(&headers, "", 0))];
    (clear_cookie, Redirect::to("/")).into_response()
}

/// Builds the `Set-Cookie` value. `SameSite=Lax` keeps shared links working, but withholds the
/// cookie from cross-site POSTs.
fn session_cookie(headers: &HeaderMap, value: &str, seconds: u64) -> String {
    let is_secure = header(headers, FORWARDED_PROTO) == Some("https");
    let secure = if is_secure { "; Secure" } else { "" };
    format!("{COOKIE_NAME}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    const SECRET: &str = "0123456789abcdefghij";
    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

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
            let session = authenticator(true)
                .authenticate(&headers([(HOST, host)]), CLIENT)
                .ok();
            assert_eq!(session.is_some(), is_allowed, "{host}");
            assert!(session.is_none_or(|session| !session.can_write));
        }

        let remote = authenticator(false).authenticate(&headers([(HOST, "localhost")]), CLIENT);
        assert!(remote.is_err());
    }

    /// By default nginx rewrites `Host` to the upstream address, which may be `localhost`.
    #[test]
    fn proxied_request_is_not_local() {
        for name in PROXY_HEADERS {
            let proxy_header = (HeaderName::from_static(name), "203.0.113.7");
            let session = authenticator(true)
                .authenticate(&headers([(HOST, "localhost:9464"), proxy_header]), CLIENT);
            assert!(session.is_err(), "{name}");
        }
    }

    #[test]
    fn bearer_token_is_matched_by_secret() {
        let with_bearer = |secret: &str| {
            let bearer = format!("Bearer {secret}");
            authenticator(false)
                .authenticate(&headers([(AUTHORIZATION, &bearer)]), CLIENT)
                .ok()
        };

        assert_eq!(with_bearer(SECRET).unwrap().name.as_deref(), Some("anna"));
        assert!(!with_bearer(&format!("{SECRET}x")).unwrap().can_write);
        assert!(with_bearer("").is_none() && with_bearer("0123456789").is_none());
    }

    #[test]
    fn only_console_pages_are_local() {
        for target in ["/", "/rows", "/rows?reason=a%2F%2Fb&next=//host"] {
            assert!(is_local_page(target), "{target}");
        }
        for target in [
            "",
            "?a",
            "//host",
            "/\t/host",
            "/.//host",
            "/rows?a\r\nb",
            "/\u{ff0f}host",
        ] {
            assert!(!is_local_page(target), "{target:?}");
        }
    }

    #[test]
    fn referer_excludes_login_and_other_hosts() {
        let path_of = |referer| referer_path(&headers([(HOST, "console:1"), (REFERER, referer)]));

        let search = path_of("http://console:1/rows?state=dead&sink=shop");
        assert_eq!(search.as_deref(), Some("/rows?state=dead&sink=shop"));

        for other in [
            "http://console:1/login?next=%2Freview",
            "http://evil.example/rows",
            "http://console:1//evil.example",
            "/rows",
        ] {
            assert_eq!(path_of(other), None, "{other}");
        }
        assert_eq!(referer_path(&headers([(HOST, "console:1")])), None);
    }

    #[test]
    fn cross_site_form_is_rejected() {
        let auth = authenticator(false);
        let login = auth.logins.start(&auth.tokens[0]);
        let form = Fields::parse(&format!("csrf_token={}", login.csrf_token.expose()));
        let anna = Session::from_login(login);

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
