//! Decodes the records of an outbox table, and encodes their delivery state.

use std::sync::Arc;

use bson::{Bson, Document, RawDocumentBuf, doc};

use super::copied;
use crate::{
    model::{
        canonical,
        failure::Reason,
        lane::LANES,
        payload::Payload,
        raw_event::RawEvent,
        route::RouteId,
        row::{Date, EventKind, MAX_KEY_LEN, Row, RowRef, Sequence, Stamp},
        transition::{PendingDelivery, apply::RowState},
    },
    store::{
        Defect, Fetched, Malformed, RemainingRoutes, StoredId,
        evidence::{Evidence, FINISHED_ELSEWHERE_AT},
        fetched::{DIGEST_MISMATCH, DIGEST_MISSING, NOT_UTF8},
        sql::{
            connection::driver::Record,
            dialect::Dialect,
            schema::columns::{DEAD, FINISHED, MAYBE_JSON, NEW, PARTIAL},
            text::{self, parse_document},
        },
        state::{self, LISTS},
    },
};

/// The size limit of a payload with its headers. A larger row is malformed, and is never read.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// An expression for a row's [`Stamp`](crate::model::row::Stamp): 20 bits of `id` and 42 of
/// `created_at`. The time tells a row from a former one, and the id from one of the same statement.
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
            "0, NULL, NULL"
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

        let [payload, headers, bytes] = [
            dialect.cast("payload", "text"),
            dialect.cast("headers", "text"),
            dialect.select_bytes("payload_bytes"),
        ]
        .map(|value| format!("CASE WHEN size <= {max_bytes} THEN {value} END"));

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

pub(crate) fn stored_ref(record: &Record) -> Option<RowRef<StoredId>> {
    Some(RowRef {
        id: stored_id(record)?,
        stamp: Some(Stamp(record.int(column::STAMP))),
    })
}

/// Returns `None` if the id is invalid.
pub(crate) fn read_ref(record: &Record) -> Option<RowRef> {
    Some(RowRef {
        id: stored_id(record)?.into_valid()?,
        stamp: Some(Stamp(record.int(column::STAMP))),
    })
}

pub(super) fn read_lane(record: &Record) -> Option<u8> {
    let lane = u8::try_from(record.int(column::LANE)).ok();
    lane.filter(|&lane| lane < LANES)
}

/// Returns the position of a numbered row, even if it is invalid.
fn read_sequence(record: &Record) -> Option<Sequence> {
    Some(Sequence {
        number: record.int_opt(column::SEQ)?,
        key: record.text(column::KEY)?.into(),
    })
}

/// Returns the [lists](state) in the `delivery` column. If it is unreadable there are none, so an
/// unfinished row is outstanding on every route again.
pub(crate) fn read_delivery(record: &Record) -> RawDocumentBuf {
    let delivery = record
        .text(column::DELIVERY)
        .and_then(parse_document)
        .and_then(|it| RawDocumentBuf::try_from(&it).ok());
    delivery.unwrap_or_default()
}

/// Decodes a record that has a payload, which becomes the row's without being copied.
pub(crate) fn decode(mut record: Record, dialect: Dialect, require_digest: bool) -> Fetched {
    let bytes = record.take_bytes(column::BYTES, dialect);
    try_decode(&mut record, bytes, dialect, require_digest).map_err(|problem| {
        let is_altered = problem == DIGEST_MISMATCH;
        Box::new(Malformed {
            id: display_id(&record),
            problem,
            defect: if is_altered {
                Defect::Altered
            } else {
                Defect::Invalid
            },
            is_toa_managed: false,
            row: read_ref(&record),
            sequence: read_sequence(&record),
        })
    })
}

