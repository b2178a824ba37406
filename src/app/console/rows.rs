//! The Rows page: row search, with the filter in the query string.

use std::{collections::BTreeSet, sync::Arc};

use bson::{Document, doc};
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    actions::{dead_letter_filter, hidden_inputs},
    auth::Session,
    form::{Fields, url},
    view::{View, badge, empty_state, format_attempts, relative_time, table},
};
use crate::{
    admin::{
        AdminError, OutboxHandle, Outboxes, invalid_arg, load_registry,
        rows::{MAX_PAGES, Page, WAITING_FOR_KEY, load_page},
    },
    store::{
        DeadDelivery,
        inspect::{Filter, RowMatch, SCAN_WINDOW, StateFilter, id_candidates, parse},
    },
};

pub(super) struct Rows {
    params: Fields,
    outboxes: Arc<Outboxes>,
    sinks: BTreeSet<String>,
    /// Whether event contents may be shown and searched.
    show_payloads: bool,
    /// Zero-based.
    page_index: usize,
    filter: Filter,
    page: Page,
}

/// The `state` parameter value, display name and filter of each state. The first is the default.
const STATES: [(&str, &str, StateFilter); 5] = [
    ("outstanding", "Outstanding", StateFilter::Outstanding),
    ("retrying", "Retrying", StateFilter::Retrying),
    ("dead", "Dead", StateFilter::Dead),
    ("delivered", "Delivered", StateFilter::Delivered),
    ("skipped", "Skipped", StateFilter::Skipped),
];

const DEAD_COLUMNS: [&str; 5] = [
    "Row",
    "Collection",
    "Sink and label",
    "Dead-lettered",
    "Last error",
];

/// Returns the outbox named by the `collection` parameter, or all outboxes if it is absent.
pub(super) fn selected_outboxes<'a>(outboxes: &'a Outboxes, fields: &Fields) -> &'a [OutboxHandle] {
    let collections = &outboxes.collections;
    let Some(name) = fields.get("collection") else {
        return collections;
    };
    let selected = collections.iter().find(|outbox| outbox.name() == name);
    selected.map_or(&[], std::slice::from_ref)
}

impl View for Rows {
    const PAGE: &str = "/rows";

    async fn load(console: &Console, fields: &Fields) -> Result<Self, AdminError> {
        let outboxes = console.outboxes().await?;
        let registry = load_registry(&console.database, &outboxes.collections).await?;
        let collections = selected_outboxes(&outboxes, fields);
        let show_payloads = console.config.process.console_payloads;
        let page_index = parse_page(fields)?;
        let filter = parse_filter(fields, show_payloads)?;
        let mut page = load_page(collections, &registry, &filter, page_index).await?;
        if !show_payloads {
            page.rows.iter_mut().for_each(|item| item.row.key = None);
        }
        // A removed sink may still have dead letters. Keep it in the dropdown, or the next search
        // would silently cover all sinks.
        let sinks = registry.sinks().map(|sink| sink.sink.clone());
        Ok(Self {
            params: fields.clone(),
            outboxes,
            sinks: sinks.chain(fields.get_owned("sink")).collect(),
            show_payloads,
            page_index,
            filter,
            page,
        })
    }

    fn to_json(&self) -> Value {
        json!(self.page)
    }

    fn render(&self, session: &Session) -> Markup {
        html! {
            (self.search_form())
            @if self.filter.state() == StateFilter::Dead {
                (self.render_dead(session))
            } @else {
                @if self.filter.state() == StateFilter::Skipped && session.can_write {
                    (self.replay_skipped_link())
                }
                (self.render_rows())
            }
        }
    }
}

/// Returns the zero-based page index. A page beyond [`MAX_PAGES`] is an error, because API clients
/// would mistake an empty page for the end of the results.
fn parse_page(fields: &Fields) -> Result<usize, AdminError> {
    let parse = |text: &str| {
        let number = text.parse().ok();
        let number = number.filter(|number| (1..=MAX_PAGES).contains(number));
        number.ok_or_else(|| {
            format!(
                "expected 1 to {MAX_PAGES}; for more rows, narrow the search or run `toa-outbox list --limit 0`"
            )
        })
    };
    Ok(fields.parse_field("page", parse)?.unwrap_or(1) - 1)
}

