//! Says in words which deliveries an action selects, for the audit log and the confirmation page.

use bson::Document;
use toa_outbox_core::{
    store::{
        id::value_candidates,
        inspect::{RowQuery, StateFilter},
    },
    util::{text::plural, variant::unknown_variant},
};

use crate::admin::{ActionLimits, audit::Intent};

/// The most ids that a subject spells out. An entry lists more of them separately.
const MAX_NAMED_ROWS: usize = 3;

/// Returns the singular and the plural noun for the deliveries in `state`.
pub fn deliveries_name(state: StateFilter) -> [&'static str; 2] {
    #[deny(clippy::wildcard_enum_match_arm)]
    match state {
        StateFilter::Dead => ["dead letter", "dead letters"],
        StateFilter::Skipped => ["skipped delivery", "skipped deliveries"],
        StateFilter::Delivered => ["delivered message", "delivered messages"],
        StateFilter::Retrying => ["retrying delivery", "retrying deliveries"],
        StateFilter::Pending => ["pending delivery", "pending deliveries"],
        StateFilter::Backlog => ["delivery in the backlog", "deliveries in the backlog"],
        StateFilter::Scheduled => ["scheduled delivery", "scheduled deliveries"],
        StateFilter::Unreadable => [
            "delivery of an unreadable row",
            "deliveries of unreadable rows",
        ],
        StateFilter::All => ["delivery", "deliveries"],
        _ => unknown_variant(),
    }
}

/// Describes the `action` on what `filter` selects in `outbox`, or else in all outboxes.
pub fn describe_action(
    action: &'static str,
    filter: &RowQuery,
    outbox: Option<&str>,
    limits: &ActionLimits,
) -> Intent {
    let max_rows = filter.max_rows().map(u64::from).into_iter();
    let max_rows = max_rows.chain(limits.max_rows).min();
    Intent::new(action, describe_selection(filter, outbox, max_rows))
        .rows(&filter.ids)
        .approval(limits.approval.as_deref())
}

/// Returns a phrase such as `the dead letters to sink billing, with the key "7"`.
///
/// The parts that can quote an event come last and start with `with`, because the console may mask
/// everything from there on.
pub fn describe_selection(
    filter: &RowQuery,
    outbox: Option<&str>,
    max_rows: Option<u64>,
) -> String {
    let filter = filter.clone().with_action_state();
    let [_, deliveries] = deliveries_name(filter.state.unwrap_or(StateFilter::All));
    let events = (!filter.event_names.is_empty()).then(|| filter.event_names.join(" or "));
    let scope = [
        Some(format!("the {deliveries}")),
        describe_rows(&filter),
        events.map(|events| format!("for event {events}")),
        filter.sink.as_ref().map(|sink| format!("to sink {sink}")),
        outbox.map(|outbox| format!("in outbox {outbox}")),
        filter
            .endpoint
            .as_ref()
            .map(|id| format!("for endpoint {id}")),
        filter.lane.map(|lane| format!("in lane {lane}")),
        filter.since.map(|time| format!("since {time}")),
        filter.until.map(|time| format!("from before {time}")),
    ];
    let scope: Vec<_> = scope.into_iter().flatten().collect();

    let reason = if filter.state == Some(StateFilter::Skipped) {
        "reason"
    } else {
        "error"
    };
    let quote = |name: &str, value: &Option<String>| {
        let value = value.as_ref()?;
        Some(format!("with the {name} \"{value}\""))
    };
    let parts = [
        Some(scope.join(" ")),
        max_rows.map(|max| format!("at most {}", plural(max, "row"))),
        quote("partition", &filter.partition),
        quote(reason, &filter.reason),
        quote("key", &filter.key),
        filter.condition.as_ref().map(describe_condition),
    ];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    parts.join(", ")
}

fn describe_rows(filter: &RowQuery) -> Option<String> {
    Some(match (&filter.dead_letters[..], &filter.ids[..]) {
        ([], []) => return None,
        ([(_, row, route)], _) => format!("of row {row} to {route}"),
        ([], [id]) => format!("of row {id}"),
        ([], ids) if ids.len() <= MAX_NAMED_ROWS => format!("of rows {}", ids.join(" and ")),
        ([], ids) => format!("of {} rows", ids.len()),
        (selected, _) => format!("in a selection of {}", selected.len()),
    })
}

fn describe_condition(condition: &Document) -> String {
    // `PATH=VALUE` is a list of the values that its text may denote, which starts with the text.
    let as_field = || {
        let (path, test) = condition.iter().next()?;
        let test = test.as_document()?;
        let values = test.get_array("$in").ok()?;
        let text = values.first()?.as_str()?;
        let is_field = condition.len() == 1 && test.len() == 1 && *values == value_candidates(text);
        is_field.then(|| format!("with \"{text}\" in the field {path}"))
    };
    as_field().unwrap_or_else(|| format!("with the MongoDB filter {condition}"))
}

#[cfg(test)]
mod tests {
    use bson::doc;
    use toa_outbox_core::model::row::Date;

    use super::*;

    #[test]
    fn every_condition_is_put_in_words() {
        let filter = RowQuery {
            sink: Some("billing".into()),
            event_names: vec!["placed".into(), "paid".into()],
            until: Some(Date(0)),
            reason: Some("HTTP 422".into()),
            condition: Some(doc! { "event.payload.order": { "$in": value_candidates("42") } }),
            ..RowQuery::default()
        };
        assert_eq!(
            describe_selection(&filter, Some("shop.orders"), Some(10)),
            "the dead letters for event placed or paid to sink billing in outbox shop.orders \
             from before 1970-01-01T00:00:00.000Z, at most 10 rows, with the error \"HTTP 422\", \
             with \"42\" in the field event.payload.order"
        );
    }

    #[test]
    fn list_of_values_is_not_shown_as_its_first() {
        let text = describe_condition(&doc! { "event.name": { "$in": ["placed", "paid"] } });
        assert!(text.contains("paid"), "{text}");
    }
}
