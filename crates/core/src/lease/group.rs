//! The stored membership groups, one per sink.

pub mod codec;
mod owners;
pub mod snapshot;
pub(crate) mod watch;

use std::{fmt::Display, sync::Arc, time::Duration};

use async_trait::async_trait;
use bson::Document;

use super::protocol::{Request, Response};
use crate::{error::Result, model::route::RouteId, routing::routes::covers};
use codec::RequestError;

pub use owners::Owners;

pub(crate) type GroupStoreRef = Arc<dyn GroupStore>;

/// Stores the group documents, in the form of [`codec`].
#[async_trait]
pub trait GroupStore: Send + Sync {
    /// Returns the qualified name of the collection or table, for errors.
    fn groups_name(&self) -> String;

    /// Executes a membership request atomically. The caller drops the future after `timeout`.
    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError>;

    /// Reads at least the `protocol`, `epoch` and `members.ackedEpoch` of a group. They need not be
    /// durable yet. The caller drops the future some time after `timeout`.
    async fn poll_group(&self, group: &str, timeout: Duration) -> Result<Option<Document>>;

    /// Returns all group documents, and the server's time in Unix milliseconds. That may be zero if
    /// there are none.
    async fn read_groups(&self) -> Result<(Vec<Document>, i64)>;
}

/// Returns the name of an outbox's route in a group document.
pub(crate) fn route_name(outbox: &str, route: impl Display) -> String {
    format!("{outbox}/{route}")
}

/// Returns `true` if the route with the [name](route_name) `route` carries every event of `other`.
pub(crate) fn covers_route(route: &str, other: &str) -> bool {
    if route == other {
        return true;
    }
    let (Some((sink, wide)), Some((other_sink, narrow))) =
        (route.split_once("/*"), other.split_once("/*"))
    else {
        return false;
    };

    let route_id = |rest: &str| RouteId::new("", &format!("*{rest}"));
    sink == other_sink && covers(&route_id(wide), &route_id(narrow))
}

/// Returns the name under which a member lists its declaration of an outbox among its routes. It
/// cannot be mistaken for a route, because an outbox name contains no `$`.
pub(crate) fn declaration_name(outbox: &str, digest: &str) -> String {
    format!("${outbox}/{digest}")
}

/// Returns the instance of a member. The member ids of one instance differ only in their suffix.
pub fn instance_of(member: &str) -> &str {
    member
        .rsplit_once('.')
        .map_or(member, |(instance, _)| instance)
}
