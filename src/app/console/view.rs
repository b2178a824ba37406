//! One question with two answers: a page, and JSON.

use std::sync::Arc;

use axum::{
    Router,
    extract::State,
    http::{
        StatusCode,
        header::{
            CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY,
            X_CONTENT_TYPE_OPTIONS,
        },
    },
    response::{Html, IntoResponse, Response},
    routing::get,
};
use maud::{DOCTYPE, Markup, html};
use serde_json::{Value, json};

use super::{Console, auth::Visitor, form::Fields};
use crate::{
    admin::{Date, Problem, span},
    error::Error,
    model::row::now,
};

/// Nothing but what this program itself sends; no frames, and no scripts or styles within a page.
const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The pages by their addresses, as they are named at the top of each.
const PAGES: [(&str, &str); 6] = [
    ("/", "Overview"),
    ("/failures", "Failures"),
    ("/rows", "Rows"),
    ("/sinks", "Sinks"),
    ("/live", "Live"),
    ("/actions", "Actions"),
];

/// What is asked for by an address.
pub(super) trait View: Sized + Send {
    /// The page that it belongs to.
    const PAGE: &str;

    fn ask(
        console: &Console,
        fields: &Fields,
    ) -> impl Future<Output = Result<Self, Problem>> + Send;

    /// The name of its page, unless it has one of its own.
    fn title(&self) -> String {
        let page = PAGES.iter().find(|(path, _)| *path == Self::PAGE);
        page.map_or_else(String::new, |(_, name)| (*name).to_owned())
    }

    fn draw(&self, visitor: &Visitor) -> Markup;

    fn json(&self) -> Value;

    /// After how many seconds the page is to be drawn again; none: it stays as it is.
    fn refresh(&self) -> Option<u32> {
        None
    }
}

/// A view at two addresses.
pub(super) fn shown<V: View + 'static>(path: &str, api: &str) -> Router<Arc<Console>> {
    let json = async |State(console): State<Arc<Console>>, _: Visitor, fields: Fields| {
        let view = V::ask(&console, &fields).await;
        let view = view.map_err(|problem| Refusal::from(problem).in_json())?;
        Ok::<_, Response>(answer(&view.json()))
    };
    Router::new()
        .route(path, get(page::<V>))
        .route(api, get(json))
}

/// The page of a view. A form posts what may not fit into an address: proxies refuse addresses of more than 8 KB.
pub(super) async fn page<V: View>(
    State(console): State<Arc<Console>>,
    visitor: Visitor,
    fields: Fields,
) -> Result<Response, Refusal> {
    let view = V::ask(&console, &fields).await?;
    let body = html! {
        div data-refresh=[view.refresh()] { (view.draw(&visitor)) }
    };
    Ok(draw(Some(&visitor), V::PAGE, &view.title(), &body))
}

pub(super) fn answer(value: &Value) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/json"),
        (CACHE_CONTROL, "no-store"),
    ];
    (headers, format!("{value}\n")).into_response()
}

/// A whole page. Without a visitor, nobody knows yet who that is.
pub(super) fn draw(visitor: Option<&Visitor>, at: &str, title: &str, body: &Markup) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · toa-outbox" }
                link rel="stylesheet" href="/style.css";
                link rel="icon" href="/icon.svg";
                script src="/script.js" defer {}
            }
            body {
                a.skip href="#main" { "Skip to the content" }
                header {
                    a.brand href="/" { "toa-outbox" }
                    @if let Some(visitor) = visitor {
                        nav aria-label="Pages" {
                            @for (path, name) in PAGES {
                                a href=(path) aria-current=[(path == at).then_some("page")] { (name) }
                            }
                        }
                        form.find action="/row" role="search" {
                            input type="search" name="id" placeholder="Row id" aria-label="Find a row by its id" required;
                        }
                        (who(visitor))
                    }
                }
                main id="main" {
                    h1 { (title) }
                    (body)
                }
            }
        }
    };
    let headers = [
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "same-origin"),
    ];
    (headers, Html(page.into_string())).into_response()
}

fn who(visitor: &Visitor) -> Markup {
    html! {
        @match &visitor.name {
            Some(name) => form.who method="post" action="/logout" {
                span title=(if visitor.may_act { "may act" } else { "may only look" }) { (name) }
                button.quiet { "Sign out" }
            },
            None => a.who href="/login" { "Sign in to act" },
        }
    }
}

/// Why something that was asked for is not shown, or was not done.
pub(super) struct Refusal {
    status: StatusCode,
    reason: String,
}

impl Refusal {
    pub(super) fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }

    /// For a program that asks.
    pub(super) fn in_json(self) -> Response {
        (self.status, answer(&json!({ "problem": self.reason }))).into_response()
    }
}

impl From<Problem> for Refusal {
    fn from(problem: Problem) -> Self {
        let status = match &problem {
            Problem::Error(Error::Setting { .. }) => StatusCode::BAD_REQUEST,
            Problem::Error(_) => StatusCode::BAD_GATEWAY,
            Problem::Because(_) => StatusCode::CONFLICT,
        };
        Self::new(status, problem.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let body = html! {
            p.problem role="alert" { (self.reason) }
            @if self.status == StatusCode::FORBIDDEN { p { a href="/login" { "Sign in" } } }
            p { a href="/" { "Go to the overview" } }
        };
        let title = match self.status {
            StatusCode::BAD_GATEWAY => "MongoDB does not answer as it should",
            StatusCode::FORBIDDEN => "You may not do this",
            _ => "This cannot be done",
        };
        (self.status, draw(None, "", title, &body)).into_response()
    }
}

/// A table that becomes a list of cards on a narrow screen.
pub(super) fn table(columns: &[&str], rows: impl IntoIterator<Item = Vec<Markup>>) -> Markup {
    html! {
        table {
            thead { tr {
                @for column in columns { th scope="col" { (column) } }
            } }
            tbody {
                @for row in rows {
                    tr {
                        @for (column, cell) in columns.iter().zip(row) {
                            td data-label=(column) { (cell) }
                        }
                    }
                }
            }
        }
    }
}

/// A number as people read it, and whether there are more.
pub(super) fn count(number: u64, more: bool) -> String {
    let digits = number.to_string();
    let groups = digits.as_bytes().rchunks(3).rev();
    let groups: Vec<_> = groups.map(String::from_utf8_lossy).collect();
    let more = if more { "+" } else { "" };
    format!("{}{more}", groups.join("\u{202f}"))
}

/// A moment by how long ago it was, or is to come, with the exact time for who asks.
pub(super) fn ago(date: Date) -> Markup {
    let millis = now() - date.0;
    html! {
        time datetime=(date) title=(date) {
            @if millis >= 0 { (span(millis)) " ago" } @else { "in " (span(-millis)) }
        }
    }
}

pub(super) fn attempts(number: u32) -> String {
    match number {
        1 => "1 attempt".into(),
        number => format!("{number} attempts"),
    }
}

/// A word in a colour that means something.
pub(super) fn badge(kind: &str, word: &str) -> Markup {
    html! { span class={ "badge " (kind) } { (word) } }
}

/// What is shown where there is nothing.
pub(super) fn nothing(text: &str) -> Markup {
    html! { p.nothing { (text) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(count(7, false), "7");
        assert_eq!(count(10_000, true), "10\u{202f}000+");
        assert_eq!(count(1_234_567, false), "1\u{202f}234\u{202f}567");
    }
}
