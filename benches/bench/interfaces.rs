//! Times each interface that users call, beside the same work by hand or on a smaller input.
//!
//! `benches/interfaces.py` turns these results, and those of the drains, into one table.

pub mod clients;
pub mod commands;
pub mod expiry;
pub mod library;
pub mod stores;
