//! Registers this instance's sinks when it starts.
//!
//! A registration takes effect for completions at once, because completers check the registry
//! before every update. Only a writer that omits rows while it knows of no sink needs time to
//! notice, which delays the sink's [`Activation`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, stream};
use toa_outbox_core::{
    error::Result,
    lease::group::codec::create_empty,
    model::{route::RouteId, row::Date},
    routing::routes::Routes,
    settings::Settings,
    sink::options::SinkOptions,
    store::{DatabaseRef, StoreRef},
    util::clock::format_duration,
};
use tokio::time::{Instant, sleep_until, timeout};

use crate::{
    registry::{
        RegistrationId, RegistrationRequest, RegistrySnapshot,
        cache::{RegistryCache, refresh_interval},
    },
    upkeep::cleanup::route_backlog,
};

/// The number of concurrent registrations.
const CONCURRENCY: usize = 16;

const GROUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the registration of a sink for one declared outbox, or for all discovered ones.
pub(super) fn request(
    sink: &str,
    options: &SinkOptions,
    outbox: Option<&str>,
    routes: Vec<RouteId>,
    settings: &Settings,
) -> RegistrationRequest {
    // Leave time for a handler that has registered to join its group.
    let min_grace = refresh_interval(settings.interval) * 4;
    let grace = options.grace.map(|grace| grace.max(min_grace));

    RegistrationRequest {
        id: RegistrationId::new(outbox, sink),
        kind: options.kind,
        order: options.order,
        grace,
        routes,
        starts_now: options.starts_now,
        mandatory: options.mandatory,
    }
}

/// Returns the registrations of a sink for those declared `outboxes` that have a route to it.
pub(super) fn declared_requests(
    sink: &str,
    options: &SinkOptions,
    outboxes: &[(&str, &Routes)],
    settings: &Settings,
) -> Vec<RegistrationRequest> {
    outboxes
        .iter()
        .map(|&(outbox, routes)| {
            request(
                sink,
                options,
                Some(outbox),
                routes.ids_for_sink(sink),
                settings,
            )
        })
        .filter(|request| !request.routes.is_empty())
        .collect()
}

/// Returns the sinks that start at the end of their outboxes.
///
/// A sink must not pass over rows that have waited for it, perhaps in a table with another name. So
/// it starts now only if it is new to the whole database.
pub(super) fn starting_now(
    requests: &[RegistrationRequest],
    snapshot: &RegistrySnapshot,
) -> Vec<String> {
    let registered = snapshot.sink_names();
    requests
        .iter()
        .filter(|request| request.starts_now && !registered.contains(&*request.id.sink))
        .map(|request| request.id.sink.clone())
        .collect()
}

/// The times at which this instance's sinks become active.
#[derive(Clone, Default)]
pub struct Activation(Vec<(Instant, String, Date)>);

impl Activation {
    fn new(requests: &[RegistrationRequest], snapshot: &RegistrySnapshot) -> Self {
        let mut latest = BTreeMap::new();
        for RegistrationRequest { id, .. } in requests {
            let active_at = latest.entry(id.sink.clone()).or_insert(None);
            *active_at = snapshot.active_at(id).max(*active_at);
        }

        let mut sinks = Vec::new();
        for (sink, active_at) in latest {
            let Some(active_at) = active_at else { continue };
            // `read_at` is never ahead of the server's clock, so this does not end early.
            let remaining = active_at.duration_since(Date(snapshot.read_at));
            sinks.push((Instant::now() + remaining, sink, active_at));
        }
        sinks.sort();
        Self(sinks)
    }

    /// Waits until every instance writes and keeps rows for the sinks.
    pub async fn wait(&self) {
        for (deadline, sink, since) in &self.0 {
            let wait = deadline
                .duration_since(Instant::now())
                .as_secs_f64()
                .round();
            if wait > 0.0 {
                let wait = format_duration(Duration::from_secs_f64(wait));
                tracing::info!(
                    sink,
                    "sink becomes active in about {wait}, once running writers know of it"
                );
            }

            sleep_until(*deadline).await;
            tracing::info!(sink, %since, "sink is active");
        }
    }
}

