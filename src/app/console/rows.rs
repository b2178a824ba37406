//! The Rows page: row search, with the filter in the query string.

use std::{collections::BTreeSet, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Session,
    form::{Fields, hidden_inputs, url},
    search::Search,
    view::{View, badge, empty_state, error_cell, format_count, list, relative_time},
};
use crate::{
    admin::{
        Date,
        delivery::WAITING_FOR_KEY,
        load_registry,
        rows::{MAX_PAGES, Page, load_page},
    },
    app::outboxes::Outboxes,
    error::Result,
    model::transition::PARKED,
    store::{
        DeadDelivery, MONGODB,
        inspect::{
            Filter, RowMatch, RowSummary, SCAN_WINDOW, StateFilter, cause, query::FinalState,
        },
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

const SHORT_ID_CHARS: usize = 8;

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
        let search = Search::parse(fields, "outstanding", show_payloads)?.resolve(&outboxes)?;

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
    let parse = |text: &str| {
        let number = text
            .parse()
            .ok()
            .filter(|number| (1..=MAX_PAGES).contains(number));
        number.ok_or_else(|| {
            format!(
                "expected 1 to {MAX_PAGES}; for more rows, narrow the search or run `toa-outbox list --limit 0`"
            )
        })
    };
    Ok(fields.parse_field("page", parse)?.unwrap_or(1) - 1)
}

/// Adds the order and the scan limit of the list to the filter of `search`.
fn list_filter(search: &Search, fields: &Fields) -> Filter {
    let mut filter = search.filter().clone();
    filter.is_bounded = fields.get("scan") != Some("all");
    filter.newest = match filter.state() {
        _ if filter.key.is_some() => false,
        StateFilter::Outstanding | StateFilter::Retrying => filter.condition.is_some(),
        StateFilter::Scheduled => false,
        _ => true,
    };

    // No action applies to the list of delivered rows.
    if filter.state() == StateFilter::Delivered {
        (filter.sink, filter.reason) = (None, None);
    }
    filter
}

impl Rows {
    fn state(&self) -> StateFilter {
        self.search.filter().state()
    }

    fn search_form(&self) -> Markup {
        let param = |name: &'static str| self.params.get(name);
        let outboxes = self
            .outboxes
            .handles
            .iter()
            .map(|outbox| self.outboxes.names.get(outbox.name()));
        let outboxes = Vec::from_iter(outboxes.map(|name| (name.to_string(), name)));
        let outboxes = outboxes
            .iter()
            .map(|(text, name)| (name.selector(), &**text));
        let sinks = self.sinks.iter().map(|name| (&**name, &**name));
        let states = StateFilter::VALUES
            .map(StateFilter::as_str)
            .map(|name| (name, name[..1].to_uppercase() + &name[1..]))
            .iter()
            .map(|(name, title)| (*name, title.as_str()));

        html! {
            form.search action="/rows" {
                label { "State" (self.dropdown("state", None, states)) }
                label { "Outbox" (self.dropdown("outbox", Some("all"), outboxes)) }
                label { "Sink" (self.dropdown("sink", Some("all"), sinks)) }
                label { "Event" input name="event" value=[param("event")] placeholder="order.paid" size="10"; }
                @if let Some(label) = param("label") {
                    label { "Label" input name="label" value=(label) size="9"; }
                }
                label { "Older than" input name="older_than" value=[param("older_than").or(param("until"))] placeholder="5m" size="5"; }
                @if self.show_payloads {
                    label { "Key" input name="key" value=[param("key")] placeholder="order-7" size="10"; }
                }
                @if self.show_payloads && self.outboxes.database.capabilities().kind == MONGODB {
                    label { "Event field" input name="field" value=[param("field")] placeholder="payload.country" size="14"; }
                    label { "Equals" input name="value" value=[param("value")] placeholder="de" size="8"; }
                }
                @if let Some(reason) = param("reason") {
                    label.wide { "Reason" input name="reason" value=(reason); }
                }
                @if let Some(partition) = param("partition") {
                    label { "Exchange" input name="partition" value=(partition); }
                }
                button.primary { "Search" }
            }
        }
    }

    fn dropdown<'a>(
        &self,
        name: &str,
        placeholder: Option<&str>,
        values: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Markup {
        let current = self.search.params().get(name);
        html! {
            select name=(name) {
                @if let Some(placeholder) = placeholder { option value="" { (placeholder) } }
                @for (value, text) in values {
                    option value=(value) selected[current == Some(value)] { (text) }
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
        html! { div.actions { a.button href=(self.search.review_url(action)) { (text) } } }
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

    fn render_rows(&self) -> Markup {
        let is_delivered = self.state() == StateFilter::Delivered;
        html! {
            @if self.page.scan_limited { (self.scan_limit()) }
            @if is_delivered && self.params.get("sink").or(self.params.get("reason")).is_some() {
                p.lead { "The sink and reason filters are ignored for delivered rows." }
            }
            @if self.page.rows.is_empty() {
                (empty_state("No matching rows."))
            } @else {
                (list(&ROW_COLUMNS, self.page.rows.iter().map(cells)))
            }
            (self.pagination())
        }
    }

    fn pagination(&self) -> Markup {
        let index = self.page_index;
        let is_last = self.page_index + 1 == MAX_PAGES;
        let page_url = |page: usize| self.params.with("page", &page.to_string()).url("/rows");

        html! {
            nav.pagination aria-label="Pagination" {
                @if index > 0 { a href=(page_url(index)) rel="prev" { "Previous" } }
                @if self.page.has_more && !is_last { a href=(page_url(index + 2)) rel="next" { "Next" } }
            }
            @if self.page.has_more && is_last { (empty_state("More rows match. Narrow the search to see them.")) }
        }
    }

    fn render_dead(&self, session: &Session) -> Markup {
        // The checkboxes replace any selection in the URL.
        let params = self
            .search
            .params()
            .iter()
            .filter(|(name, _)| *name != "dead_letter");

        let cells = |item: &RowMatch, dead: &DeadDelivery| {
            let id = &item.row.id;
            let route = item.row.display_route(&dead.route);
            let key = format!("{}|{id}|{route}", item.outbox);
            vec![
                html! {
                    @if session.can_write {
                        input type="checkbox" name="dead_letter" value=(key)
                            aria-label={ "Select " (id) " to " (route) };
                        " "
                    }
                    (row_link(id))
                },
                event_name(item.row.name.as_deref()),
                key_cell(&item.row),
                html! { (item.component) },
                html! { (route) },
                html! { (relative_time(dead.at)) " " small { (plural(dead.attempt.attempts, "attempt")) } },
                error_cell(&dead.error),
            ]
        };

        let rows = self.page.rows.iter().flat_map(|item| {
            let dead_letters = self.search.filter().dead_deliveries(item);
            dead_letters.map(move |dead| cells(item, dead))
        });
        let listing = list(&DEAD_COLUMNS, rows);

        html! {
            @if self.page.rows.is_empty() {
                (empty_state("No matching dead letters."))
            } @else if session.can_write {
                form method="post" action="/review" {
                    (hidden_inputs(params))
                    input type="hidden" name="selection" value="1";
                    div.actions {
                        button name="action" value="replay" { "Replay selected …" }
                        button name="action" value="discard" { "Discard selected …" }
                        a.button href=(self.search.review_url("replay")) { "Replay all matching …" }
                        a.button href=(self.search.review_url("discard")) { "Discard all matching …" }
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

/// Links to a row. Shows only the end of a long id, since UUIDv7s and `ObjectId`s start with a time.
pub(super) fn row_link(row: &str) -> Markup {
    let tail = row.char_indices().nth_back(SHORT_ID_CHARS - 1);
    html! {
        a.id href=(url("/row", [("id", row)])) title=(row) {
            @match tail.filter(|(start, _)| *start > SHORT_ID_CHARS) {
                Some((start, _)) => { "…" (row[start..]) },
                None => (row),
            }
        }
    }
}

/// Only named events have a name.
pub(super) fn event_name(name: Option<&str>) -> Markup {
    html! { (name.unwrap_or("entity change")) }
}

/// Links a key to all of its rows.
pub(super) fn row_key(key: Option<&str>) -> Markup {
    html! {
        @match key {
            Some(key) => a.id href=(url("/rows", [("state", "all"), ("key", key)])) { (key) },
            None => "-",
        }
    }
}

fn key_cell(row: &RowSummary) -> Markup {
    html! {
        (row_key(row.key.as_deref()))
        @if let Some(seq) = row.seq { "\u{a0}" small title="Sequence number" { "#" (seq) } }
    }
}

fn cells(item: &RowMatch) -> Vec<Markup> {
    let row = &item.row;
    let state = match (row.published_at, row.due()) {
        (Some(at), _) => {
            let state = match item.final_state() {
                FinalState::Delivered => badge("good", "delivered"),
                FinalState::Skipped => badge("plain", "skipped"),
                FinalState::Finished => badge("plain", "finished"),
            };
            html! { (state) " " (relative_time(at)) }
        }
        (None, _) if item.problem.is_some() && row.dead.is_empty() => badge("bad", "unreadable"),
        (None, _) if row.is_published && row.dead.is_empty() => badge("plain", "skipped"),
        (None, _) if row.is_published => badge("bad", "dead"),
        (None, Some(due)) if row.scheduled_for().is_some() => {
            html! { (badge("plain", "scheduled")) " " (relative_time(due)) }
        }
        (None, Some(Date(PARKED))) => html! { "waiting" },
        (None, Some(due)) => html! { "due " (relative_time(due)) },
        (None, None) => badge("bad", "unreadable"),
    };
    vec![
        row_link(&row.id),
        event_name(row.name.as_deref()),
        key_cell(row),
        html! { (item.component) },
        state,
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
    let mut parts = Vec::from_iter(item.problem.clone());
    parts.extend(row.outstanding.is_none().then(|| "all sinks".into()));
    for (is_dead, route, error) in row.unfinished() {
        let state = if is_dead { " (dead)" } else { "" };
        let waiting = row.is_parked(route).then(|| WAITING_FOR_KEY.into());
        let mut part = vec![format!("{}{state}", route.sink)];
        part.extend(waiting.into_iter().chain(error.map(format)));
        parts.push(part.join(": "));
    }
    let skipped = row.skipped.iter();
    parts.extend(skipped.map(|it| format!("{} (skipped): {}", it.route.sink, it.cause.as_str())));
    parts.join("; ")
}
