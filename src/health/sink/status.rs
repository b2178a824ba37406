//! What is observed about a sink in one outbox: its registration, its instances and its rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::Serialize;

use crate::{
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
    registry::{HealthIssue, Registration, RegistrySnapshot, SinkRecord},
    routing::{outbox_name::OutboxName, routes::matches_name},
    store::{
        StoreRef,
        backlog::{BacklogStats, OldestRow, RowFilter},
        evidence::UnconfirmedRow,
        sanitize_error,
    },
};

/// Caps every row count, so that status queries stay cheap with a large backlog. A sink lags once
/// this many rows are outstanding.
pub(crate) const MAX_COUNT: u64 = 10_000;

pub(crate) fn is_truncated(count: u64) -> bool {
    count >= MAX_COUNT
}

/// The status of a sink for one outbox. A `*_more` flag means that its count was truncated.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SinkStatus {
    pub(crate) sink: String,
    pub(crate) outbox: String,
    /// The name of the outbox, such as `shop.orders`.
    pub(crate) component: String,
    /// How text refers to the outbox.
    #[serde(skip)]
    pub(crate) title: OutboxName,
    /// Such as `amqp` or `handler`.
    pub(crate) kind: String,
    pub(crate) order: Order,
    pub(crate) scope: Scope,
    /// The patterns of event names and the entity labels that the sink receives, if in use.
    pub(crate) events: BTreeSet<String>,
    /// The labels of the routes that an instance serves.
    #[serde(skip)]
    pub(crate) served_routes: Vec<String>,
    pub(crate) since: Date,
    pub(crate) active_at: Date,
    /// Whether at least one of the sink's routes is served.
    pub(crate) is_served: bool,
    /// The ids of the live instances that serve the sink.
    pub(crate) served_by: Vec<String>,
    /// Those of them that have no current health report.
    #[serde(skip)]
    pub(crate) silent: Vec<String>,
    /// The number of distinct declarations among them. Above 1 during a rolling deploy.
    pub(crate) declarations: usize,
    /// The labels of the registered routes that no instance serves.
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
    pub(crate) paused: Option<Pause>,
    /// Outstanding rows. New and partially delivered rows are each counted up to [`MAX_COUNT`].
    pub(crate) outstanding: u64,
    pub(crate) outstanding_more: bool,
    pub(crate) oldest: Option<OldestRow>,
    pub(crate) retrying: u64,
    pub(crate) retrying_more: bool,
    /// The error of one of the retrying deliveries.
    pub(crate) error: Option<String>,
    #[serde(skip)]
    pub(crate) fault: Option<Fault>,
    #[serde(skip)]
    pub(crate) streak: Streak,
    /// What the instances and the sink's cursor report.
    #[serde(skip)]
    pub(crate) reported: Vec<HealthIssue>,
    pub(crate) dead: u64,
    pub(crate) dead_more: bool,
    /// The retained rows that were skipped while the handler was abandoned.
    pub(crate) abandoned: u64,
    /// The rows with a dropped message, for each partition that has had a consumer.
    pub(crate) unroutable: BTreeMap<String, u64>,
    /// The rows that someone else finished, although the sink should have had them.
    pub(crate) unconfirmed: u64,
    #[serde(skip)]
    pub(crate) toa: ToaRows,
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
    pub(crate) unroutable: BTreeMap<String, u64>,
    pub(crate) unconfirmed: u64,
    pub(crate) toa: ToaRows,
    /// The routes for a kind of event that the outbox does not appear to have.
    pub(crate) unused: Vec<RouteId>,
}

/// The rows of one outbox.
pub(crate) struct OutboxCounts {
    /// All unpublished rows that are not scheduled for later.
    pub(crate) total: BacklogStats,
    /// In the order of the sinks that were counted.
    pub(crate) sinks: Vec<SinkCounts>,
    /// The number of dead letters of each sink that has some, but is removed or not registered.
    pub(crate) unregistered_dead: BTreeMap<String, u64>,
}

