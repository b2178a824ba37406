//! Row search, pagination, and the per-route delivery state of a row.

use std::{
    cmp::Ordering,
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Date, Operator, OutboxHandle,
    diff::{FieldChange, diff},
    load_registry,
    sinks::require_sink,
};
use crate::{
    error::{Error, Result},
    health::sink::OrphanedRoute,
    lease::group::snapshot::MembershipSnapshot,
    model::{
        route::RouteId,
        row::Row,
        sink::IssueScope,
        transition::{PARKED, SkipCause, SkippedDelivery},
    },
    registry::RegistrySnapshot,
    routing::{
        format::Renderer,
        message::Message,
        routes::{Rendering, matches_name},
    },
    store::{
        Attempt, DeadDelivery, PendingDelivery, StoredId,
        inspect::{
            Filter, MergedStream, RouteState, RowDescription, RowMatch, RowSummary, SCAN_WINDOW,
            StateFilter,
        },
    },
};

/// The rows that match a filter, in the order of [`search`].
pub(crate) struct Listing<'a> {
    rows: MergedStream<'a, (&'a OutboxHandle, RowMatch)>,
    /// A removed sink can still have dead letters, so its name is an error only if nothing matches.
    unknown_sink: Option<Error>,
}

impl<'a> Listing<'a> {
    pub(crate) async fn open(operator: Operator<'a>, filter: &'a Filter) -> Result<Self> {
        let registry = load_registry(operator.database, operator.outboxes).await?;
        let unknown_sink = (filter.sink.as_deref())
            .and_then(|sink| require_sink(sink, &registry, operator.database).err());
        let rows = search(operator.outboxes, &registry, filter).await?;
        Ok(Self { rows, unknown_sink })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<RowMatch>> {
        match (self.rows.next().await?, self.unknown_sink.take()) {
            (None, Some(error)) => Err(error),
            (row, _) => Ok(row.map(|(_, row)| row)),
        }
    }
}

/// Streams the rows of `collections` that match `filter`: those of a key in sequence order, and
/// others in time order.
pub(super) async fn search<'a: 'f, 'f>(
    collections: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f Filter,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    if filter.key.is_none() {
        return scan(collections, registry, filter).await;
    }
    // No index has a key's finished rows in sequence order, so read them all and keep the first.
    let is_backlog = matches!(
        filter.state(),
        StateFilter::Outstanding | StateFilter::Retrying | StateFilter::Scheduled
    );
    let unlimited = Filter {
        limit: 0,
        // This only decides which rows a bounded search examines.
        newest: !is_backlog,
        ..filter.clone()
    };
    let limit = filter.max_rows().map_or(usize::MAX, |max| max as usize);
    let keep_first = |rows: &mut Vec<(&OutboxHandle, RowMatch)>| {
        rows.sort_by(|(_, a), (_, b)| {
            let (a, b) = if filter.newest { (b, a) } else { (a, b) };
            compare_in_key(a, b)
        });
        rows.truncate(limit);
    };
    let (mut matches, mut rows) = (scan(collections, registry, &unlimited).await?, Vec::new());
    while let Some(row) = matches.next().await? {
        rows.push(row);
        if rows.len() / 2 >= limit {
            keep_first(&mut rows);
        }
    }
    keep_first(&mut rows);
    MergedStream::new(vec![stream::iter(rows).map(Ok).boxed()], |_| None, u64::MAX).await
}

/// Each outbox numbers a key on its own. Rows without a number follow, in the order they were due.
fn compare_in_key(a: &RowMatch, b: &RowMatch) -> Ordering {
    let [a, b] = [a, b].map(
        |RowMatch {
             row, collection, ..
         }| {
            let number = row.seq.map(|seq| (collection, seq));
            (number.is_none(), number, row.pending, &row.id)
        },
    );
    a.cmp(&b)
}