fn parse_filter(fields: &Fields, show_payloads: bool) -> Result<Filter, AdminError> {
    let state = fields.get("state").unwrap_or(STATES[0].0);
    let entry = STATES.iter().find(|(name, ..)| *name == state);
    let (.., kind) = entry.ok_or_else(|| {
        let names = STATES.map(|(name, ..)| name);
        invalid_arg("state", state, format!("expected {}", names.join(", ")))
    })?;
    let mut filter = Filter {
        state: Some(*kind),
        newest: true,
        ..dead_letter_filter(fields)
    };
    // Replay and discard ignore age and event fields, so the dead letter page must not use them.
    if *kind == StateFilter::Dead {
        return Ok(filter);
    }
    filter.until = fields.parse_field("older_than", parse::timestamp)?;
    filter.condition = field_condition(fields).filter(|_| show_payloads);
    if *kind == StateFilter::Delivered {
        (filter.sink, filter.reason) = (None, None);
    } else if *kind != StateFilter::Skipped {
        filter.newest = filter.condition.is_some();
    }
    Ok(filter)
}

/// Matches an event field against every BSON value that the input text could represent.
fn field_condition(fields: &Fields) -> Option<Document> {
    let (name, value) = (fields.get("field")?, fields.get("value")?);
    Some(doc! { format!("event.{name}"): { "$in": id_candidates(value) } })
}

