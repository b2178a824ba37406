//! Reads and updates the rows of an outbox.

mod backlog;
pub(crate) mod codec;
mod copied;
pub(crate) mod deliveries;
mod inherited;
mod mark;
mod rebuild;
pub(crate) mod scan;
mod survey;
pub(crate) mod table;
pub(crate) mod tail;
mod transaction;
mod update;
mod waiting;
pub(crate) mod writer;
