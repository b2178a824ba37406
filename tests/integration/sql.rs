//! What only the SQL stores have: URLs, connections, locks, poolers, query plans and triggers.

mod pooler;
