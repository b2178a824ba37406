//! Connects to the server, and sends requests.

pub(crate) mod handle;
pub(crate) mod open;
pub(crate) mod server;
