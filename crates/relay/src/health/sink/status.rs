//! What is observed about a sink in one outbox: its registration, its instances and its rows.
//!
//! A registered route is *served* while a live instance delivers it. A sink is registered either
//! for this very outbox, which a relay declares, or by a selector for all discovered ones.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *declared*, *discovered* and
//! *selector*.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    lease::group::{instance_of, snapshot::MembershipSnapshot},
    model::{
        event::EventKind,
        failure::{Fault, Streak},
        pause::Pause,
        route::{RouteId, events_of, retain_used},
        row::Date,
        sink::Order,
        transition::SkipCause,
    },
    routing::{outbox_name::OutboxName, routes::carries},
    store::{
        StoreRef,
        backlog::{BacklogStats, OldestRow, RowFilter},
        evidence::UnconfirmedRow,
    },
};

use super::{Unselected, waiting::WaitingMessages};
use crate::registry::{Registration, RegistrySnapshot, ReportedIssue, SinkRecord};

/// Caps every row count, so that status queries stay cheap with a large backlog. A sink lags once
/// this many rows are outstanding.
pub const MAX_COUNT: u64 = 10_000;

pub fn is_truncated(count: u64) -> bool {
    count >= MAX_COUNT
}

/// The status of a sink for one outbox. A `*_more` flag means that its count was truncated.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SinkStatus {
    pub sink: String,
    pub outbox: String,
    /// The name of the outbox, such as `shop.orders`.
    pub(crate) component: String,
    /// How text refers to the outbox.
    #[serde(skip)]
    pub title: OutboxName,
    /// Such as `amqp` or `handler`.
    pub kind: String,
    pub order: Order,
    pub(crate) scope: Scope,
    /// The patterns of event names and the entity labels that the sink receives, if in use.
    pub events: BTreeSet<String>,
    /// The matchers of the routes that an instance serves.
    #[serde(skip)]
    pub(crate) served_routes: Vec<String>,
    pub(crate) since: Date,
    pub(crate) active_at: Date,
    /// Whether at least one of the sink's routes is served.
    pub is_served: bool,
    /// The ids of the live instances that serve the sink.
    pub(crate) served_by: Vec<String>,
    /// Those of them that have no current health report.
    #[serde(skip)]
    pub(crate) silent: Vec<String>,
    /// The number of distinct declarations among them. Above 1 during a rolling deploy.
    pub(crate) declarations: usize,
    /// The matchers of the registered routes that no instance serves.
    pub(crate) orphaned: Vec<String>,
    /// Whether live instances discover outboxes for the sink, but no longer select this one.
    #[serde(skip)]
    pub(crate) is_deselected: bool,
    /// Whether it is declared, and a discovering instance would serve it otherwise.
    #[serde(skip)]
    pub(crate) has_successor: bool,
    /// The grace period of a handler.
    #[serde(skip)]
    pub(crate) grace: Option<Duration>,
    /// Whether it is a handler whose grace period has passed.
    pub(crate) is_abandoned: bool,
    pub paused: Option<Pause>,
    /// Outstanding rows. New and partially delivered rows are each counted up to [`MAX_COUNT`].
    pub backlog: u64,
    pub backlog_more: bool,
    pub oldest: Option<OldestRow>,
    pub retrying: u64,
    pub retrying_more: bool,
    /// The error of one of the retrying deliveries.
    pub error: Option<String>,
    #[serde(skip)]
    pub(crate) fault: Option<Fault>,
    #[serde(skip)]
    pub(crate) streak: Streak,
    /// What the instances and the sink's cursor report.
    #[serde(skip)]
    pub reported: Vec<ReportedIssue>,
    pub dead: u64,
    pub dead_more: bool,
    /// The retained rows that were skipped while the handler was abandoned.
    pub(crate) abandoned: u64,
    pub(crate) unroutable: WaitingMessages,
    /// The rows that someone else finished, although the sink should have had them.
    pub(crate) unconfirmed: u64,
    #[serde(skip)]
    pub(crate) toa: ToaRows,
    #[serde(skip)]
    pub(crate) unselected: Option<Unselected>,
}

/// What the rows that Toa manages mean for a sink.
#[derive(Clone, Copy, Default)]
pub(crate) enum ToaRows {
    #[default]
    None,
    /// The sink follows them with its cursor, and the server deletes them after this time.
    Expiring(Duration),
    /// There are some, and the sink has no cursor.
    Unreadable,
    /// The sink has no cursor, and Toa has published this many since it was registered.
    Missed(u64),
}

