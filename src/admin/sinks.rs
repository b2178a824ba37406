//! The pause, resume, forget and remove actions.
//!
//! Actions are stored in the registry. Each instance applies them when it next reloads it.

use std::{collections::HashSet, sync::Arc, time::Instant};

use bson::DateTime;
use clap::Args;
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    AdminError, OutboxHandle, Outboxes, invalid_arg,
    limits::{Limits, POLL_INTERVAL},
    load_registry,
    rows::render,
};
use crate::{
    error::Result,
    health::sink::{MAX_COUNT, SinkCounts, SinkStatus, is_truncated},
    lease::group::snapshot::MembershipSnapshot,
    model::{
        pause::Pause,
        route::RouteId,
        row::{EventKind, Row},
        transition::SkipCause,
    },
    registry::{RegistrationId, Registry, RegistrySnapshot, SinkRecord},
    relay::upkeep::cleanup,
    routing::routes::matches_name,
    store::{
        DatabaseRef, RemainingRoutes, StoreOptions, StoreRef, StoredId,
        backlog::{BacklogStats, RowFilter},
        inspect::RouteState,
    },
};

/// The maximum length of a pause reason, in characters.
const MAX_REASON_LEN: usize = 256;

/// Counts the rows outstanding for `sink`, including new rows unless the sink was removed.
async fn sink_backlog(store: &StoreRef, sink: &SinkRecord) -> Result<BacklogStats> {
    let mut outstanding = store
        .backlog()
        .stats(RowFilter::OutstandingFor(&sink.sink), MAX_COUNT)
        .await?;
    if !sink.is_removed() {
        outstanding.merge(store.backlog().stats(RowFilter::New, MAX_COUNT).await?);
    }
    Ok(outstanding)
}

/// Counts the rows with a delivery on the `removed` routes that none of the `kept` patterns selects.
/// Returns `None` if no patterns are involved, or if there are too many rows to read.
async fn count_dropped(
    store: &StoreRef,
    removed: &[RouteId],
    kept: &[RouteId],
) -> Result<Option<u64>> {
    let has_pattern = |routes: &[RouteId]| routes.iter().any(|it| it.kind() == EventKind::Named);
    if !has_pattern(removed) || !has_pattern(kept) {
        return Ok(None);
    }
    let mut dropped = HashSet::new();
    for route in removed {
        let is_unaffected = |row: &Row, _: &RemainingRoutes| match row.event.name() {
            Some(name) => {
                !matches_name(route, name) || kept.iter().any(|it| matches_name(it, name))
            }
            None => route.kind() == EventKind::Named || kept.contains(route),
        };
        let (rows, has_more) = store.find_outstanding(route, true, &is_unaffected).await?;
        if has_more {
            return Ok(None);
        }
        dropped.extend(rows.into_iter().filter(|it| !it.1).map(|it| it.0));
    }
    Ok(Some(dropped.len() as u64))
}

/// Returns a hint that lists the registered sinks, or `None` if `name` is one of them.
fn unknown_sink_hint(
    name: &str,
    snapshot: &RegistrySnapshot,
    database: &DatabaseRef,
) -> Option<String> {
    let names = snapshot.sink_names();
    if names.contains(name) {
        return None;
    }
    let names: Vec<&str> = names.into_iter().collect();
    Some(match names.as_slice() {
        [] => format!("no sink is registered in database {}", database.name()),
        names => format!("unknown sink; expected one of {}", names.join(", ")),
    })
}

pub(crate) fn require_sink(
    name: &str,
    snapshot: &RegistrySnapshot,
    database: &DatabaseRef,
) -> Result<()> {
    let expected = unknown_sink_hint(name, snapshot, database);
    expected.map_or(Ok(()), |expected| Err(invalid_arg("sink", name, expected)))
}

