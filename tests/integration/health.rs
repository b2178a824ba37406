//! Health: the endpoints, issues, sink states, metrics and traces.

mod auxiliary;
mod hazards;
mod metrics;
#[cfg(feature = "opentelemetry")]
mod traces;
