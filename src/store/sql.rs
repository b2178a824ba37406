//! Outboxes in PostgreSQL, MySQL, MariaDB and SQLite. `sql/migrations/` has the tables.
//!
//! A row's `delivery` column holds its whole delivery state, so any read of a row is consistent.
//! `<table>_deliveries` only indexes that column, and has no entries for a row that every sink
//! accepted at the first attempt.
//!
//! Ids are assigned before the commit, so a row can appear behind any position. Nothing therefore
//! depends on a position: a row is delivered because its state says that it is outstanding.
//!
//! Queries write `state + 0` where the planner must not choose an index on `state`.

mod backlog;
#[cfg(feature = "sidecar")]
pub(super) mod connect;
mod connector;
#[cfg(feature = "sidecar")]
pub(super) mod copy_trigger;
mod counters;
mod database;
#[cfg(feature = "sidecar")]
pub(super) mod ddl;
mod deliveries;
mod dialect;
mod driver;
mod duplicates;
mod file;
mod hazards;
mod idle;
mod indexes;
#[cfg(feature = "sidecar")]
mod inspect;
mod metadata;
mod numbering;
mod ordered;
mod pool;
#[cfg(feature = "sidecar")]
mod publication;
#[cfg(feature = "sidecar")]
mod rebuild;
mod renamed;
mod renewals;
mod row;
mod scan;
mod schema;
mod session;
mod settings;
mod table;
mod tail;
mod text;
mod update;
mod writer;
#[cfg(feature = "sidecar")]
mod writers;

pub(crate) use database::SqlDatabase;
pub(crate) use dialect::Dialect;
pub(crate) use driver::Driver;
pub(crate) use schema::TableName;
pub(crate) use writer::{Inserted, NewPayload, NewRow, Writer};

use super::{BATCH_SIZE, StoreOptions};
use driver::{NO_PARAMS, Params, Record, list};
use table::Table;