/// Streams the rows of `collections` that match `filter`, in time order.
pub(crate) async fn scan<'a: 'f, 'f>(
    collections: &'a [OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &'f Filter,
) -> Result<MergedStream<'f, (&'a OutboxHandle, RowMatch)>> {
    let mut streams = Vec::new();
    for collection in collections {
        let routes = known_routes(collection, registry, filter);
        let (store, component) = (&collection.store, collection.component.id());
        for stream in store.query(&component, filter, &routes).await? {
            streams.push(stream.map_ok(move |row| (collection, row)).boxed());
        }
    }
    let limit = filter.max_rows().map_or(u64::MAX, u64::from);
    MergedStream::new(streams, |(_, row)| filter.sort_key(&row.row), limit).await
}

/// Returns the routes of `collection`, each with the time of its registration.
fn known_routes(
    collection: &OutboxHandle,
    registry: &RegistrySnapshot,
    filter: &Filter,
) -> Vec<(RouteId, Date)> {
    let registered = registry
        .sinks_for(collection.name())
        .flat_map(|sink| &sink.routes);
    let mut routes = Vec::from_iter(registered.map(|entry| (entry.route.clone(), entry.since)));
    // Until a relay registers, the configuration is the only source of labels.
    if routes.is_empty() && filter.sink.is_none() {
        let configured = collection.routes.list.iter();
        routes.extend(configured.map(|route| (route.id.clone(), Date(i64::MIN))));
    }
    routes
}

const PAGE_SIZE: usize = 100;

const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pagination is capped because loading a page rereads all earlier pages.
pub(crate) const MAX_PAGES: usize = SCAN_WINDOW / PAGE_SIZE;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Page {
    pub(crate) rows: Vec<RowMatch>,
    pub(crate) has_more: bool,
    /// Whether rows may be missing because the search stopped at [`SCAN_WINDOW`].
    pub(crate) scan_limited: bool,
}

/// Returns a page of the rows that match `filter`. `index` is zero-based, below [`MAX_PAGES`].
pub(crate) async fn load_page(
    collections: &[OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &Filter,
    index: usize,
) -> Result<Page> {
    let filter = Filter {
        // One extra row shows whether another page follows.
        limit: u32::try_from((index + 1) * PAGE_SIZE + 1).unwrap_or(u32::MAX),
        timeout: Some(PAGE_TIMEOUT),
        ..filter.clone()
    };
    let (mut matches, mut rows) = (search(collections, registry, &filter).await?, Vec::new());
    while let Some((_, row)) = matches.next().await? {
        rows.push(row);
    }
    let mut rows = rows.split_off(rows.len().min(index * PAGE_SIZE));
    let has_more = rows.len() > PAGE_SIZE;
    rows.truncate(PAGE_SIZE);
    // The rows of a key are sorted after the scan, so any page can lack some.
    let may_lack_rows = !has_more || filter.key.is_some();
    let scan_limited = may_lack_rows && is_scan_limited(collections, registry, &filter).await?;
    Ok(Page {
        rows,
        has_more,
        scan_limited,
    })
}

/// Returns `true` if a search leaves rows unexamined because `filter` is bounded.
pub(super) async fn is_scan_limited(
    collections: &[OutboxHandle],
    registry: &RegistrySnapshot,
    filter: &Filter,
) -> Result<bool> {
    for collection in collections {
        let routes = known_routes(collection, registry, filter);
        if collection.store.exceeds_window(filter, &routes).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The state of one event on one sink.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Delivery {
    /// For a named event, the label is its name.
    #[serde(flatten)]
    pub(crate) route: RouteId,
    /// The stored label of a named event's route: `*` or `*:<pattern>`.
    #[serde(skip_serializing_if = "Option::is_none")]
    route_label: Option<String>,
    pub(crate) state: DeliveryState,
    #[serde(flatten)]
    pub(crate) attempt: Attempt,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) next_attempt_at: Option<Date>,
    /// Whether the delivery waits for an earlier row of its key, and so has no next attempt.
    #[serde(skip)]
    pub(crate) is_parked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_at: Option<Date>,
    /// If it is delivered, when the row finished on its last sink. No time per sink is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) finished_at: Option<Date>,
    /// A [`SkipCause`], or `filtered` if the route does not apply to the row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skip_reason: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skipped_at: Option<Date>,
    /// The last error, or the reason why the delivery was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Time until the delivery is dead-lettered, if no instance serves its label.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dead_in_seconds: Option<u64>,
    /// A health issue of the partition or, while the delivery is outstanding, of the sink.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) issue: Option<String>,
}

/// How far a [`Delivery`] has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum DeliveryState {
    /// The sink has acknowledged it.
    Delivered,
    /// It is [scheduled](crate::Event::not_before) for later.
    Scheduled,
    /// It waits for its first attempt, or for a retry.
    Outstanding,
    /// It failed, and is kept but no longer retried.
    Dead,
    /// It ended without reaching the sink, for a [reason](Delivery::skip_reason).
    Skipped,
}

impl DeliveryState {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Delivered => "delivered",
            Self::Scheduled => "scheduled",
            Self::Outstanding => "outstanding",
            Self::Dead => "dead",
            Self::Skipped => "skipped",
        }
    }
}

