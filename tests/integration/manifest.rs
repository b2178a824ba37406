//! An outbox keeps its name, retention and format version through restores, copies and upgrades.

pub mod fixture;
mod formats;
mod ids;
mod migration;
mod names;
mod retention;
mod v1;
