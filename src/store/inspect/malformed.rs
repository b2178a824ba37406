//! Rows that nobody will publish.

use std::time::{Duration, Instant};

use bson::{Document, RawDocument, doc};
use mongodb::options::FindOptions;

use super::{
    super::{backlog::RowFilter, codec, migrate, timed},
    ids::display_id,
};
use crate::{
    error::{MAX_TIME_EXPIRED, Result},
    model::route::RouteId,
    store::Store,
};

/// How long one who counts looks for them.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Past this many, one who counts is told "at least".
pub(crate) const MAX_UNREADABLE: u64 = 1000;
/// How many are named.
const MAX_EXAMPLES: usize = 3;

/// Rows of one kind that nobody will publish.
#[derive(Debug, Default)]
pub(crate) struct InvalidRows {
    /// At most [`MOST_COUNTED`].
    pub(crate) rows: u64,
    /// What is wrong with the first few.
    pub(crate) examples: Vec<String>,
}

impl InvalidRows {
    fn add(&mut self, problem: String) {
        self.rows += 1;
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(problem);
        }
    }
}

/// Those that were found.
#[derive(Debug, Default)]
pub(crate) struct UnreadableReport {
    /// Of another form than rows are.
    pub(crate) malformed: InvalidRows,
    /// Changed after they were written.
    pub(crate) altered: InvalidRows,
    /// Rows that only Toa can deliver.
    pub(crate) toa_managed: InvalidRows,
    /// Whether there was time for all of them.
    pub(crate) is_complete: bool,
}

impl UnreadableReport {
    pub(crate) fn count(&self) -> u64 {
        self.malformed.rows + self.altered.rows + self.toa_managed.rows
    }
}

impl Store {
    /// Where rows may be that nobody can publish, as far as the server can tell, and the index that has them. Those that say neither
    /// that they are published nor that they are not are in none: they are looked for where `everywhere` is asked for.
    pub(super) fn suspect_filters(&self, full_scan: bool) -> Vec<(Document, Option<&'static str>)> {
        let uuid = |byte: u8| bson::Uuid::from_bytes([byte; 16]);
        // Binary values are compared by length, then by subtype: between these two there are UUIDs alone.
        let is_uuid = doc! { "_id": { "$gte": uuid(0), "$lte": uuid(255) } };
        let mut conditions = vec![
            doc! { "$nor": [migrate::validator()] },
            doc! { "$and": [{ "_id": { "$type": "binData" } }, { "$nor": [is_uuid] }] },
            doc! { "pending": { "$in": [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] } },
            doc! { codec::OUTSTANDING_FIELD: { "$type": "array" } },
            // The server cannot tell whether it is the right one.
            doc! { codec::DIGEST_FIELD: { "$ne": null } },
        ];
        if self.require_digest {
            conditions.push(doc! { codec::DIGEST_FIELD: null });
        }
        let unpublished = [RowFilter::New, RowFilter::Partial].map(|kind| {
            let mut filter = kind.filter();
            filter.insert("$or", conditions.clone());
            (filter, Some(kind.index()))
        });
        // Less than any date, or more: an index is asked for that, and not for a type.
        let undated = doc! { "$not": { "$gte": bson::DateTime::MIN } };
        let incomplete = doc! { "published": true, "publishedAt": undated, "dead": null };
        let mut filters = unpublished.to_vec();
        filters.push((incomplete, Some(migrate::TTL_INDEX)));
        if full_scan {
            filters.push((doc! { "published": { "$nin": [true, false] } }, None));
        }
        filters
    }

