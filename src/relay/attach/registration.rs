//! Registers this instance's sinks when it starts.
//!
//! A registration takes effect for completions at once, because completers check the registry
//! before every update. Only a writer that omits rows while it knows of no sink needs time to
//! notice, which delays the sink's [`Activation`].

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::spool::{SpoolReader, SpoolWriter};
use crate::{
    error::{BoxError, Error, Result},
    model::{
        route::RouteId,
        row::{Date, RowRef},
        sink::IssueScope,
    },
    operations::Operations,
    registry::{
        DEFAULT_GRACE, RegistrationId, RegistrationRequest, RegistrySnapshot,
        cache::{RegistryCache, refresh_interval},
    },
    relay::{
        pipeline::completer::BATCH_SIZE,
        upkeep::cleanup::{expire_if_orphaned, reassign_route, skip_rows},
    },
    routing::{component::Component, routes::Routes},
    settings::Settings,
    sink::options::SinkOptions,
    store::{DatabaseRef, RowClass, StoreRef},
    util::{clock::format_duration, task::spawn},
};

/// The number of concurrent registrations.
const CONCURRENCY: usize = 16;

/// How long a backlog that could not be skipped is reported. Skipping is never repeated.
const UNSKIPPED_NOTICE: Duration = Duration::from_secs(60 * 60);

/// Returns the registration of a sink for one declared outbox, or for all discovered ones.
pub(super) fn request(
    sink: &str,
    options: &SinkOptions,
    outbox: Option<&str>,
    routes: Vec<RouteId>,
    settings: &Settings,
) -> RegistrationRequest {
    // Leave time for several renewals.
    let min_grace = refresh_interval(settings.interval) * 4;
    let grace = options.grace.map_or(DEFAULT_GRACE, |it| it.max(min_grace));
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
    let requests = outboxes.iter().map(|&(outbox, routes)| {
        let ids = routes.ids_for_sink(sink);
        request(sink, options, Some(outbox), ids, settings)
    });
    requests.filter(|it| !it.routes.is_empty()).collect()
}

/// For each outbox, the sinks that skip its backlog if this instance is the first to register them.
///
/// A sink must not skip rows that have waited for it. So it has to be new to the outbox, to its
/// former name if the database reveals that, and to the other outboxes of its component.
#[derive(Default)]
pub(super) struct BacklogSkips(BTreeMap<String, Vec<String>>);

impl BacklogSkips {
    /// Call this before modifying the outboxes, which may remove the traces of a rename.
    pub(super) async fn find(
        database: &DatabaseRef,
        components: &[Component],
        requests: &[RegistrationRequest],
        snapshot: &RegistrySnapshot,
    ) -> Result<Self> {
        let starting = requests.iter().filter(|it| it.starts_now).map(|it| &it.id);
        let starting = Vec::from_iter(starting.filter(|id| snapshot.is_first(id, &[])));
        if starting.is_empty() {
            return Ok(Self::default());
        }
        let renames = database.former_names(&snapshot.outboxes_by_id()).await?;
        let sinks = components.iter().map(|component| {
            let outbox = component.outbox_name();
            let former = renames.iter().filter(|(name, _)| *name == outbox);
            let mut outboxes = snapshot.component_outboxes(&outbox, Some(&component.id()));
            outboxes.extend(former.map(|(_, former)| &**former));
            outboxes.push(&outbox);
            let is_new =
                |id: &&&RegistrationId| id.covers(&outbox) && snapshot.is_first(id, &outboxes);
            let sinks = starting.iter().filter(is_new).map(|id| id.sink.clone());
            (outbox.clone(), sinks.collect())
        });
        Ok(Self(sinks.collect()))
    }

    pub(super) fn contains(&self, outbox: &str, sink: &str) -> bool {
        let sinks = self.0.get(outbox);
        sinks.is_some_and(|sinks| sinks.iter().any(|it| it == sink))
    }
}

/// The times at which this instance's sinks become active.
#[derive(Clone, Default)]
pub(crate) struct Activation(Vec<(Instant, String, Date)>);

