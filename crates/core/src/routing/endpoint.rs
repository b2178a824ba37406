//! Which events an endpoint gets, and what makes its record valid.
//!
//! See the [glossary](crate::glossary) for *endpoint*.

use url::Url;

use super::label::pattern;
use crate::model::sink::endpoint::{EndpointRecord, decode_secret, is_separator};

const MAX_URL_BYTES: usize = 2048;
const MAX_SECRETS: usize = 5;
const MAX_PATTERNS: usize = 100;
const MAX_PATTERN_BYTES: usize = 255;

impl EndpointRecord {
    /// Returns `true` if the endpoint gets the event of `tenant` that has the full `name`.
    ///
    /// One with unusable patterns gets all of its tenant's, which then wait until it is corrected.
    pub fn subscribes(&self, tenant: &str, name: &str) -> bool {
        let is_selected = |pattern: &String| pattern::matches(pattern, name);
        self.tenant == tenant
            && (self.check_events().is_err() || self.events.iter().any(is_selected))
    }

    /// Returns the URL, or else what is wrong with the record, without quoting it.
    pub fn validate(&self) -> Result<Url, String> {
        self.check_events()?;

        let are_keys = self.secrets.iter().all(|it| decode_secret(it).is_some());
        if !are_keys || !(1..=MAX_SECRETS).contains(&self.secrets.len()) {
            return Err(format!(
                "`secrets` must have 1 to {MAX_SECRETS}, each whsec_ followed by padded base64"
            ));
        }

        let url = Some(&self.url)
            .filter(|url| url.len() <= MAX_URL_BYTES)
            .and_then(|url| Url::parse(url).ok())
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(|| {
                format!("`url` must be an https:// URL of up to {MAX_URL_BYTES} bytes")
            })?;
        if !url.username().is_empty() || url.password().is_some() {
            return Err("`url` must not contain credentials".into());
        }
        Ok(url)
    }

    fn check_events(&self) -> Result<(), String> {
        if let Some(field) = self.invalid_field {
            return Err(format!("`{field}` has the wrong type"));
        }

        let is_valid = |text: &String| {
            text.len() <= MAX_PATTERN_BYTES
                && !text.contains(is_separator)
                && pattern::is_well_formed(text)
        };
        if (1..=MAX_PATTERNS).contains(&self.events.len()) && self.events.iter().all(is_valid) {
            return Ok(());
        }
        Err(format!(
            "`events` must have 1 to {MAX_PATTERNS} patterns of full names, such as shop.orders.*"
        ))
    }
}
