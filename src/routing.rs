//! Selects the routes of an event and renders a message for each.

#[cfg(any(feature = "amqp", feature = "http"))]
pub(crate) mod cloud_event;
pub(crate) mod component;
pub(crate) mod label;
pub(crate) mod message;
pub(crate) mod naming;
pub(crate) mod redact;
pub(crate) mod routes;
pub(crate) mod selector;
