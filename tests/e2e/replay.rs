//! Replaying and discarding deliveries, with the CLI and with the operator API.

mod bulk;
mod filters;
mod keys;
mod slow;
mod timeline;
