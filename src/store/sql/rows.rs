//! Reads and updates the rows of an outbox.

pub(crate) mod backlog;
pub(crate) mod codec;
pub(crate) mod deliveries;
pub(crate) mod idle;
pub(crate) mod scan;
pub(crate) mod update;
pub(crate) mod writer;
