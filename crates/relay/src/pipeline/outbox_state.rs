//! The state that all tasks of one attached outbox share.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    lease::{Lanes, Ownership},
    model::{
        row::{Row, RowRef},
        sink::{IssueScope, Order},
    },
    operations::{Operation, Operations},
    routing::routes::{RouteSet, Routes},
    store::{RemainingRoutes, StoreRef},
    telemetry::command::CliCommand,
    util::lock::lock,
};

use super::{
    completer::route_rows,
    in_flight::{Attempts, InFlight},
    limit::{MAX_LIGHT_ROWS, PermitKind},
    pump_timer::{Activity, PumpTimer},
    stream_progress::StreamProgress,
    worker::SinkHandle,
};
use crate::registry::{Registry, RegistrySnapshot, cache::RegistryCache};

/// The number of poll intervals between a tenant's checks that rarely find anything.
pub(crate) const TENANT_UPKEEP_INTERVALS: u32 = 6;

/// An outbox's store and routes, and this instance's lanes, rows in flight and poll timing in it.
pub(crate) struct OutboxState {
    store: StoreRef,
    routes: Arc<Routes>,
    ownership: Ownership,
    cache: Arc<RegistryCache>,
    in_flight: Arc<InFlight>,
    interval: Duration,
    timer: Arc<PumpTimer>,
    progress: Arc<StreamProgress>,
    /// The lanes whose inserts into this outbox the latest change stream reports.
    streamed_lanes: Mutex<Vec<u8>>,
}

impl OutboxState {
    pub(crate) fn new(
        store: StoreRef,
        routes: Arc<Routes>,
        ownership: Ownership,
        cache: Arc<RegistryCache>,
        in_flight: Arc<InFlight>,
        interval: Duration,
        progress: Arc<StreamProgress>,
    ) -> Self {
        Self {
            store,
            routes,
            ownership,
            cache,
            in_flight,
            interval,
            timer: Arc::default(),
            progress,
            streamed_lanes: Mutex::default(),
        }
    }

    /// Returns the name of the outbox's collection or table, by which the registry knows it.
    pub(crate) fn table(&self) -> &str {
        self.store.outbox()
    }

    /// Returns the name by which logs and errors refer to the outbox.
    pub(crate) fn name(&self) -> &str {
        self.store.name()
    }

    pub(crate) fn store(&self) -> &StoreRef {
        &self.store
    }

    pub(crate) fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    pub(crate) fn in_flight(&self) -> &Arc<InFlight> {
        &self.in_flight
    }

    /// Returns the time between periodic polls.
    pub(crate) fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns the time between checks that rarely find anything. That is `period`, or longer for a
    /// tenant, because hundreds may be awake.
    pub(crate) fn quiet_period(&self, period: Duration) -> Duration {
        if self.is_of_tenant() {
            period * TENANT_UPKEEP_INTERVALS
        } else {
            period
        }
    }

    /// Returns the timer, for the tasks that decide when the pumps poll.
    pub(crate) fn timer(&self) -> &Arc<PumpTimer> {
        &self.timer
    }

    pub(crate) fn is_of_tenant(&self) -> bool {
        self.registry().database().tenancy().is_some()
    }

    /// Returns the kind of permit for `rows` that were read from the outbox.
    pub(crate) fn permit_kind(&self, rows: usize) -> PermitKind {
        if self.is_of_tenant() && self.in_flight.counts().sending + rows <= MAX_LIGHT_ROWS {
            PermitKind::Light
        } else {
            PermitKind::Backlog
        }
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.cache.registry
    }

    pub(crate) fn registry_cache(&self) -> &RegistryCache {
        &self.cache
    }

    /// Returns the cached snapshot of the registry.
    pub(crate) fn snapshot(&self) -> Arc<RegistrySnapshot> {
        self.cache.snapshot()
    }

    /// Returns an estimate of the server's time, in Unix milliseconds.
    pub(crate) fn now(&self) -> i64 {
        self.cache.now()
    }

    /// Returns the lanes that this instance owns now, for any sink.
    pub(crate) fn lanes(&self) -> Lanes {
        self.ownership.lanes()
    }

    /// Returns a live view of the lanes that this instance owns on `routes`.
    pub(crate) fn ownership_of(&self, routes: RouteSet) -> Ownership {
        self.ownership.restrict(routes)
    }

    /// Returns `true` if the lease of `sink` is valid, or no route of the outbox needs it.
    pub(crate) fn has_lease(&self, sink: &str) -> bool {
        self.ownership.has_lease(sink)
    }

    /// Waits until the group of every served sink has assigned its lanes. Cancel safe.
    pub(crate) async fn wait_assigned(&self) {
        self.ownership.wait_assigned().await;
    }

    /// Makes every pump poll now, also if the outbox is idle. Calls coalesce.
    pub(crate) fn wake_pumps(&self) {
        self.timer.wake();
    }

    /// Makes every pump poll after `delay`, unless an earlier wakeup is already scheduled.
    pub(crate) fn wake_pumps_after(&self, delay: Duration) {
        self.timer.wake_after(delay);
    }

    /// Brings the next fast poll forward, if they are enabled.
    pub(crate) fn notify_new_rows(&self) {
        self.timer.notify_new_rows();
    }

    pub(crate) fn activity(&self) -> Activity {
        self.timer.activity()
    }

    /// Resumes the periodic polls and upkeep of an idle outbox, without polling at once.
    pub(crate) fn mark_awake(&self) {
        self.timer.mark_awake();
    }

    /// Waits until the outbox is not idle.
    pub(crate) async fn wait_awake(&self) {
        self.timer.wait_awake().await;
    }

