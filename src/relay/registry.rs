//! Registers and renews this instance's routes, caches the registry, and expires orphaned routes.

mod expiry;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use bson::DateTime;
use futures::future::select_all;
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Dispatchers, Relay,
    completer::{expire_route, prune_dead, release_route},
    dispatcher::Dispatcher,
    worker::Worker,
};
use crate::{
    error::Result,
    model::{
        clock::ticker,
        lock::lock,
        pause::Pause,
        route::RouteId,
        settings::Settings,
        sink::{IssueScope, SinkKind},
        transition::SkipCause,
    },
    routing::routes::Routes,
    sink::SinkDriver,
    store::{
        Store,
        registry::{
            DEFAULT_GRACE, ISSUE_TTL, PROPAGATION_DELAY, RENEW_INTERVAL, Registration, Registry,
            RegistrySnapshot, SinkRecord,
        },
    },
    telemetry::log::{LogThrottle, TaskErrors},
};
use expiry::ExpiryTracker;

/// Must stay well below the age at which a snapshot becomes stale.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(4);

/// How often to check for new health issues. Short, so that operators see failures promptly.
const ISSUE_INTERVAL: Duration = Duration::from_secs(1);

/// Time allowed for deleting this instance's health issues at shutdown.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Time per refresh for expiring routes, so a large backlog cannot delay pauses and renewals.
const CLEANUP_BUDGET: Duration = Duration::from_secs(1);

/// Number of poll intervals between deletions of expired dead letters.
const PRUNE_INTERVALS: u32 = 12;

pub(crate) struct RegistryCache {
    registry: Registry,
    snapshot: watch::Sender<Arc<RegistrySnapshot>>,
    load_lock: Mutex<()>,
    /// The outboxes that this process completes rows for. Only their registrations are restored.
    attached: std::sync::Mutex<HashSet<String>>,
    /// Returned once by `fresh_snapshot`, to simulate a process that froze after a registry read.
    #[cfg(test)]
    stale: std::sync::Mutex<Option<Arc<RegistrySnapshot>>>,
}

impl RegistryCache {
    pub(crate) async fn open(registry: Registry) -> Result<Arc<Self>> {
        let snapshot = registry.load().await?;
        Ok(Arc::new(Self {
            registry,
            snapshot: watch::Sender::new(Arc::new(snapshot)),
            load_lock: Mutex::default(),
            attached: std::sync::Mutex::default(),
            #[cfg(test)]
            stale: std::sync::Mutex::default(),
        }))
    }

    pub(crate) fn snapshot(&self) -> Arc<RegistrySnapshot> {
        self.snapshot.borrow().clone()
    }

    /// Returns the estimated server time in Unix milliseconds.
    pub(crate) fn now(&self) -> i64 {
        self.snapshot.borrow().now()
    }

    /// Returns the cached snapshot, reloading it first if it is stale.
    pub(crate) async fn fresh_snapshot(&self) -> Result<Arc<RegistrySnapshot>> {
        let snapshot = self.snapshot();
        #[cfg(test)]
        if let Some(stale) = self.stale.lock().expect("lock poisoned").take() {
            return Ok(stale);
        }
        if snapshot.is_fresh() {
            return Ok(snapshot);
        }
        let _guard = self.load_lock.lock().await;
        let snapshot = self.snapshot();
        if snapshot.is_fresh() {
            Ok(snapshot)
        } else {
            self.load().await
        }
    }

    /// Reloads the snapshot. The result includes everything registered before this call.
    pub(super) async fn refresh(&self) -> Result<Arc<RegistrySnapshot>> {
        // Serialize loads, so that an older snapshot never replaces a newer one.
        let _guard = self.load_lock.lock().await;
        self.load().await
    }

    /// Ensures that the snapshot has every route registered for `collection` before this call.
    ///
    /// Call it between reading rows and updating them. An older snapshot may lack a sink that was
    /// registered before the rows were committed, and the update would complete them without it.
    pub(super) async fn sync_routes(&self, collection: &str) -> Result<()> {
        let routes = self.registry.routes(collection).await?;
        let snapshot = self.snapshot();
        let is_new = |route| snapshot.registration(collection, route).is_none();
        if routes.iter().any(is_new) {
            self.refresh().await?;
        }
        Ok(())
    }

    #[cfg(all(test, feature = "sidecar"))]
    pub(super) fn inject_stale(&self, stale: Arc<RegistrySnapshot>) {
        *self.stale.lock().expect("lock poisoned") = Some(stale);
    }

    pub(super) fn attach(&self, collection: &str) {
        lock(&self.attached).insert(collection.to_owned());
    }

