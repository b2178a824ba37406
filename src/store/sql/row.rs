//! Converts between table rows and the row documents that the rest of the crate reads.

use bson::{Bson, DateTime, Document, RawBson, RawDocument, RawDocumentBuf, doc, raw::cstr};

use super::{Dialect, Record, metadata::parse_document};
use crate::{
    model::{
        canonical, json,
        payload::Payload,
        raw_event::RawEvent,
        route::RouteId,
        row::{Date, EventKind, Row},
        transition::{PendingDelivery, reference::RowState},
    },
    store::{Malformed, RemainingRoutes, codec, state},
};

// The values of the `state` column.
pub(super) const NEW: i64 = 0;
pub(super) const PARTIAL: i64 = 1;
pub(super) const DEAD: i64 = 2;
pub(super) const FINISHED: i64 = 3;

/// The `due` of a delivery that an ordered sink's cursor schedules.
pub(super) const UNSCHEDULED: i64 = -1;

/// The size limit of a payload with its headers. A larger row is malformed, and is never read.
pub(super) const MAX_BYTES: usize = 16 << 20;

/// An expression for a row's [`Stamp`](crate::model::row::Stamp): 20 bits of `id` and 42 of
/// `created_at`. The time tells a row from a former one, and the id from one of the same statement.
pub(super) const STAMP: &str = "(id % 1048576 * 4398046511104 + created_at % 4398046511104)";

const DIGEST_MISMATCH: &str = "event does not match its digest: it was modified after insertion";

/// What to read of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Projection {
    Full,
    /// Everything but the payload and headers.
    Summary,
    /// The row as it was inserted, without its delivery state.
    Inserted,
}

/// The positions in [`Projection::columns`].
pub(super) mod column {
    pub(crate) const ID: usize = 0;
    pub(super) const EVENT_ID: usize = 1;
    pub(super) const NAME: usize = 2;
    pub(crate) const KEY: usize = 3;
    pub(crate) const SEQ: usize = 4;
    pub(super) const LANE: usize = 5;
    pub(super) const PENDING: usize = 6;
    pub(super) const NOT_BEFORE: usize = 7;
    pub(super) const SIZE: usize = 8;
    pub(super) const STATE: usize = 9;
    pub(crate) const DELIVERY: usize = 10;
    pub(super) const DONE_AT: usize = 11;
    pub(crate) const STAMP: usize = 12;
    pub(super) const PAYLOAD: usize = 13;
    pub(super) const HEADERS: usize = 14;
    pub(super) const DIGEST: usize = 15;
}

impl Projection {
    pub(super) fn columns(self, dialect: Dialect) -> String {
        let state = if self == Self::Inserted {
            "0, NULL, NULL"
        } else {
            "state, delivery, done_at"
        };
        // `size` does not cover the name and digest, so read only enough to validate them.
        let summary = format!(
            "id, event_id, substr(name, 1, 129), msg_key, seq, lane, pending, not_before, size, \
             {state}, {STAMP}"
        );
        if self == Self::Summary {
            return summary;
        }
        let [payload, headers] = ["payload", "headers"].map(|column| {
            format!(
                "CASE WHEN size <= {MAX_BYTES} THEN {} END",
                dialect.cast(column, "text")
            )
        });
        format!("{summary}, {payload}, {headers}, substr(digest, 1, 65)")
    }
}

/// Returns the value of the `digest` column.
pub(super) fn digest(
    name: &str,
    key: Option<&str>,
    headers: Option<&str>,
    payload: &str,
) -> String {
    let text = [
        name,
        key.unwrap_or_default(),
        headers.unwrap_or_default(),
        payload,
    ]
    .join("\n");
    hex::encode(canonical::digest(text.as_bytes()))
}

