//! Rows that are looked for. The search stands in the address bar.

use std::{collections::BTreeSet, sync::Arc};

use bson::{Document, doc};
use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    actions::{hidden, selection},
    auth::Visitor,
    form::{Fields, address},
    view::{View, ago, attempts, badge, nothing, table},
};
use crate::{
    admin::{
        Collection, Outboxes, Problem, refuse,
        rows::{PAGES, Page, page},
    },
    store::{
        Dead,
        inspect::{Filter, Found, StateFilter, WINDOW, ids, parse},
        registry::Registry,
    },
};

pub(super) struct Rows {
    asked: Fields,
    outboxes: Arc<Outboxes>,
    sinks: BTreeSet<String>,
    /// Whether it may be asked what is in events.
    has_fields: bool,
    /// Which page of them it is, counted from zero.
    number: usize,
    filter: Filter,
    page: Page,
}

/// How the states of a row are called in the address bar, and on the page.
const STATES: [(&str, &str, StateFilter); 4] = [
    ("waiting", "waiting", StateFilter::Outstanding),
    ("failing", "waiting, and says why", StateFilter::Retrying),
    ("dead", "dead letter", StateFilter::Dead),
    ("published", "published", StateFilter::Delivered),
];

/// The collections that are meant, all unless one is named.
pub(super) fn narrowed<'a>(outboxes: &'a Outboxes, fields: &Fields) -> &'a [Collection] {
    let all = &outboxes.collections;
    let Some(name) = fields.get("collection") else {
        return all;
    };
    let found = all.iter().find(|one| one.name() == name);
    found.map_or(&[], std::slice::from_ref)
}

impl View for Rows {
    const PAGE: &str = "/rows";

    async fn ask(console: &Console, fields: &Fields) -> Result<Self, Problem> {
        let outboxes = console.outboxes().await?;
        let known = Registry::new(&console.database).look().await?;
        let collections = narrowed(&outboxes, fields);
        let has_fields = console.configuration.program.console_payloads;
        let number = number(fields)?;
        let filter = filter(fields, has_fields)?;
        let mut page = page(collections, &known, &filter, number).await?;
        if !has_fields {
            page.rows.iter_mut().for_each(|found| found.row.key = None);
        }
        Ok(Self {
            asked: fields.clone(),
            outboxes,
            // A sink that was removed may still have dead letters. If it were missing here, the next search would be for those of all sinks.
            sinks: known
                .sinks
                .into_iter()
                .map(|sink| sink.sink)
                .chain(fields.text("sink"))
                .collect(),
            has_fields,
            number,
            filter,
            page,
        })
    }

    fn json(&self) -> Value {
        json!(self.page)
    }

    fn draw(&self, visitor: &Visitor) -> Markup {
        html! {
            (self.search())
            @if self.filter.state() == StateFilter::Dead {
                (self.dead(&self.page, visitor))
            } @else {
                (self.rows(&self.page))
            }
        }
    }
}

/// Which page is asked for, counted from zero. A page beyond the last one is refused, since a script would take an empty one for the end of all rows.
fn number(fields: &Fields) -> Result<usize, Problem> {
    let number = |text: &str| {
        let number = text.parse().ok();
        let number = number.filter(|number| (1..=PAGES).contains(number));
        number.ok_or_else(|| {
            format!(
                "expected 1 to {PAGES}; to see other rows, narrow the search, or run `toa-outbox list --limit 0`"
            )
        })
    };
    Ok(fields.read("page", number)?.unwrap_or(1) - 1)
}

/// What is looked for, as the address bar says it.
fn filter(fields: &Fields, has_fields: bool) -> Result<Filter, Problem> {
    let state = fields.get("state").unwrap_or(STATES[0].0);
    let known = STATES.iter().find(|(name, ..)| *name == state);
    let (.., kind) = known.ok_or_else(|| {
        let names: Vec<&str> = STATES.iter().map(|(name, ..)| *name).collect();
        refuse("state", state, format!("expected {}", names.join(", ")))
    })?;
    let mut filter = Filter {
        state: Some(*kind),
        newest: true,
        ..selection(fields)
    };
    // Replay and discard ignore age and event fields, so the dead letter page must not use them.
    if *kind == StateFilter::Dead {
        return Ok(filter);
    }
    filter.until = fields.read("older", parse::moment)?;
    filter.condition = field(fields).filter(|_| has_fields);
    if *kind == StateFilter::Delivered {
        (filter.sink, filter.reason) = (None, None);
    } else {
        filter.newest = filter.condition.is_some();
    }
    Ok(filter)
}

/// A field of the event, which may be of any type that looks like the text.
fn field(fields: &Fields) -> Option<Document> {
    let (name, value) = (fields.get("field")?, fields.get("value")?);
    Some(doc! { format!("event.{name}"): { "$in": ids(value) } })
}

impl Rows {
    fn search(&self) -> Markup {
        let asked = |name: &'static str| self.asked.get(name);
        let collections = self.outboxes.collections.iter();
        let collections = collections.map(|one| (one.name(), one.name()));
        let sinks = self.sinks.iter().map(|name| (&**name, &**name));
        let states = STATES.iter().map(|(name, text, _)| (*name, *text));
        html! {
            form.search action="/rows" {
                label { "State" (self.choice("state", None, states)) }
                label { "Collection" (self.choice("collection", Some("all"), collections)) }
                label { "Sink" (self.choice("sink", Some("all"), sinks)) }
                label { "Label" input name="label" value=[asked("label")] placeholder="created" size="9"; }
                label { "Waits for more than" input name="older" value=[asked("older")] placeholder="5m" size="6"; }
                @if self.has_fields && asked("state") != Some("dead") {
                    label { "Field of the event" input name="field" value=[asked("field")] placeholder="payload.country" size="14"; }
                    label { "is" input name="value" value=[asked("value")] placeholder="de" size="12"; }
                }
                @if let Some(reason) = asked("reason") {
                    label.wide { "Reason" input name="reason" value=(reason); }
                }
                button.main { "Search" }
            }
        }
    }

