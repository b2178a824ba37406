//! What a request carries: messages as JSON, our own or that of CloudEvents, or one message as it is.

use crate::{
    error::BoxError,
    routing::{
        cloud_event::{attributes, escaped, escaped_but_blanks, id, time},
        label::{Encoding, text},
        message::Message,
    },
    sink::json::Object,
};

/// By which a consumer goes on with a trace. <https://www.w3.org/TR/trace-context/>
const TRACE: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// In which form messages are sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Form {
    /// One message a request.
    pub(super) is_single: bool,
    /// As CloudEvents.
    pub(super) is_cloud: bool,
}

/// The body of a request.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) bytes: Vec<u8>,
    pub(super) media_type: &'static str,
    /// How many messages it carries.
    pub(super) count: usize,
}

impl Form {
    /// Those of the messages, from the first on and at least that one, that fit into a request of `most` bytes. What an
    /// operator sends again does not go with what is new: one header tells of all.
    pub(super) fn content(self, messages: &[Message], most: usize) -> Result<Content, BoxError> {
        if let (true, [message, ..]) = (self.is_single, messages) {
            let (bytes, media_type) = match self.is_cloud {
                true => (cloud(message)?, "application/cloudevents+json"),
                false => (message.body().to_vec(), message.content_type()),
            };
            return Ok(Content {
                bytes,
                media_type,
                count: 1,
            });
        }
        let mut bytes = vec![b'['];
        let mut count = 0;
        let alike = messages
            .chunk_by(|a, b| a.is_replay() == b.is_replay())
            .next();
        for message in alike.unwrap_or_default() {
            let object = match self.is_cloud {
                true => cloud(message)?,
                false => plain(message)?,
            };
            // With a comma or the bracket at the end.
            if count > 0 && bytes.len() + object.len() + 2 > most {
                break;
            }
            if count > 0 {
                bytes.push(b',');
            }
            bytes.extend(object);
            count += 1;
        }
        bytes.push(b']');
        let media_type = match self.is_cloud {
            true => "application/cloudevents-batch+json",
            false => Encoding::Json.content_type(),
        };
        Ok(Content {
            bytes,
            media_type,
            count,
        })
    }
}

/// What is said of a message beside a body that is sent as it is.
pub(super) fn headers(message: &Message) -> Result<Vec<(&str, String)>, BoxError> {
    let entity = String::from_utf8(Encoding::Json.encode(message.entity())?)?;
    let mut headers = vec![
        ("toa-row", escaped(message.row())),
        ("toa-label", escaped(message.label())),
        ("toa-component", escaped(message.component())),
        ("toa-entity", escaped(&entity)),
    ];
    headers.extend(time(message).map(|time| ("toa-time", time)));
    headers.extend(own_headers(message)?);
    Ok(headers)
}

/// Those headers of its event that a request may have: `traceparent`, `tracestate`, `baggage`, and what begins with `x-`. No other, as a row
/// must not decide how a request is read, or as whom it is sent.
fn own_headers(message: &Message) -> Result<Vec<(&str, String)>, BoxError> {
    let is_safe = |name: &str| {
        let start = name.get(..2);
        let is_own = start.is_some_and(|start| start.eq_ignore_ascii_case("x-"));
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        TRACE.contains(&name) || is_own && name.chars().all(is_word)
    };
    let safe = message.headers().iter().filter(|(name, _)| is_safe(name));
    safe.map(|(name, value)| Ok((name.as_str(), escaped_but_blanks(&text(value)?))))
        .collect()
}

fn plain(message: &Message) -> Result<Vec<u8>, BoxError> {
    let mut object = Object::default();
    object.add("id", id(message))?;
    object.add("row", message.row())?;
    object.add("label", message.label())?;
    object.add("component", message.component())?;
    object.add_entity(message)?;
    object.add("time", time(message))?;
    object.add("attempt", message.attempt())?;
    object.add("content_type", message.content_type())?;
    object.add_headers(message)?;
    object.add_body(message, "data", "data_base64")?;
    Ok(object.end())
}

