//! The tests that need MongoDB, RabbitMQ or other programs. Each module is a suite of
//! `tests/support/test.sh`, and most tests share one set of servers.
//!
//! The merge gate leaves out ignored tests, and the suites that `test.sh` skips by name. A test
//! whose name starts with `child_process` is an entry point that other tests run.

mod clients;
mod commands;
mod console;
#[cfg(feature = "kafka")]
mod debezium;
mod diagnostics;
mod key_order;
mod leases;
mod library;
mod lifecycle;
mod log;
mod manifest;
mod sharding;
mod sidecar;
mod sinks;
mod storm;
