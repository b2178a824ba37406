//! Authentication, authorization and CSRF protection.
//!
//! Every page requires a token, on loopback too: a proxy makes any request look local.
//!
//! Signing in starts a [`Login`], which a cookie identifies. Writes that use the cookie also
//! require a CSRF token and a same-origin request.
//!
//! A proxy may replace `Host` and add no header, as nginx does by default. The sign-in form then
//! proves its origin with a token, and the login remembers that origin.

mod form_token;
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
use toa_outbox_core::util::lock::lock;

use super::{
    Site,
    form::{Fields, hidden_inputs, tenant_input, url},
    response::{HttpError, layout},
};
use crate::app::config::Token;
use form_token::FormTokens;
use logins::{LIFETIME, Login, Logins};
use secret::Secret;
use throttle::{Throttle, WINDOW};

const THROTTLED_MESSAGE: &str = "Too many failed sign-ins from this address. Wait a minute.";

const CSRF_MESSAGE: &str = "CSRF check failed. Nothing was changed. Reload the page and try again.";

const READ_ONLY_MESSAGE: &str = "This action requires a write token. Your token is read-only.";

const SIGNED_OUT_MESSAGE: &str = "You are not signed in, or your session expired. Nothing was \
    changed. Sign in with a write token and try again.";

const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

pub(super) struct Authenticator {
    tokens: Vec<Token>,
    /// Whether the only token was generated for a sign-in link.
    accepts_links: bool,
    /// The name of the cookie that identifies a login.
    login_cookie: String,
    /// The name of the cookie that the sign-in form's CSRF token is bound to.
    form_cookie: String,
    form_tokens: FormTokens,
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
#[derive(Clone, Debug)]
pub(super) struct Session {
    /// The token's name.
    pub(super) name: String,
    pub(super) can_write: bool,
    /// Set only for cookie sessions.
    login: Option<Arc<Login>>,
    /// The path and query of the referring console page.
    pub(super) referer: Option<String>,
}

impl Session {
    fn from_token(token: &Token) -> Self {
        Self {
            name: token.name.clone(),
            can_write: token.can_write,
            login: None,
            referer: None,
        }
    }

    fn from_login(login: Arc<Login>) -> Self {
        Self {
            name: login.name.clone(),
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
        html! {
            input type="hidden" name="csrf_token" value=[token];
            // However often the form is submitted, it starts one action.
            input type="hidden" name="request_id" value=(hex::encode(rand::random::<[u8; 16]>()));
            (tenant_input())
            (hidden_inputs(fields))
        }
    }

    /// Checks write access, the CSRF token and the origin. Returns the user's name.
    pub(super) fn authorize_write(
        &self,
        headers: &HeaderMap,
        fields: &Fields,
    ) -> Result<&str, HttpError> {
        let forbidden = |reason| Err(HttpError::new(StatusCode::FORBIDDEN, reason));
        if !self.can_write {
            return forbidden(READ_ONLY_MESSAGE);
        }

        // A bearer token needs no CSRF token, since browsers do not send it on their own.
        let token = fields.get("csrf_token").unwrap_or_default();
        let is_csrf_valid = self
            .login
            .as_ref()
            .is_none_or(|login| login.csrf_token.matches(token));
        if !is_csrf_valid || !is_same_origin(headers, self.login.as_deref()) {
            return forbidden(CSRF_MESSAGE);
        }

        Ok(&self.name)
    }
}

impl Authenticator {
    /// Browsers share cookies among the ports of a host, so their names include the `port`.
    pub(super) fn new(tokens: Vec<Token>, accepts_links: bool, port: u16) -> Self {
        Self {
            tokens,
            accepts_links,
            login_cookie: format!("toa-outbox-{port}"),
            form_cookie: format!("toa-outbox-{port}-form"),
            form_tokens: FormTokens::new(),
            logins: Logins::default(),
            throttle: Mutex::default(),
        }
    }

    /// Identifies a request by its bearer token or its cookie.
    fn authenticate(&self, headers: &HeaderMap, client: IpAddr) -> Result<Session, AuthError> {
        let authorization = header(headers, AUTHORIZATION);
        if let Some(secret) = authorization.and_then(|value| value.strip_prefix("Bearer ")) {
            let token = self.verify_token(secret, client, Scheme::Bearer)?;
            return Ok(Session::from_token(token));
        }

        self.find_login(headers)
            .map(Session::from_login)
            .ok_or(AuthError::Unauthenticated)
    }

