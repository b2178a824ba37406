//! Groups failed deliveries by sink and cause.

use bson::{Document, RawDocument, doc};
use toa_outbox_core::{
    error::Result,
    model::{route::RouteId, row::Date, transition::PARKED},
    store::{
        backlog::RowFilter,
        inspect::{FailureStats, MAX_LISTED_NAMES, cause, group_by_cause},
        state::parse_error,
    },
};

use crate::{
    codec,
    collection::MongoStore,
    connection::request::timed,
    expr::{array_or_empty, filter_array},
    rows::{backlog::limit_stage, update::distinct_deliveries},
};

impl MongoStore {
    pub(crate) async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>> {
        // Toa's rows record no failures, and all of them would be scanned.
        if self
            .read_toa_outbox()
            .await?
            .is_some_and(|toa| !toa.has_our_indexes)
        {
            return Ok(Vec::new());
        }

        let query = async {
            let mut failures = Vec::new();
            for (kind, field) in [
                (RowFilter::AnyDead, "dead"),
                (RowFilter::Partial, "deliveries"),
            ] {
                let stages = pipeline(field, max_rows);
                let groups = self.run_pipeline(kind, &stages, None).await?;
                let is_dead = field == "dead";
                failures.extend(groups.iter().filter_map(|group| read_group(group, is_dead)));
            }
            Ok(group_by_cause(failures))
        };
        timed(&self.rows(), "reading failure statistics", query).await
    }
}

/// Groups by the exact error, because only the client can tell its cause.
fn pipeline(field: &str, max_rows: u64) -> Vec<Document> {
    let path = |name: &str| format!("${field}.{name}");
    let list = format!("${field}");
    let has_error = doc! { "$ne": [{ "$type": "$$this.error" }, "missing"] };
    let failed = filter_array(array_or_empty(&list), &has_error);
    vec![
        limit_stage(max_rows),
        doc! { "$project": { field: distinct_deliveries(failed), "event.name": 1 } },
        doc! { "$unwind": list },
        doc! { "$group": {
            "_id": { "sink": path("sink"), "error": path("error"), "fault": path("fault") },
            "deliveries": { "$sum": 1_i64 },
            "attempts": { "$max": path("attempts") },
            "labels": { "$addToSet": { "label": path("label"), "name": "$event.name" } },
            "first": { "$min": path("at") },
            "last": { "$max": path("at") },
            "next": { "$min": path("nextAttemptAt") },
            "row": { "$first": "$_id" },
        } },
        doc! { "$set": {
            "labels": { "$slice": ["$labels", MAX_LISTED_NAMES as i64] },
            "hasMoreLabels": { "$gt": [{ "$size": "$labels" }, MAX_LISTED_NAMES as i64] },
        } },
    ]
}

/// Parses one result of the [`pipeline`]: the dead letters, if `is_dead`, or else the
/// outstanding deliveries that share a sink and an error. Returns `None` if either is not text.
fn read_group(group: &RawDocument, is_dead: bool) -> Option<FailureStats> {
    let key = group.get_document("_id").ok()?;
    let sink = key.get_str("sink").ok()?;
    let error = parse_error(key)?;

    let entries = group.get_array("labels").ok()?;
    let event_names = entries.into_iter().filter_map(|entry| {
        let entry = entry.ok()?.as_document()?;
        let route = RouteId::new(sink, entry.get_str("label").ok()?);
        let name = entry.get_str("name").ok();
        // For a named event, show its name instead of the pattern that selected it.
        Some(route.for_event(name).matcher.to_string())
    });
    // `PARKED` is no real time. It marks a delivery that waits for an earlier row of its key.
    let next_attempt = codec::get_i64(group, "next").filter(|&at| at != PARKED);
    let get_date = |field| group.get_datetime(field).ok().map(Date::from);

    Some(FailureStats {
        sink: sink.to_owned(),
        error: error.to_string(),
        cause: cause::of(&error),
        fault: error.fault,
        is_dead,
        deliveries: codec::get_i64(group, "deliveries")?.unsigned_abs(),
        was_attempted: codec::get_i64(group, "attempts").is_some_and(|attempts| attempts > 0),
        event_names: event_names.collect(),
        has_more_names: group.get_bool("hasMoreLabels").ok()?,
        since: get_date("first"),
        last: get_date("last"),
        next_attempt: next_attempt.map(Date),
        row: codec::display_field(group, "row"),
    })
}
