//! Converts between a row's `_id` and its text form.

use bson::{Bson, RawDocument};
use serde_json::Value;

use crate::store::codec;

pub(crate) fn display_id(raw: &RawDocument) -> String {
    codec::display_field(raw, "_id").unwrap_or_else(|| "null".into())
}

/// Returns every BSON value that `text` may denote as an `_id` or a key.
pub(crate) fn id_candidates(text: &str) -> Vec<Bson> {
    let mut ids = vec![Bson::from(text)];
    if let Ok(uuid) = uuid::Uuid::try_parse(text) {
        ids.push(bson::Uuid::from_bytes(*uuid.as_bytes()).into());
        ids.push(uuid.to_string().into());
        ids.push(uuid.simple().to_string().into());
    }
    if let Ok(id) = bson::oid::ObjectId::parse_str(text) {
        ids.push(id.into());
    }
    if let Ok(number) = text.parse::<i64>() {
        ids.push(number.into());
    } else if let Ok(value @ (Value::Object(_) | Value::Number(_) | Value::Bool(_))) =
        serde_json::from_str(text)
    {
        ids.extend(Bson::try_from(value));
    }
    ids
}

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{Document, RawDocumentBuf, doc, oid::ObjectId};

    fn raw(document: Document) -> RawDocumentBuf {
        RawDocumentBuf::try_from(&document).unwrap()
    }

    #[test]
    fn displayed_id_round_trips() {
        let uuid = bson::Uuid::new();
        for id in [
            Bson::from(uuid),
            Bson::from(uuid.to_string()),
            Bson::from("0190163d8694739b8f0c1d3a9d2b6c11"),
            Bson::from(ObjectId::new()),
            Bson::from("anything at all"),
            Bson::Int64(7),
            Bson::Double(1.5),
            Bson::Boolean(true),
            Bson::from(bson::DateTime::from_millis(1_700_000_000_000)),
        ] {
            let text = super::display_id(&raw(doc! { "_id": id.clone() }));
            assert!(id_candidates(&text).contains(&id), "{id:?}: {text}");
        }
    }

    #[test]
    fn uuid_matches_with_or_without_hyphens() {
        let uuid = bson::Uuid::new();
        let simple = uuid.to_string().replace('-', "");
        assert!(id_candidates(&simple).contains(&uuid.into()));
        assert!(id_candidates(&uuid.to_string()).contains(&simple.into()));
    }
}
