//! The [`View`] trait, the navigation and shared HTML helpers.

use std::{fmt::Display, sync::Arc};

use axum::{Router, extract::State, response::Response, routing::get};
use maud::{Markup, html};
use toa_outbox_core::{
    error::Result,
    model::{
        issue::Severity,
        row::{Date, now_millis},
    },
    store::inspect::{DeliveryState, cause},
    util::{clock::format_millis, variant::unknown_variant},
};
use toa_outbox_relay::admin::invalid_arg;

use super::{
    Console, Site,
    auth::Session,
    form::{Fields, current_tenant, tenant_input, url},
    response::{HttpError, json_response, layout},
};

/// Navigation entries, as path and title.
const PAGES: [(&str, &str); 6] = [
    ("/", "Overview"),
    ("/tenants", "Tenants"),
    ("/failures", "Failures"),
    ("/rows", "Rows"),
    ("/sinks", "Sinks"),
    ("/actions", "Actions"),
];

/// A query result that renders as both an HTML page and JSON.
pub(super) trait View: Sized + Send {
    /// The path of the navigation entry to highlight.
    const PAGE: &str;

    fn load(console: &Console, fields: &Fields) -> impl Future<Output = Result<Self>> + Send;

    fn title(&self) -> String {
        let page = PAGES.iter().find(|(path, _)| *path == Self::PAGE);
        page.map_or_else(String::new, |(_, name)| (*name).to_owned())
    }

    fn heading(&self) -> Markup {
        html! { h1 { (self.title()) } }
    }

    fn render(&self, session: &Session) -> Markup;

    /// Returns what displays as JSON. A `Value` would round the numbers of a payload.
    fn to_json(&self) -> impl Display;

    /// The auto-refresh interval, or `None` to disable it.
    fn refresh_secs(&self) -> Option<u32> {
        None
    }
}

/// Serves `V` as HTML at `path` and as JSON at `api`.
pub(super) fn view_routes<V: View + 'static>(path: &str, api: &str) -> Router<Arc<Site>> {
    Router::new()
        .route(path, get(page_handler::<V>))
        .route(api, get(json_handler::<V>))
}

pub(super) async fn json_handler<V: View>(
    State(site): State<Arc<Site>>,
    _: Session,
    fields: Fields,
) -> Response {
    // A form leaves it blank. An application that does would show a customer everyone's rows.
    if fields.submitted().any(|field| field == ("endpoint", "")) {
        let error = invalid_arg(
            "endpoint",
            "",
            "the value is empty; give one, or omit the parameter",
        );
        return HttpError::from(error).into_json();
    }

    match load::<V>(&site, &fields).await {
        Ok((_, view)) => json_response(&view.to_json()),
        Err(error) => error.into_json(),
    }
}

async fn load<V: View>(site: &Site, fields: &Fields) -> Result<(Arc<Console>, V), HttpError> {
    let load = async {
        let (console, fields) = site.select(fields).await?;
        let view = V::load(&console, &fields).await?;
        Ok((console, view))
    };
    let result = load.await;
    result.map_err(|error| HttpError::concealed(error, site.main.privacy))
}

/// Renders `V` as a page. Also handles POST, since proxies reject URLs longer than about 8 KB.
pub(super) async fn page_handler<V: View>(
    State(site): State<Arc<Site>>,
    session: Session,
    fields: Fields,
) -> Result<Response, HttpError> {
    let (console, view) = load::<V>(&site, &fields).await?;
    let pages = list_pages(&console).await;

    Ok(site.render(&console, || {
        let body = html! {
            div data-refresh=[view.refresh_secs()] { (view.heading()) (view.render(&session)) }
        };
        let title = match current_tenant() {
            Some(tenant) => format!("{} · {tenant}", view.title()),
            None => view.title(),
        };
        layout(&title, Some(navigation(&session, &pages, V::PAGE)), &body)
    }))
}

/// Returns the [`PAGES`] that `console` has.
async fn list_pages(console: &Console) -> Vec<(&'static str, &'static str)> {
    let is_home = console.tenants.is_some();
    let has_rows = !is_home || console.outboxes_with_rows().await.is_ok();

    let mut pages = PAGES.to_vec();
    pages.retain(|(path, _)| match *path {
        "/tenants" => is_home,
        "/failures" | "/rows" => has_rows,
        _ => true,
    });
    pages
}

