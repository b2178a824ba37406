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

pub(super) const NOT_UTF8: &str = "it contains text that is not UTF-8";
pub(super) const DIGEST_MISSING: &str = "digest is missing, but `integrity = true` requires one";
pub(super) const DIGEST_MISMATCH: &str =
    "event does not match its digest: it was modified after insertion";

/// A row and the routes that it is outstanding on. Its digest, if it has one, is verified.
pub(crate) type Fetched = Result<(Arc<Row>, RemainingRoutes), Box<Malformed>>;

/// A row that cannot be decoded, and therefore cannot be delivered.
#[derive(Debug, thiserror::Error)]
#[error("row {} cannot be published: {}", quote(id), quote(problem))]
pub(crate) struct Malformed {
    /// The id as it is displayed.
    pub(crate) id: String,
    pub(crate) problem: String,
    pub(crate) defect: Defect,
    pub(crate) is_toa_managed: bool,
    /// `None` if the id is invalid.
    pub(crate) row: Option<RowRef>,
    /// The position at which the row blocks its key, if it has one.
    pub(crate) sequence: Option<Sequence>,
}

/// Bounds the id and the problem of a malformed row, which may quote any part of it.
const MAX_QUOTED_CHARS: usize = 1000;

/// Names a malformed row and its problem, for a report.
pub(crate) fn row_problem(id: &str, problem: &str) -> String {
    let id = abbreviate(id, MAX_QUOTED_CHARS);
    let problem = abbreviate(problem, MAX_QUOTED_CHARS);
    format!("row {id}: {problem}")
}

/// Prepares text for a log.
fn quote(text: &str) -> Escaped<Cow<'_, str>> {
    Escaped(abbreviate(text, MAX_QUOTED_CHARS))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A field is missing or invalid.
    Invalid,
    /// The event does not match its digest.
    Altered,
}

/// Refers to a row, even if it is malformed. Returns `None` if its id is invalid.
pub(crate) fn fetched_ref(fetched: &Fetched) -> Option<RowRef> {
    match fetched {
        Ok((row, _)) => Some(row.to_ref()),
        Err(malformed) => malformed.row.clone(),
    }
}

/// Returns `true` if Toa manages a row, even if it is malformed.
pub(crate) fn is_toa_managed(fetched: &Fetched) -> bool {
    match fetched {
        Ok((row, _)) => row.is_toa_managed,
        Err(malformed) => malformed.is_toa_managed,
    }
}

/// The size of the batches of a poll.
#[derive(Clone, Copy)]
pub(crate) struct ReadLimit {
    pub(crate) rows: u32,
    /// Of the payloads, unless there is only one. MongoDB cannot limit this.
    pub(crate) bytes: usize,
}

impl ReadLimit {
    const DEFAULT_BYTES: usize = 256 * 1024;

    pub(crate) fn rows(rows: u32) -> Self {
        Self {
            rows,
            bytes: Self::DEFAULT_BYTES,
        }
    }
}

/// The result of a query, read in batches.
#[async_trait]
pub(crate) trait RowCursor: Send {
    /// Returns `None` after the last batch. Not cancel safe.
    async fn next_batch(&mut self) -> Result<Option<Box<dyn RowBatch>>>;
}

/// Rows in the buffer that they were read into.
pub(crate) trait RowBatch: Send + Sync {
    /// Decodes each row when it is reached, so a waiting reader holds only the buffer. Call this
    /// once.
    fn rows(&mut self) -> Box<dyn Iterator<Item = Fetched> + Send + '_>;

    /// Returns the number of rows.
    fn len(&self) -> usize;

    /// Returns the size of the buffer in bytes.
    fn size(&self) -> usize;
}
