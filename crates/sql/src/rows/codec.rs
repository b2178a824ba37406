//! Decodes the records of an outbox table, and encodes their delivery state.
//!
//! Restored tables may lack their constraints and types, so any column can hold anything. Only
//! [`decode`] rejects such a row. The other readers take an invalid value for an absent one, so
//! that operators can still list and discard the row.
//!
//! The `delivery` column is a JSON object with four lists, whose entries each name a route.
//! `deliveries` are outstanding, `dead` are dead letters, `skipped` ended without being delivered,
//! and `reopened` were made outstanding again, as by a replay. Its field `routed` has hashes of the
//! routes that were registered when the row was routed.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route* and *routed*.

use std::sync::Arc;

use bson::{Bson, Document, RawDocumentBuf, doc};
use toa_outbox_core::{
    model::{
        canonical,
        event::EventKind,
        failure::Reason,
        lane::LANES,
        payload::Payload,
        raw_event::RawEvent,
        route::RouteId,
        row::{Date, MAX_KEY_LEN, Row, RowRef, Sequence, Stamp},
        transition::{PendingDelivery, apply::RowState},
    },
    store::{
        Defect, Fetched, Malformed, RemainingRoutes, StoredId,
        evidence::{Evidence, FINISHED_ELSEWHERE_AT},
        fetched::{DIGEST_MISMATCH, DIGEST_MISSING, NOT_UTF8},
        state::{self, FIRST_PUBLISHED_AT, LISTS},
    },
};

use super::copied;
use crate::{
    connection::record::Record,
    dialect::Dialect,
    schema::columns::{
        MAYBE_JSON,
        State::{self, Dead, Finished, New, Partial},
    },
    text::{self, parse_document},
};

/// The size limit of a payload with its headers. A larger row is malformed, and is never read.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// An expression for a row's [`Stamp`](toa_outbox_core::model::row::Stamp): 20 bits of `id` and 42
/// of `created_at`. The time tells a row from a former one, and the id from one of the same
/// statement.
pub(crate) const STAMP: &str = "(id % 1048576 * 4398046511104 + created_at % 4398046511104)";

/// What to read of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Projection {
    Full,
    /// Everything but the payload and headers.
    Summary,
    /// The row as it was inserted, without its delivery state.
    Inserted,
}

/// The positions in [`Projection::columns`].
pub(crate) mod column {
    pub(crate) const ID: usize = 0;
    pub(crate) const EVENT_ID: usize = 1;
    pub(crate) const NAME: usize = 2;
    pub(crate) const KEY: usize = 3;
    pub(crate) const SEQ: usize = 4;
    pub(crate) const LANE: usize = 5;
    pub(crate) const PENDING: usize = 6;
    pub(crate) const NOT_BEFORE: usize = 7;
    pub(crate) const SIZE: usize = 8;
    pub(crate) const STATE: usize = 9;
    pub(crate) const DELIVERY: usize = 10;
    pub(crate) const DONE_AT: usize = 11;
    pub(crate) const STAMP: usize = 12;
    pub(crate) const PAYLOAD: usize = 13;
    pub(crate) const HEADERS: usize = 14;
    pub(crate) const DIGEST: usize = 15;
    pub(crate) const CONTENT_TYPE: usize = 16;
    pub(crate) const BYTES: usize = 17;
}

impl Projection {
    pub(crate) fn columns(self, dialect: Dialect) -> String {
        self.columns_within(dialect, MAX_BYTES)
    }

