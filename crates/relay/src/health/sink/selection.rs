//! Compares a sink's list of events, from `TOA_EVENTS_*` or `events`, with the events that occur.
//!
//! Named events are not declared, so only the rows can show that a listed name is wrong. A row
//! that the list does not select is finished without a message, and can be replayed until it
//! expires.

use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt};
use toa_outbox_core::{
    error::Result,
    model::{
        event::EventKind,
        retry::APPROVAL_THRESHOLD,
        route::{RouteId, events_of},
    },
    routing::{label::Label, outbox_name::OutboxName},
    sink::DEFAULT_SINK,
    store::{
        StoreRef,
        inspect::{RouteState, RowMatch, RowQuery, StateFilter},
    },
};

use crate::registry::{RegistrySnapshot, SinkRecord};

/// The number of finished rows that are examined, newest first. If there are fewer, replaying them
/// needs no approval.
const SAMPLE_ROWS: u32 = APPROVAL_THRESHOLD as u32;

/// Listed names that select nothing, while other events pass by.
pub(crate) struct Unselected {
    /// The listed names that are not known to have selected an event.
    pub(super) unused: BTreeSet<String>,
    /// The sampled events that the sink did not get.
    pub(super) missed: BTreeSet<String>,
    /// Whether another part of the list is known to have selected an event.
    pub(super) selects_others: bool,
    /// Whether there may be more rows than the sample has.
    pub(super) is_truncated: bool,
}

impl Unselected {
    /// Samples the rows if `sink` has a list, and one of its names has never reached a consumer.
    pub(crate) async fn find(
        store: &StoreRef,
        registry: &RegistrySnapshot,
        outbox: &OutboxName,
        sink: &SinkRecord,
    ) -> Result<Option<Self>> {
        // A rare event may be missing from the sample, but the registry remembers it.
        let history = registry.consumers(&sink.sink);
        let is_consumed = |event: &str| history.has_event(&format!("{}.{event}", outbox.name));
        let mut unused = listed_names(sink);
        unused.retain(|name| !is_consumed(name));

        // Toa's rows record no routes, and may lack our indexes.
        if unused.is_empty() || store.toa_outbox().await?.is_some() {
            return Ok(None);
        }

        let rows = sample(store, outbox).await?;
        let mut selects_others = sink
            .route_ids()
            .any(|route| is_consumed(events_of(&route.matcher)));
        let mut missed = BTreeSet::new();
        let mut recent_rows = 0;
        for row in &rows {
            let routes = sink.route_ids().chain(&sink.former_patterns);
            let selected: Vec<_> = routes
                .filter(|route| was_selected(row, route))
                .map(|route| events_of(&route.matcher))
                .collect();

            selects_others |= !selected.is_empty();
            unused.retain(|name| !selected.contains(&name.as_str()));

            // Any row can show that a name selects something, but the sink cannot have missed one
            // that was finished before its registration.
            let time = row.row.published_at.or(row.row.pending);
            if time.is_some_and(|time| time >= sink.since) {
                recent_rows += 1;
                missed.extend(missed_events(row, &selected));
            }
        }

        // Nothing remembers the rare events of other sinks, so only the spelling can show a
        // mistake.
        if sink.sink != DEFAULT_SINK {
            unused.retain(|name| is_misspelled(name, &missed));
        }

        let is_found = !unused.is_empty() && !missed.is_empty();
        Ok(is_found.then_some(Self {
            unused,
            missed,
            selects_others,
            is_truncated: recent_rows >= SAMPLE_ROWS,
        }))
    }

    /// Returns `true` unless the list appears to leave out the missed events on purpose.
    pub(super) fn is_likely_mistake(&self) -> bool {
        let mut unused = self.unused.iter();
        !self.selects_others || unused.any(|name| is_misspelled(name, &self.missed))
    }
}

/// Returns the named events that `sink` is limited to. Empty if it has a wildcard.
fn listed_names(sink: &SinkRecord) -> BTreeSet<String> {
    let events = |kind| -> BTreeSet<_> {
        sink.route_ids()
            .filter(|route| route.kind() == kind)
            .map(|route| events_of(&route.matcher).to_owned())
            .collect()
    };

    let names = events(EventKind::Named);
    if names.iter().any(|name| name.contains('*')) {
        return BTreeSet::new();
    }
    // A listed label also has a route for named events, which is not expected to be used.
    &names - &events(EventKind::Change)
}

/// Returns the newest rows that a relay has finished, or that only wait for a consumer.
async fn sample(store: &StoreRef, outbox: &OutboxName) -> Result<Vec<RowMatch>> {
    let filter = RowQuery {
        state: Some(StateFilter::Delivered),
        allows_skipped: true,
        newest: true,
        limit: SAMPLE_ROWS,
        is_bounded: true,
        ..RowQuery::default()
    };
    let rows = store.query(&outbox.name, &filter, &[]).await?;
    rows.take(SAMPLE_ROWS as usize).try_collect().await
}

/// Returns `true` if `route` has had the row, whatever became of its message.
fn was_selected(matched: &RowMatch, route: &RouteId) -> bool {
    let row = &matched.row;
    let is_listed = !matches!(row.state(route), RouteState::Delivered);
    matched.is_carried_by(route) && (is_listed || row.is_delivered_on(route))
}

/// Returns the events of a row that its `selected` routes leave out. A row does not say which
/// labels its entity change has, so that stands for all default ones.
fn missed_events(matched: &RowMatch, selected: &[&str]) -> Vec<String> {
    match matched.kind {
        EventKind::Named if selected.is_empty() => matched.row.name.iter().cloned().collect(),
        EventKind::Named => Vec::new(),
        EventKind::Change => Label::defaults()
            .iter()
            .map(|label| label.name().to_owned())
            .filter(|label| !selected.contains(&label.as_str()))
            .collect(),
    }
}

/// Returns `true` if `name` is another spelling of one of the `events`.
fn is_misspelled(name: &str, events: &BTreeSet<String>) -> bool {
    let mut others = events.iter().filter(|event| *event != name);
    others.any(|event| normalize(event) == normalize(name))
}

/// Ignores case and punctuation, so that `OrderPlaced` equals `order_placed`.
fn normalize(name: &str) -> String {
    name.to_lowercase()
        .replace(|c: char| !c.is_alphanumeric(), "")
}
