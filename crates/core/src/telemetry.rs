//! Metrics, log throttling and traces.

pub(crate) mod command;
pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod trace;
