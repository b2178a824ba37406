//! Takes a row from a source to its sinks, and records the outcomes.

pub(super) mod canary;
pub(super) mod completer;
pub(super) mod completion;
pub(super) mod dispatcher;
pub mod driver;
pub mod in_flight;
pub(super) mod limit;
pub(super) mod malformed;
pub(super) mod outbox_state;
pub(super) mod outboxes;
pub(super) mod pump_timer;
pub(super) mod sendable;
pub(super) mod sequencer;
pub mod stats;
pub(super) mod stream_progress;
pub mod worker;