    /// Like [`columns`](Self::columns), but omits the content of a row above `max_bytes`.
    pub(super) fn columns_within(self, dialect: Dialect, max_bytes: usize) -> String {
        let state = if self == Self::Inserted {
            &format!("{New}, NULL, NULL")
        } else {
            "state, delivery, done_at"
        };

        // The size does not cover the other texts, so read only enough to validate them.
        let summary = format!(
            "id, event_id, substr(name, 1, 129), msg_key, seq, lane, pending, not_before, \
             size, {state}, {STAMP}"
        );
        if self == Self::Summary {
            return summary;
        }

        let if_small = |value| format!("CASE WHEN size <= {max_bytes} THEN {value} END");
        let payload = if_small(dialect.cast("payload", "text"));
        let headers = if_small(dialect.cast("headers", "text"));
        let bytes = if_small(dialect.select_bytes("payload_bytes"));

        format!(
            "{summary}, {payload}, {headers}, substr(digest, 1, 65), \
             substr({}, 1, 256), {bytes}",
            dialect.cast("content_type", "text"),
        )
    }
}

/// Returns the value of the `digest` column. `content` is the JSON payload, or the content type and
/// the bytes of a binary one.
pub(crate) fn digest(
    name: &str,
    key: Option<&str>,
    headers: Option<&str>,
    content: &[&[u8]],
) -> String {
    let texts = [name, key.unwrap_or_default(), headers.unwrap_or_default()];
    let parts = [&texts.map(str::as_bytes), content].concat();
    hex::encode(canonical::digest(&parts.join(&b'\n')))
}

pub(crate) fn stored_id(record: &Record) -> Option<StoredId> {
    record.event_id(column::EVENT_ID)
}

pub(crate) fn display_id(record: &Record) -> String {
    stored_id(record).map_or_else(|| "null".into(), |id| id.to_string())
}

/// Returns `None` if the row has no id or no stamp.
pub(crate) fn stored_ref(record: &Record) -> Option<RowRef<StoredId>> {
    Some(RowRef {
        id: stored_id(record)?,
        stamp: Some(Stamp(record.int(column::STAMP).ok()?)),
    })
}

/// Like [`stored_ref`], but also returns `None` if the id is invalid.
pub(crate) fn read_ref(record: &Record) -> Option<RowRef> {
    let RowRef { id, stamp } = stored_ref(record)?;
    Some(RowRef {
        id: id.into_valid()?,
        stamp,
    })
}

pub(super) fn read_lane(record: &Record) -> Option<u8> {
    let lane = record.int(column::LANE).ok()?;
    lane.try_into().ok().filter(|&lane| lane < LANES)
}

fn read_state(record: &Record) -> Option<State> {
    State::from_number(record.int(column::STATE).ok()?)
}

pub(crate) fn read_date(record: &Record, column: usize) -> Option<Date> {
    record.int(column).ok().map(Date)
}

/// Returns the position of a numbered row, even if it is invalid.
fn read_sequence(record: &Record) -> Option<Sequence> {
    Some(Sequence {
        number: record.int(column::SEQ).ok()?,
        key: record.text(column::KEY).ok()?.into(),
    })
}

/// Returns the [lists](state) in the `delivery` column. If it is unreadable there are none, so an
/// unfinished row is outstanding on every route again.
pub(crate) fn read_delivery(record: &Record) -> RawDocumentBuf {
    record
        .text(column::DELIVERY)
        .ok()
        .and_then(parse_document)
        .and_then(|delivery| RawDocumentBuf::try_from(&delivery).ok())
        .unwrap_or_default()
}

/// Why a record is not a valid row.
struct Rejection {
    problem: String,
    defect: Defect,
}

impl<T: Into<String>> From<T> for Rejection {
    fn from(problem: T) -> Self {
        Self {
            problem: problem.into(),
            defect: Defect::Invalid,
        }
    }
}

/// Decodes a record that has a payload, which becomes the row's without being copied.
pub(crate) fn decode(mut record: Record, dialect: Dialect, require_digest: bool) -> Fetched {
    try_decode(&mut record, dialect, require_digest).map_err(|Rejection { problem, defect }| {
        Box::new(Malformed {
            id: display_id(&record),
            problem,
            defect,
            is_toa_managed: false,
            row: read_ref(&record),
            sequence: read_sequence(&record),
        })
    })
}

