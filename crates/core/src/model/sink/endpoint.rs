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

/// Includes the punctuation of arrays in JSON and in PostgreSQL.
pub(crate) fn is_separator(c: char) -> bool {
    c.is_whitespace() || ",[]{}\"".contains(c)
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

/// Returns the table of endpoints whose fan-out `outbox` is, if it is one.
pub fn endpoints_of(outbox: &str) -> Option<&str> {
    let table = outbox.strip_suffix(FANOUT_SUFFIX);
    table.filter(|table| !table.is_empty())
}

pub fn is_fanout(outbox: &str) -> bool {
    endpoints_of(outbox).is_some()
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
///
/// With a `tenant`, the range leaves out those of an earlier endpoint of another tenant that had
/// the same id.
pub fn delivery_ids(endpoint: &str, tenant: Option<&str>) -> Range<String> {
    let mut prefix = endpoint_key(endpoint).into_owned();
    if let Some(tenant) = tenant {
        prefix = format!("{prefix}:{}", hex::encode(&digest(tenant.as_bytes())[..6]));
    }
    format!("{prefix}:")..format!("{prefix};")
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
            tenants in ["[xy]", "[xy]"],
            suffix in "[0-9a-f]{1,4}",
        ) {
            let id = delivery_ids(&other, Some(&tenants[1])).start + &suffix;
            prop_assert_eq!(delivery_ids(&own, None).contains(&id), own == other);

            let is_own = own == other && tenants[0] == tenants[1];
            prop_assert_eq!(delivery_ids(&own, Some(&tenants[0])).contains(&id), is_own);
        }
    }
}