    /// Loads the registry. Restores deleted registrations first, so no row completes without them.
    async fn load(&self) -> Result<Arc<RegistrySnapshot>> {
        let (registry, previous) = (&self.registry, self.snapshot());
        let mut snapshot = registry.load().await?;
        let mut missing = snapshot.missing_since(&previous);
        missing.retain(|sink| lock(&self.attached).contains(&sink.collection));
        for sink in &missing {
            tracing::warn!(
                collection = sink.collection,
                sink = sink.sink,
                "sink registration was deleted, restoring it; use `toa-outbox sinks remove` to remove a sink"
            );
            registry.restore(&previous, sink).await?;
        }
        if !missing.is_empty() {
            snapshot = registry.load().await?;
        }
        let snapshot = Arc::new(snapshot);
        self.snapshot.send_replace(snapshot.clone());
        Ok(snapshot)
    }
}

type HealthIssues = Vec<(IssueScope, Arc<str>)>;

pub(super) struct RegistryMaintainer {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    settings: Settings,
    log_throttle: LogThrottle,
    errors: TaskErrors,
    pruned_at: Instant,
    instance_id: String,
    /// The health issues last stored for each sink, and when.
    reported: HashMap<Arc<str>, (HealthIssues, Instant)>,
    expiry: ExpiryTracker,
}

impl RegistryMaintainer {
    pub(super) fn new(relay: &Relay) -> Self {
        Self {
            cache: relay.registry.clone(),
            dispatchers: relay.dispatchers.clone(),
            settings: relay.settings.clone(),
            log_throttle: LogThrottle::default(),
            errors: relay.errors.clone(),
            pruned_at: Instant::now(),
            instance_id: Uuid::now_v7().to_string(),
            reported: HashMap::new(),
            expiry: ExpiryTracker::default(),
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut tick = ticker(refresh_interval(self.settings.interval));
        let mut issue_tick = ticker(ISSUE_INTERVAL);
        while !stop.is_cancelled() {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = tick.tick() => {}
                () = pause_requested(&self.dispatchers.workers) => {}
                _ = issue_tick.tick() => {
                    let _ = stop.run_until_cancelled(self.report_issues()).await;
                    continue;
                }
            }
            let Some(result) = stop.run_until_cancelled(self.run_once()).await else {
                break;
            };
            self.errors.set("registry", result.as_ref().err());
            if let Err(error) = result {
                let message = error.to_string();
                self.log_throttle.log_similar(&message, |count| {
                    tracing::warn!(
                        count,
                        error = message,
                        "registry refresh failed, deliveries cannot be recorded until it is readable"
                    );
                });
            }
        }
        // Best effort: readers ignore health issues older than `ISSUE_TTL`.
        let _ = timeout(CLEANUP_TIMEOUT, self.clear_issues()).await;
    }

    async fn clear_issues(&self) -> Result<()> {
        for sink in self.reported.keys() {
            self.cache
                .registry
                .report_issues(sink, &self.instance_id, &[])
                .await?;
        }
        Ok(())
    }

    async fn run_once(&mut self) -> Result<()> {
        self.store_pauses().await?;
        let snapshot = self.cache.refresh().await?;
        self.expiry.observe(&snapshot, Instant::now());
        for dispatcher in self.dispatchers.list() {
            if !needs_renewal(&dispatcher, &snapshot) {
                continue;
            }
            let (collection, routes) = (dispatcher.store.collection(), &dispatcher.routes);
            for sink in self.dispatchers.workers.iter() {
                if !routes.for_sink(&sink.name).is_empty() {
                    register_sink(
                        &self.cache.registry,
                        collection,
                        routes,
                        sink,
                        None,
                        &self.settings,
                    )
                    .await?;
                }
            }
        }
        apply_pauses(&self.dispatchers.workers, &snapshot);
        let deadline = Instant::now() + CLEANUP_BUDGET;
        for sink in &snapshot.sinks {
            let dispatchers = self.dispatchers.list();
            let is_match =
                |dispatcher: &&Arc<Dispatcher>| dispatcher.store.collection() == sink.collection;
            if let Some(dispatcher) = dispatchers.iter().find(is_match) {
                self.clean_up(dispatcher, sink, deadline).await?;
            }
        }
        if self.pruned_at.elapsed() >= self.settings.interval * PRUNE_INTERVALS {
            self.prune().await?;
            self.pruned_at = Instant::now();
        }
        Ok(())
    }

