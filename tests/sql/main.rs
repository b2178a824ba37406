//! Black-box tests of the SQL stores. `STORE` selects the engine, and defaults to SQLite.
//!
//! A test that does not apply to the selected engine returns at once.

#[path = "../support/mod.rs"]
mod support;

// This suite uses only part of the module.
#[allow(dead_code)]
#[path = "../sidecar/process.rs"]
mod process;

mod delivery;
mod demo;
mod edge_cases;
mod errors;
mod fixture;
mod library;
mod locks;
mod operate;
mod plans;
mod schema;
mod sqlite;
