//! Classifies rows that can never be delivered.

use std::time::Duration;

use bson::RawDocument;

use super::display_id;
use crate::store::{Store, codec, state};

pub(crate) const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// The scan stops after this many rows, so the counts are then lower bounds.
pub(crate) const MAX_UNREADABLE: u64 = 1000;
const MAX_EXAMPLES: usize = 3;

const NO_ROOM: &str =
    "it is too large: within 16 MiB, there may be no room to record the result of a delivery";

/// How many rows of each class a [sample](ScanDepth::Sample) consists of.
pub(crate) const SAMPLE_ROWS: u32 = 200;

/// How thoroughly to look for undeliverable rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanDepth {
    /// The first unpublished rows. Unreadable ones remain while the rest of a backlog drains.
    Sample,
    /// All rows. With `has_validator`, there is no need to look for those that the schema rejects.
    Full { has_validator: bool },
}

impl ScanDepth {
    pub(crate) fn timeout(self) -> Duration {
        match self {
            Self::Sample => Duration::from_secs(2),
            Self::Full { .. } => SCAN_TIMEOUT,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct InvalidRows {
    pub(crate) rows: u64,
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

#[derive(Debug, Default)]
pub(crate) struct UnreadableReport {
    pub(crate) malformed: InvalidRows,
    /// Rows whose event does not match its digest.
    pub(crate) altered: InvalidRows,
    /// Rows that only Toa can deliver.
    pub(crate) toa_managed: InvalidRows,
    /// `false` if the scan timed out, or reached [`MAX_UNREADABLE`] or the end of its sample.
    pub(crate) is_complete: bool,
}

impl UnreadableReport {
    pub(crate) fn count(&self) -> u64 {
        self.malformed.rows + self.altered.rows + self.toa_managed.rows
    }

    pub(crate) fn examples_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let classes = [
            &mut self.malformed,
            &mut self.altered,
            &mut self.toa_managed,
        ];
        classes.into_iter().flat_map(|class| &mut class.examples)
    }

    /// Counts `raw` if it is undeliverable.
    pub(crate) fn add(&mut self, store: &dyn Store, raw: &RawDocument) {
        let Some(problem) = store.diagnose(raw) else {
            return;
        };
        if codec::is_toa_managed(raw) {
            self.toa_managed.add(problem);
        } else if store.decode(raw).is_err_and(|error| error.is_altered) {
            self.altered.add(problem);
        } else {
            self.malformed.add(problem);
        }
    }
}

impl dyn Store + '_ {
    /// Returns why the row cannot be delivered, if it cannot.
    pub(crate) fn diagnose(&self, raw: &RawDocument) -> Option<String> {
        state_problem(raw).or_else(|| {
            let is_stuck = self.is_full(raw) && !raw.get_bool("published").unwrap_or(false);
            let problem = match self.decode(raw) {
                Err(malformed) => malformed.problem,
                Ok(_) => is_stuck.then_some(NO_ROOM)?.into(),
            };
            Some(format!("row {}: {problem}", display_id(raw)))
        })
    }
}

/// Returns the problem that hides a row from polling, if there is one.
fn state_problem(raw: &RawDocument) -> Option<String> {
    let has_dead = !state::parse_dead(raw).is_empty();
    let deliveries = raw.get_array("deliveries");
    let problem = match (raw.get_bool("published"), raw.get_datetime("publishedAt")) {
        (Err(_), _) => "published is not a boolean, so the row is never polled",
        (Ok(true), Err(_)) if !has_dead => {
            "published is true but it has neither a publishedAt date nor readable dead letters, so \
             the row is never delivered or deleted"
        }
        _ if deliveries.is_ok_and(|deliveries| deliveries.is_empty()) => {
            "deliveries is an empty array, so the row is never polled"
        }
        _ if raw.get_f64("lane").is_ok_and(|lane| lane.fract() != 0.0) => {
            "lane is not an integer, so the row is never polled"
        }
        _ => return None,
    };
    Some(format!("row {}: {problem}", display_id(raw)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use bson::{Bson, Document, RawDocumentBuf, doc};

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
