//! Feeds of inserted rows: a best-effort one for subscriptions and `tail`, a [change_stream] for
//! the relay, and an [ordered] one.

pub mod change_stream;
pub mod ordered;

use async_trait::async_trait;

use super::Fetched;
use crate::error::Result;

pub enum OutboxSet {
    Only(Vec<String>),
    /// Every outbox, and on MongoDB also those created later.
    All,
}

/// Orders the inserts into one outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(pub u64);

pub struct Insert {
    pub row: Fetched,
    pub position: Position,
    pub outbox: String,
    pub summary: super::inspect::RowSummary,
    /// `false` for a document that is not even meant as a row, in a collection that is only named
    /// like an outbox.
    pub is_row: bool,
}

#[async_trait]
pub trait InsertFeed: Send {
    /// Returns the next insert, or `None` after waiting for a fraction of a second.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<Option<Insert>>;
}
