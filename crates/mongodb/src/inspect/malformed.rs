//! Finds rows that can never be delivered.

use std::time::Instant;

use bson::{Document, RawDocument, doc};
use mongodb::action::{Action, Find};
use toa_outbox_core::{
    error::Result,
    model::row::RowId,
    store::{
        Fetched,
        backlog::RowFilter,
        fetched_ref,
        inspect::{
            Diagnosis, MAX_UNREADABLE, SAMPLE_ROWS, SCAN_TIMEOUT, ScanDepth, UnreadableReport,
            state_problem,
        },
    },
    util::variant::unknown_variant,
};

use super::summary::display_id;
use crate::{
    codec,
    collection::MongoStore,
    connection::request::{timed, with_hint},
    error::MongoErrorExt,
    rows::{
        backlog::{class_filter, class_index},
        update::MAX_ROW_BYTES,
    },
    schema::ddl,
};

/// Selects the rows whose `_id` is not UTF-8, which no client can spell. The server matches no
/// pattern against such a string, whereas this one matches any other.
const INVALID_ID_FILTER: &str = r#"{"_id": {"$type": "string", "$not": {"$regex": "^"}}}"#;

/// Formats an id as an expression for mongosh.
fn shell_id(id: &RowId) -> String {
    #[deny(clippy::wildcard_enum_match_arm)]
    match id {
        RowId::Uuid(id) => format!("UUID(\"{id}\")"),
        RowId::ObjectId(id) => format!("ObjectId(\"{id}\")"),
        RowId::Text(text) => serde_json::Value::from(text.as_str()).to_string(),
        _ => unknown_variant(),
    }
}

/// Returns the problem that hides a row from polling, if there is one.
fn hiding_problem(raw: &RawDocument) -> Option<&'static str> {
    let Ok(is_published) = raw.get_bool("published") else {
        return Some("published is not a boolean, so the row is never polled");
    };

    let is_fractional = raw.get_f64("lane").is_ok_and(|lane| lane.fract() != 0.0);
    state_problem(is_published, raw.get_datetime("publishedAt").is_ok(), raw)
        .or(is_fractional.then_some("lane is not an integer, so the row is never polled"))
}

/// Selects all unpublished rows. Only the client can verify a digest, or tell whether text is
/// UTF-8.
fn unpublished_filters() -> [(Document, Option<&'static str>); 2] {
    [RowFilter::New, RowFilter::Partial].map(|kind| (class_filter(kind), Some(class_index(kind))))
}

/// Which rows [`MongoStore::suspect_filters`] cover.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SuspectScope {
    Indexed,
    /// Also those whose `published` is not a boolean, which takes a collection scan.
    All,
}

impl MongoStore {
    /// Returns why the row cannot be delivered, if it cannot.
    pub(super) fn diagnose(&self, raw: &RawDocument) -> Option<Diagnosis> {
        let fetched = self.decode(raw);
        let unwritable = self.unwritable_problem(raw, &fetched);
        let problem = unwritable.as_deref().or(hiding_problem(raw));
        Diagnosis::new(&display_id(raw), problem, &fetched)
    }

    /// Returns why even `discard` may be unable to update the row, and the command that deletes it.
    fn unwritable_problem(&self, raw: &RawDocument, fetched: &Fetched) -> Option<String> {
        let collection = &self.collection;
        if codec::stored_id(raw).is_none() {
            return Some(format!(
                "its _id is not UTF-8, so it cannot be shown or discarded; to delete all such \
                 rows, run db.getCollection({collection:?}).deleteMany({INVALID_ID_FILTER})"
            ));
        }

        let is_published = raw.get_bool("published").unwrap_or(false);
        if is_published || raw.as_bytes().len() <= MAX_ROW_BYTES {
            return None;
        }
        let id = shell_id(&fetched_ref(fetched)?.id);
        Some(format!(
            "it is too large: within 16 MiB, there may be no room to record the result of a \
             delivery; to delete it, run db.getCollection({collection:?}).deleteOne({{\"_id\": {id}}})"
        ))
    }

    /// Returns filters for possibly undeliverable rows, each with its index.
    pub(super) fn suspect_filters(scope: SuspectScope) -> Vec<(Document, Option<&'static str>)> {
        // "Not a date" as a negated range, which can use the index, unlike a negated `$type`.
        let undated = doc! { "$not": { "$gte": bson::DateTime::MIN } };
        let incomplete = doc! { "published": true, "publishedAt": undated, "dead": null };
        let mut filters = vec![(incomplete, Some(ddl::TTL_INDEX))];
        filters.extend(unpublished_filters());
        if scope == SuspectScope::All {
            filters.push((doc! { "published": { "$nin": [true, false] } }, None));
        }
        filters
    }

