//! Metrics, log throttling and traces.

pub mod command;
pub mod log;
pub mod metrics;
pub mod trace;
