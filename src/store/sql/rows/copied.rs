//! Finishes the rows that the trigger of `init --from` has written.
//!
//! The trigger runs in the application's insert, and must not fail. So it only stores text, with
//! [notes](COPY_NOTES) on what that text is, and everything that needs parsing happens here.

use bson::{Bson, Document, RawBson};

use crate::{
    model::{
        json,
        payload::{Payload, to_shared},
        source_record::{CONTENT_TYPE, SourceRecord, UNMAPPED_HEADERS, is_reserved},
    },
    store::sql::{column_type::ColumnType, dialect::Dialect, schema::columns::COPY_NOTES},
};

/// Applies and removes the notes in `headers`. Returns `None` if there are none.
pub(super) fn finish(
    headers: &mut Document,
    payload: &mut Payload,
    dialect: Dialect,
) -> Option<SourceRecord> {
    let Bson::Document(notes) = headers.remove(COPY_NOTES)? else {
        return None;
    };

    let parse = |kind: &Bson| Some(ColumnType::parse(kind.as_str()?, dialect));
    let convert = |value: &Bson, kind: &Bson| {
        let converted = || parse(kind)?.convert(value.as_str()?);
        converted().unwrap_or_else(|| value.clone())
    };
    let pair = |name| match &notes.get_array(name).ok()?[..] {
        [first, kind] => Some((first, kind)),
        _ => None,
    };

    let mut record = SourceRecord::default();
    let key = pair("key").and_then(|(name, kind)| {
        let name = name.as_str()?;
        Some((name, convert(headers.get(name)?, kind)))
    });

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

    if let Some((value, kind)) = pair("headers") {
        merge(headers, convert(value, kind));
    }

    record.content_type = headers.iter().find_map(|(name, value)| {
        let value = value.as_str().filter(|_| is_content_type(name));
        value.map(str::to_owned)
    });
    record.null_headers.retain(|name| !is_content_type(name));

    if let Payload::Binary { data, .. } = payload
        && notes.get("payload").and_then(parse) == Some(ColumnType::Json)
        && str::from_utf8(data).is_ok_and(|text| json::validate(text).is_ok())
    {
        let mut bytes = data.to_vec();
        json::minify(&mut bytes);
        *data = to_shared(bytes);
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
        Ok(RawBson::Document(members)) => members.iter().fold(true, |is_complete, member| {
            let member = member
                .ok()
                .and_then(|(name, value)| Some((name, value.try_into().ok()?)));
            member.is_some_and(|(name, value)| add(headers, name.as_str(), value)) && is_complete
        }),
        // PHP encodes an empty map as a list.
        Ok(RawBson::Array(values)) => values.is_empty(),
        Ok(other) => other == RawBson::Null,
        Err(_) => text.trim_ascii().is_empty(),
    };

    if !is_complete {
        headers.insert(UNMAPPED_HEADERS, column);
    }
}

/// Returns `false` if the name is reserved, or has another value.
fn add(headers: &mut Document, name: &str, value: Bson) -> bool {
    let existing = if is_content_type(name) {
        let mut types = headers.iter().filter(|(name, _)| is_content_type(name));
        types.find_map(|(_, value)| Some(value).filter(|it| **it != Bson::Null))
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
