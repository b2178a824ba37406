//! The documents that exist only with [tenants](crate::registry::tenants).

use bson::{DateTime, Document, doc};
use serde::{Deserialize, Serialize};

use super::{Record, StoredIssue, fields::lenient};

/// The document `{ _id: { link: "home" } }`, in a tenant. It says whose relays serve the tenant.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HomeLink {
    /// The [identity](toa_outbox_core::store::Database::identity) of the home.
    pub(crate) home: String,
    /// That of the tenant. If it is another, the link was copied along with a database.
    pub(crate) database: String,
    pub(crate) since: Option<DateTime>,
}

impl Record for HomeLink {}

impl HomeLink {
    pub(crate) fn id() -> Document {
        doc! { "link": "home" }
    }
}

/// The document `{ _id: { wake } }`, in the home. It asks for a tenant to be woken.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct WakeRequest {
    #[serde(deserialize_with = "lenient")]
    pub(crate) at: Option<DateTime>,
}

impl Record for WakeRequest {}

impl WakeRequest {
    pub(crate) fn id(tenant: &str) -> Document {
        doc! { "wake": tenant }
    }
}

/// The document `{ _id: { tenants } }`, in the home. It is one instance's report on its tenants.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct TenantReport {
    #[serde(deserialize_with = "lenient")]
    pub(crate) issues: Option<Vec<StoredTenantIssue>>,
    /// The longest time since one of the tenants was swept, in seconds.
    #[serde(deserialize_with = "lenient")]
    pub(crate) sweep_age: Option<u32>,
    /// When the report was last renewed.
    #[serde(deserialize_with = "lenient")]
    pub(crate) at: Option<DateTime>,
}

impl Record for TenantReport {}

impl TenantReport {
    pub(crate) fn id(instance: &str) -> Document {
        doc! { "tenants": instance }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct StoredTenantIssue {
    pub(crate) tenant: String,
    pub(crate) sink: String,
    pub(crate) issue: StoredIssue,
}
