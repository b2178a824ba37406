//! The Rows page: row search, with the filter in the query string.

use std::{collections::BTreeSet, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Session,
    form::{Fields, hidden_inputs},
    search::Search,
    view::{
        View, button, empty_state, error_cell, event_name, format_count, list, relative_time,
        row_key, row_link, state_badge,
    },
};
use crate::{
    admin::{
        delivery::{NO_SINK, WAITING_FOR_KEY},
        load_registry,
        rows::{MAX_PAGES, NO_MATCH_HINT, Page, load_page},
    },
    app::outboxes::Outboxes,
    error::Result,
    store::{
        DeadDelivery,
        inspect::{RowMatch, RowQuery, RowSummary, SCAN_WINDOW, StateFilter, cause},
    },
    util::text::plural,
};

pub(super) struct Rows {
    params: Fields,
    outboxes: Arc<Outboxes>,
    sinks: BTreeSet<String>,
    /// Whether event contents may be shown and searched.
    show_payloads: bool,
    /// Zero-based.
    page_index: usize,
    search: Search,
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

impl View for Rows {
    const PAGE: &str = "/rows";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        let outboxes = console.outboxes().await?;
        let registry = load_registry(&console.database, &outboxes.handles).await?;
        let show_payloads = console.privacy.show_payloads;

        let page_index = parse_page(fields)?;
        let search = Search::parse(fields, None, show_payloads)?.resolve(&outboxes)?;

        let selected = search.outboxes(&outboxes);
        let filter = list_filter(&search, fields);
        let query = console.privacy.resolve(selected, &filter).await?;
        let page = load_page(selected, &registry, &query, page_index).await?;
        let page = console.privacy.apply(page);

        // A removed sink may still have dead letters. Keep it in the dropdown, or the next search
        // would silently cover all sinks.
        let sinks = registry.sinks().map(|sink| sink.sink.clone());
        Ok(Self {
            params: fields.clone(),
            outboxes,
            sinks: sinks.chain(fields.get_owned("sink")).collect(),
            show_payloads,
            page_index,
            search,
            page,
        })
    }

    fn to_json(&self) -> Value {
        json!(self.page)
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            (self.search_form())
            @if self.state() == StateFilter::Dead {
                (self.render_dead(session))
            } @else {
                @if session.can_write && !self.page.rows.is_empty() { (self.bulk_link()) }
                (self.render_rows())
            }
        }
    }
}

/// Returns the zero-based page index. A page beyond [`MAX_PAGES`] is an error, because API clients
/// would mistake an empty page for the end of the results.
fn parse_page(fields: &Fields) -> Result<usize> {
    let parse = |text: &str| match text.parse() {
        Ok(page @ 1..=MAX_PAGES) => Ok(page),
        _ => Err(format!(
            "expected 1 to {MAX_PAGES}; for more rows, narrow the search or run `toa-outbox list --limit 0`"
        )),
    };
    Ok(fields.parse_field("page", parse)?.unwrap_or(1) - 1)
}

/// Adds the order and the scan limit of the list to the filter of `search`.
fn list_filter(search: &Search, fields: &Fields) -> RowQuery {
    let mut filter = search.filter().clone();
    filter.is_bounded = fields.get("scan") != Some("all");

    // Queues, and the rows of one key, are listed in the order of delivery.
    filter.newest = filter.key.is_none()
        && match filter.state() {
            state if state.is_backlog() => filter.condition.is_some(),
            StateFilter::Scheduled => false,
            _ => true,
        };

    // No action applies to the list of delivered rows.
    if filter.state() == StateFilter::Delivered {
        filter.sink = None;
        filter.reason = None;
    }
    filter
}

impl Rows {
    fn state(&self) -> StateFilter {
        self.search.filter().state()
    }

