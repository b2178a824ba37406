//! The `toa-outbox` binary: configuration file, CLI, console, health endpoints and sidecar.

mod cli;
mod config;
mod console;
mod health;
pub(crate) mod parse;
mod preflight;
mod privacy;
mod server;
mod sidecar;

pub use cli::main;
