//! An outbox keeps its name, retention and format version through restores, copies and upgrades.

mod constraints;
pub mod fixture;
mod formats;
mod ids;
mod names;
mod retention;
pub mod rotation;
mod unconfirmed;
