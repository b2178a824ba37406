//! Request bodies: a JSON batch, CloudEvents, or a single raw payload.

use crate::{
    error::BoxError,
    routing::{
        cloud_event::{attributes, escape, escape_controls, message_id},
        label::{Encoding, to_text},
        message::Message,
    },
    sink::json::ObjectWriter,
};

/// Trace propagation headers. See <https://www.w3.org/TR/trace-context/>.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BodyFormat {
    pub(super) is_single: bool,
    pub(super) is_cloud_events: bool,
}

#[derive(Debug)]
pub(super) struct RequestBody {
    pub(super) bytes: Vec<u8>,
    pub(super) media_type: &'static str,
    /// The number of messages in the body.
    pub(super) count: usize,
}

impl BodyFormat {
    /// Encodes as many leading messages as fit in `max_bytes`, at least one. Replays are not mixed
    /// with other messages, because `toa-delivery` applies to the whole request.
    pub(super) fn encode(
        self,
        messages: &[Message],
        max_bytes: usize,
    ) -> Result<RequestBody, BoxError> {
        if let (true, [message, ..]) = (self.is_single, messages) {
            let (bytes, media_type) = if self.is_cloud_events {
                (encode_cloud_event(message)?, "application/cloudevents+json")
            } else {
                (message.body().to_vec(), message.content_type())
            };
            return Ok(RequestBody {
                bytes,
                media_type,
                count: 1,
            });
        }
        let mut bytes = vec![b'['];
        let mut count = 0;
        let run = messages
            .chunk_by(|a, b| a.is_replay() == b.is_replay())
            .next();
        for message in run.unwrap_or_default() {
            let object = if self.is_cloud_events {
                encode_cloud_event(message)?
            } else {
                encode_plain(message)?
            };
            // Two bytes cover the comma and the closing bracket.
            if count > 0 && bytes.len() + object.len() + 2 > max_bytes {
                break;
            }
            if count > 0 {
                bytes.push(b',');
            }
            bytes.extend(object);
            count += 1;
        }
        bytes.push(b']');
        let media_type = if self.is_cloud_events {
            "application/cloudevents-batch+json"
        } else {
            Encoding::Json.content_type()
        };
        Ok(RequestBody {
            bytes,
            media_type,
            count,
        })
    }
}

/// Returns the metadata headers that accompany a raw payload.
pub(super) fn headers(message: &Message) -> Result<Vec<(&str, String)>, BoxError> {
    let entity = String::from_utf8(Encoding::Json.encode(message.entity_id())?)?;
    let mut headers = vec![
        ("toa-row", escape(message.row_id())),
        ("toa-label", escape(message.label())),
        ("toa-component", escape(message.component())),
        ("toa-entity", escape(&entity)),
    ];
    headers.extend(message.rfc3339_time().map(|time| ("toa-time", time)));
    headers.extend(event_headers(message)?);
    Ok(headers)
}

/// Returns the event's trace headers and `x-` headers. Others are dropped, so that a row cannot
/// control request framing or authentication.
fn event_headers(message: &Message) -> Result<Vec<(&str, String)>, BoxError> {
    let is_safe = |name: &str| {
        let prefix = name.get(..2);
        let is_custom = prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case("x-"));
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        TRACE_HEADERS.contains(&name) || is_custom && name.chars().all(is_allowed)
    };
    let safe = message.headers().iter().filter(|(name, _)| is_safe(name));
    safe.map(|(name, value)| Ok((name.as_str(), escape_controls(&to_text(value)?))))
        .collect()
}

fn encode_plain(message: &Message) -> Result<Vec<u8>, BoxError> {
    let mut object = ObjectWriter::default();
    object.add("id", message_id(message))?;
    object.add("row", message.row_id())?;
    object.add("label", message.label())?;
    object.add("component", message.component())?;
    object.add_entity(message)?;
    object.add("time", message.rfc3339_time())?;
    object.add("attempt", message.attempt())?;
    object.add("content_type", message.content_type())?;
    object.add_headers(message)?;
    object.add_body(message, "data", "data_base64")?;
    Ok(object.finish())
}

