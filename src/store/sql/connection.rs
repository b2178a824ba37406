//! Connects to the server, and sends requests.

pub(crate) mod driver;
pub(crate) mod file;
pub(crate) mod idle;
pub(crate) mod pool;
pub(crate) mod renewal_log;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod settings;
pub(crate) mod url;
