//! The SQL store of [toa-outbox], for PostgreSQL, MySQL, MariaDB and SQLite. `schema/migrations/`
//! has the tables.
//!
//! This crate implements the traits of `toa_outbox_core::store`. It executes the transitions that
//! it is given, and knows no sink and no relay. It has no stable API.
//!
//! A row's `delivery` column holds its whole delivery state, so any read of a row is consistent.
//! `<table>_deliveries` only indexes that column, and has no entries for a row that every sink
//! accepted at the first attempt.
//!
//! Ids are assigned before the commit, so a row can appear behind any position. Nothing therefore
//! depends on a position: a row is delivered because its state says that it is outstanding.
//!
//! Queries write `state + 0` where the planner must not choose an index on `state`.
//!
//! `database` and `store` implement the two main traits. They build on `feed` (new rows),
//! `documents` (the registry), `inspect` (operators' queries), `rows`, `schema` and `connection`,
//! which add their methods to [`SqlHandle`] and [`Table`](rows::table::Table).
//!
//! [toa-outbox]: https://docs.rs/toa-outbox

#![forbid(unsafe_code)]

mod column_type;
pub mod connection;
mod database;
pub mod dialect;
mod documents;
mod endpoints;
pub mod error;
mod feed;
mod inspect;
mod maintenance;
mod names;
mod rows;
pub mod schema;
mod store;
mod tenants;
mod text;

pub use connection::{driver::SqlDriver, handle::SqlHandle};
pub use names::TableName;
pub use rows::writer::{Inserted, NewPayload, NewRow, StoredRow, Writer};
