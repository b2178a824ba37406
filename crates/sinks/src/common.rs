//! What several kinds of sinks share.
//!
//! [`Content`](content::Content), [`Login`](secret::Login), [`Tls`](tls::Tls) and
//! [`Batching`](limits::Batching) are groups of settings. A builder sets their fields, and the
//! configuration file has a key for each.

#[cfg(feature = "broker")]
pub(super) mod broker;
pub(super) mod connect;
pub(super) mod content;
pub(super) mod json;
pub(super) mod limits;
#[cfg(any(feature = "amqp", feature = "broker", feature = "http"))]
pub(super) mod metadata;
pub(super) mod monitor;
pub(super) mod output;
pub(super) mod secret;
pub(super) mod tls;
