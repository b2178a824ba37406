//! The sinks of [toa-outbox], one module each. `common` has the settings that they share.
//!
//! A sink speaks its protocol and classifies errors. It knows no database, and leaves batching,
//! retries and circuit breaking to the relay.
//!
//! This crate has no stable API. `toa_outbox` re-exports what is meant for services.
//!
//! [toa-outbox]: https://docs.rs/toa-outbox

#![forbid(unsafe_code)]
// `cargo test --doc` overrides `doctest = false`. tests/doctests runs these examples.
#![cfg(not(doctest))]
#![cfg_attr(
    not(all(feature = "amqp", feature = "config")),
    allow(
        dead_code,
        reason = "each sink uses a part of `common`. The default features check for dead code."
    )
)]

#[cfg(feature = "amqp")]
pub mod amqp;
#[cfg(feature = "aws")]
pub mod aws;
mod common;
#[cfg(feature = "config")]
pub mod config;
pub mod file;
pub mod handler;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "kafka")]
pub mod kafka;
#[cfg(feature = "config")]
pub mod kinds;
#[cfg(feature = "nats")]
pub mod nats;
pub mod stdout;
