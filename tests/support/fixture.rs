//! The [`Fixture`], and the helpers that write, observe and wait.

#[cfg(feature = "sql")]
mod base;
#[cfg(feature = "sql")]
mod cli;
mod clock;
mod commits;
mod consumer;
#[cfg(feature = "sql")]
mod deliveries;
mod eventually;
mod http_get;
mod isolation;
#[cfg(feature = "sql")]
pub mod ledger;
#[cfg(feature = "sql")]
mod receivers;
#[cfg(feature = "sql")]
mod registry;
mod rows;
mod seed;
mod sidecar;
mod signals;
#[cfg(feature = "sql")]
mod sql_seeds;
pub mod state;
#[cfg(feature = "sql")]
mod statements;
#[cfg(feature = "sql")]
mod store;
mod usage;

#[cfg(feature = "sql")]
pub use {
    base::{Fixture, OUTBOX},
    cli::Args,
    receivers::SECRET,
    registry::PauseState,
    sql_seeds::run_sql_seeds,
    statements::{SqlUser, engine, insert_into},
    store::Store,
};

pub use clock::ClockOffset;
pub use commits::{CommitLog, rewinds};
pub use consumer::{Delivery, TestConsumer};
pub use eventually::{Condition, Progress, eventually};
pub use http_get::http_get;
pub use isolation::{child_test, run_isolated};
pub use rows::{EVENT, event, id, ids, now_millis, row, with};
pub use seed::{is_soak, seed, seeds};
pub use sidecar::{CliOutput, Sidecar, TIMEOUT};
pub use signals::wait_sigterm_handler;
pub use usage::{cpu_time, memory, peak_memory};
