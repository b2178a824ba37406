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
    completer::{abandon, expire, release},
    dispatcher::Dispatcher,
    worker::Worker,
};
use crate::{
    error::Result,
    model::{
        clock::every, lock::locked, pause::Pause, route::RouteId, settings::Settings, sink::Kind,
    },
    routing::routes::Routes,
    sink::Batched,
    store::{
        Store, access, change_stream,
        cursors::Cursors,
        registry::{GRACE, KNOWN_TO_ALL, Known, RENEWAL, Registry, Served, Sink, TROUBLE},
    },
    telemetry::log::{Reports, TaskErrors},
};
use expiry::Silence;

/// From one look at the registry to the next: well within the time for which it may be acted upon.
const LOOK: Duration = Duration::from_secs(4);

/// From one look for troubles that are new to the next. An operator asks why as soon as a message is missing.
const EXPLAINING: Duration = Duration::from_secs(1);

/// How long a replica that ends may take to delete the troubles that it has written down.
const FAREWELL: Duration = Duration::from_millis(500);

/// How long rows are given up at a stretch, of all sinks together: pauses and registrations must not wait for millions of them.
const STRETCH: Duration = Duration::from_secs(1);

/// From one look for dead letters that are kept no longer to the next, in intervals.
const PRUNING: u32 = 12;

/// What is registered, as it was read last.
pub(crate) struct RegistryCache {
    registry: Registry,
    known: watch::Sender<Arc<Known>>,
    /// Held by whoever reads.
    reading: Mutex<()>,
    /// The collections whose rows are settled here. What is registered of others may be removed without a word to this process.
    settled: std::sync::Mutex<HashSet<String>>,
    /// What a test has this process act on next, as one does that was frozen after it had read the registry.
    #[cfg(test)]
    old: std::sync::Mutex<Option<Arc<Known>>>,
}

impl RegistryCache {
    /// Reads the registry for the first time.
    pub(crate) async fn open(registry: Registry) -> Result<Arc<Self>> {
        let known = registry.look().await?;
        Ok(Arc::new(Self {
            registry,
            known: watch::Sender::new(Arc::new(known)),
            reading: Mutex::default(),
            settled: std::sync::Mutex::default(),
            #[cfg(test)]
            old: std::sync::Mutex::default(),
        }))
    }

    pub(crate) fn known(&self) -> Arc<Known> {
        self.known.borrow().clone()
    }

    /// What time it is for the server, in milliseconds since the epoch.
    pub(crate) fn now(&self) -> i64 {
        self.known.borrow().now()
    }

    /// What is registered, read anew where it may not be acted upon any more.
    pub(crate) async fn fresh(&self) -> Result<Arc<Known>> {
        let known = self.known();
        #[cfg(test)]
        if let Some(old) = self.old.lock().expect("no panic").take() {
            return Ok(old);
        }
        if known.is_fresh() {
            return Ok(known);
        }
        let _reading = self.reading.lock().await;
        let known = self.known();
        match known.is_fresh() {
            true => Ok(known),
            false => self.look().await,
        }
    }

    /// The same, read anew in any case: whatever was registered when this was called is known then.
    pub(super) async fn read(&self) -> Result<Arc<Known>> {
        // One after the other, so that none replaces what is newer.
        let _reading = self.reading.lock().await;
        self.look().await
    }