impl Rows {
    fn search_form(&self) -> Markup {
        let param = |name: &'static str| self.params.get(name);
        let collections = self.outboxes.collections.iter();
        let collections = collections.map(|outbox| (outbox.name(), outbox.name()));
        let sinks = self.sinks.iter().map(|name| (&**name, &**name));
        let states = STATES.iter().map(|(name, text, _)| (*name, *text));
        html! {
            form.search action="/rows" {
                label { "State" (self.dropdown("state", None, states)) }
                label { "Collection" (self.dropdown("collection", Some("all"), collections)) }
                label { "Sink" (self.dropdown("sink", Some("all"), sinks)) }
                label { "Label" input name="label" value=[param("label")] placeholder="created" size="9"; }
                label { "Older than" input name="older_than" value=[param("older_than")] placeholder="5m" size="6"; }
                @if self.show_payloads && param("state") != Some("dead") {
                    label { "Event field" input name="field" value=[param("field")] placeholder="payload.country" size="14"; }
                    label { "Equals" input name="value" value=[param("value")] placeholder="de" size="12"; }
                }
                @if let Some(reason) = param("reason") {
                    label.wide { "Reason" input name="reason" value=(reason); }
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
        let current = self.params.get(name);
        html! {
            select name=(name) {
                @if let Some(placeholder) = placeholder { option value="" { (placeholder) } }
                @for (value, text) in values {
                    option value=(value) selected[current == Some(value)] { (text) }
                }
            }
        }
    }

    fn has_any_param(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.params.get(name).is_some())
    }

    /// Renders nothing if the search uses a filter that actions ignore.
    fn replay_skipped_link(&self) -> Markup {
        let param = |name| Some((name, self.params.get(name)?));
        let filters = ["state", "collection", "sink", "label", "reason"].map(param);
        let fields = filters
            .into_iter()
            .flatten()
            .chain([("action", "replay"), ("all", "1")]);
        html! {
            @if !self.page.rows.is_empty() && !self.has_any_param(&["older_than", "field"]) {
                div.actions { a.button href=(url("/review", fields)) { "Replay all matching …" } }
            }
        }
    }

    fn render_rows(&self) -> Markup {
        let is_delivered = self.params.get("state") == Some("delivered");
        html! {
            @if self.params.get("field").is_some() {
                p.lead { "The field filter scans only the newest " (SCAN_WINDOW) " rows per collection that match the other filters." }
            }
            @if self.params.get("state") == Some("retrying") {
                p.lead { "This search scans at most " (SCAN_WINDOW) " rows per collection." }
            }
            @if is_delivered && self.has_any_param(&["sink", "reason"]) {
                p.lead { "The sink and reason filters are ignored for delivered rows." }
            }
            @if self.page.rows.is_empty() {
                (empty_state("No matching rows."))
            } @else {
                (table(&["Row", "Collection", "State", "Undelivered routes"], self.page.rows.iter().map(cells)))
            }
            (self.pagination())
        }
    }

    fn pagination(&self) -> Markup {
        let (index, is_last) = (self.page_index, self.page_index + 1 == MAX_PAGES);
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
        let param = |name| Some((name, self.params.get(name)?));
        let filters = ["collection", "sink", "label", "reason"].map(param);
        let filters = || filters.into_iter().flatten();
        let bulk_url = |action| {
            let fields = filters().chain([("action", action), ("all", "1")]);
            url("/review", fields)
        };
        let cells = |item: &RowMatch, dead: &DeadDelivery| {
            let id = &item.row.id;
            let route = item.row.display_route(&dead.route);
            let key = format!("{}|{id}|{route}", item.collection);
            vec![
                html! {
                    @if session.can_write {
                        input type="checkbox" name="dead_letter" value=(key)
                            aria-label={ "Select " (id) " to " (route) };
                        " "
                    }
                    (row_link(id))
                },
                html! { (item.component) },
                html! { (route) },
                html! { (relative_time(dead.at)) ", after " (format_attempts(dead.attempt.attempts)) },
                html! { (dead.error) },
            ]
        };
        let rows = self.page.rows.iter().flat_map(|item| {
            let dead_letters = self.filter.dead_deliveries(item);
            dead_letters.map(move |dead| cells(item, dead))
        });
        let listing = table(&DEAD_COLUMNS, rows);
        html! {
            @if self.has_any_param(&["older_than", "field"]) {
                p.lead { "The age and event field filters are ignored for dead letters." }
            }
            @if self.page.rows.is_empty() {
                (empty_state("No matching dead letters."))
            } @else if session.can_write {
                form method="post" action="/review" {
                    (hidden_inputs(filters()))
                    input type="hidden" name="selection" value="1";
                    div.actions {
                        button name="action" value="replay" { "Replay selected …" }
                        button name="action" value="discard" { "Discard selected …" }
                        a.button href=(bulk_url("replay")) { "Replay all matching …" }
                        a.button href=(bulk_url("discard")) { "Discard all matching …" }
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

pub(super) fn row_link(row: &str) -> Markup {
    html! { a.id href=(url("/row", [("id", row)])) { (row) } }
}

fn cells(item: &RowMatch) -> Vec<Markup> {
    let row = &item.row;
    let state = match (row.published_at, row.pending) {
        (Some(at), _) if !row.skipped.is_empty() => {
            html! { (badge("plain", "skipped")) " " (relative_time(at)) }
        }
        (Some(at), _) => html! { (badge("good", "delivered")) " " (relative_time(at)) },
        (None, _) if row.is_published => badge("bad", "dead"),
        (None, Some(due)) if row.scheduled_for().is_some() => {
            html! { (badge("plain", "scheduled")) " " (relative_time(due)) }
        }
        (None, Some(due)) => html! { "due " (relative_time(due)) },
        (None, None) => badge("bad", "unreadable"),
    };
    vec![
        html! {
            (row_link(&row.id))
            @if let Some(name) = &row.name {
                p { (name) @if let Some(key) = &row.key { ", key " (key) } }
            } @else if let Some(key) = &row.key {
                p { "key " (key) }
            }
        },
        html! { (item.component) },
        state,
        html! {
            @if row.outstanding.is_none() { "all sinks" }
            @for (is_dead, route, error) in row.unfinished() {
                p {
                    (row.display_route(route))
                    @if row.is_parked(route) { ": " (WAITING_FOR_KEY) }
                    @if is_dead { " " (badge("bad", "dead")) }
                    @if let Some(error) = error { ": " (error) }
                }
            }
            @for skipped in &row.skipped {
                p { (row.display_route(&skipped.route)) " " (badge("plain", "skipped")) ": " (skipped.cause.as_str()) }
            }
        },
    ]
}