/// Restored tables may lack their constraints, so this relies on none.
fn try_decode(
    record: &mut Record,
    bytes: Option<Vec<u8>>,
    dialect: Dialect,
    require_digest: bool,
) -> Result<(Arc<Row>, RemainingRoutes), String> {
    if record.has_invalid_text() {
        return Err(NOT_UTF8.into());
    }
    if record.count(column::SIZE) > MAX_BYTES as u64 {
        return Err("payload and headers are larger than 16 MiB".into());
    }
    let json = record.take_text(column::PAYLOAD);
    let [name, key, headers, content_type] = [
        column::NAME,
        column::KEY,
        column::HEADERS,
        column::CONTENT_TYPE,
    ]
    .map(|column| record.text(column));
    let name = name.ok_or("name is null")?;
    let verify = |content: &[&[u8]]| {
        let stored = record.text(column::DIGEST)?;
        Some(stored.eq_ignore_ascii_case(&digest(name, key, headers, content)))
    };
    let (is_intact, payload) = match (json, bytes, content_type) {
        (Some(json), None, Some(MAYBE_JSON)) => (
            verify(&[json.as_bytes()]),
            Payload::json_or_text(json.into_bytes()),
        ),
        (Some(json), None, _) => (verify(&[json.as_bytes()]), Payload::json(json)?),
        (None, Some(bytes), Some(MAYBE_JSON)) => (
            verify(&[MAYBE_JSON.as_bytes(), &bytes]),
            Payload::json_or_text(bytes),
        ),
        (None, Some(bytes), Some(content_type)) => (
            verify(&[content_type.as_bytes(), &bytes]),
            Payload::binary(content_type, bytes)?,
        ),
        (None, Some(_), None) => {
            return Err("payload_bytes is set, but content_type is null".into());
        }
        (Some(_), Some(_), _) => return Err("both payload and payload_bytes are set".into()),
        (None, None, _) => return Err("neither payload nor payload_bytes is set".into()),
    };
    match is_intact {
        None if require_digest => return Err(DIGEST_MISSING.into()),
        Some(false) => return Err(DIGEST_MISMATCH.into()),
        None | Some(true) => {}
    }
    let pending = record.int(column::PENDING);
    let not_before = record.int_opt(column::NOT_BEFORE);
    if not_before > Some(pending) {
        return Err("pending is earlier than notBefore".into());
    }
    let sequence = match (record.int_opt(column::SEQ), read_sequence(record)) {
        (None, _) => None,
        (Some(..=0), _) => return Err("seq is not a positive integer".into()),
        (_, Some(sequence)) if (1..=MAX_KEY_LEN).contains(&sequence.key.len()) => Some(sequence),
        _ => return Err("key is not a string of 1 to 255 bytes".into()),
    };
    let RowRef { id, stamp } = read_ref(record).ok_or("event_id is not text")?;
    let mut row = Row {
        id,
        lane: read_lane(record).ok_or("lane is not an integer from 0 to 127")?,
        pending,
        sequence: sequence.filter(|_| not_before.is_none()),
        not_before,
        stamp,
        is_toa_managed: false,
        trail: Vec::new(),
        event: RawEvent::named(name, key, payload, headers)?,
    };
    row.event
        .restore_source(|headers, payload| copied::finish(headers, payload, dialect));
    let remaining = state::parse_remaining(&read_delivery(record))?;
    Ok((Arc::new(row), remaining))
}

/// Returns `true` if the `state` column says that nothing is outstanding.
pub(crate) fn is_published(record: &Record) -> bool {
    record.int(column::STATE) >= DEAD
}

pub(crate) fn read_evidence(record: &Record) -> Evidence {
    let time = record
        .int_opt(column::DONE_AT)
        .or(record.int_opt(column::PENDING))
        .map(Date);
    Evidence::parse(&read_delivery(record), is_published(record), time)
}

pub(crate) fn parse_state(record: &Record) -> RowState {
    let date = |it| record.int_opt(it).map(Date);

    let delivery = &read_delivery(record);
    let dead = state::parse_dead(delivery);
    let published_at = date(column::DONE_AT);

    RowState {
        kind: Some(EventKind::Named),
        pending: Some(record.int(column::PENDING)),
        not_before: date(column::NOT_BEFORE),
        is_toa_managed: false,
        has_malformed_dead: false,
        // A row whose dead letters are unreadable is routed again, rather than finished.
        is_published: record.int(column::STATE) == FINISHED
            || is_published(record) && (published_at.is_some() || !dead.is_empty()),
        deliveries: match state::parse_remaining(delivery) {
            Ok(RemainingRoutes::Only(deliveries)) => Some(deliveries),
            Ok(RemainingRoutes::All) | Err(_) => None,
        },
        dead,
        skipped: state::parse_skipped(delivery),
        reopened: state::parse_reopened(delivery),
        routed: state::parse_routed(delivery),
        published_at,
    }
}

/// Returns `true` if the row has a `not_before` and is not routed yet.
pub(crate) fn is_scheduled(record: &Record) -> bool {
    record.int_opt(column::NOT_BEFORE).is_some()
        && !is_published(record)
        && read_delivery(record).get_array("deliveries").is_err()
}

