//! Rows that nobody will publish.

use std::time::{Duration, Instant};

use bson::{Document, RawDocument, doc};
use mongodb::options::FindOptions;

use super::{
    super::{backlog::Kept, codec, migrate, within},
    ids::id,
};
use crate::{
    error::{Result, TOO_LONG},
    model::route::RouteId,
    store::Store,
};

/// How long one who counts looks for them.
const LONGEST: Duration = Duration::from_secs(10);
/// Past this many, one who counts is told "at least".
pub(crate) const MOST_COUNTED: u64 = 1000;
/// How many are named.
const NAMED: usize = 3;

/// Rows of one kind that nobody will publish.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    /// At most [`MOST_COUNTED`].
    pub(crate) rows: u64,
    /// What is wrong with the first few.
    pub(crate) first: Vec<String>,
}

impl Faults {
    fn add(&mut self, problem: String) {
        self.rows += 1;
        if self.first.len() < NAMED {
            self.first.push(problem);
        }
    }
}

/// Those that were found.
#[derive(Debug, Default)]
pub(crate) struct Unreadable {
    /// Of another form than rows are.
    pub(crate) malformed: Faults,
    /// Changed after they were written.
    pub(crate) altered: Faults,
    /// Rows that only Toa can deliver.
    pub(crate) toa_managed: Faults,
    /// Whether there was time for all of them.
    pub(crate) is_complete: bool,
}

impl Unreadable {
    pub(crate) fn count(&self) -> u64 {
        self.malformed.rows + self.altered.rows + self.toa_managed.rows
    }
}

impl Store {
    /// Where rows may be that nobody can publish, as far as the server can tell, and the index that has them. Those that say neither
    /// that they are published nor that they are not are in none: they are looked for where `everywhere` is asked for.
    pub(super) fn suspects(&self, everywhere: bool) -> Vec<(Document, Option<&'static str>)> {
        let uuid = |byte: u8| bson::Uuid::from_bytes([byte; 16]);
        // Binary values are compared by length, then by subtype: between these two there are UUIDs alone.
        let is_uuid = doc! { "_id": { "$gte": uuid(0), "$lte": uuid(255) } };
        let mut suspect = vec![
            doc! { "$nor": [migrate::validator()] },
            doc! { "$and": [{ "_id": { "$type": "binData" } }, { "$nor": [is_uuid] }] },
            doc! { "pending": { "$in": [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] } },
            doc! { codec::OUTSTANDING: { "$type": "array" } },
            // The server cannot tell whether it is the right one.
            doc! { codec::DIGEST: { "$ne": null } },
        ];
        if self.wants_digest {
            suspect.push(doc! { codec::DIGEST: null });
        }
        let unpublished = [Kept::Whole, Kept::Partly].map(|kept| {
            let mut filter = kept.filter();
            filter.insert("$or", suspect.clone());
            (filter, Some(kept.index()))
        });
        // Less than any date, or more: an index is asked for that, and not for a type.
        let undated = doc! { "$not": { "$gte": bson::DateTime::MIN } };
        let undone = doc! { "published": true, "publishedAt": undated, "dead": null };
        let mut all = unpublished.to_vec();
        all.push((undone, Some(migrate::TTL_INDEX)));
        if everywhere {
            all.push((doc! { "published": { "$nin": [true, false] } }, None));
        }
        all
    }