/// Returns the row and its outstanding routes, or else the first problem that the record has.
///
/// A writer may store a digest of the event, by which later changes are detected. With
/// `require_digest`, a row without one is rejected.
fn try_decode(
    record: &mut Record,
    dialect: Dialect,
    require_digest: bool,
) -> Result<(Arc<Row>, RemainingRoutes), Rejection> {
    // This is the only column that need not be UTF-8.
    let bytes = record.take_bytes(column::BYTES, dialect)?;
    if record.has_invalid_text() {
        return Err(NOT_UTF8.into());
    }
    if record.count(column::SIZE)? > MAX_BYTES as u64 {
        return Err("payload and headers are larger than 16 MiB".into());
    }

    let json = record.take_text(column::PAYLOAD)?;
    let name = record.text_opt(column::NAME)?.ok_or("name is null")?;
    let key = record.text_opt(column::KEY)?;
    let headers = record.text_opt(column::HEADERS)?;
    let content_type = record.text_opt(column::CONTENT_TYPE)?;
    let stored_digest = record.text_opt(column::DIGEST)?;

    let content: &[&[u8]] = match (&json, &bytes, content_type) {
        (Some(json), ..) => &[json.as_bytes()],
        (None, Some(bytes), Some(content_type)) => &[content_type.as_bytes(), bytes],
        // `decode_payload` rejects these.
        _ => &[],
    };
    // Compare the digest now, because `decode_payload` consumes the content. A mismatch is reported
    // afterwards, so that an invalid payload gets the more specific error.
    let is_intact = stored_digest
        .is_none_or(|stored| stored.eq_ignore_ascii_case(&digest(name, key, headers, content)));

    let payload = decode_payload(json, bytes, content_type)?;
    if require_digest && stored_digest.is_none() {
        return Err(DIGEST_MISSING.into());
    }
    if !is_intact {
        return Err(Rejection {
            problem: DIGEST_MISMATCH.into(),
            defect: Defect::Altered,
        });
    }

    let not_before = record.int_opt(column::NOT_BEFORE)?;
    // `pending` is when the row is due. Polls go by it, so an earlier time would send a scheduled
    // event too soon.
    let pending = record.int(column::PENDING)?;
    if not_before.is_some_and(|time| pending < time) {
        return Err("pending is earlier than notBefore".into());
    }

    let sequence = decode_sequence(record)?;
    // Updating the row later needs a valid state and stamp. The stamp is computed from `id` and
    // `created_at`, and tells the row from an earlier one with the same event id.
    read_state(record).ok_or("state is not an integer from 0 to 3")?;
    record
        .int(column::STAMP)
        .or(Err("created_at is not an integer"))?;
    let RowRef { id, stamp } = read_ref(record).ok_or("event_id is not text")?;

    let mut row = Row {
        id,
        lane: read_lane(record).ok_or("lane is not an integer from 0 to 127")?,
        pending,
        // A scheduled row is outside the order of its key.
        sequence: sequence.filter(|_| not_before.is_none()),
        not_before,
        stamp,
        // These two fields are for rows of the Toa framework, which exist only in MongoDB.
        is_toa_managed: false,
        trail: Vec::new(),
        event: RawEvent::named(name, key, payload, headers)?,
    };
    // If the trigger of `init --from` has copied the row from another table, convert the text that
    // it stored to typed values. Other rows are unchanged.
    row.event
        .restore_source(|headers, payload| copied::finish(headers, payload, dialect));

    let remaining = state::parse_remaining(&read_delivery(record))?;
    Ok((Arc::new(row), remaining))
}

