//! The indexes and the validator that an outbox is created with.
//!
//! To add an index, extend [`query_indexes`]. Startup, `init` and `check` all use that list.

use std::time::Duration;

use bson::{Document, doc};
use mongodb::{IndexModel, options::IndexOptions};
use toa_outbox_core::{
    model::{
        event::{MAX_NAME_LEN, NOT_IN_NAME},
        lane::LANES,
        row::MAX_KEY_LEN,
    },
    store::{
        evidence::FINISHED_ELSEWHERE_AT,
        state::{FIRST_PUBLISHED_AT, LISTS},
    },
};

use crate::{codec::REQUIRED_FIELDS, expr::has_type};

// Queries hint indexes by name: a hint by keys fails if another index, such as Toa's, has the same
// keys. The name also tells our TTL index from one that we must not modify.
pub(crate) const DUE_INDEX: &str = "toa_outbox_due";
pub(crate) const DELIVERIES_INDEX: &str = "toa_outbox_deliveries";
pub(crate) const KEYS_INDEX: &str = "toa_outbox_keys";
pub(crate) const DEAD_INDEX: &str = "toa_outbox_dead";
pub(crate) const DROPPED_INDEX: &str = "toa_outbox_dropped";
pub(crate) const UNCONFIRMED_INDEX: &str = "toa_outbox_unconfirmed";
pub(crate) const TTL_INDEX: &str = "toa_outbox_ttl";
pub(crate) const HISTORY_INDEX: &str = "toa_outbox_history";
pub(crate) const ID_INDEX: &str = "_id_";

/// Toa's index of the unpublished rows, by `lane` and `pending`.
pub(crate) const TOA_INDEX: &str = "outbox_pending";

/// Where an event stores its key, in order of precedence. Toa names the entity id `id`.
pub(crate) const EVENT_KEY_PATHS: [&str; 3] = ["key", "state._id", "state.id"];

/// Returns the indexes for polling. They are partial, so they are nearly empty without a backlog.
pub(super) fn query_indexes() -> [IndexModel; 6] {
    let partial = |name: &str, keys, filter| {
        let options = IndexOptions::builder()
            .name(name.to_owned())
            .partial_filter_expression(filter);
        index(keys, options.build())
    };

    // A row is new until the relay lists its outstanding `deliveries`, and then partly delivered.
    let new_rows = doc! { "published": false, "deliveries": null };
    let partial_rows = doc! { "published": false, "deliveries": { "$exists": true } };
    let deliveries = doc! {
        "deliveries.sink": 1, "deliveries.label": 1, "lane": 1, "deliveries.nextAttemptAt": 1,
    };

    [
        // The pump's polls for due rows, and for due retries.
        partial(DUE_INDEX, doc! { "lane": 1, "pending": 1 }, new_rows),
        partial(DELIVERIES_INDEX, deliveries, partial_rows),
        // The next rows of a key, for sinks with key order.
        partial(
            KEYS_INDEX,
            doc! { "deliveries.sink": 1, "key": 1, "seq": 1 },
            doc! { "published": false, "seq": { "$gt": 0 } },
        ),
        partial(
            DEAD_INDEX,
            doc! { "dead.sink": 1, "dead.at": 1 },
            doc! { "dead": { "$exists": true } },
        ),
        // Messages that were dropped, such as unroutable ones.
        partial(
            DROPPED_INDEX,
            doc! { "skipped.sink": 1, "skipped.partition": 1 },
            doc! { "skipped.partition": { "$exists": true } },
        ),
        // Rows that another program marked as published, so that nothing confirms their delivery.
        partial(
            UNCONFIRMED_INDEX,
            doc! { FINISHED_ELSEWHERE_AT: 1, "publishedAt": 1 },
            finished_elsewhere(&doc! {}),
        ),
    ]
}

/// Matches the rows with `conditions` that someone else has finished, before or after a relay
/// routed them. The server derives index bounds only if each branch repeats the conditions.
pub(crate) fn finished_elsewhere(conditions: &Document) -> Document {
    let branches = [
        doc! { "published": true, "routed": null },
        doc! { "published": true, "deliveries": { "$exists": true } },
    ];
    let branches = branches.map(|mut branch| {
        branch.extend(conditions.clone());
        branch
    });
    doc! { "$or": branches.to_vec() }
}

/// Returns the TTL index. It is partial, so an unpublished row with a `publishedAt` never expires.
pub(crate) fn ttl_index(retention: Duration) -> IndexModel {
    let options = IndexOptions::builder()
        .name(TTL_INDEX.to_owned())
        .partial_filter_expression(doc! { "published": true })
        .expire_after(retention)
        .build();
    index(doc! { "publishedAt": 1 }, options)
}

/// Returns the optional index of the finished rows by key. One wildcard index covers every path.
pub(super) fn history_index() -> IndexModel {
    let mut paths = doc! { "key": 1 };
    for path in EVENT_KEY_PATHS {
        paths.insert(format!("event.{path}"), 1);
    }
    let options = IndexOptions::builder()
        .name(HISTORY_INDEX.to_owned())
        .partial_filter_expression(doc! { "published": true })
        .wildcard_projection(paths);
    index(doc! { "$**": 1 }, options.build())
}

