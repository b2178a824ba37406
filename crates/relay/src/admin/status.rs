//! The backlog of each outbox, the instances that own its lanes, and the observations that are
//! cheap enough for every health report.
//!
//! The health report is [derived](crate::health::assess) from those observations. A field that ends
//! in `_more` says that a count is only a lower bound.
//!
//! See the [glossary](toa_outbox_core::glossary) for *registry*, *route* and *group*.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    lease::{
        group::{
            Owners,
            snapshot::{Group, MembershipSnapshot},
        },
        protocol::Member,
    },
    model::{
        event::EventKind,
        lane::LANES,
        route::{NAMED_PREFIX, RouteId, retain_used},
    },
    routing::{label::Label, outbox_name::OutboxName},
    store::{
        DatabaseRef, RowClass,
        backlog::{LaneBacklog, RowFilter},
        inspect::{ScanDepth, UnreadableReport},
    },
};

use super::{
    Operator, OutboxHandle,
    failures::{FailureSummary, failure_groups},
    format_secs, load_registry, outbox_names,
};
use crate::{
    health::{
        Observations, Report, SinkHealth, assess,
        outbox::{Observation, OutboxObserver},
        probe::{Probe, UnreadableProbe},
        sink::{MAX_COUNT, OutboxCounts},
    },
    registry::{Registry, RegistrySnapshot},
};

/// The number of outboxes queried concurrently.
const CONCURRENCY: usize = 8;

/// The backlogs of the outboxes that are
/// [idle](toa_outbox_core::store::backlog::Backlog::idle_backlog), by table.
pub type IdleOutboxes<'a> = BTreeMap<&'a str, LaneBacklog>;

pub struct Status {
    /// Omits the outboxes that cannot be read, which `health` reports.
    pub outboxes: Vec<OutboxBacklog>,
    pub health: Report,
    /// Omits the same outboxes.
    pub failures: Vec<FailureSummary>,
    /// The number of dead letters for each outbox and unregistered sink. `health` has the others.
    pub unregistered_dead: Vec<u64>,
}