/// Builds the payload from the columns `payload`, `payload_bytes` and `content_type`.
fn decode_payload(
    json: Option<String>,
    bytes: Option<Vec<u8>>,
    content_type: Option<&str>,
) -> Result<Payload, String> {
    match (json, bytes, content_type) {
        (Some(json), None, Some(MAYBE_JSON)) => Ok(Payload::json_or_text(json.into_bytes())),
        (Some(json), None, _) => Payload::json(json),
        (None, Some(bytes), Some(MAYBE_JSON)) => Ok(Payload::json_or_text(bytes)),
        (None, Some(bytes), Some(content_type)) => Payload::binary(content_type, bytes),
        (None, Some(_), None) => Err("payload_bytes is set, but content_type is null".into()),
        (Some(_), Some(_), _) => Err("both payload and payload_bytes are set".into()),
        (None, None, _) => Err("neither payload nor payload_bytes is set".into()),
    }
}

/// Returns the position of the row among those of its key, if it is numbered.
fn decode_sequence(record: &Record) -> Result<Option<Sequence>, String> {
    let Some(number) = record.int_opt(column::SEQ)? else {
        return Ok(None);
    };
    if number <= 0 {
        return Err("seq is not a positive integer".into());
    }

    let sequence = read_sequence(record)
        .filter(|sequence| (1..=MAX_KEY_LEN).contains(&sequence.key.len()))
        .ok_or("key is not a string of 1 to 255 bytes")?;
    Ok(Some(sequence))
}

/// Returns `true` if the `state` column says that nothing is outstanding.
pub(crate) fn is_published(record: &Record) -> bool {
    read_state(record).is_some_and(State::is_published)
}

pub(crate) fn read_evidence(record: &Record) -> Evidence {
    let time = read_date(record, column::DONE_AT).or(read_date(record, column::PENDING));
    Evidence::parse(&read_delivery(record), is_published(record), time)
}

pub(crate) fn parse_state(record: &Record) -> RowState {
    let delivery = &read_delivery(record);
    let dead = state::parse_dead(delivery);
    let published_at = state::finished_at(read_date(record, column::DONE_AT));
    let is_published = match read_state(record) {
        Some(Finished) => true,
        // A row whose dead letters are unreadable is routed again, rather than finished.
        Some(Dead) => published_at.is_some() || !dead.is_empty(),
        Some(New | Partial) | None => false,
    };

    RowState {
        kind: Some(EventKind::Named),
        pending: record.int(column::PENDING).ok(),
        not_before: read_date(record, column::NOT_BEFORE),
        is_toa_managed: false,
        has_malformed_dead: false,
        is_published,
        deliveries: match state::parse_remaining(delivery) {
            Ok(RemainingRoutes::Only(deliveries)) => Some(deliveries),
            Ok(RemainingRoutes::All) | Err(_) => None,
        },
        dead,
        skipped: state::parse_skipped(delivery),
        reopened: state::parse_reopened(delivery),
        routed: state::parse_routed(delivery),
        published_at,
        first_published_at: state::parse_first_published_at(delivery),
        history: state::parse_history(delivery),
    }
}

/// Returns `true` if the row has a `not_before` and is not routed yet.
pub(crate) fn is_scheduled(record: &Record) -> bool {
    record.int(column::NOT_BEFORE).is_ok()
        && !is_published(record)
        && read_delivery(record).get_array("deliveries").is_err()
}

/// Returns `true` if the row is new and not scheduled, or has a delivery that `selects` accepts.
pub(crate) fn is_outstanding(record: &Record, selects: impl Fn(&PendingDelivery) -> bool) -> bool {
    if is_published(record) {
        return false;
    }

    match state::parse_remaining(&read_delivery(record)) {
        Ok(RemainingRoutes::Only(deliveries)) => deliveries.iter().any(selects),
        Ok(RemainingRoutes::All) | Err(_) => !is_scheduled(record),
    }
}

