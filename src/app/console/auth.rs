//! Who may look, and who may act.
//!
//! Where only this machine can reach the console, anybody on it may look. Everybody else takes a token from the file of tokens, also through
//! a proxy on this machine that says so. A browser is given a cookie for it, which every replica with the same file accepts: it holds a name and the time
//! when it ends, signed with the token itself, and is worth nothing once that is taken out of the file.
//!
//! Another site can have a browser send requests here. They bring no cookie, as that is only sent by a page of ours or with a link that is
//! followed; and whatever acts must carry a value too that only our pages have. A name that another site points at this machine is
//! refused, since nobody needs a token to look from here.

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

/// How long a browser is known, in seconds.
const SESSION_SECS: i64 = 12 * 3600;

/// The answer to somebody who wants to do something and is not signed in, for example because the [`SESSION`] has ended.
const SIGNED_OUT_MESSAGE: &str = "Nothing was done: this takes a token with the right to act, and you are not signed in, or not any more. Sign in, and \
                          do it again.";

/// The name of its cookie.
const COOKIE_NAME: &str = "toa-outbox";

const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The headers that proxies add to the requests of others.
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
    /// Whether only this machine can ask.
    is_loopback: bool,
}

/// Whoever asks.
#[derive(Clone, Debug, Default)]
pub(super) struct Session {
    /// None: somebody on this machine.
    pub(super) name: Option<String>,
    pub(super) can_write: bool,
    /// What the forms of his pages carry. None where no browser asks.
    pub(super) csrf_token: Option<String>,
    /// The page of this console from which he comes, with its search.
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

    /// The field by which a form shows that it is of a page of ours.
    pub(super) fn csrf_input(&self) -> Markup {
        html! { input type="hidden" name="form" value=[self.csrf_token.as_deref()]; }
    }

    /// Whether what he sends in a form is his own, and he may act.
    pub(super) fn authorize_write(
        &self,
        headers: &HeaderMap,
        fields: &Fields,
    ) -> Result<&str, HttpError> {
        let is_csrf_valid =
            self.csrf_token.is_none() || fields.get("form") == self.csrf_token.as_deref();
        let reason = match &self.name {
            None => SIGNED_OUT_MESSAGE,
            Some(_) if !self.can_write => {
                "This takes a token with the right to act. Yours may only look."
            }
            Some(name) if is_csrf_valid && is_same_origin(headers) => return Ok(name),
            Some(_) => {
                "This request does not come from a page of this console. Nothing was done. Open the page again."
            }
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
        let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(secret) = header(AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "))
        {
            let token = self.find_token(secret)?;
            return Some(Session::from_token(token, None));
        }
        let cookies = header(COOKIE)
            .into_iter()
            .flat_map(|value| value.split("; "));
        let mut cookies =
            cookies.filter_map(|cookie| cookie.strip_prefix(COOKIE_NAME)?.strip_prefix('='));
        if let Some(session) = cookies.find_map(|cookie| self.verify_cookie(cookie, now_millis())) {
            return Some(session);
        }
        let is_proxied = PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        let allow_anonymous =
            self.is_loopback && !is_proxied && header(HOST).is_some_and(is_localhost);
        allow_anonymous.then(Session::default)
    }

    /// The token with this secret. How long it takes tells nothing of the others.
    fn find_token(&self, secret: &str) -> Option<&Token> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, COOKIE_NAME.as_bytes());
        let tag = hmac::sign(&key, secret.trim().as_bytes());
        let matches = |token: &&Token| {
            hmac::verify(&key, token.secret.expose_secret().as_bytes(), tag.as_ref()).is_ok()
        };
        self.tokens.iter().find(matches)
    }

    /// Whose cookie this is, if we made it and it has not ended.
    fn verify_cookie(&self, cookie: &str, now: i64) -> Option<Session> {
        let (payload, _) = cookie.rsplit_once('.')?;
        let (name, expires_at) = payload.split_once('.')?;
        let token = self.tokens.iter().find(|token| token.name == name)?;
        let is_valid = sign(token, payload) == cookie && expires_at.parse::<i64>().ok()? > now;
        is_valid.then(|| Session::from_token(token, Some(signature(token, cookie))))
    }
}

/// A text with a signature that only the token makes.
fn sign(token: &Token, text: &str) -> String {
    format!("{text}.{}", signature(token, text))
}

