//! A message carries the trace of the operation that sends it, as [W3C headers](https://www.w3.org/TR/trace-context/) of its event. They are
//! stored with the row, so whoever handles the message goes on with that trace, also if it is sent days later or twice.
//!
//! Without the feature `opentelemetry`, nothing is added and nothing is read.

#[cfg(feature = "opentelemetry")]
mod headers;

#[cfg(feature = "opentelemetry")]
pub(crate) use headers::{in_trace, inject};

/// Adds the current trace to the headers of an event.
#[cfg(not(feature = "opentelemetry"))]
pub(crate) fn inject(_: &mut bson::Document) {}

/// Runs a handler as a part of the trace of its message.
#[cfg(not(feature = "opentelemetry"))]
pub(crate) fn in_trace<F>(_headers: &bson::Document, _label: &str, _row: &str, future: F) -> F {
    future
}
