//! Why deliveries failed: those that did alike are counted together.

use std::collections::BTreeSet;

use bson::{Document, RawDocument, doc};
use serde::{Serialize, Serializer};

use super::super::{Store, backlog::RowFilter, codec, timed};
use crate::{error::Result, model::row::Date};

/// The most reasons that are told apart in one collection.
const MAX_REASONS: i64 = 100;

/// Deliveries to one sink that failed alike, or wait for the same reason.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct FailureStats {
    pub(crate) sink: String,
    #[serde(rename = "reason")]
    pub(crate) error: String,
    /// Whether they were given up; otherwise they are still owed.
    #[serde(rename = "state", serialize_with = "serialize_state")]
    pub(crate) is_dead: bool,
    pub(crate) deliveries: u64,
    /// Whether a message was tried and failed. Otherwise the destination only asked to wait.
    #[serde(skip)]
    pub(crate) was_attempted: bool,
    pub(crate) labels: BTreeSet<String>,
    /// When the first of them was given up, or since when the sink takes nothing.
    pub(crate) since: Option<Date>,
    /// When the last of them was given up, if they were.
    pub(crate) last: Option<Date>,
    /// The row of one of them.
    pub(crate) row: Option<String>,
}

fn serialize_state<S: Serializer>(is_dead: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(if *is_dead { "dead" } else { "outstanding" })
}

impl Store {
    /// Why deliveries of the first `most` rows failed that have failed ones, or were given up.
    pub(crate) async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        let query = async {
            let mut failures = Vec::new();
            for (kind, field) in [(RowFilter::AnyDead, "dead"), (RowFilter::Partial, "owed")] {
                let groups = self
                    .run_pipeline(kind, &pipeline(field, max_rows), None)
                    .await?;
                let groups = groups
                    .iter()
                    .filter_map(|group| FailureStats::from_raw(group, field == "dead"));
                failures.extend(groups);
            }
            Ok(failures)
        };
        timed(&self.rows, "looking for what failed", query).await
    }
}

/// Those of the first `most` rows that are listed in `field` and have failed, by sink and reason, the largest group first.
fn pipeline(field: &str, max_rows: u64) -> Vec<Document> {
    let path = |name: &str| format!("${field}.{name}");
    vec![
        doc! { "$limit": i64::try_from(max_rows).unwrap_or(i64::MAX) },
        doc! { "$project": { field: 1 } },
        doc! { "$unwind": format!("${field}") },
        doc! { "$match": { format!("{field}.error"): { "$exists": true } } },
        doc! { "$group": {
            "_id": { "sink": path("sink"), "error": path("error") },
            "deliveries": { "$sum": 1_i64 },
            "attempts": { "$max": path("attempts") },
            "labels": { "$addToSet": path("label") },
            "first": { "$min": path("at") },
            "last": { "$max": path("at") },
            "row": { "$first": "$_id" },
        } },
        doc! { "$sort": { "deliveries": -1 } },
        doc! { "$limit": MAX_REASONS },
    ]
}

impl FailureStats {
    fn from_raw(group: &RawDocument, is_dead: bool) -> Option<Self> {
        let key = group.get_document("_id").ok()?;
        let labels = group.get_array("labels").ok()?.into_iter();
        let get_date = |field| group.get_datetime(field).ok().map(Date::from);
        Some(Self {
            sink: key.get_str("sink").ok()?.to_owned(),
            error: key.get_str("error").ok()?.to_owned(),
            is_dead,
            deliveries: codec::get_i64(group, "deliveries")?.unsigned_abs(),
            was_attempted: codec::get_i64(group, "attempts").is_some_and(|attempts| attempts > 0),
            labels: labels
                .filter_map(|label| Some(label.ok()?.as_str()?.to_owned()))
                .collect(),
            since: get_date("first"),
            last: get_date("last"),
            row: Some(codec::display_value(group.get("row").ok()??)),
        })
    }
}
