//! The interface of databases that push committed rows to the relay.

use std::time::Duration;

use async_trait::async_trait;
use bson::Timestamp;

use super::OutboxSet;
use crate::{
    error::Result,
    store::{Fetched, Store},
};

/// The time between the polls for new rows that replace a change stream.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[async_trait]
pub trait ChangeSource: Send + Sync {
    /// Watches unpublished rows inserted into `lanes` from now on.
    async fn open(&self, outboxes: &OutboxSet, lanes: &[u8]) -> Result<Box<dyn ChangeStream>>;

    /// Returns a cluster time that is at or after every commit so far.
    async fn fence(&self) -> Result<Timestamp>;
}

/// Inserts in commit order, without gaps.
#[async_trait]
pub trait ChangeStream: Send {
    /// Returns the next insert, or `None` if a request sent during this call found none.
    ///
    /// Not cancel safe. Discard the stream after an error or a cancellation.
    async fn next(&mut self) -> Result<Option<Box<dyn InsertEvent>>>;

    /// Returns the cluster time that the stream has reached, if known. On a busy server it can lag
    /// behind the latest commit even after an empty batch.
    fn cluster_time(&self) -> Option<Timestamp>;
}

/// One insert of a [`ChangeStream`].
pub trait InsertEvent: Send + Sync {
    fn outbox(&self) -> Option<&str>;

    /// Decodes the row with the options of its `outbox`.
    fn row(&self, outbox: &dyn Store) -> Option<Fetched>;

    fn cluster_time(&self) -> Option<Timestamp>;
}

/// Returns `true` if a change stream has passed `fence`: it yielded a later `event`, or it is idle
/// and its `position` has reached the fence.
pub fn has_passed(
    fence: Timestamp,
    event: Option<&dyn InsertEvent>,
    position: Option<Timestamp>,
) -> bool {
    match event {
        Some(inserted) => inserted
            .cluster_time()
            .is_some_and(|commit_time| commit_time > fence),
        None => position.is_none_or(|position| position >= fence),
    }
}
