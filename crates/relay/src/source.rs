//! Sources of rows, in addition to the commit hook.
//!
//! - [`listener`] streams the rows of other writers to the dispatcher as they are committed.
//! - [`pump`] polls for due rows and passes them to the dispatcher.
//! - [`key_order`] passes numbered rows to a key-ordered sink's worker, one per key at a time.
//! - [`commit_order`] delivers rows to an ordered sink directly, in commit order.

pub(super) mod canary;
pub(super) mod commit_order;
pub(super) mod key_order;
pub(super) mod listener;
pub(super) mod pump;