/// Returns the values of the `state` and `delivery` columns for the new state `row`.
///
/// `stored` is the old `delivery` column, and `before` is what this version has parsed from it.
/// Whatever a newer version has added to `stored` is kept.
pub(super) fn encode_state(
    row: &RowState,
    before: &RowState,
    stored: Option<&str>,
) -> (State, String) {
    let mut delivery = encode_delivery(row);
    let known = encode_delivery(before);

    // Any field that was not just encoded from `row` is copied as it is.
    for (field, value) in stored.and_then(parse_document).unwrap_or_default() {
        let is_list = LISTS.contains(&field.as_str());
        if is_list && let Bson::Array(entries) = &value {
            keep_unknown(&mut delivery, &known, &field, entries);
        } else if !is_list && field != "routed" && !delivery.contains_key(&field) {
            delivery.insert(field, value);
        }
    }

    // A relay always sets `routed`, so a published row without it was finished by someone else,
    // such as by hand. Record when, because our update changes `published_at`.
    if before.is_published
        && before.routed.is_none()
        && !delivery.contains_key(FINISHED_ELSEWHERE_AT)
    {
        let time = before.published_at.or(before.pending.map(Date));
        delivery.insert(FINISHED_ELSEWHERE_AT, time);
    }

    // A row has no `deliveries` until a relay first records them.
    let state = match (row.is_published, &row.deliveries) {
        (false, None) => New,
        (false, Some(_)) => Partial,
        (true, _) => {
            if row.dead.is_empty() {
                Finished
            } else {
                Dead
            }
        }
    };
    let json = text::to_json(&Bson::from(delivery).into_relaxed_extjson());

    (state, json)
}

/// Returns the value of the `done_at` column for `row`, which is in `state`.
pub(super) fn encode_done_at(row: &RowState, state: State) -> Option<i64> {
    (state == Finished).then(|| row.published_at.unwrap_or(state::NEVER).0)
}

/// Copies what only a newer version understands from `stored`, the old entries of the list named
/// `list`, into the same list of the new `delivery`.
///
/// That is the unknown fields of the entries that remain, and the skipped entries with an unknown
/// reason. `known` is the old state as this version has parsed it, so it lacks those entries.
fn keep_unknown(delivery: &mut Document, known: &Document, list: &str, stored: &[Bson]) {
    const KNOWN_FIELDS: [&str; 10] = [
        "sink",
        "label",
        "replays",
        "nextAttemptAt",
        "attempts",
        "error",
        "fault",
        "at",
        "reason",
        "partition",
    ];

    let mut entries = delivery.get_array(list).cloned().unwrap_or_default();
    for old in stored.iter().filter_map(Bson::as_document) {
        let has_route = |entry: &Bson| {
            ["sink", "label"].iter().all(|field| {
                entry.as_document().and_then(|entry| entry.get(field)) == old.get(field)
            })
        };

        // An entry that is missing from the new list was either removed on purpose, or dropped by
        // the parser. It is restored only in the second case, in which `known` lacks it too.
        if let Some(Bson::Document(entry)) = entries.iter_mut().find(|entry| has_route(entry)) {
            let fields = old.clone().into_iter();
            entry.extend(fields.filter(|(field, _)| !KNOWN_FIELDS.contains(&field.as_str())));
        } else if list == "skipped"
            && !known
                .get_array(list)
                .is_ok_and(|known| known.iter().any(has_route))
        {
            entries.push(old.into());
        }
    }

    if !entries.is_empty() {
        delivery.insert(list, entries);
    }
}

