//! Encodes messages as JSON field by field, so that JSON bodies are embedded without reparsing.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde::Serialize;
use toa_outbox_core::{
    error::BoxError,
    routing::{encoding::Encoding, message::Message},
    sink::Limits,
};

/// Returns the limits of a sink that writes JSON Lines. Large batches amortize each flush.
pub(crate) fn limits() -> Limits {
    let mut limits = Limits::default();
    limits.batch_size = 500;
    limits.keeps_order = true;
    limits.reports_unroutable = false;
    limits
}

/// Encodes one newline-terminated JSON object per message.
pub(crate) fn encode_lines(batch: &[Message]) -> Result<Vec<u8>, BoxError> {
    let mut lines = Vec::new();
    for message in batch {
        let mut line = ObjectWriter::default();
        line.add("row", message.row_id())?;
        line.add("label", message.label())?;
        line.add("component", message.component())?;
        line.add_tenant(message)?;
        line.add("time", message.rfc3339_time())?;
        line.add_entity(message)?;
        line.add_sequence(message)?;
        line.add_headers(message)?;
        if message.is_binary() {
            line.add("content_type", message.content_type())?;
        }
        line.add_body(message, "body", "body")?;

        lines.extend(line.finish());
        lines.push(b'\n');
    }
    Ok(lines)
}

#[derive(Default)]
pub(crate) struct ObjectWriter(Vec<u8>);

impl ObjectWriter {
    pub(crate) fn add(&mut self, name: &str, value: impl Serialize) -> Result<(), BoxError> {
        self.name(name);
        Ok(serde_json::to_writer(&mut self.0, &value)?)
    }

    pub(crate) fn add_tenant(&mut self, message: &Message) -> Result<(), BoxError> {
        message
            .tenant()
            .map_or(Ok(()), |name| self.add("tenant", name))
    }

    pub(crate) fn add_entity(&mut self, message: &Message) -> Result<(), BoxError> {
        self.add_json("entity", &Encoding::Json.encode(message.entity_id())?);
        Ok(())
    }

    pub(crate) fn add_sequence(&mut self, message: &Message) -> Result<(), BoxError> {
        if let Some((key, sequence)) = message.numbering() {
            self.add("key", key)?;
            self.add("seq", sequence)?;
        }
        Ok(())
    }

    pub(crate) fn add_headers(&mut self, message: &Message) -> Result<(), BoxError> {
        if !message.headers().is_empty() {
            let headers = Encoding::Json.encode_document(message.headers())?;
            self.add_json("headers", &headers);
        }
        Ok(())
    }

    /// Adds a JSON body under `json_key`, or any other body in base64 under `base64_key`.
    pub(crate) fn add_body(
        &mut self,
        message: &Message,
        json_key: &str,
        base64_key: &str,
    ) -> Result<(), BoxError> {
        // A binary payload is never embedded, because it may not be what its content type says.
        if !message.is_binary() && message.encoding.is_json() {
            self.add_json(json_key, message.body());
            return Ok(());
        }
        self.add(base64_key, STANDARD.encode(message.body()))
    }

    fn add_json(&mut self, name: &str, json: &[u8]) {
        self.name(name);
        self.0.extend(json);
    }

    fn name(&mut self, name: &str) {
        let separator = if self.0.is_empty() { b'{' } else { b',' };
        self.0.extend([separator, b'"']);
        self.0.extend(name.as_bytes());
        self.0.extend(b"\":");
    }

    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.0.push(b'}');
        self.0
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use toa_outbox_core::sink::fixtures::keyed_message;

    use super::*;

    #[test]
    fn line_has_key_and_sequence() {
        let line = encode_lines(&[keyed_message("order 7", 3)]).unwrap();
        let line: Value = serde_json::from_slice(&line).unwrap();
        assert_eq!(line["key"], "order 7");
        assert_eq!(line["seq"], 3);
    }
}
