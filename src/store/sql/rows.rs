//! Reads and updates the rows of an outbox.

pub(crate) mod application;
pub(crate) mod backlog;
pub(crate) mod codec;
pub(crate) mod deliveries;
pub(crate) mod rebuild;
pub(crate) mod scan;
pub(crate) mod update;
