//! Request bodies: a raw payload, a JSON batch, or CloudEvents.

use toa_outbox_core::{
    error::BoxError,
    routing::{
        cloud_event::{attributes, delivery_kind, message_id},
        encoding::Encoding,
        message::Message,
    },
};

use crate::common::json::ObjectWriter;

#[derive(Clone, Copy, Debug)]
pub(super) struct BodyFormat {
    pub(super) is_batched: bool,
    pub(super) is_cloud_events: bool,
}

impl BodyFormat {
    /// Returns the body and its content type. If the sink batches, the body is a JSON array even
    /// for one message, so that the receiver always gets the same shape.
    pub(super) fn encode(self, batch: &[Message]) -> Result<(Vec<u8>, &str), BoxError> {
        if !self.is_batched
            && let [message] = batch
        {
            return Ok(if self.is_cloud_events {
                (encode_cloud_event(message)?, "application/cloudevents+json")
            } else {
                (message.body().to_vec(), message.content_type())
            });
        }

        let mut bytes = vec![b'['];
        for (index, message) in batch.iter().enumerate() {
            if index > 0 {
                bytes.push(b',');
            }
            bytes.extend(if self.is_cloud_events {
                encode_cloud_event(message)?
            } else {
                encode_plain(message)?
            });
        }
        bytes.push(b']');

        let content_type = if self.is_cloud_events {
            "application/cloudevents-batch+json"
        } else {
            Encoding::Json.content_type()
        };
        Ok((bytes, content_type))
    }
}

fn encode_plain(message: &Message) -> Result<Vec<u8>, BoxError> {
    let mut object = ObjectWriter::default();
    object.add("id", message_id(message))?;
    object.add("row", message.row_id())?;
    object.add("label", message.label())?;
    object.add("component", message.component())?;
    object.add_tenant(message)?;
    object.add_entity(message)?;
    object.add_sequence(message)?;
    object.add("time", message.rfc3339_time())?;
    object.add("attempt", message.attempt())?;
    object.add("delivery", delivery_kind(message))?;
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
    use toa_outbox_core::{
        model::event::Change,
        sink::fixtures::{encoded_message, keyed_message, message},
    };

    use super::*;

    /// Returns the parsed body and its content type.
    fn encode(is_batched: bool, is_cloud_events: bool, batch: &[Message]) -> (Value, String) {
        let format = BodyFormat {
            is_batched,
            is_cloud_events,
        };
        let (bytes, content_type) = format.encode(batch).unwrap();
        (
            serde_json::from_slice(&bytes).unwrap(),
            content_type.to_owned(),
        )
    }

    #[test]
    fn batch_of_one_is_an_array() {
        let expected = json!([{
            "id": "a.created", "row": "a", "label": "created", "component": "tea.pots", "entity": 7,
            "time": "2026-01-02T03:04:05.000Z", "attempt": 1, "delivery": "live",
            "content_type": "application/json", "data": { "x": 1 },
        }]);
        let body = encode(true, false, &[message("a", r#"{"x":1}"#)]);
        assert_eq!(body, (expected, "application/json".into()));
    }

    #[test]
    fn cloud_events_match_the_spec() {
        let messages = [message("a", r#"{"x":1}"#), message("b", "[]")];
        let event = |row: &str, data: Value| {
            json!({
                "specversion": "1.0", "id": format!("{row}.created"), "source": "tea.pots", "type": "tea.pots.created",
                "subject": "7", "time": "2026-01-02T03:04:05.000Z", "toarow": row, "toalabel": "created", "toaattempt": 1,
                "toadelivery": "live", "datacontenttype": "application/json", "data": data,
            })
        };
        let a = event("a", json!({ "x": 1 }));
        let b = event("b", json!([]));

        let batch = (json!([a, b]), "application/cloudevents-batch+json".into());
        assert_eq!(encode(true, true, &messages), batch);
        let single = (a, "application/cloudevents+json".into());
        assert_eq!(encode(false, true, &messages[..1]), single);
    }

    #[test]
    fn bodies_have_key_and_sequence() {
        let messages = [keyed_message("order 7", 3)];
        let (batch, _) = encode(true, false, &messages);
        assert_eq!(batch[0]["key"], "order 7");
        assert_eq!(batch[0]["seq"], 3);
        let (event, _) = encode(false, true, &messages);
        assert_eq!(event["partitionkey"], "order 7");
        assert_eq!(event["sequence"], "00000000000000000003");
    }

    #[test]
    fn non_json_payload_is_base64() {
        for encoding in [Encoding::MessagePack, Encoding::Bson] {
            let messages = [encoded_message("a", &[0, 255], encoding)];
            for (is_cloud_events, name) in [(true, "datacontenttype"), (false, "content_type")] {
                let object = &encode(true, is_cloud_events, &messages).0[0];
                assert_eq!(object[name], encoding.content_type());
                assert_eq!(
                    (&object["data_base64"], object.get("data")),
                    (&json!("AP8="), None)
                );
            }
        }
    }

    #[test]
    fn unknown_attributes_are_omitted() {
        let mut unknown = message("a", "{}");
        let row = Arc::make_mut(&mut unknown.row);
        (row.event, row.pending) = (Change::created(Document::new()).into(), -1000);
        let (event, _) = encode(false, true, &[unknown]);
        assert_eq!((event.get("subject"), event.get("time")), (None, None));
    }
}