impl Status {
    /// Builds the status from the results of [`load_status`]: assesses health, and queries the
    /// failures of each readable outbox.
    ///
    /// `mask` is the function that has redacted the errors in `observed`, if any.
    pub async fn new(
        handles: &[OutboxHandle],
        outboxes: Vec<OutboxBacklog>,
        observed: Observations,
        mask: Option<fn(&str) -> String>,
    ) -> Result<Self> {
        let failures = failure_groups(handles, &observed, mask).await?;

        // Dead letters of sinks that are no longer registered, which the health of sinks omits.
        let unregistered_dead = observed
            .outboxes
            .iter()
            .flat_map(|seen| seen.unregistered_dead.values())
            .copied()
            .collect();

        let unreadable: Vec<_> = observed
            .outboxes
            .iter()
            .filter(|seen| seen.error.is_some())
            .map(|seen| seen.name.table.clone())
            .collect();
        let mut health = assess(observed);

        // The counts of an unreadable outbox are only lower bounds. Set the `_more` flags after
        // `assess`, which would take them to mean that the backlog is too large to count.
        for SinkHealth { status, .. } in &mut health.sinks {
            if unreadable.contains(&status.outbox) {
                status.backlog_more = true;
                status.retrying_more = true;
                status.dead_more = true;
            }
        }

        Ok(Self {
            outboxes,
            unregistered_dead,
            health,
            failures,
        })
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct OutboxBacklog {
    pub(crate) component: String,
    #[serde(rename = "outbox")]
    pub name: String,
    /// How text refers to the outbox.
    #[serde(skip)]
    pub title: OutboxName,
    /// Whether the service that writes the outbox relays it, which excludes it from discovery.
    pub embedded: bool,
    /// Does not include `scheduled`.
    pub backlog: u64,
    /// Whether counting stopped at the limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub backlog_more: bool,
    pub(crate) due: u64,
    /// Rows that are scheduled for later.
    pub scheduled: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub scheduled_more: bool,
    /// How long the oldest row has been due. Negative if it is not due yet.
    pub oldest_seconds: Option<i64>,
    /// Rows with a dead letter for any sink.
    pub dead: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dead_more: bool,
    /// Retained rows that every sink has received or skipped, which includes discarded ones. An
    /// estimate, or `None` if a count was truncated.
    #[serde(rename = "deliveredOrSkipped")]
    pub finished: Option<u64>,
    /// The instances that serve the outbox, for any sink.
    pub instances: usize,
    pub alive: usize,
    /// Whether no instance is listed and a group has a format that this version cannot parse.
    #[serde(skip)]
    pub is_incompatible: bool,
    /// Sorted by sink and instance, unowned lanes last. Instances with different matchers can share
    /// lanes.
    owners: Vec<LaneOwner>,
}

/// An instance's lanes for one sink, and their backlog. `instance` is `None` for unowned lanes.
#[derive(Clone, Serialize)]
pub(crate) struct LaneOwner {
    pub(crate) sink: String,
    pub(crate) instance: Option<String>,
    pub(crate) alive: bool,
    pub(crate) lanes: usize,
    pub(crate) backlog: u64,
}

/// Returns the backlog of each readable outbox, the observations for the health report, and the
/// registry. Counting scans the unpublished rows, up to `max_count` per outbox and row state.
///
/// # Errors
///
/// Fails if the registry or the groups cannot be read. An unreadable outbox is an observation.
pub async fn load_status(
    operator: Operator<'_>,
    max_count: Option<u64>,
) -> Result<(Vec<OutboxBacklog>, Observations, RegistrySnapshot)> {
    let Operator {
        database, outboxes, ..
    } = operator;
    let (membership, registry) = tokio::try_join!(
        async { Registry::new(database).load_membership().await },
        load_registry(database, outboxes)
    )?;
    let idle = find_idle(outboxes, max_count).await;

    let queries: Vec<_> = outboxes
        .iter()
        .map(|outbox| load_backlog(outbox, max_count, &idle))
        .collect();
    let (backlogs, mut observed) = tokio::join!(
        stream::iter(queries)
            .buffered(CONCURRENCY)
            .collect::<Vec<_>>(),
        observe(database, outboxes, membership, &registry, &idle),
    );

    let mut statuses = Vec::new();
    let membership = &observed.membership;
    for (backlog, seen) in backlogs.into_iter().zip(&mut observed.outboxes) {
        match backlog {
            // `report` lists the rows that cannot be decoded, among a sample of the backlog. It
            // reaches the health report as a `Probe`.
            Ok((backlog, report)) => {
                statuses.push(OutboxBacklog::new(
                    seen.name.clone(),
                    &backlog,
                    membership,
                    &registry,
                ));
                let probe = unreadable_probe(database, seen.name.clone(), report);
                observed.probes.push(Probe::Unreadable(Box::new(probe)));
            }
            Err(error) => seen.error = Some(error.to_string()),
        }
    }
    Ok((statuses, observed, registry))
}

/// Leaves out an outbox whose query fails. Counting its rows then reports any real problem.
async fn find_idle(outboxes: &[OutboxHandle], max_count: Option<u64>) -> IdleOutboxes<'_> {
    let queries: Vec<_> = outboxes
        .iter()
        .map(|outbox| outbox.store.idle_backlog(max_count))
        .collect();
    let backlogs: Vec<_> = stream::iter(queries).buffered(CONCURRENCY).collect().await;

    outboxes
        .iter()
        .zip(backlogs)
        .filter_map(|(outbox, backlog)| Some((outbox.name(), backlog.ok()??)))
        .collect()
}

/// Counts the unpublished rows, and looks for unreadable ones among the first of them.
async fn load_backlog(
    outbox: &OutboxHandle,
    max_count: Option<u64>,
    idle: &IdleOutboxes<'_>,
) -> Result<(LaneBacklog, UnreadableReport)> {
    let backlog = match idle.get(outbox.name()) {
        Some(backlog) => backlog.clone(),
        None => outbox.store.lane_backlog(max_count).await?,
    };
    let unreadable = match backlog.unpublished {
        0 => UnreadableReport::default(),
        _ => outbox.store.scan_unreadable(ScanDepth::Sample).await?,
    };
    Ok((backlog, unreadable))
}

pub fn unreadable_probe(
    database: &DatabaseRef,
    name: OutboxName,
    report: UnreadableReport,
) -> UnreadableProbe {
    UnreadableProbe {
        name,
        wording: database.capabilities().wording,
        report,
    }
}

/// Counts the rows of each outbox and sink, except in the outboxes that are known to be `idle`.
pub async fn observe(
    database: &DatabaseRef,
    outboxes: &[OutboxHandle],
    membership: MembershipSnapshot,
    registry: &RegistrySnapshot,
    idle: &IdleOutboxes<'_>,
) -> Observations {
    let mut observed = Observations::default();
    let names = outbox_names(outboxes, registry);

    let queries = outboxes.iter().map(|outbox| {
        let name = names.get(outbox.name());
        let is_idle = idle.contains_key(outbox.name());
        observe_configured(outbox, name, is_idle, &membership, registry)
    });
    let results = stream::iter(queries.collect::<Vec<_>>()).buffered(CONCURRENCY);
    for Observation { outbox, sinks, .. } in results.collect::<Vec<_>>().await {
        observed.outboxes.push(outbox);
        observed.sinks.extend(sinks);
    }

    observed.membership = membership;
    observed.tenant = registry.inheritance().cloned();
    if !observed.is_running() {
        observed.commit_stall = database.find_commit_stall().await;
    }
    observed
}

/// Observes an outbox, and compares its routes with the local configuration and with its rows.
async fn observe_configured(
    outbox: &OutboxHandle,
    name: OutboxName,
    is_idle: bool,
    membership: &MembershipSnapshot,
    registry: &RegistrySnapshot,
) -> Observation {
    let sinks: Vec<_> = registry
        .sinks_for(outbox.name())
        .filter(|sink| !sink.is_removed())
        .collect();
    // The routes that the local configuration has, but no relay has registered or serves.
    let mut unregistered = unregistered_routes(outbox, membership, registry);

    // By default, a sink has routes for both kinds of event: entity changes and named events.
    // Sample the rows to find the routes for a kind that this outbox lacks, and hide them. That is
    // cosmetic, so errors are ignored.
    let kinds = outbox.store.sample_kinds().await;
    let mut unused = Vec::new();
    if let Ok(kinds) = &kinds {
        let routes = sinks
            .iter()
            .flat_map(|sink| sink.route_ids())
            .chain(&unregistered);
        unused = unused_routes(routes.collect(), kinds, registry);
        if registry.has_entities && !is_idle {
            unused = without_orphans(outbox, unused, membership)
                .await
                .unwrap_or_default();
        }
    }
    // Do not warn about unused routes. If all are unused, keep them: health reports take a
    // non-empty list to mean that a configured sink wants this outbox.
    retain_used(&mut unregistered, &unused);

    let observer = OutboxObserver {
        name,
        sinks,
        unused: &unused,
        membership,
        registry,
        samples_all: true,
    };
    let mut observation = if is_idle {
        let counts = Ok(OutboxCounts::default());
        observer.observe_counted(&outbox.store, counts).await
    } else {
        observer.observe(&outbox.store, MAX_COUNT).await
    };
    observation.outbox.is_idle = is_idle;
    // An outbox is unadopted if it had finished rows before toa-outbox first used it, and nobody
    // has chosen a retention since. Its rows do not expire.
    observation.outbox.is_unadopted = outbox.retention(registry).await.is_none();
    observation.outbox.unregistered_routes = unregistered;
    if observation.outbox.is_embedded && !is_idle {
        let scheduled = outbox.store.stats(RowFilter::Scheduled, 1).await;
        observation.outbox.has_scheduled = !scheduled.is_ok_and(|stats| stats.rows == 0);
    }

    // The `check` command does not test the exchanges or topics of `unused_labels`. An empty outbox
    // may yet get entity changes, so this requires a sample with rows, all of them named.
    if kinds.is_ok_and(|kinds| kinds == [EventKind::Named]) {
        observation.outbox.unused_labels = unused;
    }
    observation
}

/// Returns the routes in the local configuration that are neither registered nor served.
fn unregistered_routes(
    outbox: &OutboxHandle,
    membership: &MembershipSnapshot,
    registry: &RegistrySnapshot,
) -> Vec<RouteId> {
    let registered: Vec<_> = registry
        .sinks_for(outbox.name())
        .flat_map(|sink| sink.all_routes())
        .collect();
    if outbox.has_assumed_routes && !registered.is_empty() {
        return Vec::new();
    }

    let served = membership.routes(outbox.name());
    outbox
        .routes
        .list
        .iter()
        .map(|route| &route.id)
        .filter(|id| !registered.contains(id) && !served.contains(*id))
        .cloned()
        .collect()
}

/// Returns the default `routes` that the outbox does not appear to need, because their kind of
/// event (entity change or named event) is not among the `kinds` in a sample of its rows.
fn unused_routes(
    mut routes: Vec<&RouteId>,
    kinds: &[EventKind],
    registry: &RegistrySnapshot,
) -> Vec<RouteId> {
    let is_change = |route: &&RouteId| route.kind() == EventKind::Change;
    // Only MongoDB has entities. Other databases have no change events at all.
    if !registry.has_entities {
        return routes.into_iter().filter(is_change).cloned().collect();
    }

    // A custom label for changes shows that they are expected, even if the sample has none. The
    // catch-all route for named events is unused only if the sample has nothing but changes.
    let defaults = Label::defaults();
    let is_custom = |route: &&RouteId| {
        is_change(route) && defaults.iter().all(|label| label.name() != &*route.matcher)
    };
    let has_changes = kinds.contains(&EventKind::Change) || routes.iter().any(is_custom);
    routes.retain(|route| match route.kind() {
        EventKind::Change => !has_changes,
        // `NAMED_PREFIX` alone is the matcher of the catch-all route.
        EventKind::Named => *route.matcher == *NAMED_PREFIX && kinds == [EventKind::Change],
    });
    routes.into_iter().cloned().collect()
}

/// Drops the `routes` that have outstanding rows and no relay. That is a problem, so they must stay
/// visible.
async fn without_orphans(
    outbox: &OutboxHandle,
    routes: Vec<RouteId>,
    membership: &MembershipSnapshot,
) -> Result<Vec<RouteId>> {
    let mut unused = Vec::new();
    for route in routes {
        let class = RowClass::OutstandingOn(&route);
        if membership.is_covered(outbox.name(), &route)
            || outbox.store.first_ids(class).await?.is_empty()
        {
            unused.push(route);
        }
    }
    Ok(unused)
}

impl OutboxBacklog {
    pub fn format_oldest(&self) -> Option<String> {
        self.oldest_seconds.map(|age| match age {
            0.. => format_secs(age),
            _ => format!("due in {}", format_secs(-age)),
        })
    }

