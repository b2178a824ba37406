//! Derives the ordering key from an entity id. Writers in all languages must agree on this.

use std::sync::Arc;

use bson::{Bson, spec::BinarySubtype};
use toa_outbox_core::{model::row::MAX_KEY_LEN, routing::encoding::MAX_SAFE_INTEGER};
use uuid::Uuid;

/// Returns `None` for null. The error omits the value, which may be sensitive.
pub(super) fn ordering_key(entity_id: &Bson) -> Result<Option<Arc<str>>, String> {
    let key = match entity_id {
        Bson::Null => return Ok(None),
        Bson::String(text) => Some(text.clone()),
        Bson::ObjectId(id) => Some(id.to_hex()),
        Bson::Binary(binary) if binary.subtype == BinarySubtype::Uuid => {
            let uuid = Uuid::from_slice(&binary.bytes).ok();
            uuid.map(|uuid| uuid.to_string())
        }
        Bson::Int32(number) => Some(number.to_string()),
        Bson::Int64(number) => Some(number.to_string()),
        Bson::Double(number) if number.fract() == 0.0 && number.abs() <= MAX_SAFE_INTEGER => {
            Some((*number as i64).to_string())
        }
        _ => None,
    };
    match key {
        Some(key) if (1..=MAX_KEY_LEN).contains(&key.len()) => Ok(Some(key.into())),
        Some(key) => Err(format!(
            "expected 1 to {MAX_KEY_LEN} bytes, found {}",
            key.len()
        )),
        None => Err(format!(
            "an ordered outbox needs a string, ObjectId, UUID or integer as the event's key or \
             the entity's id, found {:?}",
            entity_id.element_type()
        )),
    }
}