impl Activation {
    fn new(requests: &[RegistrationRequest], snapshot: &RegistrySnapshot) -> Self {
        let mut latest = BTreeMap::new();
        for RegistrationRequest { id, .. } in requests {
            let active_at = latest.entry(id.sink.clone()).or_insert(None);
            *active_at = snapshot.active_at(id).max(*active_at);
        }
        let sinks = latest.into_iter().filter_map(|(sink, active_at)| {
            // `read_at` is never ahead of the server's clock, so this does not end early.
            let remaining = active_at?.0 - snapshot.read_at;
            let remaining = Duration::from_millis(remaining.try_into().unwrap_or(0));
            Some((Instant::now() + remaining, sink, active_at?))
        });
        let mut sinks: Vec<_> = sinks.collect();
        sinks.sort();
        Self(sinks)
    }

    /// Waits until every instance writes and keeps rows for the sinks.
    pub(crate) async fn wait(&self) {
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
/// runs. The cache's snapshot must predate all of these registrations.
///
/// `outboxes` are the existing outboxes in their scopes. If this call creates the registration of a
/// `starting` sink, it skips the rows that were due there beforehand.
///
/// # Errors
///
/// [`Error::Setting`] if a sink is registered with a conflicting order, and [`Error::Store`] or
/// [`Error::File`] if the registry cannot be written or a backlog cannot be listed.
pub(super) async fn register(
    cache: &RegistryCache,
    requests: &[RegistrationRequest],
    outboxes: &[StoreRef],
    starting: &BacklogSkips,
    operations: &Operations,
) -> Result<Activation> {
    let (registry, before) = (&cache.registry, cache.snapshot());
    let mut backlogs = Vec::new();
    for store in outboxes {
        // A registration replaces the expired selector that implies such a gap.
        registry.record_gaps(store.outbox(), &before).await?;
        let mut sinks = requests.iter().map(|request| &request.id.sink);
        if sinks.any(|sink| starting.contains(store.outbox(), sink)) {
            backlogs.extend(list_backlog(store).await?.map(|ids| (store, ids)));
        }
    }
    let register = |request| registry.register(request, &before);
    let registered = stream::iter(requests.iter().map(register).collect::<Vec<_>>());
    let created: Vec<bool> = registered.buffered(CONCURRENCY).try_collect().await?;
    let activation = activate(cache, requests).await?;
    // Skipping fixes a row's routes, so it must follow the registration of all sinks.
    let created = requests.iter().zip(created).filter(|(_, is_new)| *is_new);
    let created: Vec<&RegistrationId> = created.map(|(request, _)| &request.id).collect();
    for (store, ids) in backlogs {
        let outbox = store.name();
        let mut sinks = created.clone();
        sinks.retain(|id| starting.contains(store.outbox(), &id.sink));
        if let Err(error) = skip(cache, store, &sinks, ids).await {
            tracing::warn!(outbox, %error, "cannot skip the backlog, delivering the rest of it");
            let cause = format!(
                "the sink starts now, but gets the backlog of {outbox}, which could not be \
                 skipped: {error}"
            );
            let sinks = sinks.iter().map(|id| Arc::from(&*id.sink)).collect();
            let notice = operations.add_failure(cause, IssueScope::Auxiliary, Some(sinks));
            spawn(async move {
                sleep(UNSKIPPED_NOTICE).await;
                drop(notice);
            });
        }
    }
    for store in outboxes {
        expire_displaced(cache, store).await?;
    }
    // A removed sink that returns unordered may have left a cursor behind.
    for sink in cache.snapshot().sinks().filter(|sink| !sink.has_cursor()) {
        let id = sink.source();
        if created.contains(&&id) && before.active_at(&id).is_some() {
            registry.delete_cursor(sink).await?;
        }
    }
    Ok(activation)
}

/// Brings the activation of each sink forward to when the writers in its scope will have seen it.
async fn activate(cache: &RegistryCache, requests: &[RegistrationRequest]) -> Result<Activation> {
    // Read after registering. A writer that announces itself later sees the registrations.
    let mut snapshot = cache.refresh().await?;
    let mut pending = Vec::new();
    for RegistrationRequest { id, .. } in requests {
        let active_at = snapshot.active_at(id);
        if active_at.is_some_and(|at| at.0 > snapshot.read_at) {
            let delay = snapshot.omit_window(id);
            pending.push(cache.registry.activate(id, delay));
        }
    }
    if !pending.is_empty() {
        let activated = stream::iter(pending).buffer_unordered(CONCURRENCY);
        activated.try_collect::<()>().await?;
        snapshot = cache.refresh().await?;
    }
    Ok(Activation::new(requests, &snapshot))
}

/// Removes the routes that a declaration has displaced, and dead-letters those of their deliveries
/// that it does not select. The registry maintainer would do so only after new rows have arrived.
async fn expire_displaced(cache: &RegistryCache, store: &StoreRef) -> Result<()> {
    let outbox = store.outbox();
    for sink in cache.snapshot().sinks_for(outbox) {
        let displaced = sink.routes.iter().filter(|entry| entry.grace.is_zero());
        let displaced: Vec<RouteId> = displaced.map(|entry| entry.route.clone()).collect();
        if displaced.is_empty() {
            continue;
        }
        let routes = sink.routes.iter().map(|entry| entry.route.clone());
        let declared = Vec::from_iter(routes.filter(|route| !displaced.contains(route)));
        for route in &displaced {
            reassign_route(store, route, &declared).await?;
            while expire_if_orphaned(cache, store, &Routes::default(), route).await? {}
        }
        cache.registry.expire_routes(sink, &displaced).await?;
        let labels: Vec<&str> = displaced.iter().map(|route| &*route.label).collect();
        tracing::warn!(
            outbox = store.name(),
            sink = sink.sink,
            ?labels,
            "the declaration leaves out labels that were discovered; any outstanding deliveries that \
             it does not select were dead-lettered"
        );
        cache.refresh().await?;
    }
    Ok(())
}

/// Returns `None` if the outbox may not be read. Attaching it reports that.
async fn list_backlog(store: &StoreRef) -> Result<Option<SpoolReader>> {
    let to_error = |source: io::Error| Error::File {
        path: std::env::temp_dir(),
        source,
    };
    let list = async {
        let (mut rows, mut spool) = (store.scan_refs(RowClass::Due).await?, SpoolWriter::new());
        while let Some(RowRef { id, stamp }) = rows.try_next().await? {
            if let Some(id) = id.into_valid() {
                spool.push(&RowRef { id, stamp }).map_err(to_error)?;
            }
        }
        spool.finish().map_err(to_error)
    };
    match list.await {
        Ok(rows) => Ok(Some(rows)),
        Err(error) if error.is_unauthorized() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Skips the listed rows for those of `sinks` whose registration is in effect for the outbox.
async fn skip(
    cache: &RegistryCache,
    store: &StoreRef,
    sinks: &[&RegistrationId],
    mut ids: SpoolReader,
) -> Result<(), BoxError> {
    let outbox = store.outbox();
    let mut records = cache.snapshot().records(outbox).into_owned();
    records.retain(|record| sinks.contains(&&record.source()));
    let routes = records.iter().flat_map(|record| &record.routes);
    let routes: Vec<RouteId> = routes.map(|entry| entry.route.clone()).collect();
    if routes.is_empty() {
        return Ok(());
    }
    let mut rows = 0;
    loop {
        let batch = ids.take(BATCH_SIZE)?;
        if batch.is_empty() {
            break;
        }
        // Every snapshot from here on was read after the rows were listed.
        let snapshot = cache.fresh_snapshot().await?;
        rows += skip_rows(store, &batch, &routes, &snapshot).await?;
    }
    for record in &records {
        let sink = &record.sink;
        tracing::info!(
            outbox = store.name(),
            sink,
            rows,
            "skipped the backlog of a sink that starts now"
        );
    }
    Ok(())
}