    /// Summarizes the `backlog` of one outbox, and which instance owns its lanes for each sink.
    fn new(
        title: OutboxName,
        backlog: &LaneBacklog,
        membership: &MembershipSnapshot,
        registry: &RegistrySnapshot,
    ) -> Self {
        let name = &*title.table;
        let (alive, instances) = membership.instance_counts(name);

        let owners = membership
            .groups_for(name)
            .into_iter()
            .flat_map(|(sink, group)| {
                // The sink's order decides which members may own lanes: commit order has only one.
                let order = registry
                    .sinks_for(name)
                    .find(|record| record.sink == sink && !record.is_removed())
                    .map(|record| record.order)
                    .unwrap_or_default();
                let assignment = Owners::new(&group.state, name, sink, order);
                lane_owners(sink, group, name, &assignment, backlog)
            });

        Self {
            component: title.name.clone(),
            name: name.to_owned(),
            // An embedded outbox is relayed by the service that writes it, not by a sidecar.
            embedded: registry
                .outbox(name)
                .is_some_and(|record| record.is_embedded()),
            backlog: backlog.unpublished,
            backlog_more: backlog.is_truncated,
            due: backlog.due,
            scheduled: backlog.scheduled,
            scheduled_more: backlog.scheduled_truncated,
            oldest_seconds: backlog.oldest.map(|millis| millis / 1000),
            dead: backlog.dead,
            dead_more: backlog.dead_truncated,
            finished: backlog.finished,
            instances,
            alive,
            owners: owners.collect(),
            // Instances may be running, in a group whose format this version cannot parse.
            is_incompatible: instances == 0 && !membership.parse_errors.is_empty(),
            title,
        }
    }
}

/// A [`LaneOwner`] summed over all outboxes.
pub struct InstanceStatus {
    pub sink: String,
    pub name: Option<String>,
    pub alive: bool,
    /// The minimum and maximum lanes per outbox, which differ if their configurations do.
    lanes: (usize, usize),
    pub backlog: u64,
}

impl InstanceStatus {
    pub fn format_lanes(&self) -> String {
        match self.lanes {
            (min, max) if min == max => max.to_string(),
            (min, max) => format!("{min} to {max}"),
        }
    }
}

/// Returns the lane owners sorted by sink and name, with each sink's unowned lanes last.
pub fn instance_statuses(outboxes: &[OutboxBacklog]) -> Vec<InstanceStatus> {
    let mut instances = BTreeMap::new();
    for outbox in outboxes {
        for owner in &outbox.owners {
            let key = (
                &owner.sink,
                owner.instance.is_none(),
                owner.instance.as_deref(),
            );
            let entry = instances.entry(key).or_insert_with(|| InstanceStatus {
                sink: owner.sink.clone(),
                name: owner.instance.clone(),
                alive: owner.alive,
                lanes: (owner.lanes, owner.lanes),
                backlog: 0,
            });
            let (min, max) = entry.lanes;
            entry.lanes = (min.min(owner.lanes), max.max(owner.lanes));
            entry.backlog += owner.backlog;
        }
    }
    instances.into_values().collect()
}

/// Returns the lanes and the backlog of each member that serves `outbox`, then the unowned ones.
///
/// The lanes without an owner form one last entry, whose `instance` is `None`.
fn lane_owners(
    sink: &str,
    group: &Group,
    outbox: &str,
    assignment: &Owners<'_>,
    backlog: &LaneBacklog,
) -> Vec<LaneOwner> {
    let owner = |member: Option<&Member>, lanes: &[u8]| {
        let counts = lanes.iter().filter_map(|lane| backlog.by_lane.get(lane));
        LaneOwner {
            sink: sink.to_owned(),
            instance: member.map(|member| member.id.to_string()),
            alive: member.is_some_and(|member| group.is_alive(member)),
            lanes: lanes.len(),
            backlog: counts.sum(),
        }
    };

    let mut owners = Vec::new();
    let mut unowned: Vec<_> = (0..LANES).collect();
    for member in group.serving(outbox) {
        let lanes = group.lanes(member, outbox, assignment);
        unowned.retain(|lane| !lanes.contains(lane));
        owners.push(owner(Some(member), &lanes));
    }

    owners.sort_by(|a, b| a.instance.cmp(&b.instance));
    if !unowned.is_empty() {
        owners.push(owner(None, &unowned));
    }
    owners
}
