//! Statistics of failed deliveries.

use std::collections::BTreeSet;

use serde::{Serialize, Serializer};

use crate::{error::Result, model::row::Date};

/// The maximum number of groups per outbox and state.
pub(crate) const MAX_REASONS: i64 = 100;

/// The maximum number of labels listed per group. Writers can use any number of event names.
pub(crate) const MAX_LABELS: i64 = 50;

/// The failed or postponed deliveries to one sink that have the same error.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FailureStats {
    pub(crate) sink: String,
    #[serde(rename = "reason")]
    pub(crate) error: String,
    #[serde(rename = "state", serialize_with = "serialize_state")]
    pub(crate) is_dead: bool,
    pub(crate) deliveries: u64,
    /// `false` if the deliveries were only postponed, without a failed attempt.
    #[serde(skip)]
    pub(crate) was_attempted: bool,
    /// Labels and event names.
    #[serde(rename = "events")]
    pub(crate) labels: BTreeSet<String>,
    /// The time of the earliest dead letter, or the start of the sink's outage.
    pub(crate) since: Option<Date>,
    pub(crate) last: Option<Date>,
    /// The id of an example row.
    pub(crate) row: Option<String>,
}

fn serialize_state<S: Serializer>(is_dead: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(if *is_dead { "dead" } else { "outstanding" })
}
