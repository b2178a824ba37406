//! A best-effort feed of inserted rows, for subscriptions and `tail`.

use async_trait::async_trait;
use bson::RawDocumentBuf;

use crate::error::Result;

pub(crate) enum Collections {
    Only(Vec<String>),
    /// Every outbox, and on MongoDB also those created later.
    All,
}

/// Orders the inserts into one outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position(pub(super) u64);

pub(crate) struct Insert {
    #[cfg_attr(not(feature = "sidecar"), expect(dead_code))]
    pub(crate) collection: String,
    pub(crate) row: RawDocumentBuf,
    pub(crate) position: Position,
}

#[async_trait]
pub(crate) trait InsertFeed: Send {
    /// Returns the next insert, or `None` after waiting for a fraction of a second.
    ///
    /// Not cancel safe. Discard the feed after an error or a cancellation.
    async fn next(&mut self) -> Result<Option<Insert>>;
}
