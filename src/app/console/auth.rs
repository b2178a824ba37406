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
    form::{Fields, address},
    view::{Refusal, draw},
};
use crate::{app::config::Token, model::row::now};

/// How long a browser is known, in seconds.
const SESSION: i64 = 12 * 3600;

/// The answer to somebody who wants to do something and is not signed in, for example because the [`SESSION`] has ended.
const SIGNED_OUT: &str = "Nothing was done: this takes a token with the right to act, and you are not signed in, or not any more. Sign in, and \
                          do it again.";

/// The name of its cookie.
const NAME: &str = "toa-outbox";

const FORWARDED: HeaderName = HeaderName::from_static("x-forwarded-proto");
const SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The headers that proxies add to the requests of others.
const PROXIED: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

pub(super) struct Access {
    tokens: Vec<Token>,
    /// Whether only this machine can ask.
    is_local: bool,
}

/// Whoever asks.
#[derive(Clone, Debug, Default)]
pub(super) struct Visitor {
    /// None: somebody on this machine.
    pub(super) name: Option<String>,
    pub(super) may_act: bool,
    /// What the forms of his pages carry. None where no browser asks.
    pub(super) form: Option<String>,
    /// The page of this console from which he comes, with its search.
    pub(super) from: Option<String>,
}

impl Visitor {
    fn of(token: &Token, form: Option<String>) -> Self {
        Self {
            name: Some(token.name.clone()),
            may_act: token.may_act,
            form,
            from: None,
        }
    }

    /// The field by which a form shows that it is of a page of ours.
    pub(super) fn proof(&self) -> Markup {
        html! { input type="hidden" name="form" value=[self.form.as_deref()]; }
    }

    /// Whether what he sends in a form is his own, and he may act.
    pub(super) fn acts(&self, headers: &HeaderMap, fields: &Fields) -> Result<&str, Refusal> {
        let is_own = self.form.is_none() || fields.get("form") == self.form.as_deref();
        let reason = match &self.name {
            None => SIGNED_OUT,
            Some(_) if !self.may_act => {
                "This takes a token with the right to act. Yours may only look."
            }
            Some(name) if is_own && is_from_here(headers) => return Ok(name),
            Some(_) => {
                "This request does not come from a page of this console. Nothing was done. Open the page again."
            }
        };
        Err(Refusal::new(StatusCode::FORBIDDEN, reason))
    }
}

impl Access {
    pub(super) fn new(tokens: Vec<Token>, is_local: bool) -> Self {
        Self { tokens, is_local }
    }

    fn visitor(&self, headers: &HeaderMap) -> Option<Visitor> {
        let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
        if let Some(secret) = text(AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer ")) {
            let token = self.token(secret)?;
            return Some(Visitor::of(token, None));
        }
        let cookies = text(COOKIE).into_iter().flat_map(|all| all.split("; "));
        let mut cookies = cookies.filter_map(|cookie| cookie.strip_prefix(NAME)?.strip_prefix('='));
        if let Some(known) = cookies.find_map(|cookie| self.known(cookie, now())) {
            return Some(known);
        }
        let is_proxied = PROXIED.iter().any(|name| headers.contains_key(*name));
        let is_open = self.is_local && !is_proxied && text(HOST).is_some_and(is_this_machine);
        is_open.then(Visitor::default)
    }

    /// The token with this secret. How long it takes tells nothing of the others.
    fn token(&self, secret: &str) -> Option<&Token> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, NAME.as_bytes());
        let given = hmac::sign(&key, secret.trim().as_bytes());
        let fits = |token: &&Token| {
            hmac::verify(
                &key,
                token.secret.expose_secret().as_bytes(),
                given.as_ref(),
            )
            .is_ok()
        };
        self.tokens.iter().find(fits)
    }

    /// Whose cookie this is, if we made it and it has not ended.
    fn known(&self, cookie: &str, now: i64) -> Option<Visitor> {
        let (said, _) = cookie.rsplit_once('.')?;
        let (name, until) = said.split_once('.')?;
        let token = self.tokens.iter().find(|token| token.name == name)?;
        let is_ours = signed(token, said) == cookie && until.parse::<i64>().ok()? > now;
        is_ours.then(|| Visitor::of(token, Some(signature(token, cookie))))
    }
}

/// A text with a signature that only the token makes.
fn signed(token: &Token, text: &str) -> String {
    format!("{text}.{}", signature(token, text))
}

fn signature(token: &Token, text: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.secret.expose_secret().as_bytes());
    hex::encode(hmac::sign(&key, text.as_bytes()))
}