/// Returns `true` if the row is new and not scheduled, or has a delivery that `selects` accepts.
pub(crate) fn is_outstanding(record: &Record, selects: impl Fn(&PendingDelivery) -> bool) -> bool {
    match state::parse_remaining(&read_delivery(record)) {
        _ if is_published(record) => false,
        Ok(RemainingRoutes::Only(deliveries)) => deliveries.iter().any(selects),
        Ok(RemainingRoutes::All) | Err(_) => !is_scheduled(record),
    }
}

/// Returns the values of the `state` and `delivery` columns. Keeps whatever this version does not
/// understand of the `stored` delivery state, which was parsed as `before`.
pub(super) fn encode_state(
    row: &RowState,
    before: &RowState,
    stored: Option<&str>,
) -> (i64, String) {
    let mut delivery = encode_delivery(row);
    let known = encode_delivery(before);

    for (field, value) in stored.and_then(parse_document).unwrap_or_default() {
        match value {
            Bson::Array(entries) if LISTS.contains(&&*field) => {
                keep_unknown(&mut delivery, &known, &field, &entries);
            }
            _ if LISTS.contains(&&*field) || field == "routed" => {}
            value => drop(delivery.insert(field, value)),
        }
    }

    if before.is_published
        && before.routed.is_none()
        && !delivery.contains_key(FINISHED_ELSEWHERE_AT)
    {
        let time = before.published_at.or(before.pending.map(Date));
        delivery.insert(FINISHED_ELSEWHERE_AT, time);
    }

    let state = match (row.is_published, &row.deliveries, row.published_at) {
        (false, None, _) => NEW,
        (false, Some(_), _) => PARTIAL,
        (true, _, None) => DEAD,
        (true, _, Some(_)) => FINISHED,
    };
    (
        state,
        text::to_json(&Bson::from(delivery).into_relaxed_extjson()),
    )
}

/// Copies the unknown fields of the `stored` entries that are still in `list`, and the skipped
/// entries that are not `known`, because their reason is new.
fn keep_unknown(delivery: &mut Document, known: &Document, list: &str, stored: &[Bson]) {
    const FIELDS: [&str; 10] = [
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
            let is_equal =
                |field| entry.as_document().and_then(|it| it.get(field)) == old.get(field);
            is_equal("sink") && is_equal("label")
        };
        if let Some(Bson::Document(entry)) = entries.iter_mut().find(|it| has_route(it)) {
            let fields = old.clone().into_iter();
            entry.extend(fields.filter(|(field, _)| !FIELDS.contains(&&**field)));
        } else if list == "skipped" && !known.get_array(list).into_iter().flatten().any(has_route) {
            entries.push(old.into());
        }
    }

    if !entries.is_empty() {
        delivery.insert(list, entries);
    }
}

fn encode_delivery(row: &RowState) -> Document {
    let entry = |route: &RouteId, replays: u32, fields: Document| {
        let mut entry = doc! { "sink": &*route.sink, "label": &*route.label };
        entry.extend((replays > 0).then(|| ("replays".to_owned(), replays.into())));
        entry.extend(fields.into_iter().filter(|(_, value)| *value != Bson::Null));
        entry
    };

    let deliveries = row.deliveries.iter().flatten().map(|it| {
        let attempts = Some(it.attempt.attempts).filter(|&attempts| attempts > 0);
        let fields = doc! {
            "nextAttemptAt": it.next_attempt_at,
            "attempts": attempts,
            "error": it.error.as_deref(),
            "fault": it.error.as_ref().and_then(Reason::fault_name),
        };
        entry(&it.route, it.attempt.replays, fields)
    });

    let dead = row.dead.iter().map(|it| {
        let fields = doc! {
            "attempts": it.attempt.attempts,
            "error": &*it.error,
            "fault": it.error.fault_name(),
            "at": it.at,
        };
        entry(&it.route, it.attempt.replays, fields)
    });

    let skipped = row.skipped.iter().map(|it| {
        entry(
            &it.route,
            it.replays,
            doc! { "reason": it.cause.as_str(), "partition": &it.partition, "at": it.at },
        )
    });

    let reopened = row
        .reopened
        .iter()
        .map(|(route, replays)| entry(route, *replays, doc! {}));

    let lists: [Vec<_>; 4] = [
        deliveries.collect(),
        dead.collect(),
        skipped.collect(),
        reopened.collect(),
    ];
    let lists = LISTS
        .into_iter()
        .zip(lists)
        .filter(|(_, entries)| !entries.is_empty());
    let mut delivery: Document = lists
        .map(|(name, entries)| (name.to_owned(), entries.into()))
        .collect();

    if let Some(routed) = &row.routed {
        delivery.insert("routed", routed);
    }
    delivery
}
