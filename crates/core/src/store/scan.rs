//! The classes of rows that registration and cleanup scan for. Hot polls have their own methods.

use crate::model::{route::RouteId, row::Date, transition::Waiting};

/// The rows that [`Store::scan`](super::Store::scan) returns. Each class is served by an index.
///
/// Callers scan until no row is left, so each class omits the rows that no update would change.
#[derive(Clone, Copy)]
pub enum RowClass<'a> {
    /// Without `deliveries`, and not scheduled for later. Includes rows whose `pending` lies ahead.
    Unrouted,
    /// With the route in `deliveries`.
    OutstandingOn(&'a RouteId),
    /// With a dead letter for the sink that is older than the time. A row may appear once for each.
    DeadBefore(&'a str, Date),
    /// With a message that waits for a consumer.
    Waiting(Waiting<'a>),
}
