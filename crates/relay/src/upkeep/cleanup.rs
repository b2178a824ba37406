//! Updates the rows of routes that are new, changed, abandoned or removed.
//!
//! A handler is *abandoned* once no instance has run it for its grace period.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *routed* and *registry*.

#![expect(
    clippy::disallowed_types,
    reason = "the deliveries of changed routes must follow"
)]

use std::collections::{BTreeSet, HashMap};

use toa_outbox_core::{
    error::Result,
    model::{
        event::EventKind,
        route::RouteId,
        row::{Date, RowRef},
        transition::{DeliveryUpdate, SkipCause, Transition},
    },
    routing::routes::{Routes, carries, matches_name},
    store::{BATCH_SIZE, RowClass, StoreRef, any_rows, backlog::WaitingPartition, fetched_ref},
};

use crate::registry::{Registry, RegistrySnapshot, SinkRecord};

/// Routes the unrouted rows, so that they list the routes that are registered now. Stops if another
/// instance registers one of the `starting` sinks, which are not to get them.
pub async fn route_backlog(
    store: &StoreRef,
    starting: &[String],
    registry: &Registry,
) -> Result<()> {
    let outbox = store.outbox();
    loop {
        let rows = any_rows(store.first_ids(RowClass::Unrouted).await?);
        // Read after the rows, so that it has every sink that was active when they were committed.
        let snapshot = registry.load_routes(outbox).await?;
        let is_registered = |sink: &String| !snapshot.routes_to(outbox, sink).is_empty();
        if rows.is_empty() || starting.iter().any(is_registered) {
            return Ok(());
        }
        // The routes of an outbox that has moved are unknown, because it may get another name.
        if snapshot.moved(outbox).is_some() {
            return Ok(());
        }

        let transition = Transition::Complete {
            registry: &snapshot.registered_routes(outbox, &Routes::default()),
            updates: &[],
        };
        store.apply_stored(&rows, &transition).await?;
        // A busy outbox always has a few new rows.
        if rows.len() < BATCH_SIZE as usize {
            return Ok(());
        }
    }
}

