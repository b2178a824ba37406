//! Finishes the rows that a [copy trigger](toa_outbox_core::store::copy_trigger) has written.
//!
//! The trigger of `init --from` runs in the application's insert, and must not fail. So it only
//! stores text, with *notes* in one header on the column type of each text, and everything that
//! needs parsing happens here.

use bson::{Bson, Document, RawBson, RawDocument};
use toa_outbox_core::model::{
    event::source_record::{CONTENT_TYPE, SourceRecord, UNMAPPED_HEADERS, is_reserved},
    json,
    payload::{Payload, to_shared},
};

use crate::{column_type::ColumnType, dialect::Dialect, schema::columns::COPY_NOTES};

/// Removes the trigger's [notes](COPY_NOTES) from `headers`, and uses the column types that they
/// list to format the headers, the key and the payload as Debezium would.
///
/// Returns what a broker's record needs beyond the event: the typed key, the content type, and the
/// headers to send without a value. Returns `None` for a row that the trigger did not write.
pub(super) fn finish(
    headers: &mut Document,
    payload: &mut Payload,
    dialect: Dialect,
) -> Option<SourceRecord> {
    let Bson::Document(notes) = headers.remove(COPY_NOTES)? else {
        return None;
    };

    let parse = |kind: &Bson| Some(ColumnType::parse(kind.as_str()?, dialect));
    // A value that does not fit its type stays as it is.
    let convert = |value: &Bson, kind: &Bson| {
        value
            .as_str()
            .and_then(|text| parse(kind)?.convert(text))
            .unwrap_or_else(|| value.clone())
    };
    // The note `key` is the name of the header that holds the key, and its column type. The note
    // `headers` is the value of the source's column of headers, and its type.
    let pair = |name| match &notes.get_array(name).ok()?[..] {
        [first, kind] => Some((first, kind)),
        _ => None,
    };

    // Convert the key from its original text now, because the loop below may convert the same
    // header, and a value must not be converted twice.
    let key = pair("key").and_then(|(name, kind)| {
        let name = name.as_str()?;
        Some((name, convert(headers.get(name)?, kind)))
    });

    let mut record = SourceRecord::default();
    // The note `types` has the column type of each header that Debezium would send.
    for (name, kind) in notes.get_document("types").into_iter().flatten() {
        match headers.get_mut(name) {
            Some(Bson::Null) => record.null_headers.push(name.clone()),
            Some(value) => *value = convert(value, kind),
            None => {}
        }
    }

    if let Some((name, key)) = key {
        headers.insert(name, key.clone());
        record.key = Some(key);
    }

    // The source's column of headers holds further headers.
    if let Some((value, kind)) = pair("headers") {
        merge(headers, convert(value, kind));
    }

    record.content_type = headers
        .iter()
        .filter(|(name, _)| is_content_type(name))
        .find_map(|(_, value)| value.as_str())
        .map(str::to_owned);
    // A null content type means that there is none, so it is not sent as an empty header.
    record.null_headers.retain(|name| !is_content_type(name));

    // MySQL prints JSON with spaces, which Debezium leaves out.
    if let Payload::Binary { data, .. } = payload
        && notes.get("payload").and_then(parse) == Some(ColumnType::Json)
        && let Ok(text) = str::from_utf8(data)
        && let Some(Bson::String(minified)) = ColumnType::Json.convert(text)
    {
        *data = to_shared(minified.into_bytes());
    }

    Some(record)
}

/// Adds the members of the JSON object `column`, and the whole column if any of it is left over.
fn merge(headers: &mut Document, column: Bson) {
    let text = match &column {
        Bson::String(text) => text.as_bytes(),
        Bson::Binary(binary) => &binary.bytes,
        _ => return,
    };

    let is_complete = match json::parse(text) {
        Ok(RawBson::Document(members)) => add_all(headers, &members),
        // PHP encodes an empty map as a list.
        Ok(RawBson::Array(values)) => values.is_empty(),
        Ok(other) => other == RawBson::Null,
        Err(_) => text.trim_ascii().is_empty(),
    };

    if !is_complete {
        headers.insert(UNMAPPED_HEADERS, column);
    }
}

/// Adds every member that can be added. Returns `false` if any cannot.
fn add_all(headers: &mut Document, members: &RawDocument) -> bool {
    let mut is_complete = true;
    for member in members {
        let is_added = member.is_ok_and(|(name, value)| {
            value
                .try_into()
                .is_ok_and(|value| add(headers, name.as_str(), value))
        });
        if !is_added {
            is_complete = false;
        }
    }
    is_complete
}

/// Returns `false` if the name is reserved, or has another value.
fn add(headers: &mut Document, name: &str, value: Bson) -> bool {
    let existing = if is_content_type(name) {
        headers
            .iter()
            .find(|(name, value)| is_content_type(name) && **value != Bson::Null)
            .map(|(_, value)| value)
    } else {
        headers.get(name)
    };

    match existing {
        Some(existing) => *existing == value,
        None if name.is_empty() || is_reserved(name) => false,
        None if is_content_type(name) && value.as_str().is_none() => value == Bson::Null,
        None => {
            headers.insert(name, value);
            true
        }
    }
}

fn is_content_type(name: &str) -> bool {
    name.eq_ignore_ascii_case(CONTENT_TYPE)
}
