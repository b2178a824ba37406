//! Whether all is well, how much waits, and why.

use std::sync::Arc;

use maud::{Markup, html};
use serde_json::{Value, json};

use super::{
    Console,
    auth::Visitor,
    chart,
    form::{Fields, address},
    sinks,
    view::{View, badge, count, nothing, table},
};
use crate::admin::{
    Problem,
    check::{Findings, Level, at_a_glance},
    history::{History, Minute},
    seconds, span,
    status::{CollectionStatus, Replica, Status, replicas},
};

pub(super) struct Overview {
    status: Arc<Status>,
    history: Arc<History>,
}

impl View for Overview {
    const PAGE: &str = "/";

    async fn ask(console: &Console, _: &Fields) -> Result<Self, Problem> {
        let (status, outboxes) = (console.status().await?, console.outboxes().await?);
        let history = console.history.clone();
        if !history.is_complete() {
            let history = history.clone();
            // The next time the page is drawn, it has what was found.
            tokio::spawn(async move {
                if let Err(error) = history.look(&outboxes.collections).await {
                    tracing::debug!("reading the last hour: {error}");
                }
            });
        }
        Ok(Self { status, history })
    }

    fn refresh(&self) -> Option<u32> {
        Some(if self.history.is_complete() { 5 } else { 1 })
    }

    fn json(&self) -> Value {
        json!({
            "wrong": at_a_glance(&self.status).0,
            "collections": self.status.collections,
            "sinks": self.status.sinks,
            "lastHour": self.history.known(),
        })
    }

    fn draw(&self, _: &Visitor) -> Markup {
        let Status {
            collections, sinks, ..
        } = &*self.status;
        html! {
            (wrong(&at_a_glance(&self.status)))
            (figures(&self.status))
            (last_hour(&self.history.known()))
            h2 { "Sinks" }
            @if sinks.is_empty() {
                (nothing("No sink is registered yet. A replica registers its sinks when it starts."))
            } @else {
                (table(&sinks::COLUMNS, sinks.iter().map(sinks::cells)))
            }
            h2 { "Collections" }
            @if collections.is_empty() {
                (nothing("There is no outbox collection yet. It appears with the first row of a service."))
            } @else {
                (table(&["Collection", "Waiting", "Oldest", "Published", "Replicas"], collections.iter().map(collection)))
            }
            @let replicas = replicas(collections);
            @if !replicas.is_empty() {
                h2 { "Replicas" }
                (table(&["Delivered by", "Replica", "State", "Lanes of 128", "Waiting"], replicas.iter().map(replica)))
            }
        }
    }
}

fn wrong(findings: &Findings) -> Markup {
    let is_wrong = |level| findings.0.iter().any(|finding| finding.level == level);
    html! {
        section.verdict.good[findings.0.is_empty()].bad[is_wrong(Level::Wrong)] aria-live="polite" {
            @match findings.0.len() {
                0 => strong { "All is well." },
                1 => strong { "One thing needs a look." },
                number => strong { (number) " things need a look." },
            }
            @if !findings.0.is_empty() {
                ul {
                    @for finding in &findings.0 {
                        li {
                            strong { (finding.subject) } ": " (finding.finding)
                            @if let Some(remedy) = &finding.remedy { p.remedy { (with_commands(remedy)) } }
                        }
                    }
                }
                a href="/failures" { "See what failed, and why" }
            }
        }
    }
}

/// A text in which commands stand between backticks.
fn with_commands(text: &str) -> Markup {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 0 { (part) } @else { code { (part) } }
        }
    }
}

/// The figures that one looks at first, each with the page that explains it.
fn figures(status: &Status) -> Markup {
    let Status {
        collections, sinks, ..
    } = status;
    let waiting: u64 = collections.iter().map(|one| one.unpublished).sum();
    let more = collections.iter().any(|one| one.unpublished_more);
    let oldest = collections.iter().filter_map(|one| one.oldest_seconds);
    let oldest = oldest.max().filter(|&seconds| seconds > 0);
    let again: u64 = sinks.iter().map(|sink| sink.again_later).sum();
    let more_again = sinks.iter().any(|sink| sink.again_later_more);
    let dead: u64 = sinks.iter().map(|sink| sink.dead).sum();
    let more_dead = sinks.iter().any(|sink| sink.dead_more);
    let figure = |address: &str, name: &str, value: String, is_bad: bool| {
        html! {
            a.figure.bad[is_bad] href=(address) { span { (name) } strong { (value) } }
        }
    };
    html! {
        div.figures {
            (figure("/rows", "Rows waiting", count(waiting, more), false))
            (figure("/rows", "The oldest waits for", oldest.map_or_else(|| "-".into(), seconds), oldest > Some(60)))
            (figure("/failures", "Tried again", count(again, more_again), again > 0))
            (figure("/rows?state=dead", "Dead letters", count(dead, more_dead), dead > 0))
        }
    }
}

fn last_hour(minutes: &[Minute]) -> Markup {
    let rows = |minute: &Minute| Some(minute.rows as f64);
    let delays = |minute: &Minute| minute.delay_millis.map(|millis| millis as f64);
    html! {
        div.charts {
            (chart::bars("Rows done a minute", minutes, rows, |rows| count(rows as u64, false)))
            (chart::bars("Time until every sink has a row", minutes, delays, delay))
        }
    }
}

fn delay(millis: f64) -> String {
    match millis {
        ..1000.0 => format!("{millis:.0} ms"),
        ..60_000.0 => format!("{:.1} s", millis / 1000.0),
        _ => span(millis as i64),
    }
}

fn collection(one: &CollectionStatus) -> Vec<Markup> {
    let rows = |state: &str| {
        let fields = [("collection", one.collection.as_str()), ("state", state)];
        address("/rows", fields)
    };
    vec![
        html! { (one.component) },
        html! { a href=(rows("waiting")) { (count(one.unpublished, one.unpublished_more)) } },
        html! { (one.oldest().unwrap_or_else(|| "-".into())) },
        html! { a href=(rows("published")) { (one.published.map_or_else(|| "show".into(), |rows| count(rows, false))) } },
        match (&one.foreign, one.alive, one.replicas) {
            (Some(_), ..) => badge("warn", "another version's"),
            (None, Some(alive), Some(all)) if alive == all && all > 0 => html! { (alive) },
            (None, Some(alive), Some(all)) => badge("bad", &format!("{alive} of {all} alive")),
            _ if one.delivered_by.is_some() => html! { "fixed slots" },
            _ => badge("bad", "nobody"),
        },
    ]
}

fn replica(one: &Replica) -> Vec<Markup> {
    vec![
        html! { (one.group) },
        html! { code { (one.name.as_deref().unwrap_or("nobody")) } },
        match (&one.name, one.alive) {
            (None, _) => html! { "-" },
            (Some(_), true) => badge("good", "alive"),
            (Some(_), false) => badge("bad", "silent"),
        },
        html! { (one.lanes()) },
        html! { (count(one.unpublished, false)) },
    ]
}
