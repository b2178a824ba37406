//! Updates the rows of routes that are new, changed, expired or removed.

use std::collections::{BTreeSet, HashMap};

use crate::{
    error::Result,
    model::{
        route::RouteId,
        row::{Date, EventKind, Row, RowRef},
        transition::{SkipCause, Transition},
    },
    registry::{Registration, Registry, RegistrySnapshot, cache::RegistryCache},
    routing::routes::{Routes, matches_name},
    store::{DeliveryUpdate, RemainingRoutes, RowClass, StoreRef, any_rows},
};

/// Like [`expire_route`], but does nothing if a new snapshot shows that the route is served again.
pub(crate) async fn expire_if_orphaned(
    cache: &RegistryCache,
    store: &StoreRef,
    local: &Routes,
    route: &RouteId,
) -> Result<bool> {
    let (outbox, snapshot) = (store.outbox(), cache.refresh().await?);
    let mut removals = snapshot.sinks_for(outbox).flat_map(|sink| &sink.removed);
    let is_orphaned = removals.any(|removed| removed.route == *route)
        || snapshot
            .registration(outbox, route)
            .is_some_and(Registration::is_expired);
    Ok(is_orphaned && expire_route(store, local, route, &snapshot, &cache.registry).await?)
}

/// Dead-letters one batch of an orphaned route's deliveries. Returns `true` if more may remain.
///
/// A delivery is completed instead if its route cannot carry the event, or if the same message is
/// outstanding for the sink through another pattern. Label conditions are not evaluated, because
/// the orphan's declaration may differ from ours.
pub(crate) async fn expire_route(
    store: &StoreRef,
    routes: &Routes,
    route: &RouteId,
    snapshot: &RegistrySnapshot,
    registry: &Registry,
) -> Result<bool> {
    let registrations = &snapshot.registered_routes(store.outbox(), routes);
    let registered = || registrations.routes.iter().map(|entry| &entry.route);
    let is_registered = registered().any(|known| known == route);
    let is_skippable = |row: &Row, remaining: &RemainingRoutes| {
        let has_other = |name: &str| {
            registered().any(|other| {
                let is_other = other != route && other.sink == route.sink;
                is_other && matches_name(other, name) && remaining.contains(other)
            })
        };
        match row.event.name() {
            None => route.kind() != EventKind::Change,
            Some(name) => !matches_name(route, name) || has_other(name),
        }
    };
    let (rows, mut has_more) = store
        .find_outstanding(route, is_registered, &is_skippable)
        .await?;
    // A route registered since `registrations` was read may need these rows, so start over.
    let current = registry.load_routes(store.outbox()).await?;
    if !current.has_same_routes(snapshot, store.outbox()) {
        return Ok(true);
    }
    // While the route is registered, every new row matches it, so a busy outbox would never finish.
    // Rows completed in the meantime list the route, and are found once it is marked as removed.
    has_more |= !is_registered && !rows.is_empty();
    let (skippable, outstanding): (Vec<_>, Vec<_>) = rows
        .into_iter()
        .partition(|(_, is_skippable)| *is_skippable);
    let ids = |rows: Vec<(RowRef, bool)>| Vec::from_iter(rows.into_iter().map(|it| it.0));
    if !skippable.is_empty() {
        let transition = Transition::Complete {
            registry: registrations,
            updates: &[(route.clone(), DeliveryUpdate::Delivered)],
        };
        store.apply(&ids(skippable), &transition).await?;
    }
    if !outstanding.is_empty() {
        let transition = Transition::DeadLetterOrphans {
            registry: registrations,
            route,
        };
        // No match may mean that the server refused the update for a stale snapshot.
        has_more |= store.apply(&ids(outstanding), &transition).await? == 0;
    }
    // Scheduled rows are routed once they are due, and the route will be gone by then.
    if is_registered && !has_more {
        let mut batches = store.scan(RowClass::ScheduledFor(route)).await?;
        while let Some(mut batch) = batches.next_batch().await? {
            let rows = Vec::from_iter(batch.rows().filter_map(|fetched| match fetched {
                Ok((row, remaining)) => (!is_skippable(&row, &remaining)).then(|| row.to_ref()),
                Err(malformed) => malformed.row,
            }));
            store
                .apply(&rows, &Transition::DeadLetterScheduled(route))
                .await?;
        }
    }
    Ok(has_more)
}