    /// Looks up a token by its secret, and logs and counts a failure.
    ///
    /// A blocked client is refused even with a valid token, or it could keep guessing. That does
    /// not apply to a generated token, or links with wrong tokens could lock its owner out.
    fn verify_token(
        &self,
        secret: &str,
        client: IpAddr,
        scheme: Scheme,
    ) -> Result<&Token, AuthError> {
        let matches = |token: &&Token| Secret::new(token.secret.clone()).matches(secret.trim());
        let token = self.tokens.iter().find(matches);
        if self.accepts_links
            && let Some(token) = token
        {
            return Ok(token);
        }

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
        cookies(headers, &self.login_cookie).find_map(|value| self.logins.find(value))
    }

    /// Returns `true` if the sign-in form in `fields` was submitted from this console's own page.
    fn is_own_form(&self, headers: &HeaderMap, fields: &Fields) -> bool {
        if is_same_origin(headers, None) {
            return true;
        }

        // Without `Sec-Fetch-Site`, a proxy that replaces `Host` looks like another origin.
        let token = fields.get("csrf_token").unwrap_or_default();
        let is_issued = |cookie| self.form_tokens.for_cookie(cookie).matches(token);
        !headers.contains_key(SEC_FETCH_SITE) && cookies(headers, &self.form_cookie).any(is_issued)
    }

