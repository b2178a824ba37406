//! Feeds of inserted rows: a best-effort one for subscriptions and `tail`, a [change_stream] for
//! the relay, and an [ordered] one.

pub(crate) mod change_stream;
pub(crate) mod ordered;

use async_trait::async_trait;

use super::Fetched;
use crate::error::Result;

pub(crate) enum OutboxSet {
    Only(Vec<String>),
    /// Every outbox, and on MongoDB also those created later.
    All,
}

/// Orders the inserts into one outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(pub(crate) u64);

pub(crate) struct Insert {
    pub(crate) row: Fetched,
    pub(crate) position: Position,
    pub(crate) outbox: String,
    pub(crate) summary: super::inspect::RowSummary,
    /// `false` for a document that is not even meant as a row, in a collection that is only named
    /// like an outbox.
    pub(crate) is_row: bool,
}

#[async_trait]
pub(crate) trait InsertFeed: Send {
    /// Returns the next insert, or `None` after waiting for a fraction of a second.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<Option<Insert>>;
}