pub(crate) fn index(keys: Document, options: IndexOptions) -> IndexModel {
    IndexModel::builder().keys(keys).options(options).build()
}

fn entity_change() -> Document {
    doc! {
        "required": ["state"],
        "properties": {
            "state": { "bsonType": "object" },
            "origin": { "bsonType": ["object", "null"] },
        },
    }
}

fn named_event() -> Document {
    let forbidden: String = NOT_IN_NAME
        .chars()
        .map(|c| format!(r"\x{{{:x}}}", u32::from(c)))
        .collect();
    let name = format!(r"^[^{forbidden}]{{1,{MAX_NAME_LEN}}}\z");
    // Only bytes have a content type.
    let content_type =
        doc! { "bsonType": ["string", "null"], "pattern": r"^(?=.*/)[ -~]{1,255}\z" };

    doc! {
        "required": ["name"],
        "properties": {
            "name": { "bsonType": "string", "pattern": name },
            "state": { "bsonType": "null" },
        },
        "anyOf": [
            { "properties": { "payload": { "not": { "bsonType": "binData" } } } },
            { "properties": { "contentType": content_type } },
        ],
    }
}

/// Returns the collection validator. A row inserted with `published: true` would never be
/// delivered, so that value requires `publishedAt` or `dead`, which only the relay sets.
pub(super) fn validator() -> Document {
    let delivered = doc! { "published": true, "publishedAt": { "$type": "date" } };
    let dead = doc! { "dead": { "$exists": true } };
    doc! {
        "$jsonSchema": row_schema(),
        "$or": [{ "published": false }, delivered, dead],
        "$and": [has_supported_id()],
        "$expr": { "$and": [has_key_if_numbered(), is_not_due_early()] },
    }
}

/// Returns the JSON Schema of the types and ranges of a row's fields.
fn row_schema() -> Document {
    // Drivers differ in the numeric type that they write, so accept all, and bound the values.
    let number = doc! { "bsonType": ["int", "long", "double", "decimal"] };
    let mut lane = number.clone();
    lane.extend(doc! { "minimum": 0, "maximum": i32::from(LANES) - 1, "multipleOf": 1 });
    let mut pending = number;
    pending.extend(doc! { "minimum": i64::MIN, "maximum": i64::MAX });

    let string = doc! { "bsonType": "string" };
    let route = doc! {
        "bsonType": "object",
        "required": ["sink", "label"],
        "properties": { "sink": &string, "label": &string },
    };
    // The relay removes a list once it is empty.
    let routes = doc! { "bsonType": "array", "minItems": 1, "items": route };

    doc! {
        "bsonType": "object",
        "required": REQUIRED_FIELDS,
        "properties": {
            "lane": lane,
            "published": { "bsonType": "bool" },
            "pending": pending,
            "seq": {
                "bsonType": ["int", "long", "double", "decimal", "null"],
                "minimum": 1,
                "maximum": i64::MAX,
            },
            "notBefore": { "bsonType": ["date", "null"] },
            "deliveries": &routes,
            "dead": &routes,
            "skipped": &routes,
            "reopened": routes,
            "event": { "bsonType": "object", "anyOf": [entity_change(), named_event()] },
            "headers": { "bsonType": ["object", "null"] },
        },
    }
}

/// Binary values sort by length and subtype first, so the range has exactly the UUIDs.
fn has_supported_id() -> Document {
    let first = bson::Uuid::from_bytes([0; 16]);
    let last = bson::Uuid::from_bytes([u8::MAX; 16]);
    let is_uuid = doc! { "_id": { "$gte": first, "$lte": last } };
    doc! { "$or": [is_uuid, { "_id": { "$type": ["objectId", "string"] } }] }
}

/// An expression rather than a schema, because `maxLength` counts characters instead of bytes.
fn has_key_if_numbered() -> Document {
    let key = doc! { "$cond": [has_type("$key", "string"), "$key", ""] };
    let length = doc! { "$strLenBytes": key };
    let is_valid = doc! {
        "$and": [{ "$gte": [&length, 1] }, { "$lte": [&length, MAX_KEY_LEN as i32] }],
    };
    doc! { "$cond": [{ "$isNumber": "$seq" }, is_valid, true] }
}

fn is_not_due_early() -> Document {
    let is_scheduled = has_type("$notBefore", "date");
    let is_valid = doc! { "$gte": ["$pending", { "$toLong": "$notBefore" }] };
    doc! { "$cond": [is_scheduled, is_valid, true] }
}

/// Returns the fields that the relay adds to a row.
pub(super) fn relay_fields() -> Vec<&'static str> {
    [
        &[
            "publishedAt",
            "routed",
            "history",
            FIRST_PUBLISHED_AT,
            FINISHED_ELSEWHERE_AT,
        ][..],
        &LISTS,
    ]
    .concat()
}

/// Returns `true` for a validator that admits only rows, whoever wrote it.
pub(super) fn is_outbox_validator(validator: &Document) -> bool {
    let schema = validator.get_document("$jsonSchema");
    let required = schema.and_then(|schema| schema.get_array("required"));
    let fields = REQUIRED_FIELDS.map(bson::Bson::from);
    required.is_ok_and(|required| fields.iter().all(|field| required.contains(field)))
}