/// Whether a name is one of this machine, whatever the port.
fn is_this_machine(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.chars().all(|c| c.is_ascii_digit()) => name,
        _ => host,
    };
    ["localhost", "127.0.0.1", "[::1]"].contains(&name)
}

/// Whether a browser says that a request comes from a page of ours. Where nothing is said, no browser asks.
fn is_from_here(headers: &HeaderMap) -> bool {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let is_same_site = text(SITE).is_none_or(|site| site == "same-origin");
    let host = text(HOST).unwrap_or_default();
    let is_same_host = text(ORIGIN).is_none_or(|origin| {
        let origin = origin.split_once("://");
        origin.is_some_and(|(_, origin)| origin == host)
    });
    is_same_site && is_same_host
}

/// The page of this console on which somebody has followed a link or sent a form; none if that was the login.
fn from(headers: &HeaderMap) -> Option<String> {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let page: Uri = text(REFERER)?.parse().ok()?;
    let is_ours = page.authority().map(|of| of.as_str()) == text(HOST);
    let leads_back = is_ours && page.path() != "/login";
    let path = page.path_and_query().filter(|_| leads_back)?;
    Some(path.as_str().to_owned())
}

impl FromRequestParts<Arc<Console>> for Visitor {
    type Rejection = Response;

    async fn from_request_parts(
        parts: &mut Parts,
        console: &Arc<Console>,
    ) -> Result<Self, Response> {
        if let Some(visitor) = console.access.visitor(&parts.headers) {
            let from = from(&parts.headers);
            return Ok(Visitor { from, ..visitor });
        }
        let wanted = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        if wanted.starts_with("/api/") {
            let reason = "This takes a token: Authorization: Bearer TOKEN";
            return Err(Refusal::new(StatusCode::UNAUTHORIZED, reason).in_json());
        }
        if parts.method == Method::POST {
            // The login would lead back to this address, but without what the form says.
            return Err(Refusal::new(StatusCode::FORBIDDEN, SIGNED_OUT).into_response());
        }
        Err(Redirect::to(&address("/login", [("to", wanted)])).into_response())
    }
}

/// Where somebody says who he is.
pub(super) async fn form(State(console): State<Arc<Console>>, fields: Fields) -> Response {
    ask(&console, &fields, None)
}

fn ask(console: &Console, fields: &Fields, problem: Option<&str>) -> Response {
    let body = html! {
        @if console.access.tokens.is_empty() {
            div.card.narrow {
                p { "Nobody can sign in here yet, because the program was started without tokens." }
                p { "Write a file with a name, the word " code { "read" } " or " code { "act" } ", and a long random token on each line. Name the \
                     file in the setting " code { "console_tokens" } ", and start the program again." }
            }
        } @else {
            form.card.narrow method="post" action="/login" {
                @if let Some(problem) = problem {
                    p.problem role="alert" { (problem) }
                }
                input type="hidden" name="to" value=(fields.get("to").unwrap_or("/"));
                label { "Your token"
                    input type="password" name="token" required autofocus autocomplete="current-password";
                }
                button.main { "Sign in" }
            }
        }
    };
    let status = match problem {
        Some(_) => StatusCode::FORBIDDEN,
        None => StatusCode::OK,
    };
    (status, draw(None, "/login", "Sign in", &body)).into_response()
}

pub(super) async fn login(
    State(console): State<Arc<Console>>,
    headers: HeaderMap,
    fields: Fields,
) -> Response {
    let secret = fields.get("token").unwrap_or_default();
    let token = console.access.token(secret);
    let Some(token) = token.filter(|_| is_from_here(&headers)) else {
        return ask(&console, &fields, Some("No one has this token."));
    };
    let until = now() + SESSION * 1000;
    let cookie = signed(token, &format!("{}.{until}", token.name));
    // Only to our own pages, or else another site could have somebody follow a link through here.
    let to = fields
        .get("to")
        .filter(|to| to.starts_with('/') && !to.starts_with("//") && !to.contains('\\'));
    let to = Redirect::to(to.unwrap_or("/"));
    tracing::info!(who = token.name, "console: signed in");
    ([(SET_COOKIE, keep(&headers, &cookie, SESSION))], to).into_response()
}

pub(super) async fn logout(headers: HeaderMap) -> Response {
    let forget = [(SET_COOKIE, keep(&headers, "", 0))];
    (forget, Redirect::to("/")).into_response()
}

