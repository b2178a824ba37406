//! The API that services use to write and consume events.
//!
//! `outbox` and `inbox` are for MongoDB, and `sql` for the other databases. They share the rest.

mod backlog;
pub(crate) mod builder;
pub(crate) mod dedup;
pub(crate) mod endpoint;
#[cfg(feature = "mongodb")]
pub(crate) mod endpoints;
pub(crate) mod event;
pub(crate) mod health;
#[cfg(feature = "mongodb")]
pub(crate) mod inbox;
#[cfg(feature = "mongodb")]
pub(crate) mod init;
mod key;
#[cfg(feature = "mongodb")]
pub(crate) mod outbox;
#[cfg(feature = "sql")]
pub(crate) mod sql;
pub(crate) mod subscription;
mod value;