    /// Diagnoses the rows that may be undeliverable. A timeout only makes the report incomplete.
    pub(crate) async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport> {
        let mut report = UnreadableReport::default();
        if depth != ScanDepth::Sample {
            report.postdated = self.find_postdated().await?;
        }

        report.is_complete = match self.diagnose_suspects(depth, &mut report).await {
            Err(error) if error.is_timeout() => false,
            result => result?,
        };
        Ok(report)
    }

    /// Adds the undeliverable rows to `report`. Returns `false` if a limit cut the scan short.
    async fn diagnose_suspects(
        &self,
        depth: ScanDepth,
        report: &mut UnreadableReport,
    ) -> Result<bool> {
        let started = Instant::now();
        let (filters, limit) = match depth {
            // A sample covers only the first unpublished rows of each index.
            ScanDepth::Sample => (unpublished_filters().to_vec(), Some(SAMPLE_ROWS.into())),
            ScanDepth::Full {
                has_validator: true,
            } => (Self::suspect_filters(SuspectScope::Indexed), None),
            // Without a validator, `published` may not be a boolean.
            ScanDepth::Full {
                has_validator: false,
            } => (Self::suspect_filters(SuspectScope::All), None),
        };

        let collection = &self.rows();
        let mut is_complete = true;
        for (filter, index) in filters {
            let query = with_hint(index, |hint| {
                collection
                    .find(filter.clone())
                    .optional(hint, Find::hint)
                    .optional(limit, Find::limit)
                    .max_time(depth.timeout())
            });
            let mut rows = timed(collection, "querying rows", query).await?;

            let mut scanned = 0;
            while timed(collection, "scanning for unreadable rows", rows.advance()).await? {
                if started.elapsed() > depth.timeout() || report.count() >= MAX_UNREADABLE {
                    return Ok(false);
                }
                if let Some(diagnosis) = self.diagnose(rows.current()) {
                    report.add(diagnosis);
                }
                scanned += 1;
            }

            // The query returned as many rows as it may, so there are probably more.
            if limit == Some(scanned) {
                is_complete = false;
            }
        }
        Ok(is_complete)
    }

    /// Returns the id of a row that has no `notBefore`, but is due too late to count as backlog.
    async fn find_postdated(&self) -> Result<Option<String>> {
        let stages = [
            doc! { "$match": { "notBefore": null } },
            doc! { "$limit": 1 },
            doc! { "$project": { "_id": 1 } },
        ];
        let query = self.run_pipeline(RowFilter::Scheduled, &stages, Some(SCAN_TIMEOUT));
        match timed(&self.rows(), "scanning for postdated rows", query).await {
            // Best effort: report nothing if the scan times out.
            Err(error) if error.is_timeout() => Ok(None),
            result => Ok(result?.first().map(|row| display_id(row))),
        }
    }
}

#[cfg(test)]
mod tests {
    use bson::{Bson, RawDocumentBuf};

    use super::*;

    #[test]
    fn shell_id_keeps_the_type_and_escapes_text() {
        let uuid = RowId::Uuid(uuid::Uuid::nil());
        let object_id = RowId::ObjectId(bson::oid::ObjectId::from_bytes([0; 12]));
        let text = RowId::Text("a\"})\n".into());
        assert_eq!(
            shell_id(&uuid),
            r#"UUID("00000000-0000-0000-0000-000000000000")"#
        );
        assert_eq!(
            shell_id(&object_id),
            r#"ObjectId("000000000000000000000000")"#
        );
        assert_eq!(shell_id(&text), r#""a\"})\n""#);
    }

    #[test]
    fn problem_names_invalid_field() {
        let problem = |row: &Document| {
            let raw = RawDocumentBuf::try_from(row).unwrap();
            let fetched = codec::decode(&raw, &Default::default());
            Diagnosis::new(&display_id(&raw), hiding_problem(&raw), &fetched)
                .map(|diagnosis| diagnosis.message)
        };
        let row = doc! { "_id": "x", "lane": 1, "published": false, "pending": 1, "event": { "state": {} } };
        assert_eq!(problem(&row), None);

        for (field, value) in [
            ("published", Bson::Null),
            ("published", true.into()),
            ("lane", 1.5.into()),
            ("lane", 128.into()),
            ("pending", "now".into()),
        ] {
            let mut invalid = row.clone();
            invalid.insert(field, value);
            let text = problem(&invalid).unwrap();
            assert!(text.starts_with("row x") && text.contains(field), "{text}");
        }
    }
}
