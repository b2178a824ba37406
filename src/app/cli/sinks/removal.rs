//! What `sinks remove` and `sinks narrow` share: counting, unregistering and cancelling deliveries.
//!
//! A route is either declared or derived from a selector. A declaration overrides the selectors.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *selector* and *tombstone*.

use std::collections::HashSet;

use futures::TryStreamExt;
use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    model::route::RouteId,
    routing::{outbox_name::OutboxName, routes::carries},
    store::{
        DatabaseRef, RowClass, StoreRef, fetched_ref,
        inspect::{RowQuery, StateFilter},
    },
    util::text::plural,
};
use toa_outbox_relay::{
    admin::{
        audit::Audit,
        load_registry,
        sinks::{sink_backlog, store_with_rows},
    },
    health::sink::{MAX_COUNT, is_truncated},
    registry::{Registry, RegistrySnapshot, SinkRecord},
    upkeep::cleanup::release_route,
};

use crate::app::{cli::output::format_count, config::Config, outboxes::Outboxes};

/// The routes that one sink loses in one outbox. Counts are capped as in `status`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Removal {
    #[serde(skip)]
    pub(super) record: SinkRecord,
    #[serde(skip)]
    pub(super) routes: Vec<RouteId>,
    /// The routes that the sink has afterwards.
    #[serde(skip)]
    pub(super) kept: Vec<RouteId>,
    #[serde(skip)]
    pub(super) registry: Registry,
    /// `None` if the outbox has no rows.
    #[serde(skip)]
    pub(super) store: Option<StoreRef>,
    #[serde(skip)]
    pub(super) title: OutboxName,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    sink: String,
    outbox: String,
    component: String,
    /// The rows with a delivery that is dropped.
    #[serde(rename = "backlog")]
    pub(super) outstanding: u64,
    #[serde(rename = "backlogMore")]
    outstanding_more: bool,
    /// The rows that are scheduled for later, and will not be sent to the sink.
    pub(super) scheduled: u64,
    dead: u64,
    dead_more: bool,
    pub(super) done: bool,
}

impl Removal {
    /// Counts the deliveries that the sink loses in one outbox if `routes` are removed and `kept`
    /// remain. Changes nothing.
    pub(super) async fn plan(
        outboxes: &Outboxes,
        record: &SinkRecord,
        routes: Vec<RouteId>,
        kept: &[RouteId],
    ) -> Result<Self> {
        // `None` if the outbox has no rows, or its table is gone.
        let store = store_with_rows(&outboxes.database, record).await?;

        // Count the sink's unfinished deliveries: those that await an attempt (`outstanding`),
        // those of events that are scheduled for later, and dead letters.
        let mut outstanding = 0;
        let mut scheduled = 0;
        let mut dead = 0;
        if let Some(store) = &store {
            dead = store.count_dead(&record.sink, MAX_COUNT).await?;
            scheduled = count_scheduled(store, &routes, kept).await?;
            // If no route remains, the whole backlog is lost. Otherwise, count only the rows whose
            // event matches none of the `kept` routes.
            outstanding = if kept.is_empty() {
                sink_backlog(store, record).await?.rows
            } else {
                count_dropped(store, &routes, kept).await?
            };
            outstanding += count_waiting(store, &record.sink, &routes, kept).await?;
        }

        let title = outboxes.names.get(&record.outbox);
        Ok(Self {
            record: record.clone(),
            routes,
            kept: kept.to_vec(),
            registry: Registry::new(&outboxes.database),
            store,
            tenant: outboxes.database.tenancy().map(|it| it.tenant.to_string()),
            sink: record.sink.clone(),
            outbox: title.table.clone(),
            component: title.name.clone(),
            title,
            outstanding,
            // Counting stops at `MAX_COUNT`, in which case there may be more.
            outstanding_more: is_truncated(outstanding),
            scheduled,
            dead,
            dead_more: is_truncated(dead),
            done: false,
        })
    }

    fn has_rows(&self) -> bool {
        self.outstanding + self.scheduled + self.dead > 0
    }

    /// Describes the removal in one line. `change` and `dead_action` end in a participle.
    pub(super) fn describe(&self, change: &str, dead_action: &str) -> String {
        let outstanding = format_count(self.outstanding, self.outstanding_more);
        let mut outstanding = plural(outstanding, "backlog row");
        if self.scheduled > 0 {
            let scheduled = format_count(self.scheduled, is_truncated(self.scheduled));
            outstanding += &format!(" and {}", plural(scheduled, "scheduled row"));
        }
        let dead = plural(format_count(self.dead, self.dead_more), "dead letter");

        // A relay cancels the last deliveries once the removal has taken effect everywhere.
        let (would, will) = if self.done {
            ("", "will be ")
        } else {
            ("would be ", "would be ")
        };
        let tenant = self.tenant.as_ref();
        let tenant = tenant.map_or(String::new(), |tenant| format!("{tenant}: "));
        format!(
            "{tenant}{} of {}: {would}{change}, deliveries of {outstanding} {will}dropped, {dead} {would}{dead_action}",
            self.sink, self.title
        )
    }
}

