//! Black-box tests of the SQL stores. `cargo test` runs them on SQLite. To add a server, run
//! `cargo test --test sql -- --ignored ::postgres`.

mod charsets;
mod connections;
mod crashes;
mod delivery;
mod demo;
mod derived;
mod edge_cases;
mod errors;
mod failover;
mod fixture;
mod from;
mod health;
mod indexes;
mod library;
mod locks;
mod operate;
mod plans;
mod pooler;
mod privileges;
mod replay;
mod restore;
mod reused_ids;
mod schema;
mod sqlite;
mod stalls;
mod urls;