fn signature(token: &Token, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.secret.expose_secret().as_bytes());
    hex::encode(hmac::sign(&key, text.as_bytes()))
}

/// Whether a name is one of this machine, whatever the port.
fn is_localhost(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.chars().all(|c| c.is_ascii_digit()) => name,
        _ => host,
    };
    ["localhost", "127.0.0.1", "[::1]"].contains(&name)
}

/// Whether a browser says that a request comes from a page of ours. Where nothing is said, no browser asks.
fn is_same_origin(headers: &HeaderMap) -> bool {
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let is_same_site = header(SEC_FETCH_SITE).is_none_or(|site| site == "same-origin");
    let host = header(HOST).unwrap_or_default();
    let is_same_host = header(ORIGIN).is_none_or(|origin| {
        let origin = origin.split_once("://");
        origin.is_some_and(|(_, origin)| origin == host)
    });
    is_same_site && is_same_host
}

/// The page of this console on which somebody has followed a link or sent a form; none if that was the login.
fn referer_path(headers: &HeaderMap) -> Option<String> {
    let header = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let page: Uri = header(REFERER)?.parse().ok()?;
    let is_same_host = page.authority().map(|authority| authority.as_str()) == header(HOST);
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
            let reason = "This takes a token: Authorization: Bearer TOKEN";
            return Err(HttpError::new(StatusCode::UNAUTHORIZED, reason).into_json());
        }
        if parts.method == Method::POST {
            // The login would lead back to this address, but without what the form says.
            return Err(HttpError::new(StatusCode::FORBIDDEN, SIGNED_OUT_MESSAGE).into_response());
        }
        Err(Redirect::to(&url("/login", [("to", target)])).into_response())
    }
}

/// Where somebody says who he is.
pub(super) async fn login_form(State(console): State<Arc<Console>>, fields: Fields) -> Response {
    render_login(&console, &fields, None)
}

fn render_login(console: &Console, fields: &Fields, error: Option<&str>) -> Response {
    let body = html! {
        @if console.auth.tokens.is_empty() {
            div.card.narrow {
                p { "Nobody can sign in here yet, because the program was started without tokens." }
                p { "Write a file with a name, the word " code { "read" } " or " code { "act" } ", and a long random token on each line. Name the \
                     file in the setting " code { "console_tokens" } ", and start the program again." }
            }
        } @else {
            form.card.narrow method="post" action="/login" {
                @if let Some(error) = error {
                    p.problem role="alert" { (error) }
                }
                input type="hidden" name="to" value=(fields.get("to").unwrap_or("/"));
                label { "Your token"
                    input type="password" name="token" required autofocus autocomplete="current-password";
                }
                button.main { "Sign in" }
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
        return render_login(&console, &fields, Some("No one has this token."));
    };
    let expires_at = now_millis() + SESSION_SECS * 1000;
    let cookie = sign(token, &format!("{}.{expires_at}", token.name));
    // Only to our own pages, or else another site could have somebody follow a link through here.
    let target = fields.get("to").filter(|target| {
        target.starts_with('/') && !target.starts_with("//") && !target.contains('\\')
    });
    let redirect = Redirect::to(target.unwrap_or("/"));
    tracing::info!(who = token.name, "console: signed in");
    (
        [(SET_COOKIE, session_cookie(&headers, &cookie, SESSION_SECS))],
        redirect,
    )
        .into_response()
}

pub(super) async fn logout(headers: HeaderMap) -> Response {
    let clear_cookie = [(SET_COOKIE, session_cookie(&headers, "", 0))];
    (clear_cookie, Redirect::to("/")).into_response()
}

/// A cookie that scripts cannot read. Links that are followed from elsewhere bring it, as those to a row in a chat; forms do not.
fn session_cookie(headers: &HeaderMap, value: &str, seconds: i64) -> String {
    let is_secure = headers
        .get(FORWARDED_PROTO)
        .is_some_and(|proto| proto == "https");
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

    /// A proxy such as nginx asks for `localhost` by default, whatever name the browser asked for.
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
        assert!(auth.verify_cookie(&cookie, 1000).is_none(), "it has ended");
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
            "http://console:1/login?to=%2Freview",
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
        let form = Fields::parse(&format!("form={}", anna.csrf_token.as_ref().unwrap()));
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