const CONDITION_UNMET: &str = "the label's condition does not match";
const FILTER_UNMET: &str = "the sink's filter does not match";

/// Describes a parked delivery.
pub(crate) const WAITING_FOR_KEY: &str = "waiting for an earlier row of its key";

impl Delivery {
    /// Returns the name of the sink or handler.
    pub fn sink(&self) -> &str {
        &self.route.sink
    }

    /// Returns the event's name, or the label of an entity change.
    pub fn event(&self) -> &str {
        &self.route.label
    }

    /// Returns how far the delivery has come.
    pub fn state(&self) -> DeliveryState {
        self.state
    }

    /// Returns the failed attempts since the last replay, or 0 once it is delivered or skipped.
    pub fn attempts(&self) -> u32 {
        self.attempt.attempts
    }

    /// Returns the last error or, for a skipped delivery, an explanation.
    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// Returns why it was skipped, as a stable word such as `discarded`, `expired` or `unroutable`.
    pub fn skip_reason(&self) -> Option<&str> {
        self.skip_reason
    }

    /// Returns when the next attempt is due, unless it has ended or waits for an earlier row.
    pub fn next_attempt_at(&self) -> Option<SystemTime> {
        self.next_attempt_at.map(Into::into)
    }

    /// Returns when it was dead-lettered or skipped. If it was delivered, returns when the row
    /// finished on its last sink.
    pub fn ended_at(&self) -> Option<SystemTime> {
        self.ended().map(Into::into)
    }

    pub(crate) fn ended(&self) -> Option<Date> {
        self.dead_at.or(self.skipped_at).or(self.finished_at)
    }

    /// Returns the deliveries that `row` lists. A named event is listed under each pattern of a
    /// sink that selects it, of which this keeps the first.
    pub(super) fn undelivered(row: &RowSummary) -> Vec<Self> {
        let outstanding = row.outstanding.iter().flatten().map(Self::from_pending);
        let dead = row.dead.iter().map(Self::from_dead);
        let skipped = row.skipped.iter().map(Self::from_skipped);
        let mut deliveries = Vec::<Self>::new();
        for mut delivery in outstanding.chain(dead).chain(skipped) {
            delivery.route = row.display_route(&delivery.route);
            if deliveries.iter().all(|it| it.route != delivery.route) {
                deliveries.push(delivery);
            }
        }
        deliveries
    }

    fn new(route: &RouteId, state: DeliveryState, attempt: Attempt, error: Option<&str>) -> Self {
        Self {
            route: route.clone(),
            route_label: None,
            state,
            attempt,
            next_attempt_at: None,
            is_parked: false,
            dead_at: None,
            finished_at: None,
            skip_reason: None,
            skipped_at: None,
            error: error.map(str::to_owned),
            dead_in_seconds: None,
            issue: None,
        }
    }

