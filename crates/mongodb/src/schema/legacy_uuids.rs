//! Finds UUIDs of binary subtype 3. Their byte order depends on the driver that wrote them, so
//! they cannot be delivered as strings.

use bson::{RawBsonRef, doc, spec::BinarySubtype};
use toa_outbox_core::{
    error::Result,
    store::check::{Drift, DriftKind},
};

use crate::{codec, collection::MongoStore, connection::request::timed};

const SAMPLE_SIZE: i64 = 40;

impl MongoStore {
    /// Samples the newest rows, including those that are delivered.
    pub(super) async fn legacy_uuid_drift(&self) -> Result<Option<Drift>> {
        let rows = &self.rows();
        let search = async {
            let mut cursor = rows
                .find(doc! {})
                .sort(doc! { "$natural": -1 })
                .limit(SAMPLE_SIZE)
                .await?;
            while cursor.advance().await? {
                let row = cursor.current();
                if row.get("event").ok().flatten().is_some_and(has_legacy_uuid) {
                    return Ok(codec::display_field(row, "_id"));
                }
            }
            Ok(None)
        };
        let id = timed(rows, "sampling rows", search).await?;

        Ok(id.map(|id| {
            let message = format!(
                "row {id} has a legacy UUID (binary subtype 3), which is delivered as base64 in \
                 the byte order of its driver"
            );
            let remedy =
                "write the UUIDs in events as strings, or with uuidRepresentation=standard";
            Drift::new(DriftKind::Unmanaged, message, remedy)
        }))
    }
}

fn has_legacy_uuid(value: RawBsonRef<'_>) -> bool {
    match value {
        RawBsonRef::Binary(binary) => binary.subtype == BinarySubtype::UuidOld,
        RawBsonRef::Document(fields) => fields
            .iter()
            .map_while(Result::ok)
            .any(|(_, value)| has_legacy_uuid(value)),
        RawBsonRef::Array(items) => items.into_iter().map_while(Result::ok).any(has_legacy_uuid),
        _ => false,
    }
}