    /// Stores each sink's health issues when they change, and renews them before they expire.
    async fn report_issues(&mut self) {
        for worker in self.dispatchers.workers.iter() {
            let (sink, issues) = (&worker.name, worker.health_issues());
            let is_current = match self.reported.get(sink) {
                None => issues.is_empty(),
                Some((previous, reported_at)) => {
                    *previous == issues && reported_at.elapsed() < ISSUE_TTL / 2
                }
            };
            if is_current {
                continue;
            }
            let (registry, instance) = (&self.cache.registry, &self.instance_id);
            if let Err(error) = registry.report_issues(sink, instance, &issues).await {
                tracing::debug!(%error, "cannot store sink health issues");
                continue;
            }
            if issues.is_empty() {
                self.reported.remove(sink);
            } else {
                self.reported.insert(sink.clone(), (issues, Instant::now()));
            }
        }
    }

    async fn store_pauses(&self) -> Result<()> {
        for sink in drivers(&self.dispatchers.workers) {
            if let Some(request) = sink.requested_pause() {
                // Start the pause now, so that it postdates the failures that caused it.
                let since = DateTime::now().into();
                let pause = Pause { since, ..request };
                self.cache.registry.pause(sink.name(), &pause).await?;
                sink.set_paused(true);
            }
        }
        Ok(())
    }

    /// Cleans up a sink's orphaned and removed routes. Outstanding deliveries are dead-lettered,
    /// unless an operator removed the route.
    async fn clean_up(
        &self,
        dispatcher: &Dispatcher,
        sink: &SinkRecord,
        deadline: Instant,
    ) -> Result<()> {
        let (registry, now) = (&self.cache.registry, Instant::now());
        let is_stale = |registration: &&Registration| {
            self.expiry.is_expired(&sink.collection, registration, now)
                && dispatcher.routes.index_of(&registration.route).is_none()
        };
        let stale = sink.routes.iter().filter(is_stale);
        let stale: Vec<RouteId> = stale
            .map(|registration| registration.route.clone())
            .collect();
        for route in &stale {
            if !repeat_until(deadline, || self.expire_route(dispatcher, route)).await? {
                return Ok(());
            }
        }
        if !stale.is_empty() {
            tracing::warn!(
                collection = sink.collection,
                sink = sink.sink,
                ?stale,
                "orphaned routes expired, outstanding deliveries were dead-lettered and new rows will skip them"
            );
            registry.expire_routes(sink, &stale).await?;
        }
        for removed in sink
            .removed
            .iter()
            .filter(|removed| removed.age > PROPAGATION_DELAY)
        {
            let release = async || {
                let released = release_route(&dispatcher.store, &removed.route, registry).await?;
                Ok(released.is_some())
            };
            let is_done = if removed.by_operator {
                repeat_until(deadline, release).await
            } else {
                repeat_until(deadline, || self.expire_route(dispatcher, &removed.route)).await
            };
            if !is_done? {
                return Ok(());
            }
            registry
                .purge_route(&sink.collection, &removed.route)
                .await?;
            if removed.by_operator {
                registry.reset_sink(&sink.sink).await?;
            }
        }
        Ok(())
    }

    /// Dead-letters one batch of an orphaned route's deliveries. Returns `true` if more may remain.
    /// Does nothing if the route is served again.
    async fn expire_route(&self, dispatcher: &Dispatcher, route: &RouteId) -> Result<bool> {
        let collection = dispatcher.store.collection();
        let snapshot = self.cache.refresh().await?;
        let mut removals = snapshot
            .sinks_for(collection)
            .flat_map(|sink| &sink.removed);
        let is_orphaned = removals.any(|removed| removed.route == *route)
            || snapshot
                .registration(collection, route)
                .is_some_and(Registration::is_expired);
        let registered = snapshot.registered_routes(collection, &dispatcher.routes);
        let (store, routes) = (&dispatcher.store, &dispatcher.routes);
        Ok(is_orphaned
            && expire_route(store, routes, route, &registered, &self.cache.registry).await?)
    }

    /// Deletes dead letters that are older than their sink's retention.
    async fn prune(&self) -> Result<()> {
        for worker in self.dispatchers.workers.iter() {
            let Some(retention) = worker.options.retry.retention() else {
                continue;
            };
            let retention = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
            let cutoff = DateTime::from_millis(self.cache.now().saturating_sub(retention));
            for dispatcher in self.dispatchers.list() {
                if !dispatcher.routes.for_sink(&worker.name).is_empty() {
                    prune_dead(&dispatcher.store, &worker.name, cutoff, SkipCause::Expired).await?;
                }
            }
        }
        Ok(())
    }
}