/// Ends the deliveries on a `route` of `handler` in one `class` of rows. They become dead letters
/// until the handler is abandoned, and are skipped from then on.
///
/// Returns `false` if some may remain, because the handler's registration has changed or an update
/// came too late. Label conditions are not evaluated, because only the handler's instances know
/// them.
pub(super) async fn abandon_route(
    store: &StoreRef,
    handler: &SinkRecord,
    route: &RouteId,
    class: RowClass<'_>,
    registry: &Registry,
) -> Result<bool> {
    let outbox = store.outbox();
    // `class` selects either the rows that are not routed yet, or those that list `route`.
    let mut batches = store.scan(class).await?;
    while let Some(mut batch) = batches.next_batch().await? {
        // Sort the rows by what becomes of their delivery.
        let mut unselected = Vec::new();
        let mut skipped = Vec::new();
        let mut dead = Vec::new();
        for fetched in batch.rows() {
            let rows = match &fetched {
                // The route does not carry this event, so there is nothing to deliver.
                Ok((row, _)) if !carries(route, row.event.name()) => &mut unselected,
                // A skipped row expires. One that an operator has replayed must not, so it becomes
                // a dead letter again, as does a malformed row.
                Ok((_, remaining)) if handler.is_abandoned && !remaining.is_replayed(route) => {
                    &mut skipped
                }
                _ => &mut dead,
            };
            rows.extend(fetched_ref(&fetched));
        }
        drop(batch);

        // Stop if an instance has registered the handler again. The registry is read after the
        // rows, so that no row which was committed after such a registration is ended.
        let snapshot = registry.load_routes(outbox).await?;
        if !is_unchanged(handler, &snapshot) {
            return Ok(false);
        }

        // The updates also route the rows that are not routed yet, which takes all registered
        // routes.
        let registry = &snapshot.registered_routes(outbox, &Routes::default());
        let updates = &[(route.clone(), DeliveryUpdate::Unselected)];
        let skip = Transition::SkipOutstanding {
            registry,
            route,
            cause: SkipCause::Abandoned,
        };
        for (rows, transition) in [
            (unselected, Transition::Complete { registry, updates }),
            (skipped, skip),
            (dead, Transition::DeadLetterAbandoned { registry, route }),
        ] {
            if !rows.is_empty() {
                store.apply(&rows, &transition).await?;
            }
        }
        // The server refuses an update based on a stale snapshot, so rows may remain.
        if !snapshot.is_fresh() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns `true` if `handler` has neither returned nor been abandoned since its record was read.
fn is_unchanged(handler: &SinkRecord, snapshot: &RegistrySnapshot) -> bool {
    snapshot.records(&handler.outbox).iter().any(|current| {
        current.sink == handler.sink
            && current.registered_at == handler.registered_at
            && current.is_abandoned == handler.is_abandoned
    })
}

/// Moves each delivery that is outstanding under the pattern `from` to those patterns in `to` that
/// select its event. A delivery that none of them selects is left unchanged. Idempotent.
pub(crate) async fn reassign_route(store: &StoreRef, from: &RouteId, to: &[RouteId]) -> Result<()> {
    // Only patterns can take over each other's deliveries, and `to` needs one besides `from`.
    let is_other = |route: &RouteId| route != from && route.kind() == EventKind::Named;
    if from.kind() != EventKind::Named || !to.iter().any(is_other) {
        return Ok(());
    }

    let mut batches = store.scan(RowClass::OutstandingOn(from)).await?;
    while let Some(mut batch) = batches.next_batch().await? {
        // Group the rows by their new patterns, so that each group takes one update.
        let mut groups = HashMap::<Vec<RouteId>, Vec<RowRef>>::new();
        // `flatten` drops malformed rows. `remaining` holds a row's outstanding routes.
        for (row, remaining) in batch.rows().flatten() {
            // Routing lists a row under all patterns, so `from` may not select it.
            let Some(name) = row.event.name().filter(|name| matches_name(from, name)) else {
                continue;
            };

            let targets: Vec<_> = to
                .iter()
                .filter(|route| matches_name(route, name))
                .cloned()
                .collect();
            // The update would change nothing if the row keeps `from` and has all targets already.
            let is_listed =
                targets.contains(from) && targets.iter().all(|route| remaining.contains(route));
            if !targets.is_empty() && !is_listed {
                groups.entry(targets).or_default().push(row.to_ref());
            }
        }
        drop(batch);

        for (to, rows) in &groups {
            store
                .apply(rows, &Transition::Reassign { from, to })
                .await?;
        }
    }
    Ok(())
}

/// Deletes a removed route from one batch of rows. Hands each delivery to those of the sink's
/// remaining patterns that select it, and cancels it if there are none.
///
/// Returns `true` if it has handled a batch and should be called again, and `false` if no rows
/// remain or the route was registered again.
pub async fn release_route(store: &StoreRef, route: &RouteId, registry: &Registry) -> Result<bool> {
    let ids = store.first_ids(RowClass::OutstandingOn(route)).await?;
    let mut waiting = Vec::new();
    if ids.is_empty() {
        waiting = store.waiting_partitions(&route.sink, usize::MAX).await?;
        if waiting.is_empty() {
            return Ok(false);
        }
    }

    let rows = store.summaries(&ids).await?;
    let outbox = store.outbox();
    let mut snapshot = registry.load().await?;
    // A snapshot covers only the outboxes that were ever declared or attached, so add this one.
    snapshot.include(outbox);
    if snapshot.registration(outbox, route).is_some() {
        return Ok(false);
    }
    if ids.is_empty() {
        return resume_route(store, route, &waiting).await;
    }

    // Find the routes that take over each row's delivery. Ids can repeat, as after a restore. Such
    // rows get the union, which is harmless: a pattern sends nothing for a row that it does not
    // select.
    let mut carriers = HashMap::<_, BTreeSet<_>>::new();
    for row in rows {
        let to = snapshot.carriers(outbox, route, row.name.as_deref());
        carriers.entry(row.id).or_default().extend(to);
    }

    // Group the rows by those routes, so that each group takes one update.
    let mut groups = HashMap::<_, Vec<_>>::new();
    for id in ids {
        let to: Vec<_> = carriers
            .get(&id.to_string())
            .into_iter()
            .flatten()
            .cloned()
            .collect();
        // `any` refers to every row with this id, including such duplicates.
        groups.entry(to).or_default().push(RowRef::any(id));
    }

    for (to, rows) in &groups {
        let transition = if to.is_empty() {
            // The update does not apply if the registry was read too long ago, because the route
            // may have been registered again since.
            let expires_at = snapshot.expires_at();
            Transition::Cancel { route, expires_at }
        } else {
            Transition::Reassign { from: route, to }
        };
        store.apply_stored(rows, &transition).await?;
    }
    Ok(true)
}

/// Makes one batch of the deliveries on `route` outstanding again, in each of the `partitions` in
/// which they may wait for a consumer. Returns `true` if there were any.
async fn resume_route(
    store: &StoreRef,
    route: &RouteId,
    partitions: &[WaitingPartition],
) -> Result<bool> {
    let mut resumed = 0;
    for partition in partitions {
        let waiting = partition.on(route);
        let rows = any_rows(store.first_ids(RowClass::Waiting(waiting)).await?);
        resumed += store
            .apply_stored(&rows, &Transition::Resume(waiting))
            .await?;
    }
    Ok(resumed > 0)
}

/// Marks the sink's dead letters that are older than `cutoff` as skipped.
pub async fn prune_dead(
    store: &StoreRef,
    sink: &str,
    cutoff: Date,
    cause: SkipCause,
) -> Result<()> {
    let transition = Transition::PruneDead {
        sink,
        before: cutoff,
        cause,
    };
    loop {
        let rows = store.first_ids(RowClass::DeadBefore(sink, cutoff)).await?;
        if rows.is_empty() || store.apply_stored(&any_rows(rows), &transition).await? == 0 {
            return Ok(());
        }
    }
}