/// Adds four fields to the usual ones: the stamp, `_bytes`, the payload's original `_json`, and the
/// `_problem` of a malformed row.
pub(super) fn to_document(record: &Record, require_digest: bool) -> RawDocumentBuf {
    let text = |column| record.text(column).map_or(RawBson::Null, RawBson::from);
    let (mut row, mut event) = (RawDocumentBuf::new(), RawDocumentBuf::new());
    row.append(
        cstr!("_id"),
        record.event_id(column::EVENT_ID).unwrap_or(RawBson::Null),
    );
    row.append(codec::STAMP_FIELD, record.int(column::STAMP));
    row.append(cstr!("lane"), record.int(column::LANE));
    row.append(cstr!("published"), record.int(column::STATE) >= DEAD);
    row.append(cstr!("pending"), record.int(column::PENDING));
    if let Some(seq) = record.int_opt(column::SEQ) {
        row.append(cstr!("key"), text(column::KEY));
        row.append(cstr!("seq"), seq);
    }
    for (field, column) in [
        (cstr!("notBefore"), column::NOT_BEFORE),
        (cstr!("publishedAt"), column::DONE_AT),
    ] {
        if let Some(time) = record.int_opt(column) {
            row.append(field, DateTime::from_millis(time));
        }
    }
    // If the state is unreadable, an unfinished row is outstanding on every route again.
    let delivery = record.text(column::DELIVERY).and_then(parse_document);
    if let Some(Ok(delivery)) = delivery.as_ref().map(RawDocumentBuf::try_from) {
        delivery
            .iter()
            .flatten()
            .for_each(|(field, value)| row.append(field, value));
    }
    row.append(cstr!("_bytes"), record.int(column::SIZE));
    event.append(cstr!("name"), text(column::NAME));
    if let Err(problem) = add_content(record, require_digest, &mut row, &mut event) {
        row.append(cstr!("_problem"), problem);
    }
    event.append(cstr!("key"), text(column::KEY));
    row.append(cstr!("event"), event);
    row
}

fn add_content(
    record: &Record,
    require_digest: bool,
    row: &mut RawDocumentBuf,
    event: &mut RawDocumentBuf,
) -> Result<(), String> {
    if record.has_invalid_text() {
        return Err(codec::NOT_UTF8.into());
    }
    if record.count(column::SIZE) > MAX_BYTES as u64 {
        return Err("payload and headers are larger than 16 MiB".into());
    }
    let Some(payload) = record.text(column::PAYLOAD) else {
        return Ok(());
    };
    let parse = |column, text: &str| {
        json::parse(text.as_bytes())
            .map_err(|error| format!("{column} is unsupported JSON: {error}"))
    };
    event.append(cstr!("payload"), parse("payload", payload)?);
    row.append(cstr!("_json"), payload);
    let headers = record.text(column::HEADERS);
    if let Some(headers) = headers {
        row.append(cstr!("headers"), parse("headers", headers)?);
        row.append(cstr!("_headers"), headers);
    }
    let (name, key) = (
        record.text(column::NAME).unwrap_or_default(),
        record.text(column::KEY),
    );
    match record.text(column::DIGEST) {
        None if require_digest => {
            Err("digest is missing, but `integrity = true` requires one".into())
        }
        Some(stored) if !stored.eq_ignore_ascii_case(&digest(name, key, headers, payload)) => {
            Err(DIGEST_MISMATCH.into())
        }
        _ => Ok(()),
    }
}

pub(super) fn decode(raw: &RawDocument) -> Result<(Row, RemainingRoutes), Malformed> {
    // A column that could not be read looks missing to the codec.
    let mut row = codec::decode(raw).map_err(|malformed| match raw.get_str("_problem") {
        Ok(problem) => Malformed {
            problem: problem.into(),
            ..malformed
        },
        Err(_) => malformed,
    })?;
    let problem = match (raw.get_str("_problem"), state::parse_remaining(raw)) {
        (Ok(problem), _) | (_, Err(problem)) => problem,
        (_, Ok(remaining)) => {
            if let (Ok(json), Some(name)) = (raw.get_str("_json"), row.event.name().cloned()) {
                let key = raw.get_document("event").and_then(|it| it.get_str("key"));
                let headers = raw.get_str("_headers").ok();
                let event = Payload::json(json.into())
                    .and_then(|payload| RawEvent::named(&name, key.ok(), payload, headers));
                row.event = event.unwrap_or(row.event);
            }
            return Ok((row, remaining));
        }
    };
    Err(Malformed {
        id: row.id.to_string(),
        problem: problem.into(),
        is_toa_managed: false,
        #[cfg(feature = "sidecar")]
        is_altered: problem == DIGEST_MISMATCH,
    })
}

