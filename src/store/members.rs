//! The collection that stores membership groups and route claims.

pub(crate) mod claims;
pub(crate) mod codec;
pub(crate) mod snapshot;
pub(crate) mod watch;

/// The collection of the groups, in the database of the rows.
pub(crate) const COLLECTION: &str = "outbox_slots";

/// What stands before the names of a component's routes in its group: nothing where it is alone in there.
pub(crate) fn route_prefix(is_shared: bool, collection: &str) -> String {
    if is_shared {
        format!("{collection}/")
    } else {
        String::new()
    }
}
