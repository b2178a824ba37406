//! Takes a row from a source to its sinks, and records the outcomes.

pub(super) mod canary;
pub(super) mod completer;
pub(super) mod completion;
pub mod dispatcher;
pub mod driver;
pub mod in_flight;
pub(super) mod limit;
pub(super) mod pump_timer;
pub(super) mod sendable;
pub(super) mod sequencer;
pub mod stats;
pub(super) mod stream_progress;
pub mod worker;
