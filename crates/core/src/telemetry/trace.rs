//! Stores the [W3C trace context](https://www.w3.org/TR/trace-context/) in event headers, so that
//! consumers continue the writer's trace. These are no-ops without the `opentelemetry` feature.

#[cfg(feature = "opentelemetry")]
mod headers;

#[cfg(feature = "opentelemetry")]
pub use headers::{in_trace, inject, writer_context};

#[cfg(not(feature = "opentelemetry"))]
pub fn inject(_: &mut bson::Document) {}

#[cfg(not(feature = "opentelemetry"))]
pub fn in_trace<F>(_headers: &bson::Document, _event_name: &str, _row: &str, future: F) -> F {
    future
}
