//! The records of the webhooks that customers register, and the names that follow from them.
//!
//! See the [glossary](crate::glossary) for *endpoint* and *fan-out*.

use std::{borrow::Cow, ops::Range};

use base64::{Engine, engine::general_purpose::STANDARD};

use crate::model::canonical::digest;

/// Ends the name of a fan-out outbox. Earlier releases discover no such name.
pub const FANOUT_SUFFIX: &str = "_toa_fanout";

/// The longest endpoint id that the ids of its deliveries contain as it is.
const MAX_PLAIN_ID_LEN: usize = 100;

/// An endpoint as the application has stored it. Only the types of its fields are checked.
///
/// It does not implement `Debug`, because it holds secrets.
#[derive(Clone, Default)]
pub struct EndpointRecord {
    pub id: String,
    pub tenant: String,
    pub url: String,
    pub secrets: Vec<String>,
    /// Patterns of full event names.
    pub events: Vec<String>,
    pub is_enabled: bool,
    /// Changes whenever the application saves the record.
    pub revision: String,
    /// The name of a field that has the wrong type.
    pub invalid_field: Option<&'static str>,
}

pub(crate) fn is_separator(c: char) -> bool {
    c.is_whitespace() || c == ','
}

/// Splits a list that is stored as one text.
pub fn split_list(text: &str) -> Vec<String> {
    text.split(is_separator)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Decodes `whsec_` followed by padded base64, the only form that all Standard Webhooks libraries
/// and the project's client packages read as the same key.
pub fn decode_secret(secret: &str) -> Option<Vec<u8>> {
    let bytes = STANDARD.decode(secret.strip_prefix("whsec_")?).ok()?;
    (!bytes.is_empty()).then_some(bytes)
}

/// Returns the outbox that has a row for each event and each endpoint in the table `endpoints`.
pub fn fanout_outbox(endpoints: &str) -> String {
    format!("{endpoints}{FANOUT_SUFFIX}")
}

/// Returns the ordinary outbox in which the relay reports on the endpoints in a table.
pub fn notice_outbox(endpoints: &str) -> String {
    format!("{endpoints}_outbox")
}

pub fn is_fanout(outbox: &str) -> bool {
    outbox.len() > FANOUT_SUFFIX.len() && outbox.ends_with(FANOUT_SUFFIX)
}

/// Returns a short ASCII name for an endpoint, without a colon: its `id`, or else a digest.
pub fn endpoint_key(id: &str) -> Cow<'_, str> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if id.len() <= MAX_PLAIN_ID_LEN && id.bytes().all(is_plain) {
        id.into()
    } else {
        format!("~{}", hex::encode(&digest(id.as_bytes())[..16])).into()
    }
}

/// Returns the range that has the row ids of all deliveries to an endpoint, and of no others. Each
/// starts with the start of the range.
pub fn delivery_ids(endpoint: &str) -> Range<String> {
    let key = endpoint_key(endpoint);
    format!("{key}:")..format!("{key};")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn range_has_only_the_deliveries_of_its_endpoint(
            own in "[ab:;~é-]{1,3}",
            other in "[ab:;~é-]{1,3}",
            suffix in "[0-9a-f]{1,4}",
        ) {
            let id = delivery_ids(&other).start + &suffix;
            prop_assert_eq!(delivery_ids(&own).contains(&id), own == other);
        }
    }
}
