//! The `toa-outbox` binary: configuration file, CLI, console, health endpoints and sidecar.

pub(crate) mod check;
mod cli;
mod config;
mod console;
mod health;
pub(crate) mod parse;
mod preflight;
mod privacy;
mod server;
mod sidecar;
pub(crate) mod tail;
pub(crate) mod topology;

pub use cli::main;
