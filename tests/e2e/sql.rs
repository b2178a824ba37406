//! What only the SQL stores have: URLs, connections, locks, poolers, query plans and triggers.

mod connections;
mod failover;
mod from;
mod locks;
mod plans;
mod snapshots;
mod sqlite;
mod urls;
