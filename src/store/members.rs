//! The collection that stores membership groups and route claims.

pub(crate) mod claims;
pub(crate) mod codec;
#[cfg_attr(not(feature = "sidecar"), expect(dead_code))]
pub(crate) mod snapshot;
pub(crate) mod watch;

/// Lives in the same database as the outboxes.
pub(crate) const COLLECTION: &str = "outbox_members";

/// Returns the prefix for an outbox's route names, which only database-wide groups need.
pub(crate) fn route_prefix(is_shared: bool, collection: &str) -> String {
    if is_shared {
        format!("{collection}/")
    } else {
        String::new()
    }
}
