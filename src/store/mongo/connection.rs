//! Connects to the server, and sends requests.

pub(crate) mod clients;
pub(crate) mod connector;
pub(crate) mod server;
