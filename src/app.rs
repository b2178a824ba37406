//! The `toa-outbox` binary: configuration file, CLI, console, health endpoints and sidecar.

mod check;
mod cli;
mod config;
mod connect;
mod console;
mod health;
mod outboxes;
mod parse;
mod privacy;
mod server;
mod sidecar;
mod telemetry;
mod timeline;

pub use cli::main;