    /// Ensures that the snapshot has every route registered for `collection` before this call.
    ///
    /// Call it between reading rows and updating them. An older snapshot may lack a sink that was
    /// registered before the rows were committed, and the update would complete them without it.
    pub(super) async fn sync_routes(&self, collection: &str) -> Result<()> {
        let routes = self.registry.routes(collection).await?;
        let known = self.known();
        let is_new = |route| known.served(collection, route).is_none();
        if routes.iter().any(is_new) {
            self.read().await?;
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn act_once_on(&self, old: Arc<Known>) {
        *self.old.lock().expect("no panic") = Some(old);
    }

    /// From now on this process writes down what became of the rows of a collection.
    pub(super) fn settles(&self, collection: &str) {
        locked(&self.settled).insert(collection.to_owned());
    }

    /// Reads what is registered. What somebody has deleted of it is put back first, so that no row is done without it.
    async fn look(&self) -> Result<Arc<Known>> {
        let (registry, before) = (&self.registry, self.known());
        let mut known = registry.look().await?;
        let mut lost = known.lost(&before);
        lost.retain(|sink| locked(&self.settled).contains(&sink.collection));
        for sink in &lost {
            tracing::warn!(
                collection = sink.collection,
                sink = sink.sink,
                "somebody has deleted what was registered of the sink, which is put back: rows are owed to it; `toa-outbox sinks remove` ends that"
            );
            registry.put_back(&before, sink).await?;
        }
        if !lost.is_empty() {
            known = registry.look().await?;
        }
        let known = Arc::new(known);
        self.known.send_replace(known.clone());
        Ok(known)
    }
}

pub(super) struct Registrar {
    cache: Arc<RegistryCache>,
    dispatchers: Dispatchers,
    settings: Settings,
    reports: Reports,
    errors: TaskErrors,
    /// When dead letters were looked for that are kept no longer.
    pruned: Instant,
    /// By which it is known who said something.
    me: String,
    /// What was said to be wrong with which sink, and when.
    told: HashMap<Arc<str>, (Vec<(crate::model::sink::IssueScope, Arc<str>)>, Instant)>,
    /// For how long nobody has said which routes are served.
    silence: Silence,
}

impl Registrar {
    pub(super) fn new(relay: &Relay) -> Self {
        Self {
            cache: relay.registry.clone(),
            dispatchers: relay.dispatchers.clone(),
            settings: relay.settings.clone(),
            reports: Reports::default(),
            errors: relay.errors.clone(),
            pruned: Instant::now(),
            me: Uuid::now_v7().to_string(),
            told: HashMap::new(),
            silence: Silence::default(),
        }
    }

    pub(super) async fn run(mut self, stop: CancellationToken) {
        let mut tick = every(look(self.settings.interval));
        let mut explaining = every(EXPLAINING);
        while !stop.is_cancelled() {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = tick.tick() => {}
                () = asks(&self.dispatchers.workers) => {}
                _ = explaining.tick() => {
                    // A replica that stops writes down no more troubles.
                    let _ = stop.run_until_cancelled(self.explain()).await;
                    continue;
                }
            }
            let Some(result) = stop.run_until_cancelled(self.once()).await else {
                break;
            };
            self.errors.set("registry", result.as_ref().err());
            if let Err(error) = result {
                let problem = error.to_string();
                self.reports.alike(&problem, |times| {
                    tracing::warn!(
                        times,
                        "{problem}; until the registry of sinks can be read, nothing is written down of what was delivered"
                    );
                });
            }
        }
        // The troubles that this replica has written down end with it. Should that fail, readers ignore them after two minutes.
        let _ = timeout(FAREWELL, self.takes_back()).await;
    }

    /// Deletes the troubles with sinks that this replica has written down.
    async fn takes_back(&self) -> Result<()> {
        for sink in self.told.keys() {
            self.cache.registry.trouble(sink, &self.me, &[]).await?;
        }
        Ok(())
    }

    async fn once(&mut self) -> Result<()> {
        self.pause().await?;
        let known = self.cache.read().await?;
        self.silence.look(&known, Instant::now());
        for dispatcher in self.dispatchers.all() {
            if !is_to_renew(&dispatcher, &known) {
                continue;
            }
            let (collection, routes) = (dispatcher.store.collection(), &dispatcher.routes);
            for sink in self.dispatchers.workers.iter() {
                if !routes.to(&sink.name).is_empty() {
                    register(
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
        apply_pauses(&self.dispatchers.workers, &known);
        let until = Instant::now() + STRETCH;
        for sink in &known.sinks {
            let dispatchers = self.dispatchers.all();
            let of_it = |each: &&Arc<Dispatcher>| each.store.collection() == sink.collection;
            if let Some(dispatcher) = dispatchers.iter().find(of_it) {
                self.tidy(dispatcher, sink, until).await?;
            }
        }
        if self.pruned.elapsed() >= self.settings.interval * PRUNING {
            self.prune().await?;
            self.pruned = Instant::now();
        }
        Ok(())
    }

    /// Writes down what is wrong with sinks as this replica sees it, when that changes, and now and then that it is still so.
    async fn explain(&mut self) {
        for worker in self.dispatchers.workers.iter() {
            let (sink, troubles) = (&worker.name, worker.troubles());
            let is_known = match self.told.get(sink) {
                None => troubles.is_empty(),
                Some((said, at)) => *said == troubles && at.elapsed() < TROUBLE / 2,
            };
            if is_known {
                continue;
            }
            if let Err(error) = self.cache.registry.trouble(sink, &self.me, &troubles).await {
                tracing::debug!(%error, "what is wrong with a sink could not be written down");
                continue;
            }
            match troubles.is_empty() {
                true => drop(self.told.remove(sink)),
                false => drop(self.told.insert(sink.clone(), (troubles, Instant::now()))),
            }
        }
    }

    /// Writes down what destinations have asked for.
    async fn pause(&self) -> Result<()> {
        for sink in own(&self.dispatchers.workers) {
            if let Some(asked) = sink.asked() {
                // It begins when the replicas can know of it: what was refused with it, was refused before.
                let since = DateTime::now().into();
                let pause = Pause { since, ..asked };
                self.cache.registry.pause(sink.name(), &pause).await?;
                sink.paused(true);
            }
        }
        Ok(())
    }

    /// Ends what nobody serves any more. Whoever owed it keeps it as a dead letter.
    async fn tidy(&self, dispatcher: &Dispatcher, sink: &Sink, until: Instant) -> Result<()> {
        let (registry, now) = (&self.cache.registry, Instant::now());
        let is_stale = |served: &&Served| {
            self.silence.is_final(&sink.collection, served, now)
                && dispatcher.routes.find(&served.route).is_none()
        };
        let stale = sink.routes.iter().filter(is_stale);
        let stale: Vec<RouteId> = stale.map(|served| served.route.clone()).collect();
        for route in &stale {
            if !repeated(until, || self.abandon(dispatcher, route)).await? {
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
            registry.dismiss(sink, &stale).await?;
        }
        for left in sink.leaving.iter().filter(|left| left.ago > KNOWN_TO_ALL) {
            let release = async || {
                let released = release(&dispatcher.store, &left.route, registry).await?;
                Ok(released.is_some())
            };
            let is_over = match left.is_removed {
                true => repeated(until, release).await,
                false => repeated(until, || self.abandon(dispatcher, &left.route)).await,
            };
            if !is_over? {
                return Ok(());
            }
            registry.forget(&sink.collection, &left.route).await?;
            if left.is_removed {
                registry.forget_place(&sink.sink).await?;
            }
        }
        Ok(())
    }

    /// Gives up what some rows owe a route that nobody serves; whether there may be more. Where somebody serves it again, what is left, and what
    /// comes, is owed.
    async fn abandon(&self, dispatcher: &Dispatcher, route: &RouteId) -> Result<bool> {
        let collection = dispatcher.store.collection();
        let known = self.cache.read().await?;
        let mut leaving = known.of(collection).flat_map(|sink| &sink.leaving);
        let is_unserved = leaving.any(|left| left.route == *route)
            || known.served(collection, route).is_some_and(Served::is_over);
        let registered = known.registrations(collection, &dispatcher.routes);
        let (store, routes) = (&dispatcher.store, &dispatcher.routes);
        Ok(is_unserved && abandon(store, routes, route, &registered, &self.cache.registry).await?)
    }

    /// Forgets dead letters that their sink's policy keeps no longer.
    async fn prune(&self) -> Result<()> {
        for worker in self.dispatchers.workers.iter() {
            let Some(kept) = worker.options.policy.kept() else {
                continue;
            };
            let kept = i64::try_from(kept.as_millis()).unwrap_or(i64::MAX);
            let before = bson::DateTime::from_millis(self.cache.now().saturating_sub(kept));
            for dispatcher in self.dispatchers.all() {
                if !dispatcher.routes.to(&worker.name).is_empty() {
                    expire(&dispatcher.store, &worker.name, before).await?;
                }
            }
        }
        Ok(())
    }
}

/// Repeats this while there is more to be done, and not after `until`. Whether there is nothing more.
async fn repeated<F: Future<Output = Result<bool>>>(
    until: Instant,
    step: impl Fn() -> F,
) -> Result<bool> {
    while Instant::now() < until {
        if !step().await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// From one look at the registry to the next.
fn look(interval: Duration) -> Duration {
    interval.clamp(Duration::from_secs(1), LOOK)
}

/// Whether this replica has to register what it serves of a collection again: it did so long ago, or somebody has dropped the collection or
/// removed the sink since.
fn is_to_renew(dispatcher: &Dispatcher, known: &Known) -> bool {
    let mut routes = dispatcher.routes.all.iter();
    routes.any(|route| {
        let served = known.served(dispatcher.store.collection(), &route.id);
        served.is_none_or(Served::is_to_renew)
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
pub(crate) async fn enrol(
    registry: &Registry,
    known: &Known,
    first_starts: &HashMap<&str, DateTime>,
    store: &Store,
    routes: &mut Routes,
    sinks: &[Arc<Worker>],
    settings: &Settings,
) -> Result<()> {
    let registered = known.of(store.collection());
    let registered = registered.flat_map(|sink| &sink.routes);
    routes.adopt(registered.map(|served| &served.route));
    let is_owed = |sink: &&Arc<Worker>| !routes.to(&sink.name).is_empty();
    let sinks: Vec<_> = sinks.iter().filter(is_owed).collect();
    let is_new = known.of(store.collection()).next().is_none();
    // Before they are registered, so that whatever is owed to an ordered sink is committed after it begins, or is in the outbox by
    // now.
    let mut begun = Vec::new();
    for sink in sinks.iter().filter(|sink| sink.options.order.is_some()) {
        let name = &sink.name;
        let own = routes.to_mut(name);
        own.for_each(|route| route.is_ordered = true);
        let cursors = Cursors::new(store, name);
        // Check before registering: rows would pile up for a sink that cannot read its stream.
        access::authorized(change_stream::Feed::of_one(store).await)?;
        let start = change_stream::fence_of(store).await?;
        let mut before = known.named(name).filter(|known| !known.is_leaving());
        // A sink that is registered for this collection had a cursor. If that is missing, somebody has deleted it, and the sink does not begin now.
        let has_begun = before.any(|known| is_new || known.collection == store.collection());
        let is_from_now =
            sink.options.is_from_now && !has_begun && !first_starts.contains_key(&**name);
        cursors.begin(start, is_from_now).await?;
        begun.push(cursors);
    }
    for sink in sinks {
        let start = first_starts.get(&*sink.name).copied();
        let since = register(registry, store.collection(), routes, sink, start, settings).await?;
        // An ordered one is given what is committed from now on, whenever it was made.
        if sink.options.is_from_now && sink.options.order.is_none() {
            let earlier = known.named(&sink.name).map(|known| known.since);
            let first = earlier.chain([since]).min().unwrap_or(since);
            let own = routes.to_mut(&sink.name);
            own.for_each(|route| route.from = Some(first.timestamp_millis()));
        }
    }
    for cursors in begun {
        cursors.stream_if_empty().await?;
    }
    Ok(())
}

/// Says that what this replica serves of a collection for a sink is served. Since when the sink has its rows.
async fn register(
    registry: &Registry,
    collection: &str,
    routes: &Routes,
    sink: &Worker,
    began: Option<DateTime>,
    settings: &Settings,
) -> Result<DateTime> {
    let grace = match sink.options.kind {
        // Whoever serves a label has the time to say so a few times.
        Kind::Consumer => settings.consumer_grace.max(look(settings.interval) * 4),
        Kind::Sink => GRACE,
    };
    let own = routes.ids(routes.to(&sink.name));
    registry
        .register(collection, &sink.name, &sink.options, began, grace, &own)
        .await
}

/// In how long what is owed to a sink by a label that nobody serves is given up; none where all are served, as far as is registered.
pub(crate) fn given_up(sink: &Sink) -> Option<Duration> {
    let unserved = sink.routes.iter().filter(|served| served.ago > RENEWAL * 2);
    unserved
        .map(|served| served.grace.saturating_sub(served.ago))
        .min()
}

fn own(workers: &[Arc<Worker>]) -> impl Iterator<Item = &Batched> {
    workers.iter().filter_map(|worker| worker.own.as_ref())
}

/// Pauses or resumes each sink to match the registry snapshot.
pub(super) fn apply_pauses(workers: &[Arc<Worker>], known: &Known) {
    for sink in own(workers) {
        sink.paused(known.paused.contains_key(sink.name()));
    }
}

/// Waits until the destination of one of them asks for a pause.
async fn asks(workers: &[Arc<Worker>]) {
    let asking: Vec<_> = own(workers).map(|sink| Box::pin(sink.asks())).collect();
    match asking.is_empty() {
        true => std::future::pending().await,
        false => drop(select_all(asking).await),
    }
}
