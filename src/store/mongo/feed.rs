//! Follows the rows that are inserted.

pub(crate) mod backfill;
pub(crate) mod change_stream;
pub(crate) mod cursors;
pub(crate) mod ordered;
pub(crate) mod pacing;
pub(crate) mod pointers;
pub(crate) mod watermark;