/// Pauses a sink on all instances. Returns the pause in effect and whether this call created it;
/// an existing pause is left unchanged.
pub(crate) async fn pause(
    database: &DatabaseRef,
    name: &str,
    reason: &str,
) -> Result<(Pause, bool), AdminError> {
    let registry = Registry::new(database);
    require_sink(name, &registry.load().await?, database)?;
    let reason = reason.chars().filter(|c| !c.is_control());
    let requested = Pause::new(None, reason.take(MAX_REASON_LEN).collect(), None);
    registry.pause(name, &requested).await?;
    // Read it back, because a concurrent pause may have won.
    let Some(pause) = registry.load().await?.paused.remove(name) else {
        let message = format!("{name}: paused, but immediately resumed by another process");
        return Err(AdminError::Failed(message));
    };
    let is_new = pause.circuit == requested.circuit;
    Ok((pause, is_new))
}

/// Records that the consumers of some of a sink's partitions are gone for good.
pub(crate) async fn forget(
    database: &DatabaseRef,
    name: &str,
    partitions: &[String],
) -> Result<()> {
    let registry = Registry::new(database);
    let snapshot = registry.load().await?;
    require_sink(name, &snapshot, database)?;
    let history = snapshot.consumers(name);
    let is_known = |it: &&String| history.consumed.contains(*it) || history.forgotten.contains(*it);
    if let Some(unknown) = partitions.iter().find(|it| !is_known(it)) {
        let expected = match Vec::from_iter(history.consumed.iter().cloned()).join(", ") {
            known if known.is_empty() => format!("no exchange of {name} has had a consumer"),
            known => format!("it has never had a consumer; expected one of {known}"),
        };
        return Err(invalid_arg("EXCHANGE", unknown, expected));
    }
    registry.forget_consumers(name, partitions).await
}

/// Resumes a sink that was paused with the id `circuit`. Returns `false` if it was not paused.
///
/// With a canary or a time limit, waits for deliveries. Pauses the sink again if the canary fails,
/// the backlog does not drain in time, or `stop` is cancelled.
pub(crate) async fn resume(
    outboxes: &Outboxes,
    name: &str,
    circuit: &str,
    limits: &Limits,
    stop: &CancellationToken,
) -> Result<bool, AdminError> {
    let database = &outboxes.database;
    let registry = Registry::new(database);
    let mut snapshot = load_registry(database, &outboxes.collections).await?;
    let Some(pause) = snapshot.paused.remove(name) else {
        require_sink(name, &snapshot, database)?;
        return Ok(false);
    };
    if pause.circuit != circuit {
        let expected = "the sink was paused with a different circuit id; run `toa-outbox status` to see the id and the reason";
        return Err(invalid_arg("circuit", circuit, expected).into());
    }
    let mut sinks = Vec::new();
    for sink in snapshot.sinks_named(name) {
        if let Some(store) = store_with_rows(database, sink).await? {
            sinks.push((store, sink.clone()));
        }
    }
    let resumption = Resumption {
        registry,
        sinks,
        pause,
        name,
        stop,
    };
    let backlog = resumption.backlog().await?;
    resumption.check_limits(limits, &backlog).await?;
    if let Some(approval) = &limits.approval {
        resumption.registry.approve(name, circuit, approval).await?;
    }
    let canaries = if limits.canary && backlog.rows > 0 {
        resumption.canaries(&outboxes.collections).await?
    } else {
        Vec::new()
    };
    if !resumption.registry.resume(name, circuit).await? {
        return Ok(false);
    }
    let started = Instant::now();
    if canaries.iter().any(|rows| !rows.is_empty()) {
        let deadline = started + limits.canary_timeout();
        let poll = || resumption.canary_result(&canaries);
        let failure = "no canary message was delivered";
        resumption.wait_or_pause(deadline, poll, failure).await?;
    }
    if let Some(max_time) = limits.max_time {
        let drained = || async { Ok((resumption.backlog().await?.rows == 0).then_some(true)) };
        let failure = "the backlog did not drain within --max-time";
        resumption
            .wait_or_pause(started + max_time, drained, failure)
            .await?;
    }
    Ok(true)
}

