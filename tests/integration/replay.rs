//! Replaying and discarding deliveries, with the CLI and with the operator API.

mod admin;
mod bulk;
mod dead_letters;
mod delivered;
mod filters;
mod keys;
mod skipped;
mod slow;
mod timeline;
