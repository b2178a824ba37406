//! Selects the routes of an event and renders a message for each.

pub(crate) mod address;
#[cfg(feature = "cel")]
pub mod cel;
pub mod cloud_event;
pub mod component;
pub mod encoding;
mod endpoint;
pub mod envelope;
pub(crate) mod filter;
pub mod format;
pub mod label;
pub mod message;
pub mod naming;
pub mod outbox_name;
pub mod redact;
pub mod routes;
pub mod selector;
pub mod template;
pub mod tenant;