/// Returns the outbox of `sink`, unless it has no rows. A registration outlives a table that is
/// renamed or dropped, and other queries fail there.
async fn store_with_rows(database: &DatabaseRef, sink: &SinkRecord) -> Result<Option<StoreRef>> {
    let store = database.store(&sink.collection, StoreOptions::default());
    Ok(store.has_rows().await?.then_some(store))
}

struct Resumption<'a> {
    registry: Registry,
    sinks: Vec<(StoreRef, SinkRecord)>,
    pause: Pause,
    name: &'a str,
    stop: &'a CancellationToken,
}

impl Resumption<'_> {
    /// Returns, per collection, the ids of the first rows of each lane that render a message for
    /// the sink.
    async fn canaries(&self, collections: &[OutboxHandle]) -> Result<Vec<Vec<StoredId>>> {
        let mut by_outbox = Vec::new();
        for (store, sink) in &self.sinks {
            let mut rows = store
                .inspector()
                .first_by_lane(RowFilter::OutstandingFor(&sink.sink))
                .await?;
            rows.extend(store.inspector().first_by_lane(RowFilter::New).await?);
            let outbox = collections
                .iter()
                .find(|outbox| outbox.name() == sink.collection);
            // If the routes are not configured locally, assume that a message is rendered.
            let has_message = |row: &Arc<Row>| {
                outbox.is_none_or(|outbox| {
                    let mut rendered = sink.routes.iter().map(|it| render(outbox, row, &it.route));
                    rendered.any(|rendered| !rendered.is_empty())
                })
            };
            let rows = store.inspector().describe(&rows).await?;
            let rows = rows.into_iter().filter_map(|it| it.fetched.ok());
            let canaries = rows.filter(|(row, _)| has_message(row));
            let canaries = canaries.map(|(row, _)| row.id.clone().into()).collect();
            by_outbox.push(canaries);
        }
        Ok(by_outbox)
    }

    /// Returns `Some(true)` if any canary was delivered, otherwise `Some(false)` if any was
    /// dead-lettered, and `None` while all are outstanding.
    async fn canary_result(&self, canaries: &[Vec<StoredId>]) -> Result<Option<bool>> {
        let mut has_dead = false;
        for ((store, sink), rows) in self.sinks.iter().zip(canaries) {
            for row in store.inspector().summaries(rows).await? {
                if row.is_published && !row.was_relayed() {
                    continue;
                }
                let mut states = sink.routes.iter().map(|entry| row.state(&entry.route));
                // Nothing is sent during a pause, so a newer dead letter dates from this resume.
                let is_dead =
                    |state| matches!(state, RouteState::Dead(dead) if dead.at > self.pause.since);
                has_dead |= states.clone().any(is_dead);
                if states.all(|state| matches!(state, RouteState::Delivered)) {
                    return Ok(Some(true));
                }
            }
        }
        Ok(has_dead.then_some(false))
    }

    async fn backlog(&self) -> Result<BacklogStats> {
        let mut total = BacklogStats::default();
        for (store, sink) in &self.sinks {
            total.merge(sink_backlog(store, sink).await?);
        }
        Ok(total)
    }

    async fn check_limits(&self, limits: &Limits, backlog: &BacklogStats) -> Result<()> {
        limits.check_approval(backlog.rows, "toa-outbox status")?;
        let truncated = is_truncated(backlog.rows);
        if let Some(max) = limits.max_rows
            && (backlog.rows > max || truncated)
        {
            let expected = format!(
                "the sink stays paused because at least {} rows are outstanding",
                backlog.rows
            );
            return Err(invalid_arg("--max-rows", &max.to_string(), expected));
        }
        if let Some(max) = limits.max_bytes {
            let mut bytes = 0;
            for (store, sink) in &self.sinks {
                for filter in [RowFilter::New, RowFilter::OutstandingFor(&sink.sink)] {
                    bytes += store.inspector().count_bytes(filter, MAX_COUNT).await?;
                }
            }
            if bytes > max || truncated {
                let expected =
                    format!("the sink stays paused because at least {bytes} bytes are outstanding");
                return Err(invalid_arg("--max-bytes", &max.to_string(), expected));
            }
        }
        Ok(())
    }

    /// Polls until `Some(true)`. Restores the pause on `Some(false)`, timeout or cancellation.
    async fn wait_or_pause<F: Future<Output = Result<Option<bool>>>>(
        &self,
        deadline: Instant,
        poll: impl Fn() -> F,
        failure: &str,
    ) -> Result<(), AdminError> {
        let name = self.name;
        loop {
            if let Some(pause) = self.registry.load().await?.paused.get(name) {
                return Err(AdminError::Failed(format!(
                    "{name}: paused again: {}; see `toa-outbox status`",
                    pause.reason
                )));
            }
            let is_done = poll().await?;
            if is_done == Some(true) {
                return Ok(());
            }
            let is_stopped = self.stop.is_cancelled();
            if is_stopped || is_done == Some(false) || Instant::now() >= deadline {
                self.registry.pause(name, &self.pause).await?;
                if is_stopped {
                    return Err(AdminError::Failed(format!(
                        "{name}: cancelled, so the sink was paused again with the same circuit id"
                    )));
                }
                return Err(AdminError::Failed(format!(
                    "{name}: {failure}, so the sink was paused again with the same circuit id; check that a relay serves it, and read the relay's log"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

#[derive(Args)]
pub(crate) struct RemoveArgs {
    /// The sink name, as printed by `status`
    pub(crate) name: String,
    /// Remove the sink only from this outbox, such as tea_pots_outbox
    #[arg(long = "outbox", value_name = "NAME")]
    pub(crate) collection: Option<String>,
    /// Remove only this route, as printed by `status`: an entity label, `*` or `*:PATTERN`
    #[arg(long = "route", value_name = "ROUTE", conflicts_with = "discard_dead")]
    pub(crate) label: Option<String>,
    /// Remove only a discovering sidecar's earlier `events` setting that lists this pattern
    #[arg(long, value_name = "PATTERN", conflicts_with_all = ["collection", "label", "discard_dead"])]
    pub(crate) events: Option<String>,
    /// Print what would be removed, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Also discard the sink's dead letters
    #[arg(long)]
    pub(crate) discard_dead: bool,
    /// Remove the sink even if a running relay serves it and will re-register it within 5 minutes
    #[arg(long)]
    pub(crate) force: bool,
    /// Confirm that the sink's outstanding deliveries are cancelled
    #[arg(long)]
    pub(crate) yes: bool,
}

/// The result of removing a sink from one collection. Counts are capped as in [`SinkStatus`].
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RemovalReport {
    pub(crate) sink: String,
    #[serde(rename = "outbox")]
    pub(crate) collection: String,
    pub(crate) outstanding: u64,
    pub(crate) outstanding_more: bool,
    pub(crate) dead: u64,
    pub(crate) dead_more: bool,
    pub(crate) done: bool,
}

/// Removes a sink, or one of its routes, and drops the outstanding deliveries that none of its
/// remaining patterns selects.
///
/// Removing only a declaration hands the outbox to discovering sidecars with the same sink, and
/// keeps the deliveries that they can send. Instances with a stale registry snapshot may still
/// record deliveries for a removed route. They drop those within a minute.
pub(crate) async fn remove(
    outboxes: &Outboxes,
    args: &RemoveArgs,
) -> Result<Vec<RemovalReport>, AdminError> {
    let (database, collections) = (&outboxes.database, &outboxes.collections);
    let name = args.name.as_str();
    let registry = Registry::new(database);
    let mut snapshot = load_registry(database, collections).await?;
    if snapshot
        .sinks_named(name)
        .all(|sink| args.routes(sink).is_empty())
    {
        // Rows may still reference routes that are no longer registered.
        let is_selected = |outbox: &&OutboxHandle| args.includes(outbox.name());
        for collection in collections.iter().filter(is_selected) {
            let routes: Vec<RouteId> = snapshot
                .sinks_for(collection.name())
                .flat_map(|sink| sink.all_routes().cloned())
                .collect();
            for (route, _) in collection.store.inspector().unknown_routes(&routes).await? {
                snapshot.add_orphan(collection.name(), route);
            }
        }
    }
    let gaps = args.gaps(collections, &snapshot);
    if gaps.is_empty() {
        require_sink(name, &snapshot, database)?;
    }
    let membership = MembershipSnapshot::load(database).await?;
    let selectors = match (&args.collection, &args.label) {
        (None, None) => snapshot.selectors(name, args.events.as_deref()),
        _ => Vec::new(),
    };
    let remaining = snapshot.without(&RegistrationId::new(None, name), &selectors);
    let (mut targets, mut reports) = (Vec::new(), Vec::new());
    for sink in snapshot.sinks_named(name) {
        let mut routes = args.routes(sink);
        if args.events.is_some() {
            routes.retain(|route| remaining.registration(&sink.collection, route).is_none());
        }
        if routes.is_empty() {
            continue;
        }
        let after = remaining.without(&sink.source(), &routes);
        let mut kept = after.routes_to(&sink.collection, name);
        // A discovered route is removed by a tombstone, which `after` does not have.
        kept.retain(|route| sink.is_declared() || !routes.contains(route));
        let (mut outstanding, mut dead) = (BacklogStats::default(), 0);
        if let Some(store) = store_with_rows(database, sink).await? {
            if !routes.iter().all(|route| kept.contains(route)) {
                outstanding = sink_backlog(&store, sink).await?;
                let dropped = count_dropped(&store, &routes, &kept).await?;
                outstanding.rows = dropped.unwrap_or(outstanding.rows);
            }
            dead = store.backlog().count_dead(name, None, MAX_COUNT).await?;
        }
        reports.push(RemovalReport {
            sink: name.to_owned(),
            collection: sink.collection.clone(),
            outstanding: outstanding.rows,
            outstanding_more: is_truncated(outstanding.rows),
            dead,
            dead_more: is_truncated(dead),
            done: !args.dry_run,
        });
        if !args.dry_run {
            args.check_orphaned(
                &routes,
                &SinkStatus::new(
                    sink,
                    &membership,
                    &snapshot,
                    SinkCounts {
                        outstanding,
                        dead,
                        ..SinkCounts::default()
                    },
                ),
            )?;
        }
        targets.push((sink, routes));
    }
    let mut expired = gaps.clone();
    expired.retain(|store| reports.iter().all(|it| it.collection != store.collection()));
    for store in &expired {
        let dead = store.backlog().count_dead(name, None, MAX_COUNT).await?;
        reports.push(RemovalReport {
            sink: name.to_owned(),
            collection: store.collection().to_owned(),
            outstanding: 0,
            outstanding_more: false,
            dead,
            dead_more: is_truncated(dead),
            done: !args.dry_run,
        });
    }
    if reports.is_empty() && selectors.is_empty() {
        let expected = format!("sink {name} has no matching route; see `toa-outbox status`");
        let (option, value) = match (&args.events, &args.label) {
            (Some(pattern), _) => ("--events", &**pattern),
            (None, Some(label)) => ("--route", &**label),
            (None, None) => ("--outbox", args.collection.as_deref().unwrap_or_default()),
        };
        return Err(invalid_arg(option, value, expected).into());
    }
    if args.dry_run {
        return Ok(reports);
    }
    // A discovering sidecar joins the sink's group even while it has no outbox to serve.
    if targets.is_empty()
        && args.events.is_none()
        && args.collection.is_none()
        && !args.force
        && let Some(group) = membership.groups.get(name).filter(|it| it.live_count() > 0)
    {
        let members: Vec<&str> = group.live().map(|member| &*member.id).collect();
        return Err(still_served(name, &members.join(", ")));
    }
    let rows: u64 = reports.iter().map(|report| report.outstanding).sum();
    if rows > 0 && !args.yes {
        let expected = format!(
            "at least {rows} outstanding rows would never be sent to this sink; pass --yes to confirm"
        );
        return Err(invalid_arg("sink", name, expected).into());
    }
    // Mark all routes as removed before updating rows, so that no instance adds them back.
    registry.remove_selectors(name, &selectors).await?;
    for (sink, routes) in &targets {
        registry.remove(sink, routes).await?;
    }
    let current = registry.load().await?;
    for (sink, routes) in &targets {
        let Some(store) = &store_with_rows(database, sink).await? else {
            continue;
        };
        let kept = current.routes_to(&sink.collection, name);
        for route in routes {
            cleanup::reassign_route(store, route, &kept).await?;
            while cleanup::release_route(store, route, &registry)
                .await?
                .is_some()
            {}
        }
        if args.discard_dead {
            cleanup::prune_dead(store, name, DateTime::MAX, SkipCause::Discarded).await?;
        }
    }
    for store in &gaps {
        registry.close_gap(store.collection(), name).await?;
    }
    for store in expired.iter().filter(|_| args.discard_dead) {
        cleanup::prune_dead(store, name, DateTime::MAX, SkipCause::Discarded).await?;
    }
    // With `--force`, an instance may still serve the sink and must keep its position.
    if !args.force {
        registry.reset_sink(name).await?;
        if !selectors.is_empty() && args.events.is_none() {
            registry.delete_watermark(name).await?;
        }
    }
    Ok(reports)
}

impl RemoveArgs {
    fn includes(&self, collection: &str) -> bool {
        let only = self.collection.as_deref();
        only.is_none_or(|only| only == collection)
    }

    /// Returns the outboxes in which the sink has expired before, if these arguments remove all of
    /// it from them.
    fn gaps<'a>(
        &self,
        outboxes: &'a [OutboxHandle],
        snapshot: &RegistrySnapshot,
    ) -> Vec<&'a StoreRef> {
        let is_whole = self.label.is_none() && self.events.is_none();
        let has_gap = |name: &str| {
            snapshot.expired_sinks(name).contains(&self.name)
                || snapshot.gaps(name).any(|(sink, _)| sink == self.name)
        };
        let selected = outboxes
            .iter()
            .filter(|it| is_whole && self.includes(it.name()) && has_gap(it.name()));
        selected.map(|outbox| &outbox.store).collect()
    }

    /// Returns the routes of `sink` that these arguments select.
    fn routes(&self, sink: &SinkRecord) -> Vec<RouteId> {
        let label = self.label.as_deref();
        let is_selected = |route: &&RouteId| {
            self.includes(&sink.collection) && label.is_none_or(|label| *route.label == *label)
        };
        let routes = sink.routes.iter().map(|registration| &registration.route);
        routes.filter(is_selected).cloned().collect()
    }

    /// Fails if a live instance serves one of `routes`, because it would register the route again.
    fn check_orphaned(&self, routes: &[RouteId], sink: &SinkStatus) -> Result<(), AdminError> {
        let is_served = |route: &RouteId| sink.served_routes.iter().any(|it| **it == *route.label);
        if self.force || !routes.iter().any(is_served) {
            return Ok(());
        }
        let target = format!("{} from {}", sink.sink, sink.collection);
        Err(still_served(&target, &sink.served_by.join(", ")))
    }
}

fn still_served(target: &str, served_by: &str) -> AdminError {
    AdminError::Failed(format!(
        "cannot remove {target}: it is served by {served_by}; stop those instances first, or pass --force"
    ))
}
