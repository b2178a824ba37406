//! Runs the Node and Python packages' own test suites against real servers and the sidecar binary.
//!
//! `tests/support/scripts/clients.sh` installs their dependencies.

#[cfg(any(feature = "kafka", feature = "nats"))]
mod brokers;