impl ToaRows {
    /// Returns what `sink` misses. `finished` are the rows that someone else has finished.
    fn without_cursor(sink: &SinkRecord, has_toa_rows: bool, finished: &[UnconfirmedRow]) -> Self {
        if has_toa_rows {
            return Self::Unreadable;
        }

        match count_skipped(finished, sink, SkipCause::ToaManaged) {
            0 => Self::None,
            rows => Self::Missed(rows),
        }
    }
}

/// Whether a sink is registered for the outbox by name, or for all discovered outboxes.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scope {
    Declared,
    Discovered,
}

/// The rows of one outbox that concern one sink.
#[derive(Default)]
pub(crate) struct SinkCounts {
    pub(crate) outstanding: BacklogStats,
    pub(crate) dead: u64,
    pub(crate) abandoned: u64,
    pub(crate) unroutable: WaitingMessages,
    pub(crate) unconfirmed: u64,
    pub(crate) toa: ToaRows,
    /// The routes for a kind of event that the outbox does not appear to have.
    pub(crate) unused: Vec<RouteId>,
}

/// The rows of one outbox.
#[derive(Default)]
pub(crate) struct OutboxCounts {
    /// All unpublished rows that are not scheduled for later.
    pub(crate) total: BacklogStats,
    /// In the order of the sinks that were counted. Empty if all counts are zero.
    pub(crate) sinks: Vec<SinkCounts>,
    /// The number of dead letters of each sink that has some, but is removed or not registered.
    pub(crate) unregistered_dead: BTreeMap<String, u64>,
}

impl OutboxCounts {
    /// Queries the backlog of an outbox, in total and for each of `sinks`, in their order.
    ///
    /// The total is that of new rows, which no sink has had, and of partly delivered ones. Each is
    /// counted up to `max`, and the rows of a sink up to [`MAX_COUNT`].
    pub(crate) async fn load(
        store: &StoreRef,
        registry: &RegistrySnapshot,
        sinks: &[&SinkRecord],
        max: u64,
    ) -> Result<Self> {
        let mut total = store.stats(RowFilter::New, max).await?;
        // Set if the Toa framework also writes to this collection.
        let toa = store.toa_outbox().await?;

        // Without our indexes, each of the other counts would scan all the rows that Toa retains.
        let is_indexed = toa.is_none_or(|toa| toa.has_our_indexes);
        let mut partial = BacklogStats::default();
        let mut unregistered_dead = BTreeMap::new();
        if is_indexed {
            partial = store.stats(RowFilter::Partial, max).await?;
            unregistered_dead = count_unregistered_dead(store, sinks).await?;
        }

        // A row is unconfirmed if something other than a relay marked it as finished, so a sink may
        // have missed it. Only those since the first registration matter. Skip the search in a Toa
        // collection, where Toa finishes its own rows.
        let first_registered = sinks
            .iter()
            .flat_map(|sink| &sink.routes)
            .map(|route| route.since)
            .min();
        let unconfirmed = match first_registered {
            Some(since) if toa.is_none() => store.find_unconfirmed(since, MAX_COUNT).await?,
            _ => Vec::new(),
        };

        let mut counts = Vec::new();
        for sink in sinks {
            // Count the rows that name this sink: partly delivered, dead or dropped ones. The flag
            // saves a query if no row is partly delivered.
            let mut count = if is_indexed {
                SinkCounts::load_routed(store, registry, sink, partial.rows > 0).await?
            } else {
                SinkCounts::default()
            };
            // A new row is outstanding for every registered sink.
            if !sink.is_removed() {
                count.outstanding.merge(total.clone());
            }
            count.unconfirmed = count_skipped(&unconfirmed, sink, SkipCause::Unconfirmed);

            // We must not modify the rows that Toa manages, so only a sink that tracks its progress
            // in a cursor (commit or audit order) can deliver them. For another sink, record that
            // it misses them. With a cursor, those after its position are backlog, and Toa's
            // retention may delete them first.
            if !sink.has_cursor() {
                let has_toa_rows = toa.is_some() || total.toa_rows > 0;
                count.toa = ToaRows::without_cursor(sink, has_toa_rows, &unconfirmed);
            } else if let Some(toa) = toa {
                let after = registry.last_toa_row(&sink.outbox, &sink.sink);
                count
                    .outstanding
                    .merge(store.toa_stats(after, MAX_COUNT).await?);
                count.toa = toa.retention.map_or(ToaRows::None, ToaRows::Expiring);
            }
            counts.push(count);
        }

        total.merge(partial);
        Ok(Self {
            total,
            sinks: counts,
            unregistered_dead,
        })
    }
}

