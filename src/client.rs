//! The API that services use to write and consume events.

pub(crate) mod inbox;
pub(crate) mod outbox;
#[cfg(feature = "sql")]
pub(crate) mod sql;
