//! Why deliveries failed: those that did alike are counted together.

use std::collections::BTreeSet;

use bson::{Document, RawDocument, doc};
use serde::{Serialize, Serializer};

use super::super::{Store, backlog::Kept, codec, within};
use crate::{error::Result, model::row::Date};

/// The most reasons that are told apart in one collection.
const MOST_REASONS: i64 = 100;

/// Deliveries to one sink that failed alike, or wait for the same reason.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Reason {
    pub(crate) sink: String,
    #[serde(rename = "reason")]
    pub(crate) error: String,
    /// Whether they were given up; otherwise they are still owed.
    #[serde(rename = "state", serialize_with = "state")]
    pub(crate) is_dead: bool,
    pub(crate) deliveries: u64,
    /// Whether a message was tried and failed. Otherwise the destination only asked to wait.
    #[serde(skip)]
    pub(crate) was_tried: bool,
    pub(crate) labels: BTreeSet<String>,
    /// When the first of them was given up, or since when the sink takes nothing.
    pub(crate) since: Option<Date>,
    /// When the last of them was given up, if they were.
    pub(crate) last: Option<Date>,
    /// The row of one of them.
    pub(crate) row: Option<String>,
}

fn state<S: Serializer>(is_dead: &bool, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(if *is_dead { "dead" } else { "outstanding" })
}

impl Store {
    /// Why deliveries of the first `most` rows failed that have failed ones, or were given up.
    pub(crate) async fn reasons(&self, most: u64) -> Result<Vec<Reason>> {
        let asked = async {
            let mut reasons = Vec::new();
            for (kept, field) in [(Kept::DeadAtAll, "dead"), (Kept::Partly, "owed")] {
                let found = self.ask(kept, &stages(field, most), None).await?;
                let found = found
                    .iter()
                    .filter_map(|one| Reason::of(one, field == "dead"));
                reasons.extend(found);
            }
            Ok(reasons)
        };
        within(&self.rows, "looking for what failed", asked).await
    }
}

/// Those of the first `most` rows that are listed in `field` and have failed, by sink and reason, the largest group first.
fn stages(field: &str, most: u64) -> Vec<Document> {
    let of = |name: &str| format!("${field}.{name}");
    vec![
        doc! { "$limit": i64::try_from(most).unwrap_or(i64::MAX) },
        doc! { "$project": { field: 1 } },
        doc! { "$unwind": format!("${field}") },
        doc! { "$match": { format!("{field}.error"): { "$exists": true } } },
        doc! { "$group": {
            "_id": { "sink": of("sink"), "error": of("error") },
            "deliveries": { "$sum": 1_i64 },
            "attempts": { "$max": of("attempts") },
            "labels": { "$addToSet": of("label") },
            "first": { "$min": of("at") },
            "last": { "$max": of("at") },
            "row": { "$first": "$_id" },
        } },
        doc! { "$sort": { "deliveries": -1 } },
        doc! { "$limit": MOST_REASONS },
    ]
}

impl Reason {
    fn of(group: &RawDocument, is_dead: bool) -> Option<Self> {
        let by = group.get_document("_id").ok()?;
        let labels = group.get_array("labels").ok()?.into_iter();
        let at = |field| group.get_datetime(field).ok().map(Date::from);
        Some(Self {
            sink: by.get_str("sink").ok()?.to_owned(),
            error: by.get_str("error").ok()?.to_owned(),
            is_dead,
            deliveries: codec::whole(group, "deliveries")?.unsigned_abs(),
            was_tried: codec::whole(group, "attempts").is_some_and(|attempts| attempts > 0),
            labels: labels
                .filter_map(|label| Some(label.ok()?.as_str()?.to_owned()))
                .collect(),
            since: at("first"),
            last: at("last"),
            row: Some(codec::shown(group.get("row").ok()??)),
        })
    }
}
