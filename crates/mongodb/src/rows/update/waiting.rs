//! The conditions and changes of the entries in `skipped` that wait for a consumer.

use bson::{Bson, Document, doc};
use toa_outbox_core::{
    model::transition::{SkipCause, Waiting},
    store::state::NEVER,
};

use super::{
    entry_key, entry_keys,
    history::{add_notes, note_skipped},
    literal, skip, without,
};
use crate::{
    connection::request::server_now,
    expr::{filter_array, has_type, map_array, matches_sink},
};

/// Matches the rows that have a `selected` entry.
pub(super) fn has_entry(selected: Waiting<'_>) -> Document {
    let mut entry = doc! {
        "sink": selected.sink,
        "partition": selected.partition,
        "reason": SkipCause::Unroutable.as_str(),
    };
    if let Some(matcher) = selected.matcher {
        entry.insert("label", matcher);
    }
    is_indexed(entry)
}

/// Matches the rows that have such an `entry` with a partition, through the index of those.
pub(crate) fn is_indexed(entry: Document) -> Document {
    doc! {
        // Repeats the condition of the partial index, so that the server can use it.
        "skipped.partition": { "$exists": true },
        "skipped": { "$elemMatch": entry },
    }
}

/// Returns the stages that make the `selected` entries due now.
pub(super) fn resume(selected: Waiting<'_>) -> [Document; 2] {
    let is_selected = selects(selected);
    let delivery = doc! {
        "sink": "$$this.sink", "label": "$$this.label", "replays": "$$this.replays",
        "nextAttemptAt": server_now(),
    };
    let resumed = map_array(filter_array("$skipped", &is_selected), delivery);

    // A row that was reset by hand can list their routes as outstanding or dead too.
    let is_replaced = doc! { "$in": [entry_key(), entry_keys(&resumed)] };
    let change = doc! {
        "deliveries": { "$concatArrays": [without("$deliveries", &is_replaced), resumed] },
        "dead": without("$dead", &is_replaced),
        "skipped": without("$skipped", &is_selected),
    };
    [add_notes([note_skipped(&is_selected)]), change]
}

/// Returns the stage that replaces the `selected` entries with ones that have no partition.
pub(super) fn stop(selected: Waiting<'_>) -> Document {
    skip("skipped", &selects(selected), SkipCause::Unroutable)
}

/// Returns the `publishedAt` to store in a row that has nothing but the entries `skipped`.
pub(super) fn published_at(skipped: impl Into<Bson>) -> Document {
    let waits = doc! { "$anyElementTrue": [map_array(skipped, is_waiting())] };
    doc! { "$cond": [waits, NEVER, "$$NOW"] }
}

/// Returns an expression for the stored `publishedAt`, which is missing if a message waits.
pub(super) fn finished_at() -> Document {
    doc! { "$cond": [{ "$eq": ["$publishedAt", NEVER] }, "$$REMOVE", "$publishedAt"] }
}

/// Returns whether `$$this`, an entry of `skipped`, waits for a consumer.
pub(super) fn is_waiting() -> Document {
    doc! { "$and": [
        { "$eq": ["$$this.reason", SkipCause::Unroutable.as_str()] },
        has_type("$$this.partition", "string"),
    ] }
}

fn selects(selected: Waiting<'_>) -> Document {
    let mut conditions = vec![
        is_waiting(),
        matches_sink(selected.sink),
        doc! { "$eq": ["$$this.partition", literal(selected.partition)] },
    ];
    if let Some(matcher) = selected.matcher {
        conditions.push(doc! { "$eq": ["$$this.label", literal(matcher)] });
    }
    doc! { "$and": conditions }
}