    fn from_pending(pending: &PendingDelivery) -> Self {
        let (state, error) = (DeliveryState::Outstanding, pending.error.as_deref());
        let next_attempt_at = pending.next_attempt_at;
        Self {
            next_attempt_at: next_attempt_at.filter(|&at| at != PARKED).map(Date),
            is_parked: next_attempt_at == Some(PARKED),
            ..Self::new(&pending.route, state, pending.attempt, error)
        }
    }

    fn from_dead(dead: &DeadDelivery) -> Self {
        let error = Some(dead.error.as_str());
        Self {
            dead_at: Some(dead.at),
            ..Self::new(&dead.route, DeliveryState::Dead, dead.attempt, error)
        }
    }

    fn from_skipped(skipped: &SkippedDelivery) -> Self {
        let details = match skipped.cause {
            SkipCause::Discarded => "an operator discarded it",
            SkipCause::Expired => "the dead letter outlived its retention",
            SkipCause::Cancelled => "an operator removed the sink or route",
            SkipCause::Unroutable => "no queue was bound, so the broker dropped the message",
            SkipCause::BeforeStart => "the row predates the sink or its current `events`",
            SkipCause::Filtered => FILTER_UNMET,
            SkipCause::Unconfirmed => "another pump or a person marked the row as finished",
        };
        let reason = skipped.cause.as_str();
        let attempt = Attempt {
            replays: skipped.replays,
            attempts: 0,
        };
        let error = format!("{reason}: {details}");
        Self {
            skip_reason: Some(reason),
            skipped_at: Some(skipped.at),
            ..Self::new(
                &skipped.route,
                DeliveryState::Skipped,
                attempt,
                Some(&error),
            )
        }
    }

    /// Returns the last error, followed by the health issue if it differs.
    pub(crate) fn reasons(&self) -> impl Iterator<Item = &String> {
        let issue = self.issue.iter();
        let issue = issue.filter(|&issue| Some(issue) != self.error.as_ref());
        self.error.iter().chain(issue)
    }
}

/// A row with its payload and all of its deliveries.
#[derive(Debug)]
pub struct RowDetails {
    pub(crate) component: String,
    /// `<database>.<collection>`.
    pub(crate) namespace: String,
    pub(crate) collection: String,
    /// The timestamp embedded in the row id.
    pub(crate) written_at: Option<Date>,
    pub(crate) not_before: Option<Date>,
    pub(crate) finished_at: Option<Date>,
    /// `None` for an entity change.
    pub(crate) name: Option<String>,
    /// Whether the row is numbered, or is a named event with a key.
    pub(crate) is_keyed: bool,
    /// The stored document, as relaxed Extended JSON.
    pub(crate) row: Value,
    /// Why the row is unreadable, if it is.
    pub(crate) problem: Option<String>,
    pub(crate) routes: Vec<(Delivery, Rendered)>,
}

/// The result of rendering a row for one label.
#[derive(Debug)]
pub(crate) enum Rendered {
    Message(Box<RenderedMessage>),
    /// The label's condition is false.
    Unmatched,
    /// The sink's filter is false in the local configuration.
    Filtered,
    Failed(String),
    /// The label is not in the local configuration.
    Unknown,
    /// Withheld because `console_payloads` is disabled.
    Hidden,
}

impl Rendered {
    /// Returns `true` if the row is known to produce no message.
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self, Self::Unmatched | Self::Filtered)
    }
}

#[derive(Debug)]
pub(crate) struct RenderedMessage {
    pub(crate) message: Message,
    /// The sink's word for its destinations, if it is a broker.
    destination_kind: Option<&'static str>,
    /// What is sent with the body, under the names of the sink's protocol.
    pub(crate) properties: Value,
}

