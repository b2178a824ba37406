//! Sources of rows, in addition to the commit hook.
//!
//! - [`listener`] streams the rows of other writers to the dispatcher as they are committed.
//! - [`pump`] polls for due rows and passes them to the dispatcher.
//! - [`keyed`] passes numbered rows to a key-ordered sink's worker, one per key at a time.
//! - [`ordered`] delivers rows to an ordered sink directly, in commit order.

pub(super) mod keyed;
pub(super) mod listener;
pub(super) mod ordered;
pub(super) mod pump;

use bson::Timestamp;

use crate::store::change_stream::InsertEvent;

/// Returns `true` if a change stream has passed `fence`: it yielded a later `event`, or it is idle
/// and its `position` has reached the fence. Behind `mongos`, the fence must come from
/// [`fence`](crate::store::change_stream::fence).
fn has_passed(fence: Timestamp, event: Option<&InsertEvent>, position: Option<Timestamp>) -> bool {
    match event {
        Some(inserted) => inserted
            .cluster_time()
            .is_some_and(|commit_time| commit_time > fence),
        None => position.is_none_or(|position| position >= fence),
    }
}
