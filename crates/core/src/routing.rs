//! Selects the routes of an event and renders a message for each.

pub(crate) mod address;
#[cfg(feature = "cel")]
pub(crate) mod cel;
pub(crate) mod cloud_event;
pub(crate) mod component;
pub(crate) mod encoding;
pub(crate) mod envelope;
pub(crate) mod filter;
pub(crate) mod format;
pub(crate) mod label;
pub(crate) mod message;
pub(crate) mod naming;
pub(crate) mod outbox_name;
pub(crate) mod redact;
pub(crate) mod routes;
pub(crate) mod selector;
pub(crate) mod template;
