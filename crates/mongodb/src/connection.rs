//! Connects to the server, and sends requests.

pub(super) mod clients;
pub mod connector;
#[cfg(feature = "cloud-auth")]
mod metadata;
pub(super) mod request;
pub mod server;
mod tls;
mod url;
