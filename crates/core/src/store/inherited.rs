//! The rows that a copy of a database has inherited from its original.
//!
//! A writer does not record its database in a row, so only the time of writing tells an inherited
//! row from one of the copy's own.

use async_trait::async_trait;

use super::StoredId;
use crate::{error::Result, model::row::Date};

/// When a database was copied.
#[derive(Clone, Copy, Debug)]
pub enum CopyTime {
    /// Nothing has written to the copy yet, so it has inherited every row.
    Now,
    /// After the original wrote the last inherited row, and before the copy wrote its first.
    At(Date),
}

#[async_trait]
pub trait InheritedRows: Send + Sync {
    /// Returns the unfinished rows that do not show whether they were written before the copy.
    async fn find_undated(&self, _copied: CopyTime) -> Result<Vec<StoredId>> {
        Ok(Vec::new())
    }

    /// Deletes the rows that were written before the copy, in any state, and returns their number.
    /// Keeps the [undated](Self::find_undated) ones.
    async fn delete_inherited(&self, copied: CopyTime) -> Result<u64>;
}
