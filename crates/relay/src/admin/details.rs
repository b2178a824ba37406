//! One row with its payload, its deliveries and their messages.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *label*, *partition* and *registry*.

use std::{cmp::Reverse, collections::BTreeSet};

use bson::Bson;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    lease::group::snapshot::MembershipSnapshot,
    model::{
        json::exact::ExactJson, raw_event::RawEvent, route::RouteId, sink::IssueScope,
        transition::SkipCause,
    },
    routing::{outbox_name::OutboxName, routes::matches_name},
    store::{
        StoredId,
        inspect::{RouteState, RowDescription, RowSummary},
    },
    util::variant::unknown_variant,
};

use super::{
    Date, DeliveryState, Operator, OutboxHandle,
    delivery::{CONDITION_UNMET, Delivery, FILTER_UNMET, delivery_status},
    diff::{FieldChange, diff},
    load_registry,
    lookup::find_row_id,
    preview::{Rendered, body_json, render, written_json},
};
use crate::registry::{Registry, RegistrySnapshot};

/// A row with its payload and all of its deliveries.
#[derive(Debug)]
pub struct RowDetails {
    #[doc(hidden)]
    pub id: String,
    #[doc(hidden)]
    pub outbox: OutboxName,
    /// The timestamp embedded in the row id.
    #[doc(hidden)]
    pub written_at: Option<Date>,
    #[doc(hidden)]
    pub not_before: Option<Date>,
    #[doc(hidden)]
    pub finished_at: Option<Date>,
    /// `None` for an entity change.
    #[doc(hidden)]
    pub name: Option<String>,
    /// Whether the row is numbered, or is a named event with a key.
    #[doc(hidden)]
    pub is_keyed: bool,
    /// The stored document, as relaxed Extended JSON.
    #[doc(hidden)]
    pub fields: Value,
    /// The same for display, with its numbers as they were written.
    #[doc(hidden)]
    pub row: ExactJson,
    /// Why the row is unreadable, if it is.
    #[doc(hidden)]
    pub problem: Option<String>,
    #[doc(hidden)]
    pub routes: Vec<(Delivery, Rendered)>,
}

impl RowDetails {
    /// Returns the stored fields as relaxed Extended JSON. On every store, they have the shape of a
    /// MongoDB row, with the event under `event`.
    ///
    /// That is `{ name, key, payload }` for a named event, and `{ origin, state, trailers, input }`
    /// for a change. Fields were [redacted](toa_outbox_core::routing::redact::Redact) before they
    /// were stored. A [`Value`] rounds the numbers of a SQL payload to 64 bits.
    pub fn fields(&self) -> &Value {
        &self.fields
    }

    /// Returns why the row is unreadable, if it is.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Returns one delivery for each sink that selects the event, or for each of its labels.
    ///
    /// The conditions of labels are evaluated as this process declares them. An event that cannot
    /// be decoded has no deliveries.
    pub fn deliveries(&self) -> impl Iterator<Item = &Delivery> {
        self.routes.iter().map(|(delivery, _)| delivery)
    }

    /// Returns the changed fields, or `None` if the event is not an entity change.
    #[doc(hidden)]
    pub fn changes(&self) -> Option<Vec<FieldChange>> {
        let event = self.fields.get("event")?;
        let before = event.get("origin").unwrap_or(&Value::Null);
        let after = event.get("state").filter(|state| state.is_object())?;
        Some(diff(before, after))
    }

    /// Returns the trace id from the W3C `traceparent` header.
    #[doc(hidden)]
    pub fn trace_id(&self) -> Option<&str> {
        let parent = self.fields.get("headers")?.get("traceparent")?.as_str()?;
        parent.split('-').nth(1)
    }

    #[doc(hidden)]
    pub fn to_json(&self) -> ExactJson {
        let mut json = ExactJson::from(json!({
            "component": self.outbox.name,
            "outbox": self.outbox.table,
            "problem": self.problem,
        }));
        let messages = self.routes.iter().map(message_json).collect();
        json.set(&["messages"], ExactJson::Array(messages));
        json.set(&["row"], self.row.clone());
        json
    }
}

/// Returns a delivery with its message, or with the reason why it has none.
fn message_json((delivery, rendered): &(Delivery, Rendered)) -> ExactJson {
    let mut value = json!({ "delivery": delivery });
    if delivery.is_parked {
        value["delivery"]["nextAttemptAt"] = Value::Null;
    }

    match rendered {
        Rendered::Message(rendered) => {
            let message = &rendered.message;
            let destination = Some(message.destination()).filter(|name| !name.is_empty());
            value["destination"] = json!(destination);
            value["properties"] = rendered.properties.clone();
        }
        Rendered::Unmatched => value["skipped"] = json!(CONDITION_UNMET),
        Rendered::Filtered => value["skipped"] = json!(FILTER_UNMET),
        Rendered::Failed(problem) => value["problem"] = json!(problem),
        Rendered::Unknown | Rendered::Hidden => {}
    }

    let mut json = ExactJson::from(value);
    if let Rendered::Message(rendered) = rendered {
        json.set(&["body"], body_json(&rendered.message));
    }
    json
}

