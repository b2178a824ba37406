//! Connects to the server, and sends requests.

pub(crate) mod connector;
pub mod driver;
pub(crate) mod file;
pub(crate) mod handle;
mod idle;
pub mod open;
pub(crate) mod pool;
pub mod record;
mod relay_lock;
pub(crate) mod renewal_log;
pub(crate) mod request;
pub mod session;
mod settings;
pub mod url;
