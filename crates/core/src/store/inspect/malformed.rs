//! Classifies rows that can never be delivered.

use std::time::Duration;

use bson::RawDocument;

use crate::store::{Defect, Fetched, row_problem, state};

pub const SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// The scan stops after this many rows, so the counts are then lower bounds.
pub const MAX_UNREADABLE: u64 = 1000;

const MAX_EXAMPLES: usize = 3;

/// How many rows of each class a [sample](ScanDepth::Sample) consists of.
pub const SAMPLE_ROWS: u32 = 200;

/// How thoroughly to look for undeliverable rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ScanDepth {
    /// The first unpublished rows. Unreadable ones remain while the rest of a backlog drains.
    Sample,
    /// All rows. With `has_validator`, there is no need to look for those that the schema rejects.
    Full { has_validator: bool },
}

impl ScanDepth {
    pub fn timeout(self) -> Duration {
        match self {
            Self::Sample => Duration::from_secs(2),
            Self::Full { .. } => SCAN_TIMEOUT,
        }
    }
}

#[derive(Debug, Default)]
pub struct InvalidRows {
    pub rows: u64,
    pub examples: Vec<String>,
}

#[derive(Debug, Default)]
pub struct UnreadableReport {
    pub malformed: InvalidRows,
    /// Rows whose event does not match its digest.
    pub altered: InvalidRows,
    /// The id of a row that has no `notBefore`, but is due too late to count as backlog. Such rows
    /// exist only where writers set `pending`, and only a [full](ScanDepth::Full) scan finds them.
    pub postdated: Option<String>,
    /// `false` if the scan timed out, or reached [`MAX_UNREADABLE`] or the end of its sample.
    pub is_complete: bool,
}

impl UnreadableReport {
    pub fn count(&self) -> u64 {
        self.malformed.rows + self.altered.rows
    }

    pub fn examples_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let classes = [&mut self.malformed, &mut self.altered];
        classes.into_iter().flat_map(|class| &mut class.examples)
    }

    pub fn add(&mut self, diagnosis: Diagnosis) {
        let class = match diagnosis.defect {
            Defect::Invalid => &mut self.malformed,
            Defect::Altered => &mut self.altered,
        };

        class.rows += 1;
        if class.examples.len() < MAX_EXAMPLES {
            class.examples.push(diagnosis.message);
        }
    }
}

/// Why a row cannot be delivered.
pub struct Diagnosis {
    defect: Defect,
    pub message: String,
}

impl Diagnosis {
    /// Returns `None` if the row `id` can be delivered. `problem` is one that decoding does not
    /// find, and takes precedence.
    pub fn new(id: &str, problem: Option<&str>, row: &Fetched) -> Option<Self> {
        let malformed = row.as_ref().err();
        let problem = problem.or(malformed.map(|malformed| malformed.problem.as_str()))?;
        Some(Self {
            defect: malformed.map_or(Defect::Invalid, |malformed| malformed.defect),
            message: row_problem(id, problem),
        })
    }
}

/// Returns what hides a row from polling, if its [delivery state](state) does.
pub fn state_problem(
    is_published: bool,
    has_published_at: bool,
    delivery: &RawDocument,
) -> Option<&'static str> {
    if is_published && !has_published_at && state::parse_dead(delivery).is_empty() {
        return Some(
            "published is true but it has neither a publishedAt date nor readable dead letters, so \
             the row is never delivered or deleted",
        );
    }

    let is_empty = delivery
        .get_array("deliveries")
        .is_ok_and(|deliveries| deliveries.is_empty());
    is_empty.then_some("deliveries is an empty array, so the row is never polled")
}