/// Loads every row whose id prints as `id`, or else that `id` is a message id of. There can be
/// several, across outboxes and id types.
pub async fn row_details(operator: Operator<'_>, id: &str) -> Result<Vec<RowDetails>> {
    let Some(id) = find_row_id(operator.outboxes, id).await? else {
        return Ok(Vec::new());
    };

    let candidates = StoredId::candidates(&id);
    let database = operator.database;
    let registry = load_registry(database, operator.outboxes).await?;
    let membership = Registry::new(database).load_membership().await?;

    let mut details = Vec::new();
    for outbox in operator.outboxes {
        for row in outbox.store.describe(&candidates).await? {
            details.push(describe_row(outbox, row, &registry, &membership));
        }
    }
    Ok(details)
}

/// Builds the detail view of a stored row: its fields and, for each route that applies to it, the
/// rendered message and the state of the delivery. A row that cannot be decoded has no deliveries.
fn describe_row(
    outbox: &OutboxHandle,
    stored: RowDescription,
    registry: &RegistrySnapshot,
    membership: &MembershipSnapshot,
) -> RowDetails {
    let table = outbox.name();
    let decoded = stored.fetched.ok().map(|(row, _)| row);
    let mut summary = stored.summary;

    let mut deliveries = Vec::new();
    if let Some(row) = &decoded {
        let mut routes = candidate_routes(outbox, &summary, registry);
        routes.retain(|route| match row.event.name() {
            // A named event shows only the patterns that match it, and its dead letters.
            Some(name) => {
                matches_name(route, name) || matches!(summary.state(route), RouteState::Dead(_))
            }
            // An entity change shows every route whose matcher is a label.
            None => route.kind() == row.event.kind(),
        });

        for route in routes {
            let rendered = render(outbox, row, &route);

            let registration = registry.registration(table, &route);
            // A row does not list its delivered routes, so a route that never had the row looks
            // delivered too. `skip_unless_sent` adds such a route to the skipped ones in `summary`.
            // A route that is configured but not registered has no start time.
            let since = registration.map_or(Date(i64::MIN), |entry| entry.since);
            summary.skip_unless_sent(&route, since);

            let mut delivery = delivery_status(&summary, &route, &rendered);
            // Nothing happened on a route whose condition is unmet, although it reads as delivered.
            if !matches!(rendered, Rendered::Unmatched) || delivery.state == DeliveryState::Dead {
                delivery.add_history(&summary, &route, row);
            }
            delivery.issue = find_issue(&delivery, &rendered, registry, membership, table);
            // An orphaned delivery waits on a registered route that no running relay serves.
            delivery.is_orphaned = delivery.state.is_backlog()
                && registration.is_some()
                && !membership.is_covered(table, &route);

            // Display the event's name, and keep the pattern that it replaces in `route_matcher`.
            delivery.route = summary.display_route(&route);
            delivery.route_matcher = (delivery.route != route).then(|| route.matcher.to_string());
            // Several patterns of a sink may match the event. This merges them into one delivery.
            add_delivery(&mut deliveries, (delivery, rendered));
        }
    }

    confirm_sole_delivery(&mut deliveries);

    let mut row = ExactJson::from(stored.fields.clone());
    if let Some(decoded) = &decoded {
        restore_numbers(&mut row, &decoded.event);
    }

    RowDetails {
        id: summary.id.clone(),
        outbox: registry
            .names([outbox.component.table_and_name()])
            .get(table),
        written_at: decoded.and_then(|row| row.id.timestamp_millis().map(Date)),
        not_before: summary.not_before,
        finished_at: summary.published_at,
        // A replay could put the events of a key out of order, so the console asks for a review
        // first. `seq` is the row's position within its key, which only an ordered outbox assigns.
        is_keyed: summary.seq.is_some() || (summary.name.is_some() && summary.key.is_some()),
        name: summary.name,
        row,
        fields: stored.fields,
        problem: stored.problem,
        routes: deliveries,
    }
}

/// Puts back the numbers of `event` that were rounded when the JSON columns of its `row` were read.
fn restore_numbers(row: &mut ExactJson, event: &RawEvent) {
    if let Some(payload) = written_json(event) {
        row.set(&["event", "payload"], payload);
    }

    for (name, value) in event.headers() {
        let shown = row.get("headers").and_then(|headers| headers.get(name));
        let digits = match value {
            Bson::Decimal128(number) => number.to_string(),
            // A number that no decimal can hold is decoded as text.
            Bson::String(text) => text.clone(),
            _ => continue,
        };
        if matches!(shown, Some(ExactJson::Scalar(Value::Number(_))))
            && let Some(number) = ExactJson::parse(digits.as_bytes())
        {
            row.set(&["headers", name], number);
        }
    }
}