impl OutboxCounts {
    /// Counts up to `max` unpublished rows of each class, and up to [`MAX_COUNT`] for each sink.
    pub(crate) async fn load(
        store: &StoreRef,
        registry: &RegistrySnapshot,
        sinks: &[&SinkRecord],
        max: u64,
    ) -> Result<Self> {
        let mut total = store.stats(RowFilter::New, max).await?;
        let toa = store.toa_outbox().await?;
        // Each of the other counts would scan all the rows that Toa retains.
        let is_indexed = toa.is_none_or(|it| it.has_our_indexes);
        let mut partial = BacklogStats::default();
        let mut unregistered_dead = BTreeMap::new();
        if is_indexed {
            partial = store.stats(RowFilter::Partial, max).await?;
            unregistered_dead = count_unregistered_dead(store, sinks).await?;
        }
        let routes = sinks.iter().flat_map(|sink| &sink.routes);
        let unconfirmed = match routes.map(|it| it.since).min() {
            Some(since) if toa.is_none() => store.find_unconfirmed(since, MAX_COUNT).await?,
            _ => Vec::new(),
        };
        let mut counts = Vec::new();
        for sink in sinks {
            let mut count = SinkCounts::default();
            if is_indexed {
                count = SinkCounts::load_routed(store, registry, sink, partial.rows > 0).await?;
            }
            // A row without `deliveries` is outstanding for every registered sink.
            if !sink.is_removed() {
                count.outstanding.merge(total.clone());
            }
            count.unconfirmed = count_skipped(&unconfirmed, sink, SkipCause::Unconfirmed);
            count.toa = match (
                toa,
                count_skipped(&unconfirmed, sink, SkipCause::ToaManaged),
            ) {
                (Some(toa), _) if sink.has_cursor() => {
                    let after = registry.last_toa_row(&sink.outbox, &sink.sink);
                    let rows = store.toa_stats(after, MAX_COUNT).await?;
                    count.outstanding.merge(rows);
                    toa.retention.map_or(ToaRows::None, ToaRows::Expiring)
                }
                _ if sink.has_cursor() => ToaRows::None,
                _ if toa.is_some() || total.toa_rows > 0 => ToaRows::Unreadable,
                (_, 0) => ToaRows::None,
                (_, rows) => ToaRows::Missed(rows),
            };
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
        if sink.grace.is_some() {
            let dropped = store.count_dropped(&sink.sink, &[""], MAX_COUNT).await?;
            counts.abandoned = dropped.iter().map(|(_, rows)| rows).sum();
        } else {
            counts.unroutable = count_unroutable(store, registry, sink).await?;
        }
        Ok(counts)
    }
}

async fn count_unregistered_dead(
    store: &StoreRef,
    sinks: &[&SinkRecord],
) -> Result<BTreeMap<String, u64>> {
    let registered = sinks.iter().filter(|it| !it.is_removed());
    let registered = Vec::from_iter(registered.map(|it| &*it.sink));
    let mut counts = BTreeMap::new();
    for sink in store
        .unregistered_dead_sinks(&registered, MAX_COUNT)
        .await?
    {
        let count = store.count_dead(&sink, MAX_COUNT).await?;
        counts.extend((count > 0).then_some((sink, count)));
    }
    Ok(counts)
}

/// Counts the `rows` that `sink` should have had, and has missed for `cause`.
fn count_skipped(rows: &[UnconfirmedRow], sink: &SinkRecord, cause: SkipCause) -> u64 {
    let is_missed = |row: &&UnconfirmedRow| {
        sink.routes.iter().any(|Registration { route, since, .. }| {
            row.evidence.skip_cause(route, *since) == Some(cause)
                && (cause != SkipCause::ToaManaged || row.evidence.finished_at >= *since)
                && match &row.name {
                    Some(name) => matches_name(route, name),
                    None => route.kind() == EventKind::Change,
                }
        })
    };
    rows.iter().filter(is_missed).count() as u64
}

/// Counts the dropped messages that someone may be missing.
async fn count_unroutable(
    store: &StoreRef,
    registry: &RegistrySnapshot,
    sink: &SinkRecord,
) -> Result<BTreeMap<String, u64>> {
    if sink.mandatory == Some(false) {
        return Ok(BTreeMap::new());
    }

    // Rows store the name in this form. A sink without partitions is expected to have a consumer.
    let expected: Vec<_> = registry
        .consumers(&sink.sink)
        .expected()
        .map(|name| sanitize_error(name))
        .collect();
    let partitions: Vec<_> = expected.iter().map(|name| &**name).chain([""]).collect();
    let counts = store.count_dropped(&sink.sink, &partitions, MAX_COUNT);
    Ok(BTreeMap::from_iter(counts.await?))
}

impl SinkStatus {
    pub(crate) fn new(
        sink: &SinkRecord,
        title: OutboxName,
        membership: &MembershipSnapshot,
        snapshot: &RegistrySnapshot,
        counts: SinkCounts,
    ) -> Self {
        let outstanding = counts.outstanding;
        let mut routes = sink.routes.clone();
        // Hide the labels that no row can have, unless the sink would then appear to have no route.
        let is_named = |registration: &Registration| registration.route.kind() == EventKind::Named;
        if !snapshot.has_entities && routes.iter().any(is_named) {
            routes.retain(is_named);
        }
        routes.sort_by(|a, b| a.route.cmp(&b.route));
        let mut orphaned: Vec<String> = routes
            .iter()
            .filter(|entry| !membership.is_covered(&sink.outbox, &entry.route))
            .map(|entry| entry.route.label.to_string())
            .collect();
        let mut serving: BTreeSet<&str> = routes
            .iter()
            .flat_map(|registration| membership.served_by(&sink.outbox, &registration.route))
            .collect();
        // A discovering sidecar claims the routes of a new outbox only once it has a row.
        let record = snapshot.outbox(&sink.outbox);
        let is_unused = outstanding.rows == 0 && record.is_none_or(|it| !it.is_used());
        let group = membership.groups.get(&sink.sink);
        if let Some(group) = group.filter(|group| group.live_count() > 0)
            && is_unused
            && !sink.is_declared()
        {
            serving.extend(group.live().map(|member| &*member.id));
            orphaned.clear();
        }
        let instances = serving.iter().map(|member| instance_of(member));
        let silent = instances.filter(|instance| !snapshot.has_report(&sink.sink, instance));
        let labels = routes.iter().map(|it| &*it.route.label);
        let is_served = |label: &&str| {
            let route = RouteId::new(&sink.sink, label);
            let is_replaced = membership.served_by(&sink.outbox, &route).is_empty()
                && membership.is_covered(&sink.outbox, &route);
            !is_replaced && orphaned.iter().all(|it| it != label)
        };
        let reported = snapshot.issues(&sink.outbox, &sink.sink, membership);
        let mut used: Vec<_> = routes.iter().map(|it| it.route.clone()).collect();
        retain_used(&mut used, &counts.unused);
        let selectors = snapshot.live_selectors(&sink.sink, membership);
        let is_selected = |selector: &&RouteId| snapshot.selects(selector, &sink.outbox);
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
            events: used.iter().map(|it| events_of(&it.label).into()).collect(),
            served_routes: labels.filter(is_served).map(str::to_owned).collect(),
            since: sink.since,
            active_at: sink.active_at,
            is_served: orphaned.len() < routes.len(),
            silent: silent.map(str::to_owned).collect(),
            served_by: serving.into_iter().map(str::to_owned).collect(),
            declarations: membership.declarations(&sink.outbox, &sink.sink),
            orphaned,
            is_deselected: !sink.is_declared()
                && !selectors.is_empty()
                && !selectors.iter().any(is_selected),
            has_successor: sink.is_declared()
                && snapshot
                    .discoverers(&sink.sink, &sink.outbox)
                    .next()
                    .is_some(),
            grace: sink.grace,
            is_abandoned: sink.is_abandoned,
            paused: snapshot.paused.get(&sink.sink).cloned(),
            outstanding: outstanding.rows,
            outstanding_more: is_truncated(outstanding.rows),
            oldest: outstanding.oldest,
            retrying: outstanding.failed,
            retrying_more: outstanding.failed_truncated,
            fault: outstanding.error.as_ref().and_then(|error| error.fault),
            error: outstanding.error.as_deref().map(str::to_owned),
            streak: snapshot.streak(&sink.sink),
            reported: reported.cloned().collect(),
            dead: counts.dead,
            dead_more: is_truncated(counts.dead),
            abandoned: counts.abandoned,
            unroutable: counts.unroutable,
            unconfirmed: counts.unconfirmed,
            toa: counts.toa,
        }
    }
}
