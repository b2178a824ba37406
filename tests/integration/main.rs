//! The tests that need MongoDB, RabbitMQ or other programs. Each module is a suite of
//! `tests/support/test.sh`, and all of them share one set of servers.
//!
//! A test that is slow or breaks a server is ignored, which leaves it to `make test-all`. A test
//! whose name starts with `child_process` is an entry point that other tests run.

mod clients;
mod commands;
mod console;
mod diagnostics;
mod key_order;
mod leases;
mod library;
mod lifecycle;
mod log;
mod sharding;
mod sidecar;
mod sinks;
mod storm;
