//! Takes a row from a source to its sinks, and records the outcomes.

pub(crate) mod completer;
pub(crate) mod completion;
pub(crate) mod dispatcher;
pub(crate) mod driver;
pub(crate) mod in_flight;
pub(crate) mod limit;
pub(crate) mod pump_timer;
pub(crate) mod sequencer;
pub(crate) mod stats;
pub(crate) mod stream_progress;
pub(crate) mod worker;
