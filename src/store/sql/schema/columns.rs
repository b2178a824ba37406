//! The columns of an outbox, and the values that have a meaning in them.

/// The columns by which an outbox is recognized.
pub(crate) const OUTBOX_COLUMNS: &str = "id, event_id, name, payload, content_type, \
    payload_bytes, headers, msg_key, not_before, digest, seq, lane, created_at, pending, size, \
    state, delivery, done_at";

pub(crate) const DELIVERY_COLUMNS: &str =
    "row_id, sink, label, due, dead_at, replays, attempts, error, msg_key, seq, unroutable, fault";

// The values of the `state` column.
pub(crate) const NEW: i64 = 0;
pub(crate) const PARTIAL: i64 = 1;
pub(crate) const DEAD: i64 = 2;
pub(crate) const FINISHED: i64 = 3;

/// The `due` of a delivery that an ordered sink's cursor schedules.
pub(crate) const UNSCHEDULED: i64 = -1;

/// The `content_type` of text that is JSON if we can parse it, and otherwise a binary payload.
/// The databases disagree with us and each other on what JSON is, so a trigger cannot decide that.
pub(crate) const MAYBE_JSON: &str = "text/x-maybe-json";

/// The header in which the trigger of `init --from` describes the text that it has stored. No
/// message has it. It is an object with these members, where a type may be null:
///
/// - `types`: the type of each header that is part of the source's record, by name.
/// - `key`: the name of the header that has the record's key, and its type.
/// - `headers`: the value of the column of headers, and its type.
/// - `payload`: the type of the payload.
pub(crate) const COPY_NOTES: &str = "toa-copy";