impl RenderedMessage {
    /// Returns a phrase such as `exchange shop.orders.placed`, if the sink is a broker.
    pub(crate) fn destination(&self) -> Option<String> {
        let kind = self.destination_kind?;
        Some(format!("{kind} {}", self.message.destination()))
    }
}

/// Loads every row whose id prints as `id`. There can be several, across collections and id types.
pub(crate) async fn row_details(operator: Operator<'_>, id: &str) -> Result<Vec<RowDetails>> {
    let (candidates, database) = (StoredId::candidates(id), operator.database);
    let registry = load_registry(database, operator.outboxes).await?;
    let membership = MembershipSnapshot::load(database).await?;
    let mut details = Vec::new();
    for collection in operator.outboxes {
        for row in collection.store.describe(&candidates).await? {
            details.push(describe_row(collection, row, &registry, &membership));
        }
    }
    Ok(details)
}

fn describe_row(
    collection: &OutboxHandle,
    stored: RowDescription,
    registry: &RegistrySnapshot,
    membership: &MembershipSnapshot,
) -> RowDetails {
    let name = collection.name();
    let (decoded, mut summary) = (stored.fetched.ok().map(|(row, _)| row), stored.summary);
    let mut deliveries = Vec::new();
    if let Some(row) = &decoded {
        let mut routes = candidate_routes(collection, &summary, registry);
        routes.retain(|route| match row.event.name() {
            // Routes are displayed by the event's name, so leave out the patterns that miss it.
            Some(name) => {
                matches_name(route, name) || matches!(summary.state(route), RouteState::Dead(_))
            }
            None => route.kind() == row.event.kind(),
        });
        for route in routes {
            let rendered = render(collection, row, &route);
            let registration = registry.registration(name, &route);
            // A route that is only configured has had no row yet.
            let since = registration.map_or(Date(i64::MIN), |it| it.since);
            summary.skip_unless_sent(&route, since);
            let mut delivery = delivery_status(&summary, &route, &rendered);
            delivery.issue = find_issue(&delivery, &rendered, registry, name);
            if delivery.state == DeliveryState::Outstanding
                && let Some(registration) = registration
            {
                let orphan = OrphanedRoute::detect(registration, name, membership);
                delivery.dead_in_seconds = orphan.map(|orphan| orphan.dead_in_seconds);
            }
            delivery.route = summary.display_route(&route);
            delivery.route_label = (delivery.route != route).then(|| route.label.to_string());
            add_delivery(&mut deliveries, (delivery, rendered));
        }
    }
    RowDetails {
        component: collection.component.id(),
        namespace: collection.store.name(),
        collection: name.to_owned(),
        written_at: decoded.and_then(|row| row.id.timestamp_millis().map(Date)),
        not_before: summary.not_before,
        finished_at: summary.published_at,
        is_keyed: summary.seq.is_some() || summary.name.is_some() && summary.key.is_some(),
        name: summary.name,
        row: stored.fields,
        problem: stored.problem,
        routes: deliveries,
    }
}

/// Adds a delivery. Of the entries for a named event under several patterns of a sink, keeps the one
/// that says most about it.
fn add_delivery(deliveries: &mut Vec<(Delivery, Rendered)>, new: (Delivery, Rendered)) {
    let rank = |(delivery, rendered): &(Delivery, Rendered)| {
        let state = match delivery.state {
            DeliveryState::Scheduled | DeliveryState::Outstanding => 0,
            DeliveryState::Dead => 1,
            _ if delivery.skip_reason == Some(SkipCause::BeforeStart.as_str()) => 4,
            DeliveryState::Skipped => 2,
            DeliveryState::Delivered => 3,
        };
        let is_unknown = matches!(rendered, Rendered::Unknown);
        (state, delivery.dead_in_seconds.is_some(), is_unknown)
    };
    match deliveries.iter_mut().find(|it| it.0.route == new.0.route) {
        Some(known) if rank(&new) < rank(known) => *known = new,
        Some(_) => {}
        None => deliveries.push(new),
    }
}

