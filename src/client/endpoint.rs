//! [`Endpoint`], which both stores save alike.

use std::fmt;

use base64::{Engine, engine::general_purpose::STANDARD};
use toa_outbox_core::{
    error::{Error, Result},
    model::sink::endpoint::EndpointRecord,
    routing::tenant::Tenant,
};
use uuid::Uuid;

pub(super) const DEFAULT_TABLE: &str = "webhook_endpoints";

const MAX_ID_BYTES: usize = 255;

/// A webhook that a customer has registered, for a sidecar's sink with `endpoints`.
///
/// It gets the events of its [tenant](crate::Event::tenant), signed with its secret.
///
/// ```
/// use toa_outbox::Endpoint;
///
/// let secret = Endpoint::new_secret(); // show it to the customer
/// let endpoint = Endpoint::new("ep_1", "acme", "https://acme.example/hooks", &secret)
///     .events(["shop.orders.*"]);
/// ```
#[derive(Clone)]
#[must_use]
pub struct Endpoint(EndpointRecord);

impl Endpoint {
    /// Creates an enabled endpoint for all events. Its `id` must be unique among all tenants.
    pub fn new(
        id: impl ToString,
        tenant: impl ToString,
        url: impl AsRef<str>,
        secret: impl Into<String>,
    ) -> Self {
        Self(EndpointRecord {
            id: id.to_string(),
            tenant: tenant.to_string(),
            url: url.as_ref().trim().to_owned(),
            secrets: vec![secret.into()],
            events: vec!["*".into()],
            is_enabled: true,
            ..EndpointRecord::default()
        })
    }

    /// Returns a random signing secret: `whsec_` followed by 32 bytes in base64.
    pub fn new_secret() -> String {
        format!("whsec_{}", STANDARD.encode(rand::random::<[u8; 32]>()))
    }

    /// Adds a secret, up to five in all. Requests carry one signature for each, so keep the former
    /// one until the customer has switched.
    pub fn secret(mut self, secret: impl Into<String>) -> Self {
        self.0.secrets.push(secret.into());
        self
    }

    /// Sets 1 to 100 patterns of full event names, such as `shop.orders.*`. Defaults to `*`.
    pub fn events(mut self, patterns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.0.events = patterns.into_iter().map(Into::into).collect();
        self
    }

    /// Turns the endpoint on or off. What it misses while it is off can be replayed.
    pub fn enabled(mut self, is_enabled: bool) -> Self {
        self.0.is_enabled = is_enabled;
        self
    }

    /// Returns the record to store, with a new revision.
    pub(super) fn to_record(&self) -> Result<EndpointRecord> {
        let record = &self.0;
        if !(1..=MAX_ID_BYTES).contains(&record.id.len()) || record.id.contains(char::is_control) {
            return Err(invalid(
                "`id` must have 1 to 255 bytes, without control characters",
            ));
        }
        if !Tenant::is_valid(&record.tenant) {
            return Err(invalid(format!("`tenant` must be {}", Tenant::EXPECTED)));
        }
        record.validate().map_err(invalid)?;

        Ok(EndpointRecord {
            revision: Uuid::now_v7().to_string(),
            ..record.clone()
        })
    }
}

pub(super) fn id_taken() -> Error {
    invalid("another tenant has an endpoint with this `id`; choose another")
}

fn invalid(problem: impl Into<String>) -> Error {
    Error::setting("endpoint", "argument", "…", problem)
}

/// Omits the secrets, and the URL, which may contain a token.
impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("id", &self.0.id)
            .field("tenant", &self.0.tenant)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_endpoint_is_refused_without_quoting_it() {
        let new = |id, tenant, url| Endpoint::new(id, tenant, url, Endpoint::new_secret());
        let valid = || new("a", "acme", " https://a/hunter2\n");
        assert_eq!(valid().to_record().unwrap().url, "https://a/hunter2");
        assert!(!format!("{:?}", valid()).contains("hunter2"));

        for (endpoint, field) in [
            (new("", "acme", "https://a"), "`id`"),
            (new("a", "a/b", "https://a"), "`tenant`"),
            (new("a", "acme", "a/hunter2"), "`url`"),
            (new("a", "acme", "https://me:hunter2@a"), "`url`"),
            (valid().secret("hunter2"), "`secrets`"),
            (valid().events(["placed"]), "`events`"),
            (valid().events(["*.placed,*.paid"]), "`events`"),
            (valid().events([""; 0]), "`events`"),
        ] {
            let text = endpoint.to_record().err().unwrap().to_string();
            assert!(text.contains(field) && !text.contains("hunter2"), "{text}");
        }
    }
}
