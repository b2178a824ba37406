//! What every part of [toa-outbox] agrees on: the rows and their transitions, routing, settings,
//! leases, errors, telemetry, and the interfaces of [stores](store) and [sinks](sink).
//!
//! This crate knows no sink and no relay, and sends no request itself. Only `error` names a driver,
//! because the public error type converts from MongoDB's.
//!
//! The [glossary] defines the terms that all crates use.
//!
//! This crate has no stable API. `toa_outbox` re-exports what is meant for services.
//!
//! [toa-outbox]: https://docs.rs/toa-outbox

#![forbid(unsafe_code)]
// `cargo test --doc` overrides `doctest = false`. tests/doctests runs these examples.
#![cfg(not(doctest))]

#[cfg(not(unix))]
compile_error!(
    "toa-outbox supports Linux and macOS. On Windows, build it in WSL or in a container."
);

pub mod error;
#[doc = include_str!("../GLOSSARY.md")]
pub mod glossary {}
pub mod lease;
pub mod model;
pub mod operations;
pub mod routing;
pub mod settings;
pub mod sink;
pub mod store;
pub mod telemetry;
pub mod util;
