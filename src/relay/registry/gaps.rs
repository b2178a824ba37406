//! Looks after the rows of one outbox that are written while a sink is expired.
//!
//! They finish without the sink, so that retention bounds the outbox. When the sink returns, those
//! that are left become its dead letters, which an operator can replay. A sink with commit or audit
//! order needs none, because it starts over with all retained rows.

use std::{collections::HashMap, sync::Arc};

use tokio::time::Instant;

use super::RegistryCache;
use crate::{
    error::Result,
    model::{clock::millis, lane::LANES, row::RowRef, transition::missed_fingerprint},
    relay::{
        completer::{BATCH_SIZE, dead_letter_missed, route_rows},
        operations::Operation,
    },
    routing::routes::{RouteSet, Routes},
    store::{
        RoutedRows, StoreRef,
        registry::{Gap, PROPAGATION_DELAY, RegistrySnapshot},
    },
};

pub(in crate::relay) struct GapKeeper {
    pub(in crate::relay) store: StoreRef,
    pub(in crate::relay) routes: Arc<Routes>,
    pub(in crate::relay) cache: Arc<RegistryCache>,
    pub(in crate::relay) operation: Operation,
}

/// The gap of each sink that has returned, and when its first search ended.
type Searches = HashMap<String, (Gap, Instant)>;

impl GapKeeper {
    /// Runs after every refresh of the registry. Sends no request unless there is a gap.
    pub(in crate::relay) async fn run(self) {
        let mut searches = Searches::new();
        let mut snapshots = self.cache.snapshot.subscribe();
        snapshots.mark_changed();
        while snapshots.changed().await.is_ok() {
            let result = self.run_once(&self.cache.snapshot(), &mut searches).await;
            self.operation.set_error(result.as_ref().err());
        }
    }

    async fn run_once(&self, snapshot: &RegistrySnapshot, searches: &mut Searches) -> Result<()> {
        let (collection, registry) = (self.store.collection(), &self.cache.registry);
        if snapshot.newer_format(collection).is_some() {
            return Ok(());
        }
        for sink in snapshot.unrecorded_gaps(collection) {
            registry.record_gap(collection, sink).await?;
        }
        let expired = snapshot.expired_sinks(collection);
        if !expired.is_empty() {
            self.finish_rows(snapshot).await?;
        }
        let served = snapshot.served(collection, &self.routes);
        for (sink, gap) in Vec::from_iter(snapshot.gaps(collection)) {
            let routes = served.intersection(self.routes.for_sink(sink));
            if routes.is_empty() || expired.iter().any(|name| name == sink) {
                continue;
            }
            match searches.get(sink).copied().filter(|it| it.0 == gap) {
                None => {
                    self.search(sink, routes, gap).await?;
                    searches.insert(sink.to_owned(), (gap, Instant::now()));
                }
                // Updates from before the sink's return may have arrived during the first search.
                Some((_, searched_at)) if searched_at.elapsed() > PROPAGATION_DELAY => {
                    self.search(sink, routes, gap).await?;
                    registry.close_gap(collection, sink, Some(gap)).await?;
                    searches.remove(sink);
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Finishes the due rows if every sink has expired, because no completer does that then.
    async fn finish_rows(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        let collection = self.store.collection();
        let without_sinks = |snapshot: &RegistrySnapshot| {
            let registry = snapshot.registered_routes(collection, &self.routes);
            (registry.routes.is_empty() && !registry.expired.is_empty()).then_some(registry)
        };
        if without_sinks(snapshot).is_none() {
            return Ok(());
        }
        let lanes = Vec::from_iter(0..LANES);
        let mut batches = self.store.find_due(&lanes, None, BATCH_SIZE as u32).await?;
        while let Some(mut batch) = batches.next_batch().await? {
            let rows = Vec::from_iter(batch.rows().flatten().map(|(row, _)| row.to_ref()));
            if rows.is_empty() {
                continue;
            }
            self.cache.sync_routes(collection).await?;
            let snapshot = self.cache.fresh_snapshot().await?;
            let Some(registry) = without_sinks(&snapshot) else {
                break;
            };
            route_rows(&self.store, &rows, &registry).await?;
        }
        Ok(())
    }

    /// Dead-letters the retained rows that `sink` has missed, on those of `routes` that carry them.
    async fn search(&self, sink: &str, routes: RouteSet, gap: Gap) -> Result<()> {
        let list = &self.routes.list;
        if routes.iter().any(|index| list[index].order.is_ordered()) {
            return Ok(());
        }
        // The margin allows for a change of the server's clock.
        let since = gap.since.timestamp_millis() - millis(PROPAGATION_DELAY);
        let (fingerprint, mut count) = (missed_fingerprint(sink), 0);
        // Rows move through the classes in this order, so none slips past the search.
        for class in [
            RoutedRows::Outstanding,
            RoutedRows::Dead,
            RoutedRows::FinishedSince(since),
        ] {
            let mut batches = self.store.find_routed(class, fingerprint).await?;
            while let Some(mut batch) = batches.next_batch().await? {
                let mut groups = HashMap::<RouteSet, Vec<RowRef>>::new();
                for (row, _) in batch.rows().flatten() {
                    // A condition that fails does so again in the replay, which reports it.
                    let carries = |&index: &usize| list[index].matches(&row.event).unwrap_or(true);
                    // A named event is one message, however many patterns select it.
                    let max = row.event.name().map_or(usize::MAX, |_| 1);
                    let group = groups.entry(routes.iter().filter(carries).take(max).collect());
                    group.or_default().push(row.to_ref());
                }
                groups.remove(&RouteSet::default());
                for (routes, rows) in groups {
                    let routes = self.routes.ids(routes);
                    count += dead_letter_missed(&self.store, &rows, &routes).await?;
                }
            }
        }
        if count > 0 {
            tracing::warn!(
                outbox = self.store.collection(),
                sink,
                rows = count,
                "the sink missed rows while it was expired; `toa-outbox status` shows how to replay them"
            );
        }
        Ok(())
    }
}
