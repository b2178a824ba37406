//! Replaying and discarding deliveries, with the CLI and with the operator API.

mod admin;
mod dead_letters;
mod delivered;
mod skipped;
