//! Rows as a store returns them.

use std::{borrow::Cow, sync::Arc};

use async_trait::async_trait;

use super::RemainingRoutes;
use crate::{
    error::Result,
    model::row::{Row, RowRef, Sequence},
    telemetry::log::Escaped,
    util::text::abbreviate,
};

pub const NOT_UTF8: &str = "it contains text that is not UTF-8";
pub const DIGEST_MISSING: &str = "digest is missing, but `integrity = true` requires one";
pub const DIGEST_MISMATCH: &str =
    "event does not match its digest: it was modified after insertion";

/// A row and the routes that it is outstanding on. Its digest, if it has one, is verified.
pub type Fetched = Result<(Arc<Row>, RemainingRoutes), Box<Malformed>>;

/// A row that cannot be decoded, and therefore cannot be delivered.
#[derive(Debug, thiserror::Error)]
#[error("row {} cannot be published: {}", quote(id), quote(problem))]
pub struct Malformed {
    /// The id as it is displayed.
    pub id: String,
    pub problem: String,
    pub defect: Defect,
    pub is_toa_managed: bool,
    /// `None` if the id is invalid.
    pub row: Option<RowRef>,
    /// The position at which the row blocks its key, if it has one.
    pub sequence: Option<Sequence>,
}

/// Bounds the id and the problem of a malformed row, which may quote any part of it.
const MAX_QUOTED_CHARS: usize = 1000;

/// Names a malformed row and its problem, for a report.
pub fn row_problem(id: &str, problem: &str) -> String {
    let id = abbreviate(id, MAX_QUOTED_CHARS);
    let problem = abbreviate(problem, MAX_QUOTED_CHARS);
    format!("row {id}: {problem}")
}

/// Prepares text for a log.
fn quote(text: &str) -> Escaped<Cow<'_, str>> {
    Escaped(abbreviate(text, MAX_QUOTED_CHARS))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// A field is missing or invalid.
    Invalid,
    /// The event does not match its digest.
    Altered,
}

/// Refers to a row, even if it is malformed. Returns `None` if its id is invalid.
pub fn fetched_ref(fetched: &Fetched) -> Option<RowRef> {
    match fetched {
        Ok((row, _)) => Some(row.to_ref()),
        Err(malformed) => malformed.row.clone(),
    }
}

/// Returns `true` if Toa manages a row, even if it is malformed.
pub fn is_toa_managed(fetched: &Fetched) -> bool {
    match fetched {
        Ok((row, _)) => row.is_toa_managed,
        Err(malformed) => malformed.is_toa_managed,
    }
}

/// The size of the batches of a poll.
#[derive(Clone, Copy)]
pub struct ReadLimit {
    pub rows: u32,
    /// Of the payloads, unless there is only one. MongoDB cannot limit this.
    pub bytes: usize,
}

impl ReadLimit {
    const DEFAULT_BYTES: usize = 256 * 1024;

    pub fn rows(rows: u32) -> Self {
        Self {
            rows,
            bytes: Self::DEFAULT_BYTES,
        }
    }
}

/// The result of a query, read in batches.
#[async_trait]
pub trait RowCursor: Send {
    /// Returns `None` after the last batch. Not cancel safe.
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>>;
}

/// Rows in the buffer that they were read into.
pub trait RowBatch: Send + Sync {
    /// Decodes each row when it is reached, so a waiting reader holds only the buffer. Call this
    /// once.
    fn rows(&mut self) -> Box<dyn Iterator<Item = Fetched> + Send + '_>;

    fn row_count(&self) -> usize;

    /// Returns the size of the buffer in bytes.
    fn size(&self) -> usize;
}
