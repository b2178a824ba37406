//! Registers what a replica serves, before it is served, and keeps in step with what is registered: which routes rows owe, which sinks are
//! paused, and what nobody serves any more.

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
        clock::ticker, lock::lock, pause::Pause, route::RouteId, settings::Settings, sink::SinkKind,
    },
    routing::routes::Routes,
    sink::SinkDriver,
    store::{
        Store, access, change_stream,
        cursors::CursorStore,
        registry::{
            DEFAULT_GRACE, ISSUE_TTL, PROPAGATION_DELAY, RENEW_INTERVAL, Registration, Registry,
            RegistrySnapshot, SinkRecord,
        },
    },
    telemetry::log::{LogThrottle, TaskErrors},
};
use expiry::ExpiryTracker;

/// From one look at the registry to the next: well within the time for which it may be acted upon.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(4);

/// From one look for troubles that are new to the next. An operator asks why as soon as a message is missing.
const ISSUE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a replica that ends may take to delete the troubles that it has written down.
const CLEANUP_TIMEOUT: Duration = Duration::from_millis(500);

/// How long rows are given up at a stretch, of all sinks together: pauses and registrations must not wait for millions of them.
const CLEANUP_BUDGET: Duration = Duration::from_secs(1);

/// From one look for dead letters that are kept no longer to the next, in intervals.
const PRUNE_INTERVALS: u32 = 12;

/// What is registered, as it was read last.
pub(crate) struct RegistryCache {
    registry: Registry,
    snapshot: watch::Sender<Arc<RegistrySnapshot>>,
    /// Held by whoever reads.
    load_lock: Mutex<()>,
    /// The collections whose rows are settled here. What is registered of others may be removed without a word to this process.
    attached: std::sync::Mutex<HashSet<String>>,
    /// What a test has this process act on next, as one does that was frozen after it had read the registry.
    #[cfg(test)]
    stale: std::sync::Mutex<Option<Arc<RegistrySnapshot>>>,
}

impl RegistryCache {
    /// Reads the registry for the first time.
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

    /// What time it is for the server, in milliseconds since the epoch.
    pub(crate) fn now(&self) -> i64 {
        self.snapshot.borrow().now()
    }

    /// What is registered, read anew where it may not be acted upon any more.
    pub(crate) async fn fresh_snapshot(&self) -> Result<Arc<RegistrySnapshot>> {
        let snapshot = self.snapshot();
        #[cfg(test)]
        if let Some(stale) = self.stale.lock().expect("no panic").take() {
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

    /// The same, read anew in any case: whatever was registered when this was called is known then.
    pub(super) async fn refresh(&self) -> Result<Arc<RegistrySnapshot>> {
        // One after the other, so that none replaces what is newer.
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

    #[cfg(test)]
    pub(super) fn inject_stale(&self, stale: Arc<RegistrySnapshot>) {
        *self.stale.lock().expect("no panic") = Some(stale);
    }

    /// From now on this process writes down what became of the rows of a collection.
    pub(super) fn attach(&self, collection: &str) {
        lock(&self.attached).insert(collection.to_owned());
    }

    /// Reads what is registered. What somebody has deleted of it is put back first, so that no row is done without it.
    async fn load(&self) -> Result<Arc<RegistrySnapshot>> {
        let (registry, previous) = (&self.registry, self.snapshot());
        let mut snapshot = registry.load().await?;
        let mut missing = snapshot.missing_since(&previous);
        missing.retain(|sink| lock(&self.attached).contains(&sink.collection));
        for sink in &missing {
            tracing::warn!(
                collection = sink.collection,
                sink = sink.sink,
                "somebody has deleted what was registered of the sink, which is put back: rows are owed to it; `toa-outbox sinks remove` ends that"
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

pub(super) struct RegistryMaintainer {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    settings: Settings,
    log_throttle: LogThrottle,
    errors: TaskErrors,
    /// When dead letters were looked for that are kept no longer.
    pruned_at: Instant,
    /// By which it is known who said something.
    instance_id: String,
    /// What was said to be wrong with which sink, and when.
    reported: HashMap<Arc<str>, (Vec<(crate::model::sink::IssueScope, Arc<str>)>, Instant)>,
    /// For how long nobody has said which routes are served.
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
                    // A replica that stops writes down no more troubles.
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
                        "{message}; until the registry of sinks can be read, nothing is written down of what was delivered"
                    );
                });
            }
        }
        // The troubles that this replica has written down end with it. Should that fail, readers ignore them after two minutes.
        let _ = timeout(CLEANUP_TIMEOUT, self.clear_issues()).await;
    }

    /// Deletes the troubles with sinks that this replica has written down.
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

    /// Writes down what is wrong with sinks as this replica sees it, when that changes, and now and then that it is still so.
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
            if let Err(error) = self
                .cache
                .registry
                .report_issues(sink, &self.instance_id, &issues)
                .await
            {
                tracing::debug!(%error, "what is wrong with a sink could not be written down");
                continue;
            }
            if issues.is_empty() {
                drop(self.reported.remove(sink))
            } else {
                drop(self.reported.insert(sink.clone(), (issues, Instant::now())))
            }
        }
    }

    /// Writes down what destinations have asked for.
    async fn store_pauses(&self) -> Result<()> {
        for sink in drivers(&self.dispatchers.workers) {
            if let Some(request) = sink.requested_pause() {
                // It begins when the replicas can know of it: what was refused with it, was refused before.
                let since = DateTime::now().into();
                let pause = Pause { since, ..request };
                self.cache.registry.pause(sink.name(), &pause).await?;
                sink.set_paused(true);
            }
        }
        Ok(())
    }

    /// Ends what nobody serves any more. Whoever owed it keeps it as a dead letter.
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
                "no replica has served these labels of the sink for their grace: new rows do not owe them, and what was owed is kept as dead letters"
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

    /// Gives up what some rows owe a route that nobody serves; whether there may be more. Where somebody serves it again, what is left, and what
    /// comes, is owed.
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

    /// Forgets dead letters that their sink's policy keeps no longer.
    async fn prune(&self) -> Result<()> {
        for worker in self.dispatchers.workers.iter() {
            let Some(retention) = worker.options.retry.retention() else {
                continue;
            };
            let retention = i64::try_from(retention.as_millis()).unwrap_or(i64::MAX);
            let cutoff = bson::DateTime::from_millis(self.cache.now().saturating_sub(retention));
            for dispatcher in self.dispatchers.list() {
                if !dispatcher.routes.for_sink(&worker.name).is_empty() {
                    prune_dead(&dispatcher.store, &worker.name, cutoff).await?;
                }
            }
        }
        Ok(())
    }
}

