//! The Rows page: row search, with the filter in the query string.

mod form;

use std::{fmt::Display, sync::Arc};

use axum::{Router, extract::State, http::StatusCode, response::IntoResponse, routing::get};
use maud::{Markup, html};
use serde_json::json;
use toa_outbox_core::{
    error::Result,
    model::transition::DeadDelivery,
    store::inspect::{Cursor, RowMatch, RowQuery, RowSummary, SCAN_WINDOW, StateFilter, cause},
    util::text::plural,
};
use toa_outbox_relay::admin::{
    Operator,
    delivery::{NO_SINK, WAITING_FOR_KEY},
    invalid_arg, load_registry,
    rows::{Effort, NO_MATCH_HINT, Page, load_page},
};

use self::form::SearchForm;
use super::{
    Console, Site,
    auth::Session,
    form::{Fields, hidden_inputs, tenant_input},
    search::Search,
    view::{
        View, button, error_cell, event_name, format_number, json_handler, list, page_handler,
        relative_time, row_key, row_link, state_badge,
    },
};

/// The parameters of the list itself, which are not part of its [`Search`].
const LIST_PARAMS: [&str; 2] = ["after", "scan"];

struct Rows {
    form: SearchForm,
    search: Search,
    effort: Effort,
    is_first_page: bool,
    page: Page,
}

const ROW_COLUMNS: [&str; 6] = ["Row", "Event", "Key", "Outbox", "State", "Undelivered"];

const DEAD_COLUMNS: [&str; 7] = [
    "Row",
    "Event",
    "Key",
    "Outbox",
    "Delivery",
    "Dead-lettered",
    "Last error",
];

/// Serves the page and its JSON. An invalid search gets its form back, instead of an error page.
pub(super) fn routes() -> Router<Arc<Site>> {
    let page = async |site: State<Arc<Site>>, session: Session, fields: Fields| {
        match page_handler::<Rows>(site.clone(), session.clone(), fields.clone()).await {
            Err(error) if error.status == StatusCode::BAD_REQUEST => {
                let form = page_handler::<InvalidSearch>(site, session, fields).await?;
                Ok((error.status, form).into_response())
            }
            response => response,
        }
    };

    Router::new()
        .route("/rows", get(page))
        .route("/api/rows", get(json_handler::<Rows>))
}

impl View for Rows {
    const PAGE: &str = "/rows";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let outboxes = console.outboxes_with_rows().await?;
        let registry = load_registry(&console.database, &outboxes.handles).await?;

        let search = Search::parse(fields, None, console.privacy.show_payloads)?;
        let search = search
            .resolve(&outboxes)?
            .of_present_owner(&outboxes)
            .await?;
        check_params(fields, search.filter())?;
        let after: Option<Cursor> = fields.get("after").map(str::parse).transpose()?;
        let effort = fields.parse_field("scan", parse_effort)?;
        let effort = effort.unwrap_or(Effort::Bounded);

        let operator = Operator {
            outboxes: search.outboxes(&outboxes),
            ..outboxes.operator()
        };
        let filter = list_filter(&search);
        let query = console.privacy.resolve(operator.outboxes, &filter).await?;
        let page = load_page(operator, &registry, &query, after.as_ref(), effort).await?;

        Ok(Self {
            form: SearchForm::new(console, &outboxes, &registry, fields).showing(&search),
            search,
            effort,
            is_first_page: after.is_none(),
            page: console.privacy.apply(page),
        })
    }

    fn to_json(&self) -> impl Display {
        json!(self.page)
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            (self.form.render())
            @if self.state() == StateFilter::Dead {
                (self.render_dead(session))
            } @else {
                @if self.page.scan_limited { (self.scan_limit()) }
                @if session.can_write && !self.page.rows.is_empty() { (self.bulk_link()) }
                (self.render_rows())
            }
        }
    }
}

/// The form of a search that [`Rows`] rejects, with the reason.
struct InvalidSearch(SearchForm);

impl View for InvalidSearch {
    const PAGE: &str = Rows::PAGE;

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let outboxes = console.outboxes_with_rows().await?;
        let registry = load_registry(&console.database, &outboxes.handles).await?;
        let form = SearchForm::new(console, &outboxes, &registry, fields);