/// Renders the links to the `pages`, the search box and the user menu.
fn navigation(session: &Session, pages: &[(&str, &str)], current_path: &str) -> Markup {
    let is_home = pages.iter().any(|(path, _)| *path == "/tenants");
    let (hint, label) = if is_home {
        (
            "Tenant or id",
            "Find a tenant, or a row by the id of its message",
        )
    } else {
        ("Row id or key", "Find rows by id or key")
    };

    html! {
        @if let Some(tenant) = current_tenant() {
            span.tenant { a href="/" { "All tenants" } " / " strong { (tenant) } }
        }
        nav aria-label="Pages" {
            @for &(path, name) in pages {
                a href=(url(path, [])) aria-current=[(path == current_path).then_some("page")] { (name) }
            }
        }
        form.row-search action="/search" role="search" {
            input type="search" name="q" placeholder=(hint) aria-label=(label) required;
            (tenant_input())
        }
        form.user-menu method="post" action="/logout" {
            span title=(if session.can_write { "Read and write access" } else { "Read-only access" }) { (session.name) }
            button.subtle { "Sign out" }
        }
    }
}

/// Renders a table. The `data-label` attributes let it collapse into cards on narrow screens.
pub(super) fn table(columns: &[&str], rows: impl IntoIterator<Item = Vec<Markup>>) -> Markup {
    html! {
        table {
            thead { tr {
                @for column in columns {
                    th scope="col" { @if column.is_empty() { span.unseen { "Actions" } } @else { (column) } }
                }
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

/// Renders a [`table`] in which each row takes one line. A cell with the class `reason` gets the
/// width that the others leave.
pub(super) fn list(columns: &[&str], rows: impl IntoIterator<Item = Vec<Markup>>) -> Markup {
    html! { div.list { (table(columns, rows)) } }
}

/// Renders the gist of `error` for a [`list`], with the whole text as a tooltip.
pub(super) fn error_cell(error: &str) -> Markup {
    html! { span.reason title=(error) { (cause::brief(error)) } }
}

pub(super) fn stat_tile(href: &str, name: &str, value: &str, severity: Option<Severity>) -> Markup {
    html! {
        a.stat-tile.bad[severity.is_some()] href=(href) { span { (name) } strong { (value) } }
    }
}

/// Renders the heading of an overview, in the color of the worst issue.
pub(super) fn verdict(text: &str, severity: Option<Severity>) -> Markup {
    let class = match severity {
        Some(Severity::Error) => "bad",
        Some(_) => "warn",
        None => "good",
    };
    html! { h1 class={ "verdict " (class) } { (text) } }
}

pub(super) fn row_link(row: &str) -> Markup {
    html! { a.id.row-id href=(url("/row", [("id", row)])) { (row) } }
}

/// Only named events have a name.
pub(super) fn event_name(name: Option<&str>) -> Markup {
    html! { (name.unwrap_or("entity change")) }
}

/// Links a key to all of its rows.
pub(super) fn row_key(key: Option<&str>) -> Markup {
    html! {
        @match key {
            Some(key) => a.id href=(url("/rows", [("key", key)])) { (key) },
            None => "-",
        }
    }
}

pub(super) fn button(href: &str, text: &str) -> Markup {
    html! { a.button href=(href) { (text) } }
}

/// Formats a number with thousands separators.
pub(super) fn format_number(number: u64) -> String {
    let digits = number.to_string();
    let groups: Vec<_> = digits
        .as_bytes()
        .rchunks(3)
        .rev()
        .map(String::from_utf8_lossy)
        .collect();
    groups.join("\u{202f}")
}

/// Like [`format_number`], with a `+` suffix if `count` is a lower bound.
pub(super) fn format_count(count: u64, truncated: bool) -> String {
    let suffix = if truncated { "+" } else { "" };
    format!("{}{suffix}", format_number(count))
}

/// Renders "5m ago" or "in 5m", with the exact time as a tooltip.
pub(super) fn relative_time(date: Date) -> Markup {
    let millis = now_millis() - date.0;
    html! {
        time datetime=(date) title=(date) {
            @if millis >= 0 { (format_millis(millis)) " ago" } @else { "in " (format_millis(-millis)) }
        }
    }
}

pub(super) fn badge(kind: &str, text: &str) -> Markup {
    html! { span class={ "badge " (kind) } { (text) } }
}

pub(super) fn state_badge(state: DeliveryState) -> Markup {
    #[deny(clippy::wildcard_enum_match_arm)]
    let kind = match state {
        DeliveryState::Delivered => "good",
        DeliveryState::Scheduled | DeliveryState::Pending | DeliveryState::Skipped => "plain",
        DeliveryState::Retrying => "warn",
        DeliveryState::Dead | DeliveryState::Unreadable => "bad",
        _ => unknown_variant(),
    };
    badge(kind, state.as_str())
}

pub(super) fn empty_state(text: &str) -> Markup {
    html! { p.empty-state { (text) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_use_thousands_separators() {
        assert_eq!(format_count(7, false), "7");
        assert_eq!(format_count(10_000, true), "10\u{202f}000+");
        assert_eq!(format_count(1_234_567, false), "1\u{202f}234\u{202f}567");
    }
}
