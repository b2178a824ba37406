//! The promises of the library, alone and beside the binary, tested from outside. Each module is a
//! feature. A test that only runs the binary belongs in `tests/e2e`, unless it needs the client of
//! Kafka, NATS or AWS.
//!
//! A test of behavior that the stores share runs on all of them; see `test_support::store_test`.
//! Its tags select the tier. Plain `cargo test` does not build these tests.

mod clients;
mod common;
#[cfg(feature = "kafka")]
mod debezium;
mod delivery;
mod health;
mod inbox;
mod inspect;
mod ordering;
mod payloads;
mod registry;
mod replay;
mod restore;
mod routing;
mod scenarios;
mod setup;
mod sinks;
mod sql;
mod toa;
mod writing;