/// Marks the times as exact if the row had only one delivery, with which it therefore finished.
fn confirm_sole_delivery(deliveries: &mut [(Delivery, Rendered)]) {
    let mut concerned = deliveries
        .iter_mut()
        .map(|(delivery, _)| delivery)
        .filter(|delivery| {
            !delivery.timeline.is_empty()
                && delivery.skip_reason != Some(SkipCause::BeforeStart.as_str())
        });
    if let (Some(delivery), None) = (concerned.next(), concerned.next()) {
        for entry in &mut delivery.timeline {
            entry.is_approximate = false;
        }
    }
}

/// Adds a delivery. Of the entries for a named event under several patterns of a sink, keeps the
/// one that says most about it.
fn add_delivery(deliveries: &mut Vec<(Delivery, Rendered)>, new: (Delivery, Rendered)) {
    // The lowest rank wins.
    let rank = |(delivery, rendered): &(Delivery, Rendered)| {
        #[deny(clippy::wildcard_enum_match_arm)]
        let state = match delivery.state {
            DeliveryState::Scheduled | DeliveryState::Pending | DeliveryState::Retrying => 0,
            DeliveryState::Dead | DeliveryState::Unreadable => 1,
            _ if delivery.skip_reason == Some(SkipCause::BeforeStart.as_str()) => 4,
            DeliveryState::Skipped => 2,
            DeliveryState::Delivered => 3,
            _ => unknown_variant(),
        };
        let is_unknown = matches!(rendered, Rendered::Unknown);
        (
            state,
            delivery.is_orphaned,
            is_unknown,
            Reverse(delivery.timeline.len()),
        )
    };

    match deliveries
        .iter_mut()
        .find(|(known, _)| known.route == new.0.route)
    {
        Some(known) if rank(&new) < rank(known) => *known = new,
        Some(_) => {}
        None => deliveries.push(new),
    }
}

/// Returns the pause or health issue that affects a delivery's sink or partition.
fn find_issue(
    delivery: &Delivery,
    rendered: &Rendered,
    registry: &RegistrySnapshot,
    membership: &MembershipSnapshot,
    outbox: &str,
) -> Option<String> {
    let is_outstanding = delivery.state.is_backlog();
    if is_outstanding && let Some(pause) = registry.paused.get(&*delivery.route.sink) {
        return Some(format!("sink is paused: {}", pause.reason));
    }

    let partition = match rendered {
        Rendered::Message(rendered) => Some(rendered.message.destination()),
        _ => None,
    };
    let issue = registry
        .issues(outbox, &delivery.route.sink, membership)
        .find(|issue| match &issue.scope {
            // The sink is down, or the database fails to read its rows (`Outbox`), record its
            // results (`Results`) or maintain its lease (`Coordination`). That matters only while
            // the delivery waits for the sink.
            IssueScope::Sink
            | IssueScope::Outbox(_)
            | IssueScope::Results(_)
            | IssueScope::Coordination => is_outstanding,
            // These are warnings about a sink that still delivers, such as slow throughput or a
            // failed credential renewal, or they cannot be attributed to this delivery.
            IssueScope::Maintenance(_)
            | IssueScope::Auxiliary
            | IssueScope::Unattached(_)
            | IssueScope::Throughput
            | IssueScope::Credentials
            | IssueScope::Limits
            | IssueScope::Sharding(_)
            | IssueScope::Order
            | IssueScope::Deleted
            | IssueScope::Key
            | IssueScope::Unnumbered => false,
            IssueScope::Partition(name) => is_outstanding && Some(&**name) == partition,
        })?;
    Some(issue.reason.clone())
}

/// Returns every route that may apply to `row`, with configured routes first, in declared order.
fn candidate_routes(
    outbox: &OutboxHandle,
    row: &RowSummary,
    registry: &RegistrySnapshot,
) -> Vec<RouteId> {
    let registered: BTreeSet<&RouteId> = registry.route_ids(outbox.name()).collect();
    // The registry takes precedence over the local configuration.
    let configured: Vec<&RouteId> = outbox
        .routes
        .list
        .iter()
        .map(|route| &route.id)
        .filter(|route| registered.is_empty() || registered.contains(route))
        .collect();

    let mut others = registered;
    others.extend(row.unfinished().map(|(_, route, _)| route));
    others.extend(row.skipped.iter().map(|skipped| &skipped.route));
    others.extend(row.history.keys());
    let former = registry
        .sinks_for(outbox.name())
        .flat_map(|sink| &sink.former_patterns);
    others.extend(former.filter(|route| row.is_delivered_on(route)));

    others.retain(|route| !configured.contains(route));
    configured.into_iter().chain(others).cloned().collect()
}