    /// Renders the search form, filled in with the current search. Rarely used fields appear only
    /// if a link has set them.
    fn search_form(&self) -> Markup {
        let param = |name| self.params.get(name);
        // The options of each dropdown are pairs of a form value and a displayed text.
        let states = StateFilter::VALUES.map(|state| {
            let name = state.as_str();
            (name.to_owned(), name[..1].to_uppercase() + &name[1..])
        });
        let outboxes = self.outboxes.handles.iter().map(|outbox| {
            let name = self.outboxes.names.get(outbox.name());
            (name.selector().to_owned(), name.to_string())
        });
        let sinks = self.sinks.iter().map(|name| (name.clone(), name.clone()));

        html! {
            form.search action="/rows" {
                // `Some("all")` adds an option that turns the filter off. The state has none.
                label { "State" (self.dropdown("state", None, states)) }
                label { "Outbox" (self.dropdown("outbox", Some("all"), outboxes)) }
                label { "Sink" (self.dropdown("sink", Some("all"), sinks)) }
                label { "Event" input name="event" value=[param("event")] placeholder="order.paid" size="10"; }
                @if let Some(label) = param("label") {
                    label { "Label" input name="label" value=(label) size="9"; }
                }
                // Links carry the age as `until`, the fixed time that it was resolved to.
                label { "Older than" input name="older_than" value=[param("older_than").or(param("until"))] placeholder="5m" size="5"; }
                // Searching by key or field would reveal payloads, which the console may hide.
                @if self.show_payloads {
                    label { "Key" input name="key" value=[param("key")] placeholder="order-7" size="10"; }
                    label { "Event field" input name="field" value=[param("field")] placeholder="payload.orderId" size="14"; }
                    label { "Equals" input name="value" value=[param("value")] placeholder="42" size="8"; }
                }
                @if let Some(reason) = param("reason") {
                    label.wide { "Reason" input name="reason" value=(reason); }
                }
                // A partition is a part of a sink that fails independently, such as an exchange.
                @if let Some(partition) = param("partition") {
                    label { "Exchange" input name="partition" value=(partition); }
                }
                button.primary { "Search" }
            }
        }
    }

    /// Renders a `<select>` whose `options` are pairs of a value and a text.
    fn dropdown(
        &self,
        name: &str,
        placeholder: Option<&str>,
        options: impl IntoIterator<Item = (String, String)>,
    ) -> Markup {
        let current = self.search.params().get(name);
        // A default is submitted as blank, so that entering a key widens the search to all states.
        let default = current.filter(|_| self.params.get(name).is_none());
        html! {
            select name=(name) {
                @if let Some(placeholder) = placeholder { option value="" { (placeholder) } }
                @for (value, text) in options {
                    @let submitted = if default == Some(&value) { "" } else { value.as_str() };
                    option value=(submitted) selected[current == Some(&value)] { (text) }
                }
            }
        }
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

    fn scan_limit(&self) -> Markup {
        let params = self.search.params();
        html! {
            p.lead {
                @if let Some(since) = self.page.searched_since {
                    "Searched back to " (since) " (" (relative_time(since)) "), so more rows may match. "
                    a href=(params.with("until", &since.to_string()).url("/rows")) { "Search older rows" }
                    " · "
                } @else {
                    "The search stopped after " (format_count(SCAN_WINDOW as u64, false))
                    " rows per outbox and state, so more rows may match. "
                }
                a href=(params.with("scan", "all").url("/rows")) { "Search all rows" }
            }
        }
    }

    /// Says which states were searched in vain, and offers the others.
    fn no_matches(&self, noun: &str) -> Markup {
        html! {
            p.empty-state {
                "No matching " (noun) ". "
                @if self.state() == StateFilter::All {
                    "All states were searched; " (NO_MATCH_HINT) "."
                } @else {
                    "Only the state " (self.state().as_str()) " was searched. "
                    a href=(self.search.params().with("state", "all").url("/rows")) { "Search all states" }
                }
            }
        }
    }

    fn render_rows(&self) -> Markup {
        let is_delivered = self.state() == StateFilter::Delivered;
        html! {
            @if self.page.scan_limited { (self.scan_limit()) }
            @if is_delivered && self.params.get("sink").or(self.params.get("reason")).is_some() {
                p.lead { "The sink and reason filters are ignored for delivered rows." }
            }
            @if self.page.rows.is_empty() {
                (self.no_matches("rows"))
            } @else {
                (list(&ROW_COLUMNS, self.page.rows.iter().map(cells)))
            }
            (self.pagination())
        }
    }

    fn pagination(&self) -> Markup {
        let current = self.page_index + 1;
        let is_last = current == MAX_PAGES;
        let page_url = |page: usize| self.params.with("page", &page.to_string()).url("/rows");

        html! {
            nav.pagination aria-label="Pagination" {
                @if current > 1 { a href=(page_url(current - 1)) rel="prev" { "Previous" } }
                @if self.page.has_more && !is_last { a href=(page_url(current + 1)) rel="next" { "Next" } }
            }
            @if self.page.has_more && is_last { (empty_state("More rows match. Narrow the search to see them.")) }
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
        // The label of a named event is its name, which has its own column.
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
