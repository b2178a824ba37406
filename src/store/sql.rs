//! Outboxes in PostgreSQL, MySQL, MariaDB and SQLite. `sql/schema/migrations/` has the tables.
//!
//! A row's `delivery` column holds its whole delivery state, so any read of a row is consistent.
//! `<table>_deliveries` only indexes that column, and has no entries for a row that every sink
//! accepted at the first attempt.
//!
//! Ids are assigned before the commit, so a row can appear behind any position. Nothing therefore
//! depends on a position: a row is delivered because its state says that it is outstanding.
//!
//! Queries write `state + 0` where the planner must not choose an index on `state`.

pub(crate) mod connection;
mod database;
mod dialect;
mod documents;
pub(crate) mod feed;
mod inspect;
pub(crate) mod rows;
pub(crate) mod schema;
mod store;
mod text;

pub(crate) use connection::driver::Driver;
pub(crate) use database::SqlDatabase;
pub(crate) use dialect::Dialect;
pub(crate) use rows::application::{Inserted, NewPayload, NewRow, Writer};
pub(crate) use schema::TableName;

use super::{BATCH_SIZE, StoreOptions};
use connection::driver::{NO_PARAMS, Params, Record, list};
use store::Table;
