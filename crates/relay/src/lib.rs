//! The relay of [toa-outbox], which takes rows from a store to the sinks, and what operators do
//! with them.
//!
//! - [`relay`] starts and stops everything, and attaches the outboxes.
//! - `source` finds rows, [`pipeline`] sends them, and `upkeep` runs the background tasks.
//! - [`tenants`] runs a relay for each tenant that has work.
//! - [`registry`] records which sinks get which rows.
//! - [`health`] turns observations into issues.
//! - [`admin`] lists, replays and discards rows, for the library, the CLI and the console.
//!
//! This crate knows no database driver and no sink's protocol. It sees only the traits of
//! `toa_outbox_core`.
//!
//! It has no stable API. `toa_outbox` re-exports what is meant for services.
//!
//! [toa-outbox]: https://docs.rs/toa-outbox

#![forbid(unsafe_code)]
// `cargo test --doc` overrides `doctest = false`. tests/doctests runs these examples.
#![cfg(not(doctest))]

pub mod admin;
pub mod health;
pub mod pipeline;
pub mod registry;
pub mod relay;
mod source;
pub mod tenants;
pub mod upkeep;