impl SinkCounts {
    /// Counts the rows that list `sink`. `has_partial` tells whether any row lists a delivery.
    async fn load_routed(
        store: &StoreRef,
        registry: &RegistrySnapshot,
        sink: &SinkRecord,
        has_partial: bool,
    ) -> Result<Self> {
        let mut counts = Self::default();
        if has_partial {
            let filter = RowFilter::OutstandingFor(&sink.sink);
            counts.outstanding = store.stats(filter, MAX_COUNT).await?;
        }
        counts.dead = store.count_dead(&sink.sink, MAX_COUNT).await?;

        // Skipped rows outlast the grace period that the handler had then.
        if sink.kind == "handler" {
            counts.abandoned = store.count_dropped(&sink.sink, "", MAX_COUNT).await?;
        } else {
            counts.unroutable = WaitingMessages::count(store, registry, sink, MAX_COUNT).await?;
        }
        Ok(counts)
    }
}

async fn count_unregistered_dead(
    store: &StoreRef,
    sinks: &[&SinkRecord],
) -> Result<BTreeMap<String, u64>> {
    let registered: Vec<_> = sinks
        .iter()
        .filter(|sink| !sink.is_removed())
        .map(|sink| &*sink.sink)
        .collect();
    let unregistered = store
        .unregistered_dead_sinks(&registered, MAX_COUNT)
        .await?;

    let mut counts = BTreeMap::new();
    for sink in unregistered {
        let count = store.count_dead(&sink, MAX_COUNT).await?;
        if count > 0 {
            counts.insert(sink, count);
        }
    }
    Ok(counts)
}

/// Counts the `rows` that `sink` should have had, and has missed for `cause`.
fn count_skipped(rows: &[UnconfirmedRow], sink: &SinkRecord, cause: SkipCause) -> u64 {
    let is_missed = |row: &&UnconfirmedRow| {
        sink.routes.iter().any(|Registration { route, since, .. }| {
            let is_before_start =
                cause == SkipCause::ToaManaged && row.evidence.finished_at < *since;
            row.evidence.skip_cause(route, *since) == Some(cause)
                && !is_before_start
                && carries(route, row.name.as_deref())
        })
    };
    rows.iter().filter(is_missed).count() as u64
}

/// Returns the registered routes of `sink`, sorted. Omits the labels that no row can have, unless
/// the sink would then appear to have no route.
fn visible_routes(sink: &SinkRecord, has_entities: bool) -> Vec<RouteId> {
    let mut routes: Vec<_> = sink
        .routes
        .iter()
        .map(|registration| registration.route.clone())
        .collect();

    let is_named = |route: &RouteId| route.kind() == EventKind::Named;
    if !has_entities && routes.iter().any(is_named) {
        routes.retain(is_named);
    }
    routes.sort();
    routes
}

/// Which live instances serve the routes of a sink in one outbox.
#[derive(Default)]
struct Coverage<'a> {
    members: BTreeSet<&'a str>,
    /// The matchers of the routes that an instance serves.
    served: Vec<String>,
    /// The matchers of the routes whose events no instance delivers.
    orphaned: Vec<String>,
}

impl<'a> Coverage<'a> {
    /// Sorts the `routes` of `sink` into served ones and orphaned ones, which no live instance
    /// delivers, and collects the instances that serve them. `is_unused` is `true` if the outbox
    /// has no outstanding row, and no relay or writer has used it yet.
    fn new(
        sink: &SinkRecord,
        routes: &[RouteId],
        membership: &'a MembershipSnapshot,
        is_unused: bool,
    ) -> Self {
        let mut coverage = Self::default();

        // A discovering sidecar claims the routes of a new outbox only once it has a row. Until
        // then, all members of the sink's group count as serving them.
        if is_unused
            && !sink.is_declared()
            && let Some(group) = membership.groups.get(&sink.sink)
        {
            coverage
                .members
                .extend(group.live().map(|member| &*member.id));
        }
        let awaits_first_row = !coverage.members.is_empty();

        for route in routes {
            let members = membership.served_by(&sink.outbox, route);
            let is_covered = membership.is_covered(&sink.outbox, route);
            // A route is covered if a live member serves either it or a wider pattern. If only the
            // wider pattern is served, that has replaced the route, which goes in neither list.
            let is_replaced = is_covered && members.is_empty();
            if !is_covered && !awaits_first_row {
                coverage.orphaned.push(route.matcher.to_string());
            } else if !is_replaced {
                coverage.served.push(route.matcher.to_string());
            }
            coverage.members.extend(members);
        }
        coverage
    }
}

