//! Exports the metrics and the spans of the process.

pub(super) mod process;
pub(super) mod prometheus;
pub(super) mod traces;