        match Rows::load(console, fields).await {
            Err(error) => form.rejected(error).map(Self),
            Ok(rows) => Ok(Self(rows.form)),
        }
    }

    fn to_json(&self) -> impl Display {
        json!(null)
    }

    fn render(&self, _: &Session) -> Markup {
        self.0.render()
    }
}

/// Fails for a parameter that the list would ignore.
fn check_params(fields: &Fields, filter: &RowQuery) -> Result<()> {
    for (name, value) in fields.iter() {
        let problem = if !Search::is_param(name) && !LIST_PARAMS.contains(&name) {
            "unknown parameter; use those of the search form, and `after` for the next page"
        } else if !Search::is_list(name) && fields.get_all(name).count() > 1 {
            "it is given more than once; keep one"
        } else if name == "dead_letter" && filter.state() != StateFilter::Dead {
            "it applies only to the state dead"
        } else {
            continue;
        };
        return Err(invalid_arg(name, value, problem));
    }
    Ok(())
}

fn parse_effort(text: &str) -> Result<Effort, String> {
    if text == "all" {
        Ok(Effort::Unbounded)
    } else {
        Err("expected all".into())
    }
}

/// Adds the direction of the list to the filter of `search`.
fn list_filter(search: &Search) -> RowQuery {
    let mut filter = search.filter().clone();

    // Queues, and the rows of one key, are listed in the order of delivery.
    filter.newest = filter.key.is_none()
        && match filter.state() {
            state if state.is_backlog() => filter.condition.is_some(),
            StateFilter::Scheduled => false,
            _ => true,
        };
    filter
}

impl Rows {
    fn state(&self) -> StateFilter {
        self.search.filter().state()
    }

    fn bulk_link(&self) -> Markup {
        let (action, text) = match self.state() {
            StateFilter::Skipped => ("replay", "Replay all matching …"),
            StateFilter::Unreadable => ("discard", "Discard all matching …"),
            StateFilter::Retrying => ("retry", "Retry all matching …"),
            _ => return html! {},
        };
        html! { div.actions { (button(&self.search.review_url(action), text)) } }
    }

    /// Returns the URL of this search from `after` on. An age in it is fixed, as in all its links.
    fn page_url(&self, after: Option<&Cursor>, effort: Effort) -> String {
        let mut params = self.search.params().clone();
        if effort == Effort::Unbounded {
            params = params.with("scan", "all");
        }
        if let Some(cursor) = after {
            params = params.with("after", &cursor.to_string());
        }
        params.url("/rows")
    }

    fn scan_limit(&self) -> Markup {
        html! {
            p.lead role="status" {
                strong { "The search stopped" }
                " after " (format_number(SCAN_WINDOW as u64))
                " rows per outbox, so more rows may match. "
                a href=(self.page_url(self.page.next.as_ref(), self.effort)) { "Continue the search" }
                " · "
                a href=(self.page_url(None, Effort::Unbounded)) { "Search all rows" }
            }
        }
    }

    /// Says which rows were searched in vain, and offers the other states.
    fn no_matches(&self, noun: &str) -> Markup {
        html! {
            p.empty-state {
                @if self.page.scan_limited {
                    "No matching " (noun) " in this part of the search."
                } @else if !self.is_first_page {
                    "No more matching " (noun) "."
                } @else if self.state() == StateFilter::All {
                    "No matching " (noun) ". All states were searched; " (NO_MATCH_HINT) "."
                } @else {
                    "No matching " (noun) ". Only the state " (self.state().as_str()) " was searched. "
                    a href=(self.search.params().with("state", "all").url("/rows")) { "Search all states" }
                }
            }
        }
    }

    fn render_rows(&self) -> Markup {
        html! {
            @if self.page.rows.is_empty() {
                (self.no_matches("rows"))
            } @else {
                (list(&ROW_COLUMNS, self.page.rows.iter().map(cells)))
            }
            (self.pagination())
        }
    }

    fn pagination(&self) -> Markup {
        html! {
            nav.pagination aria-label="Pagination" {
                @if !self.is_first_page {
                    a href=(self.page_url(None, self.effort)) rel="first" { "First page" }
                }
                @if let Some(next) = &self.page.next {
                    a href=(self.page_url(Some(next), self.effort)) rel="next" { "Next" }
                }
            }
        }
    }