fn cloud(message: &Message) -> Result<Vec<u8>, BoxError> {
    let mut object = Object::default();
    for (name, value) in attributes(message)? {
        object.add(&name, value)?;
    }
    object.add("datacontenttype", message.content_type())?;
    object.add_body(message, "data", "data_base64")?;
    Ok(object.end())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bson::Document;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        model::row::Change,
        sink::fixtures::{message, message_of},
    };

    const MOST: usize = 1024;

    fn form(is_single: bool, is_cloud: bool) -> Form {
        Form {
            is_single,
            is_cloud,
        }
    }

    fn read(content: &Content) -> Value {
        serde_json::from_slice(&content.bytes).unwrap()
    }

    #[test]
    fn a_batch_is_an_array_of_objects_even_of_one() {
        let content = form(false, false).content(&[message("a", r#"{"x":1}"#)], MOST);
        let content = content.unwrap();
        assert_eq!((content.media_type, content.count), ("application/json", 1));
        let expected = json!([{
            "id": "a.created", "row": "a", "label": "created", "component": "tea.pots", "entity": 7,
            "time": "2026-01-02T03:04:05Z", "attempt": 1, "content_type": "application/json", "data": { "x": 1 },
        }]);
        assert_eq!(read(&content), expected);
    }

    #[test]
    fn events_are_those_of_the_specification() {
        let messages = [message("a", r#"{"x":1}"#), message("b", "[]")];
        let content = form(false, true).content(&messages, MOST).unwrap();
        assert_eq!(content.media_type, "application/cloudevents-batch+json");
        let event = |row: &str, data: Value| {
            json!({
                "specversion": "1.0", "id": format!("{row}.created"), "source": "tea.pots", "type": "tea.pots.created",
                "subject": "7", "time": "2026-01-02T03:04:05Z", "toarow": row, "toalabel": "created", "toaattempt": 1,
                "toadelivery": "live", "datacontenttype": "application/json", "data": data,
            })
        };
        let (a, b) = (event("a", json!({ "x": 1 })), event("b", json!([])));
        assert_eq!(read(&content), json!([a, b]));
        let content = form(true, true).content(&messages, MOST).unwrap();
        let (media_type, count) = (content.media_type, content.count);
        assert_eq!((media_type, count), ("application/cloudevents+json", 1));
        assert_eq!(read(&content), a);
    }

    #[test]
    fn what_is_no_json_is_carried_in_base64() {
        for encoding in [Encoding::MessagePack, Encoding::Bson] {
            let messages = [message_of("a", &[0, 255], encoding)];
            for (is_cloud, name) in [(true, "datacontenttype"), (false, "content_type")] {
                let object = &read(&form(false, is_cloud).content(&messages, MOST).unwrap())[0];
                assert_eq!(object[name], encoding.content_type());
                assert_eq!(
                    (&object["data_base64"], object.get("data")),
                    (&json!("AP8="), None)
                );
            }
        }
    }

    #[test]
    fn a_message_of_its_own_request_is_sent_as_it_is() {
        let messages = [
            message_of("a b", &[0, 255], Encoding::Bson),
            message("b", "[]"),
        ];
        let content = form(true, false).content(&messages, MOST).unwrap();
        assert_eq!((&*content.bytes, content.count), (&[0, 255][..], 1));
        assert_eq!(content.media_type, "application/bson");
        let headers = headers(&messages[0]).unwrap();
        assert!(
            headers.contains(&("toa-row", "a%20b".into())),
            "{headers:?}"
        );
        assert!(headers.contains(&("toa-entity", "7".into())), "{headers:?}");
    }

    #[test]
    fn nothing_is_said_of_what_nobody_knows() {
        let mut unknown = message("a", "{}");
        let row = Arc::make_mut(&mut unknown.row);
        (row.event, row.pending) = (Change::created(Document::new()).into(), -1000);
        let event = &read(&form(false, true).content(&[unknown], MOST).unwrap())[0];
        assert_eq!((event.get("subject"), event.get("time")), (None, None));
    }

    #[test]
    fn as_many_go_together_as_there_is_room_for() {
        let messages = vec![message("a", &format!("\"{}\"", "x".repeat(200))); 10];
        let all = form(false, false).content(&messages, usize::MAX).unwrap();
        assert_eq!(all.count, 10);
        for most in 0..=all.bytes.len() {
            let content = form(false, false).content(&messages, most).unwrap();
            let next = content.bytes.len() + (all.bytes.len() - 1) / 10;
            assert!(content.bytes.len() <= most || content.count == 1);
            assert!(content.count == 10 || next > most, "{most}");
            assert_eq!(read(&content).as_array().unwrap().len(), content.count);
        }
    }

    #[test]
    fn what_is_sent_again_does_not_go_with_what_is_new() {
        let mut messages = vec![message("a", "1"); 5];
        messages[3].is_replay = true;
        for (from, count) in [(0, 3), (3, 1), (4, 1)] {
            let content = form(false, false).content(&messages[from..], MOST * 10);
            assert_eq!(content.unwrap().count, count);
        }
    }
}
