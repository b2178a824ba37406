//! Looks after the rows of one outbox that are written while routes of a sink are expired.
//!
//! They finish without those routes, so that retention bounds the outbox. When a route returns, the
//! rows that are left become its dead letters, which an operator can replay.

use std::{collections::HashMap, sync::Arc};

use tokio::time::Instant;

use super::cleanup::dead_letter_missed;
use crate::{
    error::Result,
    model::{lane::LANES, route::RouteId, row::RowRef, transition::missed_fingerprint},
    operations::Operation,
    registry::{Gap, PROPAGATION_DELAY, RegistrySnapshot, cache::RegistryCache},
    relay::pipeline::{
        completer::{BATCH_SIZE, route_rows},
        worker::SinkHandle,
    },
    routing::routes::{RouteSet, Routes},
    store::{ReadLimit, RoutedRows, RowClass, StoreRef},
    util::clock::millis,
};

pub(crate) struct GapKeeper {
    pub(crate) store: StoreRef,
    pub(crate) routes: Arc<Routes>,
    pub(crate) cache: Arc<RegistryCache>,
    pub(crate) sinks: Vec<Arc<SinkHandle>>,
    pub(crate) operation: Operation,
}

/// The gap of each sink that has returned, and when its first search ended.
type Searches = HashMap<Arc<str>, (Gap, Instant)>;

impl GapKeeper {
    /// Runs after every refresh of the registry. Sends no request unless there is a gap.
    pub(crate) async fn run(self) {
        let mut searches = Searches::new();
        let mut snapshots = self.cache.subscribe();
        snapshots.mark_changed();
        while snapshots.changed().await.is_ok() {
            let result = self.run_once(&self.cache.snapshot(), &mut searches).await;
            self.operation.set_error(result.as_ref().err());
        }
    }

    async fn run_once(&self, snapshot: &RegistrySnapshot, searches: &mut Searches) -> Result<()> {
        let (outbox, registry) = (self.store.outbox(), &self.cache.registry);
        if snapshot.newer_format(outbox).is_some() {
            return Ok(());
        }
        registry.record_gaps(outbox, snapshot).await?;
        if !snapshot.expired_sinks(outbox).is_empty() {
            self.finish_rows(snapshot).await?;
        }
        for sink in &self.sinks {
            let name = &sink.worker.name;
            let gap = snapshot.gaps(outbox).find(|it| *it.0 == **name);
            let Some((_, gap)) = gap else { continue };
            let registered = snapshot.routes_to(outbox, name);
            let has_returned = |&index: &usize| {
                let route = &self.routes.list[index].id;
                registered.contains(route) && !gap.is_settled(route)
            };
            let served = snapshot.served(outbox, &self.routes);
            let routes = served.intersection(sink.routes).iter();
            let routes: RouteSet = routes.filter(has_returned).collect();
            // An ordered sink that starts over first takes the retained rows back by itself.
            let has_cursor = sink.worker.options.order.has_cursor();
            if routes.is_empty() || has_cursor && snapshot.is_taking_snapshot(outbox, name) {
                continue;
            }
            let first = searches.get(name).filter(|it| it.0 == *gap).map(|it| it.1);
            // Updates from before the return may have arrived during the first search.
            if first.is_some_and(|ended_at| ended_at.elapsed() <= PROPAGATION_DELAY) {
                continue;
            }
            self.search(name, routes, gap, &registered).await?;
            if first.is_none() {
                searches.insert(name.clone(), (gap.clone(), Instant::now()));
                continue;
            }
            let ids = self.routes.ids(routes);
            registry.settle_gap(outbox, name, gap, &ids).await?;
            searches.remove(name);
        }
        Ok(())
    }

    /// Finishes the due rows if every sink has expired, because no completer does that then.
    async fn finish_rows(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let outbox = self.store.outbox();
        let without_sinks = |snapshot: &RegistrySnapshot| {
            let registry = snapshot.registered_routes(outbox, &self.routes);
            (registry.routes.is_empty() && !registry.expired.is_empty()).then_some(registry)
        };
        if without_sinks(snapshot).is_none() {
            return Ok(());
        }
        let lanes = Vec::from_iter(0..LANES);
        let mut batches = self
            .store
            .find_due(&lanes, None, ReadLimit::rows(BATCH_SIZE as u32))
            .await?;
        while let Some(mut batch) = batches.next_batch().await? {
            let rows = Vec::from_iter(batch.rows().flatten().map(|(row, _)| row.to_ref()));
            if rows.is_empty() {
                continue;
            }
            self.cache.sync_routes(outbox).await?;
            let snapshot = self.cache.fresh_snapshot().await?;
            let Some(registry) = without_sinks(&snapshot) else {
                break;
            };
            route_rows(&self.store, &rows, &registry).await?;
        }
        Ok(())
    }

    /// Dead-letters the retained rows that `sink` has missed, on those of `routes` that carry them.
    async fn search(
        &self,
        sink: &str,
        routes: RouteSet,
        gap: &Gap,
        registered: &[RouteId],
    ) -> Result<()> {
        // The margin allows for a change of the server's clock.
        let since = gap.since.timestamp_millis() - millis(PROPAGATION_DELAY);
        let (fingerprint, mut count) = (missed_fingerprint(sink), 0);
        // Rows move through the classes in this order, so none slips past the search.
        for class in [
            RoutedRows::Outstanding,
            RoutedRows::Dead,
            RoutedRows::FinishedSince(since),
        ] {
            let class = RowClass::RoutedWith(fingerprint, class);
            let mut batches = self.store.scan(class).await?;
            while let Some(mut batch) = batches.next_batch().await? {
                let mut groups = HashMap::<&RouteId, Vec<RowRef>>::new();
                for (row, _) in batch.rows().flatten() {
                    let name = row.event.name().map(|name| &**name);
                    for route in routes.iter().map(|index| &self.routes.list[index]) {
                        // A condition that fails does so again in the replay, which reports it.
                        if gap.affects(&route.id, name, registered)
                            && route.matches(&row.event).unwrap_or(true)
                        {
                            groups.entry(&route.id).or_default().push(row.to_ref());
                        }
                    }
                }
                for (route, rows) in groups {
                    count += dead_letter_missed(&self.store, &rows, route).await?;
                }
            }
        }
        if count > 0 {
            tracing::warn!(
                outbox = self.store.name(),
                sink,
                rows = count,
                "the sink missed rows while it was expired; `toa-outbox status` shows how to replay them"
            );
        }
        Ok(())
    }
}