    /// Renders one line per dead letter, inside a form that replays or discards a selection.
    fn render_dead(&self, session: &Session) -> Markup {
        // The form repeats the current search in hidden inputs. Each checkbox submits a
        // `dead_letter` parameter, so drop those that came with the URL.
        let params = self
            .search
            .params()
            .iter()
            .filter(|(name, _)| *name != "dead_letter");

        let rows = self.page.rows.iter().flat_map(|item| {
            let dead_letters = self.search.filter().dead_deliveries(item);
            dead_letters.map(move |dead| dead_letter_cells(item, dead, session))
        });
        let listing = list(&DEAD_COLUMNS, rows);

        html! {
            @if self.page.rows.is_empty() {
                (self.no_matches("dead letters"))
            } @else if session.can_write {
                form method="post" action="/review" {
                    (tenant_input())
                    (hidden_inputs(params))
                    // Makes the server reject an empty selection, rather than act on all matches.
                    input type="hidden" name="selection" value="1";
                    div.actions {
                        button name="action" value="replay" { "Replay selected …" }
                        button name="action" value="discard" { "Discard selected …" }
                        (button(&self.search.review_url("replay"), "Replay all matching …"))
                        (button(&self.search.review_url("discard"), "Discard all matching …"))
                    }
                    (listing)
                }
            } @else {
                (listing)
            }
            (self.pagination())
        }
    }
}

/// Renders one dead letter, in the order of [`DEAD_COLUMNS`].
fn dead_letter_cells(item: &RowMatch, dead: &DeadDelivery, session: &Session) -> Vec<Markup> {
    let id = &item.row.id;
    let route = item.row.display_route(&dead.route);

    vec![
        html! {
            @if session.can_write {
                input type="checkbox" name="dead_letter" value={ (item.outbox) "|" (id) "|" (route) }
                    aria-label={ "Select " (id) " to " (route) };
                " "
            }
            (row_link(id))
        },
        event_name(item.row.name.as_deref()),
        key_cell(&item.row),
        html! { (item.component) },
        // The matcher shown for a named event is its name, which has its own column.
        html! { @if item.row.name.is_some() { (route.sink) } @else { (route) } },
        html! { (relative_time(dead.at)) " " small { (plural(dead.attempt.attempts, "attempt")) } },
        error_cell(&dead.error),
    ]
}

fn key_cell(row: &RowSummary) -> Markup {
    html! {
        (row_key(row.key.as_deref()))
        @if let Some(seq) = row.seq { "\u{a0}" small title="Sequence number" { "#" (seq) } }
    }
}

/// Renders the state of a row, with the time at which it ended or is due.
fn state_cell(item: &RowMatch) -> Markup {
    let state = item.state;
    html! {
        (state_badge(state))
        @if let Some(at) = item.state_time() {
            @if state.is_backlog() { " due" }
            " " (relative_time(at))
        }
    }
}

/// Renders one row, in the order of [`ROW_COLUMNS`].
fn cells(item: &RowMatch) -> Vec<Markup> {
    let row = &item.row;
    vec![
        row_link(&row.id),
        event_name(row.name.as_deref()),
        key_cell(row),
        html! { (item.component) },
        state_cell(item),
        html! {
            span.reason title=(describe_undelivered(item, str::to_owned)) {
                (describe_undelivered(item, cause::brief))
            }
        },
    ]
}

/// Lists the deliveries that a row has not made, with each error passed through `format`.
fn describe_undelivered(item: &RowMatch, format: fn(&str) -> String) -> String {
    let row = &item.row;
    let mut parts: Vec<_> = item.problem.iter().cloned().collect();
    if row.outstanding.is_none() {
        parts.push("all sinks".into());
    } else if !item.has_sink && row.published_at.is_some() {
        parts.push(NO_SINK.into());
    }

    for (is_dead, route, error) in row.unfinished() {
        let state = if is_dead { " (dead)" } else { "" };
        let mut part = vec![format!("{}{state}", route.sink)];
        if row.is_parked(route) {
            part.push(WAITING_FOR_KEY.into());
        }
        part.extend(error.map(format));
        parts.push(part.join(": "));
    }

    for skip in &row.skipped {
        parts.push(format!(
            "{} (skipped): {}",
            skip.route.sink,
            skip.cause.as_str()
        ));
    }

    parts.join("; ")
}