/// Returns the pause or health issue that affects a delivery's sink or partition.
fn find_issue(
    delivery: &Delivery,
    rendered: &Rendered,
    registry: &RegistrySnapshot,
    collection: &str,
) -> Option<String> {
    let is_outstanding = delivery.state == DeliveryState::Outstanding;
    if is_outstanding && let Some(pause) = registry.paused.get(&*delivery.route.sink) {
        return Some(format!("sink is paused: {}", pause.reason));
    }
    let partition = match rendered {
        Rendered::Message(rendered) => Some(rendered.message.destination()),
        _ => None,
    };
    let mut issues = registry.issues(collection, &delivery.route.sink);
    let issue = issues.find(|issue| match &issue.scope {
        IssueScope::Sink
        | IssueScope::Outbox(_)
        | IssueScope::Results(_)
        | IssueScope::Coordination => is_outstanding,
        IssueScope::Maintenance(_) | IssueScope::Auxiliary | IssueScope::Unattached(_) => false,
        IssueScope::Sharding(_) | IssueScope::Order | IssueScope::Key | IssueScope::Unnumbered => {
            false
        }
        IssueScope::Partition(name) | IssueScope::Dropping(name) => Some(&**name) == partition,
    })?;
    Some(issue.reason.clone())
}

/// Returns every route that may apply to `row`, with configured routes first, in declared order.
fn candidate_routes(
    collection: &OutboxHandle,
    row: &RowSummary,
    registry: &RegistrySnapshot,
) -> Vec<RouteId> {
    let registered: BTreeSet<&RouteId> = registry
        .sinks_for(collection.name())
        .flat_map(|sink| &sink.routes)
        .map(|registration| &registration.route)
        .collect();
    let configured = collection.routes.list.iter().map(|route| &route.id);
    // The registry takes precedence over the local configuration.
    let configured = configured.filter(|route| registered.is_empty() || registered.contains(route));
    let configured: Vec<&RouteId> = configured.collect();
    let mut others = registered;
    others.extend(row.unfinished().map(|(_, route, _)| route));
    others.extend(row.skipped.iter().map(|skipped| &skipped.route));
    others.retain(|route| !configured.contains(route));
    configured.into_iter().chain(others).cloned().collect()
}

/// Renders `row` for a route. Falls back to another pattern of the sink or the same label on another
/// sink, and to the default format for a sink that is not configured here.
pub(super) fn render(collection: &OutboxHandle, row: &Arc<Row>, id: &RouteId) -> Rendered {
    let routes = &collection.routes;
    let by_label = || routes.list.iter().find(|route| route.id.label == id.label);
    let exact = routes.list.iter().find(|route| route.id == *id);
    let by_name = || {
        let name = row.event.name().filter(|name| matches_name(id, name))?;
        let mut routes = routes.list.iter();
        routes.find(|route| route.id.sink == id.sink && matches_name(&route.id, name))
    };
    let Some(route) = exact.or_else(by_name).or_else(by_label) else {
        return Rendered::Unknown;
    };
    let (preview, default) = (collection.previews.get(&*id.sink), Renderer::default());
    match route.preview(row, preview.map_or(&default, |it| &it.renderer)) {
        Ok(Rendering::Message(message)) => Rendered::Message(Box::new(RenderedMessage {
            destination_kind: preview.and_then(|it| it.destination_kind),
            properties: match preview {
                Some(preview) => (preview.properties)(&message),
                None => message.properties(),
            },
            message,
        })),
        Ok(Rendering::Unmatched) => Rendered::Unmatched,
        Ok(Rendering::Filtered) => Rendered::Filtered,
        Err(error) => Rendered::Failed(error.to_string()),
    }
}