pub(super) fn parse_state(raw: &RawDocument) -> RowState {
    let date = |field| raw.get_datetime(field).ok().map(Date::from);
    let (dead, published_at) = (state::parse_dead(raw), date("publishedAt"));
    RowState {
        kind: Some(EventKind::Named),
        pending: raw.get_i64("pending").ok(),
        not_before: date("notBefore"),
        is_toa_managed: false,
        has_malformed_dead: false,
        // A row whose dead letters are unreadable is routed again, rather than finished.
        is_published: raw.get_bool("published").unwrap_or(false)
            && (published_at.is_some() || !dead.is_empty()),
        deliveries: match state::parse_remaining(raw) {
            Ok(RemainingRoutes::Only(deliveries)) => Some(deliveries),
            Ok(RemainingRoutes::All) | Err(_) => None,
        },
        dead,
        skipped: state::parse_skipped(raw),
        reopened: state::parse_reopened(raw),
        routed: state::parse_routed(raw),
        published_at,
    }
}

/// Returns `true` if the row is new and not scheduled, or has a delivery that `selects` accepts.
pub(super) fn is_outstanding(
    raw: &RawDocument,
    selects: impl Fn(&PendingDelivery) -> bool,
) -> bool {
    match state::parse_remaining(raw) {
        _ if raw.get_bool("published").unwrap_or(false) => false,
        Ok(RemainingRoutes::Only(deliveries)) => deliveries.iter().any(selects),
        Ok(RemainingRoutes::All) | Err(_) => !state::is_scheduled(raw),
    }
}

/// The lists of the `delivery` column.
const LISTS: [&str; 4] = ["deliveries", "dead", "skipped", "reopened"];

/// Returns the values of the `state` and `delivery` columns. Keeps whatever this version does not
/// understand of the `stored` delivery state, which was parsed as `before`.
pub(super) fn encode_state(
    row: &RowState,
    before: &RowState,
    stored: Option<&str>,
) -> (i64, String) {
    let (mut delivery, known) = (encode_delivery(row), encode_delivery(before));
    for (field, value) in stored.and_then(parse_document).unwrap_or_default() {
        match value {
            Bson::Array(entries) if LISTS.contains(&&*field) => {
                keep_unknown(&mut delivery, &known, &field, &entries);
            }
            _ if LISTS.contains(&&*field) || field == "routed" => {}
            value => drop(delivery.insert(field, value)),
        }
    }
    let state = match (row.is_published, &row.deliveries, row.published_at) {
        (false, None, _) => NEW,
        (false, Some(_), _) => PARTIAL,
        (true, _, None) => DEAD,
        (true, _, Some(_)) => FINISHED,
    };
    (
        state,
        Bson::from(delivery).into_relaxed_extjson().to_string(),
    )
}

/// Copies the unknown fields of the `stored` entries that are still in `list`, and the skipped
/// entries that are not `known`, because their reason is new.
fn keep_unknown(delivery: &mut Document, known: &Document, list: &str, stored: &[Bson]) {
    const FIELDS: [&str; 9] = [
        "sink",
        "label",
        "replays",
        "nextAttemptAt",
        "attempts",
        "error",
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
        let fields =
            doc! { "nextAttemptAt": it.next_attempt_at, "attempts": attempts, "error": &it.error };
        entry(&it.route, it.attempt.replays, fields)
    });
    let dead = row.dead.iter().map(|it| {
        let fields = doc! { "attempts": it.attempt.attempts, "error": &it.error, "at": it.at };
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
    let lists = LISTS.into_iter().zip(lists);
    let lists = lists.filter(|(_, entries)| !entries.is_empty());
    let mut delivery: Document = lists
        .map(|(name, entries)| (name.to_owned(), entries.into()))
        .collect();
    if let Some(routed) = &row.routed {
        delivery.insert("routed", routed);
    }
    delivery
}
