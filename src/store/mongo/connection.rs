//! Connects to the server, and sends requests.

pub(super) mod clients;
pub(crate) mod connector;
pub(super) mod request;
pub(crate) mod server;