    /// Waits until the outbox's activity is no longer `previous`.
    pub(crate) async fn wait_activity_change(&self, previous: Activity) {
        self.timer.wait_activity_change(previous).await;
    }

    /// Records that a new change stream reports the inserts into `lanes`.
    pub(crate) fn set_streamed_lanes(&self, lanes: &[u8]) {
        *lock(&self.streamed_lanes) = lanes.to_vec();
    }

    /// Returns `true` if the change stream covers every owned lane, and neither lags nor hangs.
    /// `now` is the server's time in Unix milliseconds.
    pub(crate) fn is_streamed(&self, now: i64) -> bool {
        let owned = self.lanes().list();
        let streamed = lock(&self.streamed_lanes);
        !owned.is_empty()
            && (owned == *streamed || owned.iter().all(|lane| streamed.contains(lane)))
            && self.progress.is_current(now)
    }

    /// Returns the time after which a poll leaves new rows to a lagging change stream, if any.
    /// Both times are in Unix milliseconds.
    pub(crate) fn poll_cutoff(&self, now: i64) -> Option<i64> {
        self.progress.poll_cutoff(self.table(), now, self.interval)
    }

    /// Adds an operation by which `sink` reads the outbox. The outbox's name follows `action`.
    pub(crate) fn add_read(
        &self,
        operations: &Operations,
        sink: &SinkHandle,
        action: &str,
    ) -> Operation {
        let name = format!("{action} {}", self.name());
        let scope = IssueScope::Outbox(self.table().to_owned());
        operations.add_for_sink(name, sink.name(), scope)
    }

    /// Updates the routes that this instance serves, including those to ordered sinks, from the
    /// registry. Warns about each sink that it has to leave to other instances.
    ///
    /// No new poll or commit sends on a withdrawn route. Rows that were already read are drained in
    /// the rebalance that moves the route to the remaining members.
    pub(crate) fn follow(&self, snapshot: &RegistrySnapshot) {
        let outbox = self.table();
        let served = snapshot.served(outbox, &self.routes);
        // The driver is shared, so a pause of one tenant takes its lanes away instead.
        let paused = self
            .routes
            .select(|route| snapshot.is_paused_for_tenant(&route.id.sink));
        let has_changed = self.ownership.serve(served.difference(paused));
        if !has_changed {
            return;
        }

        // No route is served if a newer release has changed the outbox's format.
        if let Err(error) = snapshot.check_format(outbox) {
            return tracing::error!(%error, "stopped serving the outbox");
        }
        // Nor if it belongs to another database, which the maintainer reports.
        if self.check_origin(snapshot).is_err() {
            return;
        }

        // Otherwise, a discovered route is withheld because another instance has declared its sink
        // for this outbox, or because the service now relays the outbox itself.
        let withheld = self.routes.ids(RouteSet::all().difference(served));
        let withheld: BTreeSet<&str> = withheld.iter().map(|route| &*route.sink).collect();
        let records = snapshot.records(outbox);
        for record in records
            .iter()
            .filter(|record| withheld.contains(&*record.sink))
        {
            let sink = &record.sink;
            let remove = CliCommand::new("sinks remove")
                .arg(sink)
                .option("--outbox", snapshot.names([]).get(outbox).selector())
                .tenant(self.routes.tenant());
            tracing::warn!(
                outbox = self.name(),
                sink,
                "leaving the sink to the instances that declare this outbox; if they are retired, \
                 run `{remove}`"
            );
        }
    }

    /// Fails if this instance must not send the rows, because they may belong to another database.
    pub(crate) fn check_origin(&self, snapshot: &RegistrySnapshot) -> Result<()> {
        snapshot.check_origin(self.table(), self.routes.component())
    }

    /// Returns the matchers of `routes`.
    pub(crate) fn matchers(&self, routes: RouteSet) -> Vec<&str> {
        routes
            .iter()
            .filter_map(|index| self.routes.list.get(index))
            .map(|route| &*route.id.matcher)
            .collect()
    }

    /// Returns the next attempt of each outstanding route that this process has.
    ///
    /// `filter` selects among the row's explicit deliveries by their sink's ordering mode and
    /// their `nextAttemptAt`.
    pub(crate) fn outstanding(
        &self,
        row: &Row,
        remaining: &RemainingRoutes,
        filter: impl Fn(Order, Option<i64>) -> bool,
    ) -> Attempts {
        let RemainingRoutes::Only(deliveries) = remaining else {
            return Attempts::first(self.routes.candidates(&row.event));
        };

        let mut attempts = Attempts::default();
        for delivery in deliveries {
            if let Some(route) = self.routes.index_of(&delivery.route)
                && filter(self.routes.list[route].order, delivery.next_attempt_at)
            {
                attempts.add_stored(route, delivery);
            }
        }
        attempts
    }

    /// Routes scheduled rows that are due, so that the pumps of their sinks find them. If the
    /// server refuses the update for a stale snapshot, the next poll lists them again.
    ///
    /// A scheduled row is never sent before this update, which waits for a transaction that has
    /// cancelled it.
    pub(crate) async fn route_scheduled(&self, rows: &[RowRef]) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }

        let outbox = self.table();
        self.cache.sync_routes(outbox).await?;
        let snapshot = self.cache.fresh_snapshot().await?;
        let registry = snapshot.registered_routes(outbox, &self.routes);

        // Without a route, the update would mark the rows as published.
        if !registry.routes.is_empty() {
            route_rows(&self.store, rows, &registry).await?;
            self.wake_pumps();
        }
        Ok(())
    }
}
