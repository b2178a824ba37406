//! The stored form of the registry: one serde type for each kind of document.
//!
//! Other releases and the Python and Node clients read these documents too, so the name and the
//! BSON type of a field never change. To add a field, add it to its type. It must be optional,
//! because earlier releases do not write it.
//!
//! A registration, an outbox record or a consumer history that does not decode is an error, because
//! ignoring it could lose events. The other types are [lenient](fields::lenient).

mod controls;
mod cursor;
mod fields;
mod lossless;
mod outbox;
mod registration;
mod report;
mod streak;
mod tenants;
#[cfg(test)]
mod tests;

use std::time::Duration;

use bson::{Document, doc};
use serde::{Serialize, de::DeserializeOwned};

pub(super) use controls::{Approval, SinkControls, StoredCanary, StoredPause};
pub(super) use cursor::{DeletedRows, Failure, OrderLoss, StoredCursor, Watermark};
pub(super) use fields::Nullable;
pub(super) use lossless::Lossless;
pub(super) use outbox::{Manifest, OutboxRecord};
pub use registration::RegistrationId;
pub(super) use registration::{StoredRoute, StoredSink, Tombstone};
pub(super) use report::{Health, HealthReport, StoredIssue};
pub(super) use streak::StreakRecord;
pub(super) use tenants::{HomeLink, StoredTenantIssue, TenantReport, WakeRequest};

/// A kind of registry document. It must decode from a document that has only its `_id`.
pub(super) trait Record: Clone + Serialize + DeserializeOwned {
    /// Decodes a document in order to edit it.
    fn open(document: Document) -> bson::error::Result<Lossless<Self>> {
        Lossless::decode(document)
    }
}

/// Returns the fields of `record`. To change a stored document, use [`Lossless`] instead.
pub(super) fn encode(record: &impl Serialize) -> Document {
    bson::serialize_to_document(record).expect("a record is a struct of BSON types")
}

/// Returns `document` without the fields that `R` fails to decode.
pub(super) fn readable_fields<R: Record>(document: &Document) -> Document {
    document
        .iter()
        .filter(|&(field, value)| {
            bson::deserialize_from_document::<R>(doc! { field: value }).is_ok()
        })
        .map(|(field, value)| (field.clone(), value.clone()))
        .collect()
}

pub(super) fn duration(millis: i64) -> Duration {
    Duration::from_millis(millis.try_into().unwrap_or(0))
}
