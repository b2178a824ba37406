//! Support code for the tests and the benchmarks.
//!
//! - `servers/`: databases, brokers, a webhook and a TCP proxy, shared or private to a test
//! - `fixture/`: the [`Fixture`], which works on every store, and other helpers
//! - `features/`: the helpers of single features that two packages of tests share
//! - `scripts/`: install and run the servers, and run the tests and lints
//! - `macros/`: [`store_test`], which runs a test once per store

pub mod features;
mod fixture;
mod servers;

pub use fixture::*;
pub use servers::*;
pub use test_support_macros::store_test;
use uuid::Uuid;

/// Returns a unique name for a database, exchange or queue.
pub fn unique(prefix: &str) -> String {
    let id = Uuid::now_v7().simple().to_string();
    // Use only the random part, because database names are limited to 63 bytes.
    format!("{prefix}_{}", &id[20..])
}
