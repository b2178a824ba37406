//! The [health report](crate::registry::health) of one instance on one sink.

use bson::{DateTime, Document, doc};
use serde::{Deserialize, Serialize};
use toa_outbox_core::model::sink::IssueScope;

use super::{Record, fields::lenient};

/// The document `{ _id: { health, instance } }`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct HealthReport {
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) health: Option<Health>,
    /// The selector with which the instance discovers outboxes, as a route.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Option::is_none")]
    pub(crate) selector: Option<String>,
}

impl Record for HealthReport {}

impl HealthReport {
    pub(crate) fn id(sink: &str, instance: &str) -> Document {
        doc! { "health": sink, "instance": instance }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Health {
    #[serde(deserialize_with = "lenient")]
    pub(crate) reasons: Option<Vec<StoredIssue>>,
    /// When `reasons` last changed.
    #[serde(deserialize_with = "lenient")]
    pub(crate) since: Option<DateTime>,
    /// When the report was last renewed.
    #[serde(deserialize_with = "lenient")]
    pub(crate) at: Option<DateTime>,
}

/// The array `[scope, reason, fault]`, or `None` if it does not decode, as with a scope that only a
/// newer release knows.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(transparent)]
pub(crate) struct StoredIssue(
    #[serde(deserialize_with = "lenient")] pub(crate) Option<(IssueScope, String, Option<String>)>,
);
