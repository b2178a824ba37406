//! Connects to the server, and sends requests.

pub(super) mod clients;
pub(crate) mod connector;
#[cfg(feature = "mongodb-cloud-auth")]
mod metadata;
pub(super) mod request;
pub(crate) mod server;
mod tls;
mod url;