    /// How many rows nobody can publish, and what is wrong with the first few. `is_guarded` says that the collection takes none that say
    /// neither that they are published nor that they are not.
    pub(crate) async fn unreadable(&self, is_guarded: bool) -> Result<Unreadable> {
        let begun = Instant::now();
        let mut found = Unreadable::default();
        let looked = async {
            for (filter, index) in self.suspects(!is_guarded) {
                let options = FindOptions::builder().max_time(LONGEST).build();
                let mut rows = self.cursor(filter, index, options).await?;
                let attempted = "looking for rows that nobody can publish";
                while within(&self.rows, attempted, rows.advance()).await? {
                    if begun.elapsed() > LONGEST || found.count() >= MOST_COUNTED {
                        return Ok(false);
                    }
                    match self.problem(rows.current()) {
                        Some(problem) if codec::is_toa_managed(rows.current()) => {
                            found.toa_managed.add(problem)
                        }
                        Some(problem)
                            if self
                                .decode(rows.current())
                                .is_err_and(|error| error.is_altered) =>
                        {
                            found.altered.add(problem)
                        }
                        Some(problem) => found.malformed.add(problem),
                        None => {}
                    }
                }
            }
            Ok(true)
        };
        let looked: Result<bool> = looked.await;
        found.is_complete = match looked {
            Err(error) if error.has_code(TOO_LONG) => false,
            looked => looked?,
        };
        Ok(found)
    }

    /// Why nobody will ever publish this row.
    pub(crate) fn problem(&self, raw: &RawDocument) -> Option<String> {
        problem(raw).or_else(|| {
            let malformed = self.decode(raw).err()?;
            Some(format!("row {}: {}", id(raw), malformed.problem))
        })
    }

    /// The routes beside `known` that rows say they owe, with how many rows.
    pub(crate) async fn strangers(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>> {
        let known: Vec<String> = known.iter().map(RouteId::to_string).collect();
        let route = doc! { "$concat": ["$owed.sink", "/", "$owed.label"] };
        let stages = [
            doc! { "$unwind": "$owed" },
            doc! { "$group": { "_id": route, "rows": { "$sum": 1_i64 } } },
            doc! { "$match": { "_id": { "$nin": known, "$type": "string" } } },
            doc! { "$sort": { "_id": 1 } },
            doc! { "$limit": 20 },
        ];
        let asked = self.ask(Kept::Partly, &stages, Some(LONGEST));
        let attempted = "looking for rows owed to unknown routes";
        let found = match within(&self.rows, attempted, asked).await {
            // Nothing is said of what is not known.
            Err(error) if error.has_code(TOO_LONG) => Vec::new(),
            found => found?,
        };
        let route = |found: &bson::RawDocumentBuf| {
            let rows = codec::whole(found, "rows")?.unsigned_abs();
            Some((RouteId::parse(found.get_str("_id").ok()?)?, rows))
        };
        Ok(found.iter().filter_map(route).collect())
    }
}

/// What keeps a row from being looked for.
fn problem(raw: &RawDocument) -> Option<String> {
    let is_given_up = raw.get_array("dead").is_ok();
    let problem = match (raw.get_bool("published"), raw.get_datetime("publishedAt")) {
        (Err(_), _) => "published is neither true nor false, so nobody looks for it",
        (Ok(true), Err(_)) if !is_given_up => {
            "published without a date in publishedAt, so it is neither published nor reaped"
        }
        _ if raw.get_array("owed").is_ok_and(|owed| owed.is_empty()) => {
            "owed is an empty list, so nobody looks for it"
        }
        _ if raw.get_f64("lane").is_ok_and(|lane| lane.fract() != 0.0) => {
            "lane is not a whole number, so nobody looks for it"
        }
        _ => return None,
    };
    Some(format!("row {}: {problem}", id(raw)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{Bson, RawDocumentBuf};

    fn raw(document: Document) -> RawDocumentBuf {
        RawDocumentBuf::try_from(&document).unwrap()
    }

    #[test]
    fn what_keeps_a_row_from_being_published_is_said() {
        let problem = |row: &RawDocument| {
            let decoded = codec::decode(row)
                .err()
                .map(|malformed| malformed.to_string());
            super::problem(row).or(decoded)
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
            let mut wrong = row.clone();
            wrong.insert(field, value);
            let text = problem(&raw(wrong)).unwrap();
            assert!(text.starts_with("row x") && text.contains(field), "{text}");
        }
    }
}
