//! The promises of the binary, tested from outside. Each module is a feature.
//!
//! This package does not depend on `toa-outbox`, so it is not rebuilt when that changes. Run it
//! from the root with `cargo test --test e2e`, which also builds the binary; `--package e2e` would
//! test whichever binary was built last.
//!
//! A test of behavior that the stores share runs on all of them; see `test_support::store_test`.
//! Its tags select the tier. Plain `cargo test` runs only the tests that need no server.

mod cli;
mod clients;
mod common;
mod console;
mod delivery;
mod endpoints;
mod health;
mod inspect;
mod ordering;
mod payloads;
mod registry;
mod replay;
mod restore;
mod routing;
mod setup;
mod sinks;
mod sql;
mod tenants;
mod toa;
mod writing;
