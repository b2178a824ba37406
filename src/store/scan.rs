//! The classes of rows that registration and cleanup scan for. Hot polls have their own methods.

use futures::{StreamExt, TryStreamExt};

use super::{BATCH_SIZE, RemainingRoutes, Store, StoredId, fetched_ref};
use crate::{
    error::Result,
    model::{
        route::RouteId,
        row::{Date, Row, RowRef},
    },
};

pub(crate) type RowPredicate<'a> = dyn Fn(&Row, &RemainingRoutes) -> bool + Sync + 'a;

/// The rows that [`Store::scan`] returns. Each class is served by an index.
///
/// Callers scan for `Unrouted`, `OutstandingOn` and `DeadBefore` until no row is left, so these
/// omit the rows that no update would change, and [`Store::scan_refs`] may end after one batch.
#[derive(Clone, Copy)]
pub(crate) enum RowClass<'a> {
    /// Without `deliveries`, and due.
    Due,
    /// Without `deliveries`, and not scheduled for later. Includes rows whose `pending` lies ahead.
    Unrouted,
    /// Scheduled, not routed yet, and without a dead letter on the route.
    ScheduledFor(&'a RouteId),
    /// With the route in `deliveries`.
    OutstandingOn(&'a RouteId),
    /// With a dead letter for the sink that is older than the time. A row may appear once for each.
    DeadBefore(&'a str, Date),
    /// With the fingerprint among those that it was routed with.
    RoutedWith(i32, RoutedRows),
}

/// The state of a row that has been routed.
#[derive(Clone, Copy)]
pub(crate) enum RoutedRows {
    Outstanding,
    /// With a dead letter and nothing outstanding.
    Dead,
    FinishedSince(i64),
}

impl dyn Store + '_ {
    /// Returns the ids of one batch of rows.
    pub(crate) async fn first_ids(&self, class: RowClass<'_>) -> Result<Vec<StoredId>> {
        let rows = self.scan_refs(class).await?.take(BATCH_SIZE as usize);
        rows.map_ok(|row| row.id).try_collect().await
    }

    /// Returns a batch of rows that are outstanding on `route`, each with the result of `test`, and
    /// `true` if there may be more. Rows without `deliveries` are included only if the route
    /// `is_registered`, and they are not scheduled for later. A malformed row fails the test.
    pub(crate) async fn find_outstanding(
        &self,
        route: &RouteId,
        is_registered: bool,
        test: &RowPredicate<'_>,
    ) -> Result<(Vec<(RowRef, bool)>, bool)> {
        let mut classes = vec![RowClass::OutstandingOn(route)];
        classes.extend(is_registered.then_some(RowClass::Unrouted));
        let (mut rows, mut has_more) = (Vec::new(), false);
        for class in classes {
            let (mut cursor, end) = (self.scan(class).await?, rows.len() + BATCH_SIZE as usize);
            while rows.len() < end
                && let Some(mut batch) = cursor.next_batch().await?
            {
                rows.extend(batch.rows().filter_map(|fetched| {
                    let row = fetched_ref(&fetched)?;
                    Some((row, fetched.is_ok_and(|(row, rest)| test(&row, &rest))))
                }));
            }
            has_more |= rows.len() >= end;
        }
        Ok((rows, has_more))
    }
}