fn delivery_status(row: &RowSummary, route: &RouteId, rendered: &Rendered) -> Delivery {
    let unattempted = |state, reason| Delivery::new(route, state, Attempt::default(), reason);
    match row.state(route) {
        RouteState::Dead(dead) => Delivery::from_dead(dead),
        _ if matches!(rendered, Rendered::Unmatched) => Delivery {
            skip_reason: Some("filtered"),
            ..unattempted(DeliveryState::Skipped, Some(CONDITION_UNMET))
        },
        RouteState::Outstanding(pending) => Delivery::from_pending(pending),
        RouteState::Unattempted if row.scheduled_for().is_some() => Delivery {
            next_attempt_at: row.pending,
            ..unattempted(DeliveryState::Scheduled, None)
        },
        RouteState::Unattempted => Delivery {
            next_attempt_at: row.pending,
            ..unattempted(DeliveryState::Outstanding, None)
        },
        RouteState::Skipped(skipped) => Delivery::from_skipped(skipped),
        RouteState::Delivered => {
            let replays = row.replays(route).unwrap_or(0);
            let attempt = Attempt {
                replays,
                attempts: 0,
            };
            Delivery {
                finished_at: row.published_at,
                ..Delivery::new(route, DeliveryState::Delivered, attempt, None)
            }
        }
    }
}

impl RowDetails {
    /// Returns the stored fields as relaxed Extended JSON. On every store, they have the shape of a
    /// MongoDB row, with the event under `event`.
    pub fn fields(&self) -> &Value {
        &self.row
    }

    /// Returns why the row is unreadable, if it is.
    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Returns one delivery for each sink that selects the event, or for each of its labels.
    pub fn deliveries(&self) -> impl Iterator<Item = &Delivery> {
        self.routes.iter().map(|(delivery, _)| delivery)
    }

    /// Returns the changed fields, or `None` if the event is not an entity change.
    pub(crate) fn changes(&self) -> Option<Vec<FieldChange>> {
        let event = self.row.get("event")?;
        let before = event.get("origin").unwrap_or(&Value::Null);
        let after = event.get("state").filter(|state| state.is_object())?;
        Some(diff(before, after))
    }

    /// Returns the trace id from the W3C `traceparent` header.
    pub(crate) fn trace_id(&self) -> Option<&str> {
        let parent = self.row.get("headers")?.get("traceparent")?.as_str()?;
        parent.split('-').nth(1)
    }

    pub(crate) fn to_json(&self) -> Value {
        let message = |(delivery, rendered): &(Delivery, Rendered)| {
            let mut value = json!({
                "route": delivery.route.to_string(),
                "delivery": delivery,
            });
            if delivery.is_parked {
                value["delivery"]["nextAttemptAt"] = Value::Null;
            }
            match rendered {
                Rendered::Message(rendered) => {
                    let message = &rendered.message;
                    let destination = Some(message.destination()).filter(|it| !it.is_empty());
                    value["destination"] = json!(destination);
                    value["properties"] = rendered.properties.clone();
                    value["body"] = body_json(message);
                }
                Rendered::Unmatched => value["skipped"] = json!(CONDITION_UNMET),
                Rendered::Filtered => value["skipped"] = json!(FILTER_UNMET),
                Rendered::Failed(problem) => value["problem"] = json!(problem),
                Rendered::Unknown | Rendered::Hidden => {}
            }
            value
        };
        let messages = self.routes.iter().map(message);
        json!({
            "component": self.component,
            "outbox": self.collection,
            "row": self.row,
            "problem": self.problem,
            "messages": messages.collect::<Vec<_>>(),
        })
    }
}

/// Returns the body as JSON, or as a base64 string if it is binary or not valid JSON.
pub(crate) fn body_json(message: &Message) -> Value {
    let json = (!message.is_binary()).then(|| serde_json::from_slice(&message.body).ok());
    json.flatten()
        .unwrap_or_else(|| BASE64.encode(&message.body).into())
}
