//! Creates and verifies the tables.

pub(crate) mod access;
mod catalog;
pub(crate) mod columns;
pub mod copy_trigger;
mod counters;
pub mod ddl;
mod duplicates;
mod foreign_triggers;
mod format;
mod hazards;
pub(crate) mod indexes;
pub(crate) mod install;
pub(crate) mod key_triggers;
mod migrations;
mod public_roles;
mod publication;
mod renamed;
pub(crate) mod section;
