//! Connects to the server, and sends requests.

pub(crate) mod handle;
#[cfg(feature = "sidecar")]
pub(crate) mod open;
pub(crate) mod server;