/// Returns the rows that `plan` finds the tenants of `home` to lose, if it has any. Their relays
/// cancel those deliveries, once the home has changed.
pub(super) async fn plan_tenants(
    config: &Config,
    home: &DatabaseRef,
    plan: impl AsyncFn(&Outboxes, &RegistrySnapshot) -> Result<Vec<Removal>>,
) -> Result<Vec<Removal>> {
    let Some(directory) = config.directory(home)? else {
        return Ok(Vec::new());
    };

    let mut removals = Vec::new();
    for tenant in directory.list().await?.tenants {
        let outboxes = Outboxes::find(&directory.open(&tenant), config, &[]).await?;
        if !outboxes.handles.is_empty() {
            let snapshot = load_registry(&outboxes.database, &outboxes.handles).await?;
            removals.extend(plan(&outboxes, &snapshot).await?);
        }
    }
    removals.retain(Removal::has_rows);
    Ok(removals)
}

/// Unregisters the routes of `removals` and the `selectors` of `sink`. Hands each of their
/// deliveries to the sink's remaining patterns, and cancels it if none selects it.
///
/// Instances with a stale registry snapshot may still record deliveries for a removed route. They
/// cancel those within a minute.
pub(super) async fn apply(
    database: &DatabaseRef,
    sink: &str,
    removals: &mut [Removal],
    selectors: &[RouteId],
) -> Result<()> {
    // Mark all routes as removed before updating rows, so that no instance adds them back.
    // Discovered routes come first: without their selector, they would vanish and leave no
    // tombstone. Declared routes come last: the old selectors would otherwise take over their
    // outbox.
    let registry = Registry::new(database);
    let (declared, discovered): (Vec<_>, Vec<_>) = removals
        .iter()
        .partition(|removal| removal.record.is_declared());
    for removal in discovered {
        registry.remove(&removal.record, &removal.routes).await?;
    }
    registry.remove_selectors(sink, selectors).await?;
    for removal in declared {
        registry.remove(&removal.record, &removal.routes).await?;
    }

    for removal in removals {
        if let Some(store) = &removal.store {
            for route in &removal.routes {
                // Each call updates one batch of rows, and returns `false` once none remain.
                while release_route(store, route, &registry).await? {}
            }
        }
        removal.done = true;
    }
    Ok(())
}

/// Completes the audit log entry of `removals`. The texts are as for [`Removal::describe`].
pub(super) async fn record(
    audit: Audit,
    removals: &[Removal],
    change: &str,
    dead_action: &str,
    result: &Result<()>,
) {
    let lines: Vec<_> = removals
        .iter()
        .map(|removal| removal.describe(change, dead_action))
        .collect();
    audit.end(1, &lines.join("; "), result).await;
}

/// Counts the rows with a delivery on the `removed` routes that none of the `kept` ones takes over.
async fn count_dropped(store: &StoreRef, removed: &[RouteId], kept: &[RouteId]) -> Result<u64> {
    let listed = removed.iter().map(RowClass::OutstandingOn);

    let mut dropped = HashSet::new();
    for class in [RowClass::Unrouted].into_iter().chain(listed) {
        let mut batches = store.scan(class).await?;
        while (dropped.len() as u64) < MAX_COUNT
            && let Some(mut batch) = batches.next_batch().await?
        {
            for fetched in batch.rows() {
                // An unreadable row counts, since its routes are unknown.
                let is_dropped = fetched.as_ref().map_or(true, |(row, remaining)| {
                    let name = row.event.name();
                    removed
                        .iter()
                        .any(|route| remaining.contains(route) && is_lost(name, route, kept))
                });
                if is_dropped {
                    dropped.extend(fetched_ref(&fetched));
                }
            }
        }
    }
    Ok(MAX_COUNT.min(dropped.len() as u64))
}

/// Like [`count_dropped`], for the messages of `sink` that wait for a consumer.
async fn count_waiting(
    store: &StoreRef,
    sink: &str,
    removed: &[RouteId],
    kept: &[RouteId],
) -> Result<u64> {
    let mut dropped = HashSet::new();
    for partition in store.waiting_partitions(sink, usize::MAX).await? {
        for route in removed {
            let mut batches = store.scan(RowClass::Waiting(partition.on(route))).await?;
            while (dropped.len() as u64) < MAX_COUNT
                && let Some(mut batch) = batches.next_batch().await?
            {
                let rows = batch.rows().flatten().map(|(row, _)| row);
                let lost = rows.filter(|row| is_lost(row.event.name(), route, kept));
                dropped.extend(lost.map(|row| row.to_ref()));
            }
        }
    }
    Ok(MAX_COUNT.min(dropped.len() as u64))
}

/// Like [`count_dropped`], for the rows that are routed only once they are due.
async fn count_scheduled(store: &StoreRef, removed: &[RouteId], kept: &[RouteId]) -> Result<u64> {
    let filter = RowQuery {
        state: Some(StateFilter::Scheduled),
        ..RowQuery::default()
    };

    let mut count = 0;
    let mut rows = store.query(store.name(), &filter, &[]).await?;
    while count < MAX_COUNT
        && let Some(matched) = rows.try_next().await?
    {
        let name = matched.row.name.as_deref();
        if removed.iter().any(|route| is_lost(name, route, kept)) {
            count += 1;
        }
    }
    Ok(count)
}

/// Returns `true` if the `removed` route carries an event, and no `kept` one sends that message.
fn is_lost(name: Option<&str>, removed: &RouteId, kept: &[RouteId]) -> bool {
    let takes_over = |route: &RouteId| route == removed || (name.is_some() && carries(route, name));
    carries(removed, name) && !kept.iter().any(takes_over)
}