/// A cookie that scripts cannot read. Links that are followed from elsewhere bring it, as those to a row in a chat; forms do not.
fn keep(headers: &HeaderMap, value: &str, seconds: i64) -> String {
    let is_secure = headers.get(FORWARDED).is_some_and(|by| by == "https");
    let secure = if is_secure { "; Secure" } else { "" };
    format!("{NAME}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::HeaderValue;

    const SECRET: &str = "0123456789abcdefghij";

    fn access(is_local: bool) -> Access {
        let token = |name: &str, may_act, secret: String| Token {
            name: name.into(),
            may_act,
            secret: secret.into(),
        };
        let tokens = vec![
            token("anna", true, SECRET.into()),
            token("screen", false, format!("{SECRET}x")),
        ];
        Access::new(tokens, is_local)
    }

    fn headers<const N: usize>(all: [(HeaderName, &str); N]) -> HeaderMap {
        let header = |(name, value): (_, &str)| (name, HeaderValue::from_str(value).unwrap());
        all.map(header).into_iter().collect()
    }

    #[test]
    fn anybody_on_this_machine_may_look_by_its_own_name() {
        for (host, is_let_in) in [
            ("localhost:9464", true),
            ("127.0.0.1:9464", true),
            ("[::1]", true),
            ("rebound.example:9464", false),
            ("localhost.example", false),
        ] {
            let visitor = access(true).visitor(&headers([(HOST, host)]));
            assert_eq!(visitor.is_some(), is_let_in, "{host}");
            assert!(visitor.is_none_or(|visitor| !visitor.may_act));
        }
        let elsewhere = access(false).visitor(&headers([(HOST, "localhost")]));
        assert!(elsewhere.is_none());
    }

    /// A proxy such as nginx asks for `localhost` by default, whatever name the browser asked for.
    #[test]
    fn who_comes_through_a_proxy_is_not_on_this_machine() {
        for name in PROXIED {
            let added = (HeaderName::from_static(name), "203.0.113.7");
            let visitor = access(true).visitor(&headers([(HOST, "localhost:9464"), added]));
            assert!(visitor.is_none(), "{name}");
        }
    }

    #[test]
    fn a_token_is_known_by_its_secret() {
        let by = |secret: &str| {
            let bearer = format!("Bearer {secret}");
            access(false).visitor(&headers([(AUTHORIZATION, &bearer)]))
        };
        assert_eq!(by(SECRET).unwrap().name.as_deref(), Some("anna"));
        assert!(!by(&format!("{SECRET}x")).unwrap().may_act);
        assert!(by("").is_none() && by("0123456789").is_none());
    }

    #[test]
    fn a_cookie_ends_and_cannot_be_made_up() {
        let access = access(false);
        let anna = &access.tokens[0];
        let cookie = signed(anna, "anna.1000");
        let known = access.known(&cookie, 999).unwrap();
        assert!(known.may_act && known.form.is_some());
        assert!(access.known(&cookie, 1000).is_none(), "it has ended");
        let longer = cookie.replace("1000", "2000");
        assert!(access.known(&longer, 999).is_none());
        assert!(access.known(&signed(anna, "screen.1000"), 999).is_none());
    }

    #[test]
    fn nobody_is_sent_back_to_the_login_or_to_another_site() {
        let came = |referer| from(&headers([(HOST, "console:1"), (REFERER, referer)]));
        let search = came("http://console:1/rows?state=dead&sink=shop");
        assert_eq!(search.as_deref(), Some("/rows?state=dead&sink=shop"));
        for other in [
            "http://console:1/login?to=%2Freview",
            "http://evil.example/rows",
            "/rows",
        ] {
            assert_eq!(came(other), None, "{other}");
        }
        assert_eq!(from(&headers([(HOST, "console:1")])), None);
    }

    #[test]
    fn a_form_of_another_site_does_nothing() {
        let access = access(false);
        let anna = access.known(&signed(&access.tokens[0], "anna.1000"), 0);
        let anna = anna.unwrap();
        let own = Fields::parse(&format!("form={}", anna.form.as_ref().unwrap()));
        let here = [(HOST, "console:1"), (ORIGIN, "http://console:1")];
        assert!(anna.acts(&headers(here.clone()), &own).is_ok());
        assert!(anna.acts(&headers(here), &Fields::default()).is_err());
        let elsewhere = [(HOST, "console:1"), (ORIGIN, "http://evil.example")];
        assert!(anna.acts(&headers(elsewhere), &own).is_err());
        assert!(anna.acts(&headers([(SITE, "cross-site")]), &own).is_err());
        let reader = Visitor {
            may_act: false,
            ..anna
        };
        assert!(reader.acts(&headers([]), &own).is_err());
    }
}