    /// How many rows nobody can publish, and what is wrong with the first few. `is_guarded` says that the collection takes none that say
    /// neither that they are published nor that they are not.
    pub(crate) async fn scan_unreadable(&self, has_validator: bool) -> Result<UnreadableReport> {
        let started = Instant::now();
        let mut report = UnreadableReport::default();
        let scan = async {
            for (filter, index) in self.suspect_filters(!has_validator) {
                let options = FindOptions::builder().max_time(SCAN_TIMEOUT).build();
                let mut rows = self.open_cursor(filter, index, options).await?;
                let operation = "looking for rows that nobody can publish";
                while timed(&self.rows, operation, rows.advance()).await? {
                    if started.elapsed() > SCAN_TIMEOUT || report.count() >= MAX_UNREADABLE {
                        return Ok(false);
                    }
                    match self.diagnose(rows.current()) {
                        Some(problem) if codec::is_toa_managed(rows.current()) => {
                            report.toa_managed.add(problem)
                        }
                        Some(problem)
                            if self
                                .decode(rows.current())
                                .is_err_and(|error| error.is_altered) =>
                        {
                            report.altered.add(problem)
                        }
                        Some(problem) => report.malformed.add(problem),
                        None => {}
                    }
                }
            }
            Ok(true)
        };
        let result: Result<bool> = scan.await;
        report.is_complete = match result {
            Err(error) if error.has_code(MAX_TIME_EXPIRED) => false,
            result => result?,
        };
        Ok(report)
    }

    /// Why nobody will ever publish this row.
    pub(crate) fn diagnose(&self, raw: &RawDocument) -> Option<String> {
        state_problem(raw).or_else(|| {
            let malformed = self.decode(raw).err()?;
            Some(format!("row {}: {}", display_id(raw), malformed.problem))
        })
    }

    /// The routes beside `known` that rows say they owe, with how many rows.
    pub(crate) async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let known: Vec<String> = known.iter().map(RouteId::to_string).collect();
        let route = doc! { "$concat": ["$owed.sink", "/", "$owed.label"] };
        let stages = [
            doc! { "$unwind": "$owed" },
            doc! { "$group": { "_id": route, "rows": { "$sum": 1_i64 } } },
            doc! { "$match": { "_id": { "$nin": known, "$type": "string" } } },
            doc! { "$sort": { "_id": 1 } },
            doc! { "$limit": 20 },
        ];
        let query = self.run_pipeline(RowFilter::Partial, &stages, Some(SCAN_TIMEOUT));
        let operation = "looking for rows owed to unknown routes";
        let groups = match timed(&self.rows, operation, query).await {
            // Nothing is said of what is not known.
            Err(error) if error.has_code(MAX_TIME_EXPIRED) => Vec::new(),
            result => result?,
        };
        let route = |group: &bson::RawDocumentBuf| {
            let rows = codec::get_i64(group, "rows")?.unsigned_abs();
            Some((RouteId::parse(group.get_str("_id").ok()?)?, rows))
        };
        Ok(groups.iter().filter_map(route).collect())
    }
}

/// What keeps a row from being looked for.
fn state_problem(raw: &RawDocument) -> Option<String> {
    let has_dead = raw.get_array("dead").is_ok();
    let problem = match (raw.get_bool("published"), raw.get_datetime("publishedAt")) {
        (Err(_), _) => "published is neither true nor false, so nobody looks for it",
        (Ok(true), Err(_)) if !has_dead => {
            "published without a date in publishedAt, so it is neither published nor reaped"
        }
        _ if raw
            .get_array("owed")
            .is_ok_and(|deliveries| deliveries.is_empty()) =>
        {
            "owed is an empty list, so nobody looks for it"
        }
        _ if raw.get_f64("lane").is_ok_and(|lane| lane.fract() != 0.0) => {
            "lane is not a whole number, so nobody looks for it"
        }
        _ => return None,
    };
    Some(format!("row {}: {problem}", display_id(raw)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{Bson, RawDocumentBuf};

    fn raw(document: Document) -> RawDocumentBuf {
        RawDocumentBuf::try_from(&document).unwrap()
    }

    #[test]
    fn problem_names_invalid_field() {
        let problem = |row: &RawDocument| {
            let decoded = codec::decode(row)
                .err()
                .map(|malformed| malformed.to_string());
            super::state_problem(row).or(decoded)
        };
        let row = doc! { "_id": "x", "lane": 1, "published": false, "pending": 1, "event": { "state": {} } };
        assert_eq!(problem(&raw(row.clone())), None);
        for (field, value) in [
            ("published", Bson::Null),
            ("published", true.into()),
            ("lane", 1.5.into()),
            ("lane", 128.into()),
            ("pending", "now".into()),
        ] {
            let mut invalid = row.clone();
            invalid.insert(field, value);
            let text = problem(&raw(invalid)).unwrap();
            assert!(text.starts_with("row x") && text.contains(field), "{text}");
        }
    }
}
