//! Groups failed deliveries by sink and error.

use std::collections::BTreeSet;

use bson::{Document, RawDocument, doc};
use serde::{Serialize, Serializer};

use super::super::{Store, backlog::RowFilter, codec, timed};
use crate::{
    error::Result,
    model::{route::RouteId, row::Date},
};

/// The maximum number of groups per outbox and state.
const MAX_REASONS: i64 = 100;

/// The maximum number of labels listed per group. Writers can use any number of event names.
const MAX_LABELS: i64 = 50;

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

impl Store {
    /// Groups the failures in up to `max_rows` dead-lettered and `max_rows` outstanding rows.
    pub(crate) async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        let query = async {
            let mut failures = Vec::new();
            for (kind, field) in [
                (RowFilter::AnyDead, "dead"),
                (RowFilter::Partial, "deliveries"),
            ] {
                let stages = pipeline(field, max_rows);
                let groups = self.run_pipeline(kind, &stages, None).await?;
                let groups = groups
                    .iter()
                    .filter_map(|group| FailureStats::from_raw(group, field == "dead"));
                failures.extend(groups);
            }
            Ok(failures)
        };
        timed(&self.rows, "reading failure statistics", query).await
    }
}

fn pipeline(field: &str, max_rows: u64) -> Vec<Document> {
    let path = |name: &str| format!("${field}.{name}");
    vec![
        doc! { "$limit": i64::try_from(max_rows).unwrap_or(i64::MAX) },
        doc! { "$project": { field: 1, "event.name": 1 } },
        doc! { "$unwind": format!("${field}") },
        doc! { "$match": { format!("{field}.error"): { "$exists": true } } },
        doc! { "$group": {
            "_id": { "sink": path("sink"), "error": path("error") },
            "deliveries": { "$sum": 1_i64 },
            "attempts": { "$max": path("attempts") },
            "labels": { "$addToSet": { "label": path("label"), "name": "$event.name" } },
            "first": { "$min": path("at") },
            "last": { "$max": path("at") },
            "row": { "$first": "$_id" },
        } },
        doc! { "$sort": { "deliveries": -1 } },
        doc! { "$limit": MAX_REASONS },
        doc! { "$set": { "labels": { "$slice": ["$labels", MAX_LABELS] } } },
    ]
}

impl FailureStats {
    fn from_raw(group: &RawDocument, is_dead: bool) -> Option<Self> {
        let key = group.get_document("_id").ok()?;
        let sink = key.get_str("sink").ok()?;
        let labels = group.get_array("labels").ok()?.into_iter();
        let labels = labels.filter_map(|entry| {
            let entry = entry.ok()?.as_document()?;
            let route = RouteId::new(sink, entry.get_str("label").ok()?);
            Some(
                route
                    .for_event(entry.get_str("name").ok())
                    .label
                    .to_string(),
            )
        });
        let get_date = |field| group.get_datetime(field).ok().map(Date::from);
        Some(Self {
            sink: sink.to_owned(),
            error: key.get_str("error").ok()?.to_owned(),
            is_dead,
            deliveries: codec::get_i64(group, "deliveries")?.unsigned_abs(),
            was_attempted: codec::get_i64(group, "attempts").is_some_and(|attempts| attempts > 0),
            labels: labels.collect(),
            since: get_date("first"),
            last: get_date("last"),
            row: Some(codec::display_value(group.get("row").ok()??)),
        })
    }
}
