//! Connects to the server, and sends requests.

pub(crate) mod connector;
pub(crate) mod driver;
pub(crate) mod file;
pub(crate) mod handle;
mod idle;
pub(crate) mod open;
pub(crate) mod pool;
pub(crate) mod record;
mod relay_lock;
pub(crate) mod renewal_log;
pub(crate) mod request;
pub(crate) mod session;
mod settings;
pub(crate) mod url;
