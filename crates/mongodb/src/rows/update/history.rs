//! Writes a row's [history](toa_outbox_core::model::transition::history) within its update.
//!
//! Stages [collect](add_notes) new entries in a temporary field, and [`append`] moves them to
//! `history`.

use bson::{Bson, Document, doc};
use toa_outbox_core::model::transition::{
    SkipCause,
    history::{Attempted, MAX_ENTRIES, TimelineKind},
};

use super::{entry_key, entry_keys, literal, without};
use crate::expr::{array_or_empty, filter_array, map_array};

/// Holds the new `{ sink, label, entry }` during an update. It is never stored.
pub(super) const NOTES_FIELD: &str = "_toaOutboxNotes";

/// A larger row gets no more history, so that its delivery state always has room.
const MAX_ROW_BYTES: i64 = 15 << 20;

/// Returns the first value of [`NOTES_FIELD`]. Array operators pass a null on.
pub(super) fn no_notes() -> Document {
    doc! { "$cond": [{ "$lte": [{ "$bsonSize": "$$ROOT" }, MAX_ROW_BYTES] }, [], null] }
}

/// Returns an expression for the entry of a single step that happens now.
pub(super) fn entry(kind: TimelineKind, detail: Option<&str>, attempted: Attempted) -> Document {
    doc! {
        "kind": kind.as_str(), "detail": detail.map(literal), "at": "$$NOW",
        "count": 1, "total": 1, "attempts": i32::from(attempted == Attempted::Yes),
    }
}

/// Returns a note of `entry` for the route of each element of `list` that meets `condition`.
pub(super) fn note(list: impl Into<Bson>, condition: &Document, entry: Document) -> Document {
    let note = doc! { "sink": "$$this.sink", "label": "$$this.label", "entry": entry };
    map_array(filter_array(list, condition), note)
}

/// Returns the fields of the stage that adds the arrays `notes`. A pipeline can have only 200
/// stages, so an update cannot afford one more per route.
pub(super) fn add_notes(notes: impl IntoIterator<Item = Document>) -> Document {
    let mut arrays = vec![Bson::from(format!("${NOTES_FIELD}"))];
    arrays.extend(notes.into_iter().map(Bson::from));
    doc! { NOTES_FIELD: { "$concatArrays": arrays } }
}

/// Returns notes of the entries of `skipped` that meet `condition`, and are about to be replaced.
pub(super) fn note_skipped(condition: &Document) -> Document {
    let is_attempt = doc! { "$eq": ["$$this.reason", SkipCause::Unroutable.as_str()] };
    let mut entry = entry(TimelineKind::Skipped, None, Attempted::No);
    entry.extend(doc! {
        "detail": "$$this.reason", "at": "$$this.at", "attempts": { "$toInt": is_attempt },
    });
    note("$skipped", condition, entry)
}

/// Returns notes of the successes on the routes that meet `is_delivered`, before the entries that
/// meet `has_ended` are removed. A route without a history gets none if the row's time tells it.
pub(super) fn note_delivered(
    is_delivered: &Document,
    has_ended: &Document,
    is_waiting: &Document,
) -> Document {
    let unfinished = doc! { "$concatArrays": ["$deliveries", "$dead"] };
    let waiting = filter_array("$skipped", is_waiting);
    let work = doc! { "$concatArrays": [&unfinished, waiting] };
    let finishes = doc! { "$eq": [without(work, has_ended), []] };

    let was_reopened = doc! { "$in": [entry_key(), entry_keys("$reopened")] };
    let untold = doc! { "$cond": [finishes, filter_array(&unfinished, &was_reopened), unfinished] };
    let routes = doc! { "$concatArrays": ["$history", format!("${NOTES_FIELD}"), untold] };
    note(
        routes,
        is_delivered,
        entry(TimelineKind::Delivered, None, Attempted::Yes),
    )
}

/// Returns the fields of the stage that moves the notes to `history`.
pub(super) fn append() -> Document {
    let is_own = doc! { "$eq": [entry_key(), ["$$note.sink", "$$note.label"]] };
    let entries = doc! { "$reduce": {
        "input": filter_array("$$value", &is_own),
        "initialValue": [],
        "in": array_or_empty("$$this.entries"),
    } };
    let own = doc! {
        "sink": "$$note.sink",
        "label": "$$note.label",
        "entries": bind("entries", bind("entries", entries, appended()), bounded()),
    };

    let next = doc! { "$concatArrays": [without("$$value", &is_own), [own]] };
    let history = doc! { "$reduce": {
        "input": { "$ifNull": [format!("${NOTES_FIELD}"), []] },
        "initialValue": "$history",
        "in": bind("note", "$$this", next),
    } };
    doc! { "history": history, NOTES_FIELD: "$$REMOVE" }
}

/// Returns `$$entries` with the entry of `$$note`, which is merged with the last if it repeats it.
fn appended() -> Document {
    let sum = |field| doc! { "$sum": [format!("$$last.{field}"), format!("$$note.entry.{field}")] };
    let totals = doc! { "total": sum("total"), "attempts": sum("attempts") };
    let added = doc! { "$mergeObjects": ["$$note.entry", &totals] };
    let merged = doc! { "$mergeObjects": ["$$last", totals, {
        "count": sum("count"),
        "lastAt": { "$ifNull": ["$$note.entry.lastAt", "$$note.entry.at"] },
    }] };

    let is_new = doc! { "$ne": [
        ["$$last.kind", "$$last.detail"],
        ["$$note.entry.kind", "$$note.entry.detail"],
    ] };
    let is_failure = doc! { "$eq": ["$$last.kind", TimelineKind::Failed.as_str()] };
    let earlier = without("$$entries", &doc! { "$eq": ["$$this", "$$last"] });
    let entries = doc! { "$switch": {
        "branches": [
            { "case": is_new, "then": { "$concatArrays": ["$$entries", [added]] } },
            { "case": is_failure, "then": { "$concatArrays": [earlier, [merged]] } },
        ],
        "default": "$$entries",
    } };
    bind("last", doc! { "$last": "$$entries" }, entries)
}

/// Returns `$$entries`, if it is too long without the oldest that is between two of its kind.
fn bounded() -> Document {
    let is_same = doc! { "$eq": ["$$this.kind", "$$entry.kind"] };
    let totals = map_array(filter_array("$$entries", &is_same), "$$this.total");
    let is_inner = doc! { "$and": [
        { "$lt": [{ "$min": &totals }, "$$entry.total"] },
        { "$gt": [{ "$max": totals }, "$$entry.total"] },
    ] };
    let inner = filter_array("$$entries", &bind("entry", "$$this", is_inner));

    let rest = without("$$entries", &doc! { "$eq": ["$$this", "$$oldest"] });
    let is_full = doc! { "$gt": [{ "$size": "$$entries" }, MAX_ENTRIES as i32] };
    doc! { "$cond": [is_full, bind("oldest", doc! { "$first": inner }, rest), "$$entries"] }
}

/// Returns `expression`, in which the variable `name` has `value`.
fn bind(name: &str, value: impl Into<Bson>, expression: Document) -> Document {
    doc! { "$let": { "vars": { name: value.into() }, "in": expression } }
}
