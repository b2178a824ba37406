//! Connects to the server, and sends requests.

pub(crate) mod connector;
pub(crate) mod driver;
pub(crate) mod file;
pub(crate) mod pool;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod url;