/// Returns the content of the `delivery` column, without empty lists and default values.
fn encode_delivery(row: &RowState) -> Document {
    // Builds one entry of a list. `replays` counts how often the delivery was reopened.
    let entry = |route: &RouteId, replays: u32, fields: Document| {
        let mut entry = doc! { "sink": &*route.sink, "label": &*route.matcher };
        if replays > 0 {
            entry.insert("replays", replays);
        }
        entry.extend(fields.into_iter().filter(|(_, value)| *value != Bson::Null));
        entry
    };

    let deliveries = row.deliveries.iter().flatten().map(|pending| {
        let fields = doc! {
            "nextAttemptAt": pending.next_attempt_at,
            "attempts": Some(pending.attempt.attempts).filter(|&attempts| attempts > 0),
            "error": pending.error.as_deref(),
            "fault": pending.error.as_ref().and_then(Reason::fault_name),
        };
        entry(&pending.route, pending.attempt.replays, fields)
    });
    let dead = row.dead.iter().map(|dead| {
        let fields = doc! {
            "attempts": dead.attempt.attempts,
            "error": &*dead.error,
            "fault": dead.error.fault_name(),
            "at": dead.at,
        };
        entry(&dead.route, dead.attempt.replays, fields)
    });
    let skipped = row.skipped.iter().map(|skip| {
        let fields =
            doc! { "reason": skip.cause.as_str(), "partition": &skip.partition, "at": skip.at };
        entry(&skip.route, skip.replays, fields)
    });
    let reopened = row
        .reopened
        .iter()
        .map(|(route, replays)| entry(route, *replays, doc! {}));

    // In the order of `LISTS`.
    let lists: [Vec<_>; 4] = [
        deliveries.collect(),
        dead.collect(),
        skipped.collect(),
        reopened.collect(),
    ];

    let mut delivery = Document::new();
    for (name, entries) in LISTS.into_iter().zip(lists) {
        if !entries.is_empty() {
            delivery.insert(name, entries);
        }
    }

    if let Some(routed) = &row.routed {
        delivery.insert("routed", routed);
    }
    if let Some(at) = row.first_published_at {
        delivery.insert(FIRST_PUBLISHED_AT, at);
    }
    if !row.history.is_empty() {
        let history = row.history.iter().map(|(route, entries)| {
            let entries = bson::serialize_to_bson(entries).ok();
            entry(route, 0, doc! { "entries": entries })
        });
        delivery.insert("history", history.collect::<Vec<_>>());
    }
    delivery
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::record::Value::{self, Integer, Null, Text};

    /// Returns the record of a valid new row, except that the column `name` has `value`.
    fn record_with(name: &str, value: Value) -> Record {
        let mut columns = [
            ("id", Integer(1)),
            ("event_id", Text("first".into())),
            ("name", Text("boiled".into())),
            ("msg_key", Null),
            ("seq", Null),
            ("lane", Integer(5)),
            ("pending", Integer(1000)),
            ("not_before", Null),
            ("size", Integer(2)),
            ("state", Integer(0)),
            ("delivery", Null),
            ("done_at", Null),
            ("stamp", Integer(7)),
            ("payload", Text("{}".into())),
            ("headers", Null),
            ("digest", Null),
            ("content_type", Null),
            ("payload_bytes", Null),
        ];
        columns
            .iter_mut()
            .find(|(column, _)| *column == name)
            .unwrap()
            .1 = value;

        Record::from_columns(&columns)
    }

    #[test]
    fn nullable_columns_may_be_null() {
        let (row, _) = decode(record_with("not_before", Null), Dialect::Sqlite, false).unwrap();

        assert_eq!((row.lane, row.pending, row.not_before), (5, 1000, None));
    }

    #[test]
    fn mistyped_column_makes_its_row_unreadable() {
        for (name, value) in [
            ("name", Integer(1)),
            ("msg_key", Integer(1)),
            ("seq", Text("one".into())),
            ("lane", Null),
            ("pending", Null),
            ("not_before", Text("tomorrow".into())),
            ("size", Null),
            ("state", Text("new".into())),
            ("payload", Integer(1)),
            ("headers", Integer(1)),
            ("digest", Integer(1)),
            ("payload_bytes", Integer(1)),
        ] {
            let record = record_with(name, value);
            assert!(!parse_state(&record).is_published, "{name}");

            let Err(malformed) = decode(record, Dialect::Sqlite, false) else {
                panic!("{name} was accepted");
            };

            assert!(malformed.problem.contains(name), "{malformed}");
            assert_eq!(malformed.id, "first");
            assert!(malformed.row.is_some(), "{name}");
        }
    }
}