fn encode_cloud_event(message: &Message) -> Result<Vec<u8>, BoxError> {
    let mut object = ObjectWriter::default();
    for (name, value) in attributes(message)? {
        object.add(&name, value)?;
    }
    object.add("datacontenttype", message.content_type())?;
    object.add_body(message, "data", "data_base64")?;
    Ok(object.finish())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bson::Document;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        model::row::Change,
        sink::fixtures::{encoded_message, message},
    };

    const MAX_BYTES: usize = 1024;

    fn format(is_single: bool, is_cloud_events: bool) -> BodyFormat {
        BodyFormat {
            is_single,
            is_cloud_events,
        }
    }

    fn parse(body: &RequestBody) -> Value {
        serde_json::from_slice(&body.bytes).unwrap()
    }

    #[test]
    fn batch_of_one_is_an_array() {
        let body = format(false, false).encode(&[message("a", r#"{"x":1}"#)], MAX_BYTES);
        let body = body.unwrap();
        assert_eq!((body.media_type, body.count), ("application/json", 1));
        let expected = json!([{
            "id": "a.created", "row": "a", "label": "created", "component": "tea.pots", "entity": 7,
            "time": "2026-01-02T03:04:05Z", "attempt": 1, "content_type": "application/json", "data": { "x": 1 },
        }]);
        assert_eq!(parse(&body), expected);
    }

    #[test]
    fn cloud_events_match_the_spec() {
        let messages = [message("a", r#"{"x":1}"#), message("b", "[]")];
        let body = format(false, true).encode(&messages, MAX_BYTES).unwrap();
        assert_eq!(body.media_type, "application/cloudevents-batch+json");
        let event = |row: &str, data: Value| {
            json!({
                "specversion": "1.0", "id": format!("{row}.created"), "source": "tea.pots", "type": "tea.pots.created",
                "subject": "7", "time": "2026-01-02T03:04:05Z", "toarow": row, "toalabel": "created", "toaattempt": 1,
                "toadelivery": "live", "datacontenttype": "application/json", "data": data,
            })
        };
        let (a, b) = (event("a", json!({ "x": 1 })), event("b", json!([])));
        assert_eq!(parse(&body), json!([a, b]));
        let body = format(true, true).encode(&messages, MAX_BYTES).unwrap();
        let (media_type, count) = (body.media_type, body.count);
        assert_eq!((media_type, count), ("application/cloudevents+json", 1));
        assert_eq!(parse(&body), a);
    }

    #[test]
    fn non_json_payload_is_base64() {
        for encoding in [Encoding::MessagePack, Encoding::Bson] {
            let messages = [encoded_message("a", &[0, 255], encoding)];
            for (is_cloud_events, name) in [(true, "datacontenttype"), (false, "content_type")] {
                let object = &parse(
                    &format(false, is_cloud_events)
                        .encode(&messages, MAX_BYTES)
                        .unwrap(),
                )[0];
                assert_eq!(object[name], encoding.content_type());
                assert_eq!(
                    (&object["data_base64"], object.get("data")),
                    (&json!("AP8="), None)
                );
            }
        }
    }

    #[test]
    fn single_message_is_sent_unwrapped() {
        let messages = [
            encoded_message("a b", &[0, 255], Encoding::Bson),
            message("b", "[]"),
        ];
        let body = format(true, false).encode(&messages, MAX_BYTES).unwrap();
        assert_eq!((&*body.bytes, body.count), (&[0, 255][..], 1));
        assert_eq!(body.media_type, "application/bson");
        let headers = headers(&messages[0]).unwrap();
        assert!(
            headers.contains(&("toa-row", "a%20b".into())),
            "{headers:?}"
        );
        assert!(headers.contains(&("toa-entity", "7".into())), "{headers:?}");
    }

    #[test]
    fn unknown_attributes_are_omitted() {
        let mut unknown = message("a", "{}");
        let row = Arc::make_mut(&mut unknown.row);
        (row.event, row.pending) = (Change::created(Document::new()).into(), -1000);
        let event = &parse(&format(false, true).encode(&[unknown], MAX_BYTES).unwrap())[0];
        assert_eq!((event.get("subject"), event.get("time")), (None, None));
    }

    #[test]
    fn batch_fills_up_to_byte_limit() {
        let messages = vec![message("a", &format!("\"{}\"", "x".repeat(200))); 10];
        let full = format(false, false).encode(&messages, usize::MAX).unwrap();
        assert_eq!(full.count, 10);
        for max_bytes in 0..=full.bytes.len() {
            let body = format(false, false).encode(&messages, max_bytes).unwrap();
            let next = body.bytes.len() + (full.bytes.len() - 1) / 10;
            assert!(body.bytes.len() <= max_bytes || body.count == 1);
            assert!(body.count == 10 || next > max_bytes, "{max_bytes}");
            assert_eq!(parse(&body).as_array().unwrap().len(), body.count);
        }
    }

    #[test]
    fn replays_are_batched_separately() {
        let mut messages = vec![message("a", "1"); 5];
        messages[3].is_replay = true;
        for (start, count) in [(0, 3), (3, 1), (4, 1)] {
            let body = format(false, false).encode(&messages[start..], MAX_BYTES * 10);
            assert_eq!(body.unwrap().count, count);
        }
    }
}