/// Registers `requests`. From then on, rows stay outstanding for these sinks even while no instance
/// runs.
///
/// `outboxes` are the existing outboxes that the requests cover. `starting` names the sinks that
/// are [`starting_now`], and so must not get the rows that those outboxes already have. A new sink
/// is active no sooner than `min_notice` from now.
///
/// # Errors
///
/// [`Error::Setting`](toa_outbox_core::error::Error::Setting) if a sink is registered with a
/// conflicting order, and [`Error::Store`](toa_outbox_core::error::Error::Store) if the registry or
/// such an outbox cannot be written.
pub(super) async fn register(
    cache: &RegistryCache,
    requests: &[RegistrationRequest],
    outboxes: &[StoreRef],
    starting: &[String],
    min_notice: Duration,
) -> Result<Activation> {
    // Reload the registry, because preparing an outbox may have marked it as relayed by its own
    // service, which hides it from discovering sinks.
    let before = cache.refresh().await?;
    create_groups(cache.registry.database(), requests, &before).await;

    let (starts_now, gets_backlog): (Vec<_>, Vec<_>) = requests
        .iter()
        .partition(|request| starting.contains(&request.id.sink));

    // A new row is outstanding for whichever sinks are registered. Once it is routed, later ones do
    // not get it. So route the existing rows after registering the sinks that must get them, and
    // before registering the others.
    register_all(cache, &gets_backlog, &before).await?;
    for store in outboxes {
        if starts_now
            .iter()
            .any(|request| before.would_route(request, store.outbox()))
        {
            route_backlog(store, starting, &cache.registry).await?;
        }
    }
    register_all(cache, &starts_now, &before).await?;
    // Shorten the wait for activation to the time that the writers need to notice the sinks.
    let activation = activate(cache, requests, min_notice).await?;

    // If a removed ordered sink is registered again without a cursor, nothing will use or remove
    // its old cursor (its position in the outbox), so delete it.
    for sink in before
        .sinks()
        .filter(|sink| sink.is_removed() && sink.has_cursor())
    {
        let returns_unordered = |request: &RegistrationRequest| {
            request.id.sink == sink.sink
                && request.id.covers(&sink.outbox)
                && !request.order.has_cursor()
        };
        if requests.iter().any(returns_unordered) {
            cache
                .registry
                .delete_cursor(&sink.outbox, &sink.sink)
                .await?;
        }
    }
    Ok(activation)
}

/// Creates the groups of the sinks that are not registered, so that their first member need not
/// wait for earlier leases to expire.
///
/// An instance serves a sink only while it is registered, so nobody holds such a lease. Call this
/// before registering, so that an instance that starts meanwhile also finds the group.
async fn create_groups(
    database: &DatabaseRef,
    requests: &[RegistrationRequest],
    snapshot: &RegistrySnapshot,
) {
    let sinks: BTreeSet<_> = requests.iter().map(|request| &*request.id.sink).collect();
    for sink in &sinks - &snapshot.sink_names() {
        let request = create_empty();
        let create = database.execute_request(sink, &request, GROUP_TIMEOUT);
        // After a failure, the member creates the group, and reports what keeps it from doing so.
        let _ = timeout(GROUP_TIMEOUT, create).await;
    }
}

async fn register_all(
    cache: &RegistryCache,
    requests: &[&RegistrationRequest],
    snapshot: &RegistrySnapshot,
) -> Result<()> {
    let registrations: Vec<_> = requests
        .iter()
        .map(|request| cache.registry.register(request, snapshot))
        .collect();
    stream::iter(registrations)
        .buffered(CONCURRENCY)
        .try_collect()
        .await
}

/// Brings the activation of each sink forward to when the writers in its scope will have seen it.
async fn activate(
    cache: &RegistryCache,
    requests: &[RegistrationRequest],
    min_notice: Duration,
) -> Result<Activation> {
    // Read after registering. A writer that announces itself later sees the registrations.
    let mut snapshot = cache.refresh().await?;
    let mut pending = Vec::new();
    for RegistrationRequest { id, .. } in requests {
        let active_at = snapshot.active_at(id);
        if active_at.is_some_and(|at| at.0 > snapshot.read_at) {
            let delay = snapshot.omit_window(id).max(min_notice);
            pending.push(cache.registry.activate(id, delay));
        }
    }

    if !pending.is_empty() {
        stream::iter(pending)
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await?;
        snapshot = cache.refresh().await?;
    }
    Ok(Activation::new(requests, &snapshot))
}
