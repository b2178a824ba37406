//! Sources of rows, in addition to the commit hook.
//!
//! - [`listener`] streams the rows of other writers to the dispatcher as they are committed.
//! - [`pump`] polls for due rows and passes them to the dispatcher.
//! - [`keyed`] passes numbered rows to a key-ordered sink's worker, one per key at a time.
//! - [`ordered`] delivers rows to an ordered sink directly, in commit order.

pub(super) mod commit_order;
pub(crate) mod handover;
pub(super) mod key_order;
pub(super) mod listener;
pub(super) mod pump;