/// Lists each delivery that is outstanding under the pattern `from` under those of its sink's
/// routes `to` that select the event instead. Leaves it as it is if there are none. Idempotent.
pub(crate) async fn reassign_route(store: &StoreRef, from: &RouteId, to: &[RouteId]) -> Result<()> {
    let is_other = |route: &RouteId| route != from && route.kind() == EventKind::Named;
    if from.kind() != EventKind::Named || !to.iter().any(is_other) {
        return Ok(());
    }
    let mut batches = store.scan(RowClass::OutstandingOn(from)).await?;
    while let Some(mut batch) = batches.next_batch().await? {
        let mut groups = HashMap::<Vec<RouteId>, Vec<RowRef>>::new();
        for (row, remaining) in batch.rows().flatten() {
            // Routing lists a row under all patterns, so `from` may not select it.
            let Some(name) = row.event.name().filter(|name| matches_name(from, name)) else {
                continue;
            };
            let to = Vec::from_iter(to.iter().filter(|it| matches_name(it, name)).cloned());
            let is_listed = to.contains(from) && to.iter().all(|it| remaining.contains(it));
            if !to.is_empty() && !is_listed {
                groups.entry(to).or_default().push(row.to_ref());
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

/// Skips the `routes` of a sink that starts now. `snapshot` must be read after `rows` were listed.
pub(crate) async fn skip_rows(
    store: &StoreRef,
    rows: &[RowRef],
    routes: &[RouteId],
    snapshot: &RegistrySnapshot,
) -> Result<u64> {
    let registry = &snapshot.registered_routes(store.outbox(), &Routes::default());
    let transition = Transition::SkipBacklog { routes, registry };
    store.apply(rows, &transition).await
}

/// Gives `route` a dead letter in those of `rows` that finished without it while it was expired.
pub(super) async fn dead_letter_missed(
    store: &StoreRef,
    rows: &[RowRef],
    route: &RouteId,
) -> Result<u64> {
    let transition = Transition::DeadLetterMissed(route);
    store.apply(rows, &transition).await
}

/// Deletes a removed route from one batch of rows. Hands each delivery to those of the sink's
/// remaining patterns that select it, and cancels it if there are none.
///
/// Returns `false` if no rows remain or the route was registered again.
pub(crate) async fn release_route(
    store: &StoreRef,
    route: &RouteId,
    registry: &Registry,
) -> Result<bool> {
    let ids = store.first_ids(RowClass::OutstandingOn(route)).await?;
    if ids.is_empty() {
        return Ok(false);
    }
    let rows = store.summaries(&ids).await?;
    let (outbox, mut snapshot) = (store.outbox(), registry.load().await?);
    snapshot.include(outbox);
    if snapshot.registration(outbox, route).is_some() {
        return Ok(false);
    }
    // Rows can share an id. A pattern that one of them does not need sends nothing for it.
    let mut carriers = HashMap::<_, BTreeSet<_>>::new();
    for row in rows {
        let to = snapshot.carriers(outbox, route, row.name.as_deref());
        carriers.entry(row.id).or_default().extend(to);
    }
    let mut groups = HashMap::<_, Vec<_>>::new();
    for id in ids {
        let to = Vec::from_iter(carriers.get(&id.to_string()).into_iter().flatten().cloned());
        groups.entry(to).or_default().push(RowRef::any(id));
    }
    for (to, rows) in &groups {
        let transition = if to.is_empty() {
            let read_at = snapshot.read_at;
            Transition::Cancel { route, read_at }
        } else {
            Transition::Reassign { from: route, to }
        };
        store.apply_stored(rows, &transition).await?;
    }
    Ok(true)
}

/// Marks the sink's dead letters that are older than `cutoff` as skipped.
pub(crate) async fn prune_dead(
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