/// Calls `step` until it returns `false`. Returns `false` if `deadline` passes first.
async fn repeat_until<F: Future<Output = Result<bool>>>(
    deadline: Instant,
    step: impl Fn() -> F,
) -> Result<bool> {
    while Instant::now() < deadline {
        if !step().await? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn refresh_interval(interval: Duration) -> Duration {
    interval.clamp(Duration::from_secs(1), MAX_REFRESH_INTERVAL)
}

fn needs_renewal(dispatcher: &Dispatcher, snapshot: &RegistrySnapshot) -> bool {
    let mut routes = dispatcher.routes.list.iter();
    routes.any(|route| {
        let registration = snapshot.registration(dispatcher.store.collection(), &route.id);
        registration.is_none_or(Registration::needs_renewal)
    })
}

/// Registers the local sinks for one outbox and sets the start times in `routes`. Idempotent.
///
/// From then on, rows are outstanding for these sinks even while no instance runs. Registered
/// routes that a widened pattern covers are added to `routes`.
///
/// A sink that starts now does so once for all outboxes, and gets every row of a later outbox.
/// `snapshot` must therefore predate the registration of all outboxes that are attached together.
/// `first_starts` has the server time at which each sink first ran, if this outbox was empty then.
///
/// # Errors
///
/// Returns [`Error::Setting`](crate::Error::Setting) if a sink is registered with another ordering
/// mode, and [`Error::Store`](crate::Error::Store) if a MongoDB operation fails.
pub(crate) async fn register_outbox(
    registry: &Registry,
    snapshot: &RegistrySnapshot,
    first_starts: &HashMap<&str, DateTime>,
    store: &Store,
    routes: &mut Routes,
    sinks: &[Arc<Worker>],
    settings: &Settings,
) -> Result<()> {
    let registered = snapshot.sinks_for(store.collection());
    let registered = registered.flat_map(|sink| &sink.routes);
    routes.adopt_covered(registered.map(|registration| &registration.route));
    let has_routes = |sink: &&Arc<Worker>| !routes.for_sink(&sink.name).is_empty();
    let sinks: Vec<_> = sinks.iter().filter(has_routes).collect();
    for sink in sinks.iter().filter(|sink| sink.options.order.is_some()) {
        let sink_routes = routes.for_sink_mut(&sink.name);
        sink_routes.for_each(|route| route.is_ordered = true);
    }
    for sink in sinks {
        let start = first_starts.get(&*sink.name).copied();
        let since =
            register_sink(registry, store.collection(), routes, sink, start, settings).await?;
        // Ordered sinks start by commit time instead of by the row's creation time.
        if sink.options.starts_now && sink.options.order.is_none() {
            let start_times = snapshot.sinks_named(&sink.name).map(|entry| entry.since);
            let earliest = start_times.chain([since]).min().unwrap_or(since);
            let sink_routes = routes.for_sink_mut(&sink.name);
            sink_routes.for_each(|route| route.start_at = Some(earliest.timestamp_millis()));
        }
    }
    Ok(())
}

/// Registers or renews a sink's routes for one outbox. Returns the sink's start time.
async fn register_sink(
    registry: &Registry,
    collection: &str,
    routes: &Routes,
    sink: &Worker,
    started_at: Option<DateTime>,
    settings: &Settings,
) -> Result<DateTime> {
    let grace = match sink.options.kind {
        // Leave time for several renewals.
        SinkKind::Consumer => settings
            .consumer_grace
            .max(refresh_interval(settings.interval) * 4),
        SinkKind::Sink => DEFAULT_GRACE,
    };
    let route_ids = routes.ids(routes.for_sink(&sink.name));
    registry
        .register(
            collection,
            &sink.name,
            &sink.options,
            started_at,
            grace,
            &route_ids,
        )
        .await
}

/// Returns the time until the sink's first orphaned route expires, or `None` if it has none.
pub(crate) fn expires_in(sink: &SinkRecord) -> Option<Duration> {
    let orphaned = sink
        .routes
        .iter()
        .filter(|registration| registration.age > RENEW_INTERVAL * 2);
    orphaned
        .map(|registration| registration.grace.saturating_sub(registration.age))
        .min()
}

fn drivers(workers: &[Arc<Worker>]) -> impl Iterator<Item = &SinkDriver> {
    workers.iter().filter_map(|worker| worker.driver.as_ref())
}

pub(super) fn apply_pauses(workers: &[Arc<Worker>], snapshot: &RegistrySnapshot) {
    for sink in drivers(workers) {
        sink.set_paused(snapshot.paused.contains_key(sink.name()));
    }
}

async fn pause_requested(workers: &[Arc<Worker>]) {
    let requests: Vec<_> = drivers(workers)
        .map(|sink| Box::pin(sink.pause_requested()))
        .collect();
    if requests.is_empty() {
        std::future::pending().await
    } else {
        drop(select_all(requests).await)
    }
}
