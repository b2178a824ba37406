//! Reads, counts and updates the rows of an outbox.

pub(super) mod backlog;
mod inherited;
pub(super) mod scan;
pub(crate) mod toa;
pub mod update;
mod waiting;
mod writer;