/// Returns `true` if live instances discover outboxes for `sink`, but none selects its outbox.
fn is_deselected(
    sink: &SinkRecord,
    membership: &MembershipSnapshot,
    snapshot: &RegistrySnapshot,
) -> bool {
    let selectors = snapshot.live_selectors(&sink.sink, membership);
    let is_selected = selectors
        .iter()
        .any(|selector| snapshot.selects(selector, &sink.outbox));
    !sink.is_declared() && !selectors.is_empty() && !is_selected
}

impl SinkStatus {
    /// Combines the registration of `sink` with the instances that serve it and its row `counts`.
    ///
    /// `title` is the outbox's display name, and `snapshot` is the registry.
    pub(crate) fn new(
        sink: &SinkRecord,
        title: OutboxName,
        membership: &MembershipSnapshot,
        snapshot: &RegistrySnapshot,
        counts: SinkCounts,
    ) -> Self {
        let outstanding = counts.outstanding;
        // Leave out the labels of entity changes if the database cannot store those.
        let mut routes = visible_routes(sink, snapshot.has_entities);

        // Find which routes live instances serve. The others are orphaned.
        let record = snapshot.outbox(&sink.outbox);
        let is_unused = outstanding.rows == 0 && record.is_none_or(|record| !record.is_used());
        let coverage = Coverage::new(sink, &routes, membership, is_unused);
        let is_served = coverage.orphaned.len() < routes.len();
        // Instances store health reports in the registry. Without a recent one, an instance's
        // problems are unknown.
        let without_report = coverage
            .members
            .iter()
            .map(|member| instance_of(member))
            .filter(|instance| !snapshot.has_report(&sink.sink, instance))
            .map(str::to_owned)
            .collect();
        // A discovering sidecar that selects this outbox would take over from a declared sink.
        let has_discoverer = snapshot
            .discoverers(&sink.sink, &sink.outbox)
            .next()
            .is_some();

        // Display only the routes for kinds of events that the outbox appears to have.
        retain_used(&mut routes, &counts.unused);
        let events = routes
            .iter()
            .map(|route| events_of(&route.matcher).into())
            .collect();

        Self {
            sink: sink.sink.clone(),
            outbox: sink.outbox.clone(),
            component: title.name.clone(),
            title,
            kind: sink.kind.clone(),
            order: sink.order,
            scope: if sink.is_declared() {
                Scope::Declared
            } else {
                Scope::Discovered
            },
            events,
            served_routes: coverage.served,
            since: sink.since,
            active_at: sink.active_at,
            is_served,
            silent: without_report,
            served_by: coverage.members.into_iter().map(str::to_owned).collect(),
            // The number of distinct configurations among the instances.
            declarations: membership.declarations(&sink.outbox, &sink.sink),
            orphaned: coverage.orphaned,
            // Set if the running sidecars' patterns for this sink no longer select the outbox.
            is_deselected: is_deselected(sink, membership, snapshot),
            has_successor: sink.is_declared() && has_discoverer,
            // A handler is abandoned once no instance has run it for its grace period.
            grace: sink.grace,
            is_abandoned: sink.is_abandoned,
            paused: snapshot.paused.get(&sink.sink).cloned(),
            backlog: outstanding.rows,
            // Each `*_more` flag means that counting stopped at a limit.
            backlog_more: is_truncated(outstanding.rows),
            oldest: outstanding.oldest,
            retrying: outstanding.failed,
            retrying_more: outstanding.failed_truncated,
            // `error` is that of one retrying delivery. `fault` classifies it if the relay failed
            // before sending, such as on a template.
            fault: outstanding.error.as_ref().and_then(|error| error.fault),
            error: outstanding.error.as_deref().map(str::to_owned),
            // How many messages in a row the sink has failed to deliver.
            streak: snapshot.streak(&sink.sink),
            // The issues that the instances and the sink's cursor have stored in the registry.
            reported: snapshot
                .issues(&sink.outbox, &sink.sink, membership)
                .cloned()
                .collect(),
            dead: counts.dead,
            dead_more: is_truncated(counts.dead),
            // Rows that the sink has missed: skipped while its handler was abandoned, waiting for a
            // consumer (`unroutable`), or marked as finished by another program (`unconfirmed`).
            abandoned: counts.abandoned,
            unroutable: counts.unroutable,
            unconfirmed: counts.unconfirmed,
            // Whether the sink misses rows that the Toa framework writes, or those may expire
            // before it reads them.
            toa: counts.toa,
            unselected: None,
        }
    }
}
