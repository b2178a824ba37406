//! Follows the rows that are inserted.

pub(super) mod change_stream;
mod commit_log;
mod ordered;
mod pacing;
mod pointers;
pub(super) mod sink_rows;
