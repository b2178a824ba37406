//! Parsers for command-line values.

use std::time::Duration;

use bson::{Bson, DateTime, Document, doc};
use toa_outbox_core::{
    model::row::{Date, now_millis},
    store::id::value_candidates,
    util::clock::{InvalidDuration, millis, parse_duration},
};

/// The fields of a row's `event` that may omit `event.`, as the row itself has none of that name.
const EVENT_FIELDS: [&str; 6] = ["name", "payload", "origin", "state", "trailers", "input"];

pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    bounded_duration(text).map_err(|problem| invalid(text, problem, "a duration such as 5m"))
}

/// Parses an RFC 3339 time, or a duration that is subtracted from now.
pub(crate) fn timestamp(text: &str) -> Result<Date, String> {
    if let Ok(time) = DateTime::parse_rfc3339_str(text) {
        return Ok(time.into());
    }

    let expected = "a time such as 2026-01-31T09:00:00Z or an age such as 2h";
    let age = bounded_duration(text).map_err(|problem| invalid(text, problem, expected))?;
    Ok(Date(now_millis().saturating_sub(millis(age))))
}

/// Parses a duration whose milliseconds fit in an `i64`.
fn bounded_duration(text: &str) -> Result<Duration, InvalidDuration> {
    Some(parse_duration(text)?)
        .filter(|duration| i64::try_from(duration.as_millis()).is_ok())
        .ok_or(InvalidDuration::Malformed)
}

fn invalid(text: &str, problem: InvalidDuration, usual: &str) -> String {
    format!("expected {}, not {text:?}", problem.expected(usual))
}

/// Returns the condition that the field at `path` has any value that `text` may denote.
pub(crate) fn field_equals(path: &str, text: &str) -> Result<Document, String> {
    if path.is_empty() || path.starts_with('$') {
        return Err("expected a path such as payload.orderId".into());
    }

    // Only the rows of an ordered outbox have a `key` of their own.
    let path = if path == "key" { "event.key" } else { path };
    let mut condition = doc! { path: { "$in": value_candidates(text) } };
    qualify_paths(&mut condition)?;
    Ok(condition)
}

/// Adds `event.` to the paths that omit it. Fails if one condition would replace another.
fn qualify_paths(filter: &mut Document) -> Result<(), String> {
    for (mut path, mut value) in std::mem::take(filter) {
        // The operands of `$and`, `$or` and `$nor` are filters too.
        if path.starts_with('$')
            && let Bson::Array(operands) = &mut value
        {
            let mut filters = operands.iter_mut().filter_map(Bson::as_document_mut);
            filters.try_for_each(qualify_paths)?;
        }

        let root = path.split('.').next().unwrap_or_default();
        if EVENT_FIELDS.contains(&root) {
            path = format!("event.{path}");
        }
        if filter.insert(&path, value).is_some() {
            return Err(format!("expected only one condition for {path}"));
        }
    }
    Ok(())
}

/// Parses `PATH=VALUE`, or a MongoDB filter in Extended JSON.
pub(crate) fn filter(text: &str) -> Result<Document, String> {
    if !text.trim_start().starts_with('{')
        && let Some((path, value)) = text.split_once('=')
    {
        return field_equals(path.trim(), value.trim());
    }

    let expected = |problem: String| {
        format!(
            "expected a MongoDB filter as JSON, or a field such as payload.orderId=42: {problem}"
        )
    };
    match serde_json::from_str(text) {
        Ok(serde_json::Value::Object(map)) => {
            let mut filter =
                Document::try_from(map).map_err(|error| expected(error.to_string()))?;
            qualify_paths(&mut filter)?;
            Ok(filter)
        }
        Ok(_) => Err(expected("not a JSON object".into())),
        Err(error) => Err(expected(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, seconds) in [("90s", 90), ("5m", 300), ("2h", 7200), ("1D", 86_400)] {
            assert_eq!(duration(text), Ok(Duration::from_secs(seconds)));
        }
        for text in [
            "",
            "5",
            "m",
            "-5m",
            "99999999999999999999d",
            "9999999999999999d",
        ] {
            assert!(duration(text).unwrap_err().contains("such as 5m"), "{text}");
        }
    }

    #[test]
    fn parses_absolute_and_relative_times() {
        let timestamp = |text| timestamp(text).map(|date| DateTime::from_millis(date.0));
        let time = "2026-01-31T09:00:00Z";
        assert_eq!(
            timestamp(time).unwrap().try_to_rfc3339_string().unwrap(),
            time
        );

        let hour_ago = timestamp("1h").unwrap().timestamp_millis();
        let elapsed = now_millis() - hour_ago;
        assert!((3_600_000..3_660_000).contains(&elapsed), "{elapsed}");
        assert!(timestamp("yesterday").unwrap_err().contains("such as 2h"));
        assert!(timestamp("30M").unwrap_err().contains("ambiguous"));
    }

    #[test]
    fn filters_are_extended_json() {
        let id = bson::oid::ObjectId::new();
        let text = format!(r#"{{"_id": {{"$oid": "{id}"}}, "lane": {{"$gt": 5}}}}"#);
        assert_eq!(filter(&text), Ok(doc! { "_id": id, "lane": { "$gt": 5 } }));
        let by_key = doc! { "key": { "$ne": "vip" } };
        assert_eq!(filter(r#"{"key": {"$ne": "vip"}}"#), Ok(by_key));
        assert!(filter(r#"{"name": "a", "event.name": "b"}"#).is_err());

        for text in ["", "[]", "{lane: 5}", r#"{"_id": {"$oid": "x"}}"#] {
            assert!(
                filter(text)
                    .unwrap_err()
                    .starts_with("expected a MongoDB filter"),
                "{text}"
            );
        }
    }
}
