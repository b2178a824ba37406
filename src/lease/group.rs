//! The collection that stores one membership group per sink.

pub(crate) mod codec;
mod owners;
pub(crate) mod snapshot;
pub(crate) mod watch;

use std::fmt::Display;

use crate::{model::route::RouteId, routing::routes::covers};

pub(crate) use owners::Owners;

/// Lives in the same database as the outboxes.
pub(crate) const COLLECTION: &str = "outbox_members";

/// Returns the name of an outbox's route in a group document.
pub(crate) fn route_name(collection: &str, route: impl Display) -> String {
    format!("{collection}/{route}")
}

/// Returns `true` if the route with the [name](route_name) `route` carries every event of `other`.
pub(crate) fn covers_route(route: &str, other: &str) -> bool {
    let label = |rest: &str| RouteId::new("", &format!("*{rest}"));
    match (route.split_once("/*"), other.split_once("/*")) {
        _ if route == other => true,
        (Some((sink, wide)), Some((other_sink, narrow))) => {
            sink == other_sink && covers(&label(wide), &label(narrow))
        }
        _ => false,
    }
}

/// Returns the name under which a member lists its declaration of an outbox among its routes. It
/// cannot be mistaken for a route, because a collection name contains no `$`.
pub(crate) fn declaration_name(collection: &str, digest: &str) -> String {
    format!("${collection}/{digest}")
}

/// Returns the instance of a member. The member ids of one instance differ only in their suffix.
pub(crate) fn instance_of(member: &str) -> &str {
    member.rsplit_once('.').map_or(member, |id| id.0)
}