    /// Builds the `Set-Cookie` value of a login. `SameSite=Lax` keeps shared links working, but
    /// withholds the cookie from cross-site POSTs.
    fn login_cookie(&self, headers: &HeaderMap, value: &str, seconds: u64) -> String {
        let is_secure = header(headers, FORWARDED_PROTO) == Some("https")
            || header(headers, ORIGIN).is_some_and(|origin| origin.starts_with("https://"));
        let secure = if is_secure { "; Secure" } else { "" };
        let name = &self.login_cookie;
        format!("{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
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

/// Returns the values of the request's cookies that are called `name`.
fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    header(headers, COOKIE)
        .unwrap_or_default()
        .split("; ")
        .filter_map(move |cookie| cookie.strip_prefix(name)?.strip_prefix('='))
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

/// Returns `true` if `origin` names the request's `Host`, or is where `login` has signed in.
fn is_own_origin(origin: &str, headers: &HeaderMap, login: Option<&Login>) -> bool {
    // Any site can make its origin `null`.
    let Some((_, authority)) = origin.split_once("://") else {
        return false;
    };
    header(headers, HOST) == Some(authority)
        || login.is_some_and(|login| login.origin.as_deref() == Some(origin))
}

/// Checks `Sec-Fetch-Site`, which browsers send only to HTTPS and loopback addresses, or else
/// `Origin`. Other clients send neither, and pass.
fn is_same_origin(headers: &HeaderMap, login: Option<&Login>) -> bool {
    match header(headers, SEC_FETCH_SITE) {
        Some(site) => site == "same-origin",
        None => header(headers, ORIGIN).is_none_or(|origin| is_own_origin(origin, headers, login)),
    }
}

/// Returns the path and query of `Referer`, unless it is another origin or the login page.
fn referer_path(headers: &HeaderMap, login: Option<&Login>) -> Option<String> {
    let page: Uri = header(headers, REFERER)?.parse().ok()?;
    let origin = format!("{}://{}", page.scheme()?, page.authority()?);
    let path = page.path_and_query()?.as_str();
    let is_returnable =
        is_own_origin(&origin, headers, login) && page.path() != "/login" && is_local_page(path);
    is_returnable.then(|| path.to_owned())
}

impl FromRequestParts<Arc<Site>> for Session {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, site: &Arc<Site>) -> Result<Self, Response> {
        let ConnectInfo(peer) = ConnectInfo::<SocketAddr>::from_request_parts(parts, site)
            .await
            .map_err(IntoResponse::into_response)?;

        match site.auth.authenticate(&parts.headers, peer.ip()) {
            Ok(session) => Ok(Session {
                referer: referer_path(&parts.headers, session.login.as_deref()),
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

pub(super) async fn login_form(
    State(site): State<Arc<Site>>,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    render_login(&site.auth, &headers, &fields, None)
}

fn render_login(
    auth: &Authenticator,
    headers: &HeaderMap,
    fields: &Fields,
    error: Option<(StatusCode, &str)>,
) -> Response {
    // Keep the browser's cookie, so that the forms in its other tabs stay valid.
    let fresh = Secret::generate();
    let cookie = cookies(headers, &auth.form_cookie)
        .next()
        .unwrap_or(fresh.expose());
    let csrf_token = auth.form_tokens.for_cookie(cookie);

    let body = html! {
        h1 { "Sign in" }
        @if auth.tokens.is_empty() {
            div.card.narrow {
                p { "Sign-in is disabled because no tokens are configured." }
                p { "Create a file with one line per user: a name, " code { "read" } " or " code { "write" } ", and a long random \
                    token. Set " code { "console_tokens" } " to its path and restart toa-outbox." }
                p { "Or start toa-outbox in a terminal, where it prints a sign-in link." }
            }
        } @else {
            form.card.narrow method="post" action="/login" data-accepts-link[auth.accepts_links] {
                @if let Some((_, error)) = error {
                    p.error role="alert" { (error) }
                }
                @if auth.accepts_links {
                    p { "Open the link that toa-outbox printed in its terminal, or enter the token from that link." }
                }
                input type="hidden" name="csrf_token" value=(csrf_token.expose());
                input type="hidden" name="next" value=(fields.get("next").unwrap_or("/"));
                label { "Token"
                    input type="password" name="token" required autofocus autocomplete="current-password";
                }
                button.primary { "Sign in" }
            }
        }
    };

    let status = error.map_or(StatusCode::OK, |(status, _)| status);
    let name = &auth.form_cookie;
    let cookie = format!("{name}={cookie}; Path=/login; HttpOnly; SameSite=Lax");
    let page = layout("Sign in", None, &body);
    (status, [(SET_COOKIE, cookie)], page).into_response()
}

/// Handles the sign-in form: checks the token, sets the cookie and redirects to the `next` page.
pub(super) async fn login(
    State(site): State<Arc<Site>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let auth = &site.auth;
    let refuse = |status, message| render_login(auth, &headers, &fields, Some((status, message)));

    // Failed sign-ins are throttled by IP address. Check the origin first, so that another site
    // cannot use up a visitor's attempts.
    if !auth.is_own_form(&headers, &fields) {
        tracing::debug!(client = %peer.ip(), "console sign-in failed: cross-site request");
        return refuse(StatusCode::FORBIDDEN, CSRF_MESSAGE);
    }

    let secret = fields.get("token").unwrap_or_default();
    let token = match auth.verify_token(secret, peer.ip(), Scheme::Form) {
        Ok(token) => token,
        Err(AuthError::Unauthenticated) => return refuse(StatusCode::FORBIDDEN, "Invalid token."),
        Err(AuthError::Throttled) => {
            return with_retry_after(refuse(StatusCode::TOO_MANY_REQUESTS, THROTTLED_MESSAGE));
        }
    };

    // End any previous login of this browser. Its cookie is about to be overwritten, so the user
    // could not sign out of it later.
    auth.end_login(&headers);
    let login = auth.logins.start(token, header(&headers, ORIGIN));
    tracing::info!(user = token.name, client = %peer.ip(), "console user signed in");

    let cookie = auth.login_cookie(&headers, login.cookie.expose(), LIFETIME.as_secs());
    // Accept only a page of this console, to prevent an open redirect.
    let target = fields.get("next").filter(|target| is_local_page(target));
    ([(SET_COOKIE, cookie)], Redirect::to(target.unwrap_or("/"))).into_response()
}

pub(super) async fn logout(State(site): State<Arc<Site>>, headers: HeaderMap) -> Response {
    let auth = &site.auth;
    let Some(login) = auth.find_login(&headers) else {
        return Redirect::to("/").into_response();
    };
    if !is_same_origin(&headers, Some(&login)) {
        return HttpError::new(StatusCode::FORBIDDEN, CSRF_MESSAGE).into_response();
    }

    auth.end_login(&headers);
    let clear_cookie = [(SET_COOKIE, auth.login_cookie(&headers, "", 0))];
    (clear_cookie, Redirect::to("/")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    const SECRET: &str = "0123456789abcdefghij";
    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn authenticator() -> Authenticator {
        let token = |name: &str, can_write, secret: String| Token {
            name: name.into(),
            can_write,
            secret: secret.into(),
        };
        let tokens = vec![
            token("anna", true, SECRET.into()),
            token("screen", false, format!("{SECRET}x")),
        ];
        Authenticator::new(tokens, false, 1)
    }

    fn headers<const N: usize>(pairs: [(HeaderName, &str); N]) -> HeaderMap {
        let header = |(name, value): (_, &str)| (name, HeaderValue::from_str(value).unwrap());
        pairs.map(header).into_iter().collect()
    }

    #[test]
    fn form_behind_a_proxy_needs_the_token_of_its_cookie() {
        let auth = authenticator();
        let token = auth.form_tokens.for_cookie("mine");
        let is_accepted = |extra: (HeaderName, &str), token: &str| {
            let headers = headers([
                (HOST, "127.0.0.1:1"),
                (ORIGIN, "http://console.example"),
                (COOKIE, "toa-outbox-1-form=mine"),
                extra,
            ]);
            auth.is_own_form(&headers, &Fields::parse(&format!("csrf_token={token}")))
        };

        let neutral = || (REFERER, "http://console.example/login");
        assert!(is_accepted(neutral(), token.expose()));
        assert!(is_accepted((SEC_FETCH_SITE, "same-origin"), ""));
        assert!(!is_accepted((SEC_FETCH_SITE, "same-site"), token.expose()));

        let of_other_cookie = auth.form_tokens.for_cookie("theirs");
        let of_other_process = authenticator().form_tokens.for_cookie("mine");
        for wrong in [
            "",
            "mine",
            of_other_cookie.expose(),
            of_other_process.expose(),
        ] {
            assert!(!is_accepted(neutral(), wrong), "{wrong}");
        }
    }

    #[test]
    fn login_behind_a_proxy_trusts_only_its_own_origin() {
        let auth = authenticator();
        for (signed_in_at, origin, is_trusted) in [
            ("http://console.example", "http://console.example", true),
            ("http://console.example", "http://console.example:81", false),
            ("http://console.example", "http://evil.example", false),
            ("null", "null", false),
        ] {
            let login = auth.logins.start(&auth.tokens[0], Some(signed_in_at));
            let page = format!("{origin}/rows");
            let headers = headers([(HOST, "127.0.0.1:1"), (ORIGIN, origin), (REFERER, &page)]);
            assert_eq!(is_same_origin(&headers, Some(&login)), is_trusted);
            assert_eq!(referer_path(&headers, Some(&login)).is_some(), is_trusted);
        }
    }

    #[test]
    fn cookie_is_secure_behind_a_tls_proxy() {
        for (header, is_secure) in [
            ((ORIGIN, "https://console.example"), true),
            ((FORWARDED_PROTO, "https"), true),
            ((ORIGIN, "http://console.example"), false),
        ] {
            let cookie = authenticator().login_cookie(&headers([header]), "value", 1);
            assert_eq!(cookie.ends_with("; Secure"), is_secure, "{cookie}");
        }
    }

    #[test]
    fn wrong_links_do_not_lock_out_a_generated_token() {
        let auth = Authenticator::new(authenticator().tokens, true, 1);
        for guess in 0..100 {
            let result = auth.verify_token(&guess.to_string(), CLIENT, Scheme::Form);
            assert!(result.is_err());
        }
        assert!(auth.verify_token(SECRET, CLIENT, Scheme::Form).is_ok());
    }

    #[test]
    fn bearer_token_is_matched_by_secret() {
        let with_bearer = |secret: &str| {
            let bearer = format!("Bearer {secret}");
            authenticator()
                .authenticate(&headers([(AUTHORIZATION, &bearer)]), CLIENT)
                .ok()
        };

        assert_eq!(with_bearer(SECRET).unwrap().name, "anna");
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
        let path_of =
            |referer| referer_path(&headers([(HOST, "console:1"), (REFERER, referer)]), None);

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
        assert_eq!(referer_path(&headers([(HOST, "console:1")]), None), None);
    }

    #[test]
    fn cross_site_form_is_rejected() {
        let auth = authenticator();
        let login = auth.logins.start(&auth.tokens[0], None);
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