/// Repeats this while there is more to be done, and not after `until`. Whether there is nothing more.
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

/// From one look at the registry to the next.
fn refresh_interval(interval: Duration) -> Duration {
    interval.clamp(Duration::from_secs(1), MAX_REFRESH_INTERVAL)
}

/// Whether this replica has to register what it serves of a collection again: it did so long ago, or somebody has dropped the collection or
/// removed the sink since.
fn needs_renewal(dispatcher: &Dispatcher, snapshot: &RegistrySnapshot) -> bool {
    let mut routes = dispatcher.routes.list.iter();
    routes.any(|route| {
        let registration = snapshot.registration(dispatcher.store.collection(), &route.id);
        registration.is_none_or(Registration::needs_renewal)
    })
}

/// Registers what is served here of a collection. From then on its rows owe it, even while no replica runs. Notes in the routes from when
/// they are owed.
///
/// A sink that begins now begins once, for all collections: what is written to a new one later is owed to it from the first row on. So it counts
/// what was `known` before any of the collections was registered that are taken up together.
///
/// `first_starts` has the start time, by the server's clock, of each sink that first ran before
/// this collection had any rows. Such a sink has no backlog to skip here.
///
/// Where a pattern of a sink was made wider, the routes that it had before are served too.
///
/// An ordered sink has its cursor from here on. Its stream keeps what the outbox holds for it, which may take minutes, and nobody waits for
/// that. Safe to repeat.
///
/// # Errors
///
/// [`Error::Setting`](crate::Error::Setting) where a sink is registered in the other mode,
/// [`Error::Store`](crate::Error::Store) if MongoDB refuses, for example the change stream of an ordered sink.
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
    let is_new = snapshot.sinks_for(store.collection()).next().is_none();
    // Before they are registered, so that whatever is owed to an ordered sink is committed after it begins, or is in the outbox by
    // now.
    let mut new_cursors = Vec::new();
    for sink in sinks.iter().filter(|sink| sink.options.order.is_some()) {
        let name = &sink.name;
        let sink_routes = routes.for_sink_mut(name);
        sink_routes.for_each(|route| route.is_ordered = true);
        let cursors = CursorStore::new(store, name);
        // Check before registering: rows would pile up for a sink that cannot read its stream.
        access::ensure_authorized(change_stream::InsertStream::open_outbox(store).await)?;
        let start = change_stream::operation_time_for(store).await?;
        let mut existing = snapshot
            .sinks_named(name)
            .filter(|entry| !entry.is_removed());
        // A sink that is registered for this collection had a cursor. If that is missing, somebody has deleted it, and the sink does not begin now.
        let has_started = existing.any(|entry| is_new || entry.collection == store.collection());
        let starts_now =
            sink.options.starts_now && !has_started && !first_starts.contains_key(&**name);
        cursors.create(start, starts_now).await?;
        new_cursors.push(cursors);
    }
    for sink in sinks {
        let start = first_starts.get(&*sink.name).copied();
        let since =
            register_sink(registry, store.collection(), routes, sink, start, settings).await?;
        // An ordered one is given what is committed from now on, whenever it was made.
        if sink.options.starts_now && sink.options.order.is_none() {
            let start_times = snapshot.sinks_named(&sink.name).map(|entry| entry.since);
            let earliest = start_times.chain([since]).min().unwrap_or(since);
            let sink_routes = routes.for_sink_mut(&sink.name);
            sink_routes.for_each(|route| route.start_at = Some(earliest.timestamp_millis()));
        }
    }
    for cursors in new_cursors {
        cursors.stream_if_empty().await?;
    }
    Ok(())
}

/// Says that what this replica serves of a collection for a sink is served. Since when the sink has its rows.
async fn register_sink(
    registry: &Registry,
    collection: &str,
    routes: &Routes,
    sink: &Worker,
    started_at: Option<DateTime>,
    settings: &Settings,
) -> Result<DateTime> {
    let grace = match sink.options.kind {
        // Whoever serves a label has the time to say so a few times.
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

/// In how long what is owed to a sink by a label that nobody serves is given up; none where all are served, as far as is registered.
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

/// Pauses or resumes each sink to match the registry snapshot.
pub(super) fn apply_pauses(workers: &[Arc<Worker>], snapshot: &RegistrySnapshot) {
    for sink in drivers(workers) {
        sink.set_paused(snapshot.paused.contains_key(sink.name()));
    }
}

/// Waits until the destination of one of them asks for a pause.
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