    /// One of several values, or `none` of them.
    fn choice<'a>(
        &self,
        name: &str,
        none: Option<&str>,
        values: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Markup {
        let asked = self.asked.get(name);
        html! {
            select name=(name) {
                @if let Some(none) = none { option value="" { (none) } }
                @for (value, text) in values {
                    option value=(value) selected[asked == Some(value)] { (text) }
                }
            }
        }
    }

    fn is_asked_for(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.asked.get(name).is_some())
    }

    fn rows(&self, page: &Page) -> Markup {
        let is_published = self.asked.get("state") == Some("published");
        html! {
            @if self.asked.get("field").is_some() {
                p.lead { "Fields are looked for in the newest " (WINDOW) " rows of each collection that fit the rest of the search." }
            }
            @if self.asked.get("state") == Some("failing") {
                p.lead { "They are looked for among " (WINDOW) " rows of each collection." }
            }
            @if is_published && self.is_asked_for(&["sink", "label", "reason"]) {
                p.lead { "Published rows are not searched by sink, label or reason. These fit the rest of the search." }
            }
            @if page.rows.is_empty() {
                (nothing("No row fits."))
            } @else {
                (table(&["Row", "Collection", "State", "Owed to"], page.rows.iter().map(cells)))
            }
            (self.turn(page.more))
        }
    }

    /// Links to the pages before and after this one.
    fn turn(&self, more: bool) -> Markup {
        let (number, is_last) = (self.number, self.number + 1 == PAGES);
        let turn = |to: usize| self.asked.with("page", &to.to_string()).address("/rows");
        html! {
            nav.turn aria-label="More rows" {
                @if number > 0 { a href=(turn(number)) rel="prev" { "Previous" } }
                @if more && !is_last { a href=(turn(number + 2)) rel="next" { "Next" } }
            }
            @if more && is_last { (nothing("There are more. Narrow the search to see them.")) }
        }
    }

    fn dead(&self, page: &Page, visitor: &Visitor) -> Markup {
        let names = ["collection", "sink", "label", "reason"];
        let asked = || {
            names
                .iter()
                .filter_map(|name| Some((*name, self.asked.get(name)?)))
        };
        let all = |what| address("/review", asked().chain([("what", what), ("all", "1")]));
        let cells = |(one, dead): (&Found, &Dead)| {
            let id = &one.row.id;
            let letter = format!("{}|{id}|{}", one.collection, dead.route);
            vec![
                html! {
                    @if visitor.may_act {
                        input type="checkbox" name="letter" value=(letter)
                            aria-label={ "Select " (id) " to " (dead.route) };
                        " "
                    }
                    (link(id))
                },
                html! { (one.component) },
                html! { (dead.route) },
                html! { (ago(dead.at)) ", after " (attempts(dead.attempt.attempts)) },
                html! { (dead.error) },
            ]
        };
        let listed = table(
            &["Row", "Collection", "Sink and label", "Given up", "Why"],
            page.rows
                .iter()
                .flat_map(|found| self.filter.dead(found).map(move |dead| (found, dead)))
                .map(cells),
        );
        html! {
            @if self.is_asked_for(&["older", "field"]) {
                p.lead { "Dead letters are not searched by their age or their fields. These fit the rest of the search." }
            }
            @if page.rows.is_empty() {
                (nothing("No dead letter fits."))
            } @else if visitor.may_act {
                form method="post" action="/review" {
                    (hidden(asked()))
                    input type="hidden" name="only" value="selected";
                    div.actions {
                        button name="what" value="replay" { "Send selected again …" }
                        button name="what" value="discard" { "Discard selected …" }
                        a.button href=(all("replay")) { "Send all that fit again …" }
                        a.button href=(all("discard")) { "Discard all that fit …" }
                    }
                    (listed)
                }
            } @else {
                (listed)
            }
            (self.turn(page.more))
        }
    }
}

pub(super) fn link(row: &str) -> Markup {
    html! { a.id href=(address("/row", [("id", row)])) { (row) } }
}

fn cells(one: &Found) -> Vec<Markup> {
    let row = &one.row;
    let state = match (row.published_at, row.pending) {
        (Some(at), _) => html! { (badge("good", "done")) " " (ago(at)) },
        (None, _) if row.is_published => badge("bad", "dead"),
        (None, Some(due)) => html! { "due " (ago(due)) },
        (None, None) => badge("bad", "unreadable"),
    };
    vec![
        html! {
            (link(&row.id))
            @if let Some(name) = &row.name {
                p { (name) @if let Some(key) = &row.key { " of " (key) } }
            }
        },
        html! { (one.component) },
        state,
        html! {
            @if row.owed.is_none() { "all sinks" }
            @for (is_dead, route, error) in row.left() {
                p {
                    (route)
                    @if is_dead { " " (badge("bad", "dead")) }
                    @if let Some(error) = error { ": " (error) }
                }
            }
        },
    ]
}
