//! Metrics, log throttling and trace propagation.

pub(crate) mod log;
pub(crate) mod metrics;
pub(crate) mod trace;
