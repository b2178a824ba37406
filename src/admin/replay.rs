//! Replays or discards deliveries. This only changes stored state; relays do the sending.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bson::DateTime;
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Operator, OutboxHandle, Terms, invalid_arg,
    limits::{Limits, POLL_INTERVAL},
    load_registry,
    overtaken::{Overtaken, Position, Replayed},
    rows::{render, search},
    sinks::require_sink,
};
use crate::{
    admin::audit_log::{AuditEntry, AuditLog, AuditResult},
    error::{Error, Result},
    lease::group::snapshot::MembershipSnapshot,
    model::{
        route::RouteId,
        row::RowRef,
        sink::Order,
        transition::{RegisteredRoutes, SkipCause, Transition},
    },
    registry::{Registry, RegistrySnapshot},
    routing::routes::Routes,
    settings::mask_uris,
    store::{
        DeadDelivery, StoreRef, StoredId,
        inspect::{Filter, RouteState, RowMatch, RowSummary, StateFilter},
    },
};

/// The maximum number of rows in a [`Plan`], which is held in memory.
pub(super) const MAX_ROWS: u32 = 100_000;

/// The number of rows polled per query.
const POLL_SIZE: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Replay,
    Discard,
}

impl Operation {
    /// Refuses a filter that would select deliveries by default alone, and the discarding of
    /// delivered ones.
    pub(crate) fn check(self, filter: &Filter, terms: &Terms) -> Result<()> {
        if filter.ids.is_empty() && filter.state.is_none() && filter.sink.is_none() {
            let (sink, state, all_dead) = (terms.sink, terms.state, terms.all_dead);
            let expected =
                format!("pass row ids, {sink} or {state}; `{all_dead}` selects all dead letters");
            return Err(invalid_arg(terms.ids, "", expected));
        }
        let has_delivered = matches!(
            filter.state,
            Some(StateFilter::Delivered | StateFilter::All)
        );
        if self == Self::Discard && has_delivered {
            let expected = "expected dead, outstanding, retrying, scheduled, skipped or unreadable";
            return Err(invalid_arg(terms.state, "", expected));
        }
        Ok(())
    }
}

enum Step {
    /// Replay or discard a dead letter.
    Dead(DeadDelivery),
    /// Make a delivered delivery outstanding again.
    Resend,
    /// Make a skipped delivery outstanding again.
    Unskip,
    /// Replay or discard a delivery whose row someone else has finished.
    Unconfirmed,
    /// Retry an outstanding delivery now.
    ClearBackoff,
    /// Leave a due delivery unchanged. It can only be waiting for the backoff of its sink.
    RetrySink,
    DiscardOutstanding,
    DiscardUnroutable,
    /// Discard all unfinished deliveries in one update. Every step of the row is of this kind.
    DiscardRow,
    Skip(SkipReason),
}

impl Step {
    fn unconfirmed(row: &RowMatch) -> Self {
        if row.is_toa_managed {
            Self::Skip(SkipReason::ToaManaged)
        } else {
            Self::Unconfirmed
        }
    }

    /// Returns the update for this step on `route`. `routes` are those of all the row's steps.
    fn transition<'a>(
        &'a self,
        is_replay: bool,
        route: &'a RouteId,
        routes: &'a [RouteId],
        registry: &'a RegisteredRoutes,
    ) -> Option<Transition<'a>> {
        match self {
            Self::Skip(_) | Self::RetrySink => None,
            Self::Dead(dead) if is_replay => Some(Transition::Replay(dead)),
            Self::Dead(dead) => Some(Transition::Discard(dead)),
            Self::Resend | Self::Unskip => Some(Transition::Reopen(route)),
            Self::Unconfirmed if is_replay => Some(Transition::ReopenUnconfirmed(route)),
            Self::Unconfirmed => Some(Transition::DiscardUnconfirmed(route)),
            Self::ClearBackoff => Some(Transition::ClearBackoff(route)),
            Self::DiscardOutstanding => Some(Transition::DiscardOutstanding { registry, route }),
            Self::DiscardUnroutable => Some(Transition::DiscardUnroutable(route)),
            Self::DiscardRow => Some(Transition::DiscardRow(routes)),
        }
    }

    /// Returns `true` if a replay sends a message that was not outstanding.
    fn sends_again(&self) -> bool {
        matches!(
            self,
            Self::Dead(_) | Self::Resend | Self::Unskip | Self::Unconfirmed
        )
    }
}

/// Why a selected delivery is left unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SkipReason {
    #[error("already outstanding; it is not due yet, or its sink is paused or has no relay")]
    Outstanding,
    #[error(
        "the sink no longer has this route; start a relay whose `events` select the event, and replay again"
    )]
    Orphaned,
    #[error("the row is unreadable: {0}")]
    Unreadable(String),
    /// Has the [term](Terms::sink) for the sink filter, as does the next variant.
    #[error(
        "scheduled and not due yet; cancel the event, or discard it for all sinks by omitting {0}"
    )]
    Scheduled(&'static str),
    #[error("the row is unreadable or too large; discard it for all sinks by omitting {0}")]
    NeedsWholeRow(&'static str),
    #[error(
        "the row belongs to Toa; once Toa has published it, unset its `outstanding` field and try again"
    )]
    ToaManaged,
    #[error("its state changed concurrently")]
    Conflict,
}

/// A row and the steps for its selected deliveries.
struct PlanItem<'a> {
    store: &'a StoreRef,
    id: String,
    /// The name of a named event.
    name: Option<String>,
    key: Option<String>,
    position: Position,
    stored: RowRef<StoredId>,
    bytes: u64,
    is_unreadable: bool,
    steps: Vec<(RouteId, Step)>,
    /// The routes that were changed, or would be in a dry run.
    changed: Vec<RouteId>,
}

/// Splits the `steps` of a row by delivery. An event with a `name` has a step for each pattern of
/// a sink that it is listed under.
fn by_delivery<'a>(
    steps: &'a [(RouteId, Step)],
    name: Option<&'a str>,
) -> impl Iterator<Item = &'a [(RouteId, Step)]> {
    steps.chunk_by(move |(a, _), (b, _)| a.for_event(name) == b.for_event(name))
}

impl<'a> PlanItem<'a> {
    fn new(store: &'a StoreRef, row: RowMatch, steps: Vec<(RouteId, Step)>) -> Self {
        Self {
            store,
            position: Position::of(&row.row),
            id: row.row.id,
            name: row.row.name,
            key: row.row.key,
            stored: row.stored,
            bytes: row.bytes,
            is_unreadable: row.problem.is_some(),
            steps,
            changed: Vec::new(),
        }
    }

    /// Returns `None` if the row has no key, or is not sent again.
    fn to_replayed(&self) -> Option<Replayed<'_>> {
        let sends = self.steps.iter().filter(|(_, step)| step.sends_again());
        let replayed = Replayed {
            id: &self.id,
            key: self.key.as_deref()?,
            position: self.position,
            sinks: sends.map(|(route, _)| &*route.sink).collect(),
        };
        (!replayed.sinks.is_empty()).then_some(replayed)
    }
}

/// A dead letter that a [`Plan`] selects, with its route as displayed.
#[derive(Serialize)]
pub(crate) struct SelectedDeadLetter {
    pub(crate) id: String,
    pub(crate) name: Option<String>,
    pub(crate) key: Option<String>,
    pub(crate) dead: DeadDelivery,
}

/// What a replay or a discard has changed or, in a dry run, would change.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// The rows that were changed.
    pub rows: u64,
    /// The deliveries that were changed.
    pub deliveries: u64,
    /// The stored size of the changed rows, in bytes.
    pub bytes: u64,
    /// The selected deliveries that could not be changed.
    pub skipped: u64,
    /// The selected deliveries that were not reached because of the [`Limits`].
    pub remaining: u64,
    /// Whether more rows match than the filter's limit allowed.
    pub truncated: bool,
    /// Sentences for a person: which sinks are paused or not running, whether events will arrive
    /// out of order, and why deliveries or requested rows were left unchanged.
    // The binary reports these as they arise, and leaves this empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The number of replayed deliveries in each state.
#[derive(Default)]
pub(crate) struct Outcomes {
    pub(crate) delivered: u64,
    pub(crate) retrying: u64,
    pub(crate) dead: u64,
    pub(crate) skipped: u64,
    /// Not attempted yet.
    pub(crate) outstanding: u64,
    /// What happened to a delivery that is dead or skipped.
    problem: Option<String>,
}

/// The deliveries that an operation applies to.
///
/// All rows are selected before any is changed. The approval therefore covers exactly these rows,
/// and a replayed row cannot match the query a second time.
pub(crate) struct Plan<'a> {
    operation: Operation,
    operator: Operator<'a>,
    /// The filter as it was given.
    requested: Filter,
    registry: RegistrySnapshot,
    items: Vec<PlanItem<'a>>,
    /// The sinks whose own backoff a replay ends, such as the delay of a `Retry-After`.
    pub(crate) retried_sinks: BTreeSet<String>,
    pub(crate) summary: Summary,
}

impl<'a> Plan<'a> {
    /// Selects deliveries without changing anything. Without ids or a state, it selects dead
    /// letters. Fails if the filter does not pass [`Operation::check`].
    pub(crate) async fn new(
        operator: Operator<'a>,
        operation: Operation,
        requested: Filter,
    ) -> Result<Self> {
        let (database, collections, terms) = (operator.database, operator.outboxes, operator.terms);
        operation.check(&requested, terms)?;
        let mut filter = requested.clone();
        let selects_backlog = filter.ids.is_empty()
            && matches!(
                filter.state,
                None | Some(StateFilter::Retrying | StateFilter::Outstanding)
            );
        if filter.state.is_none() && filter.ids.is_empty() {
            filter.state = Some(StateFilter::Dead);
        }
        let max_rows = filter.max_rows().unwrap_or(MAX_ROWS).min(MAX_ROWS);
        filter.limit = max_rows + 1;
        // The steps select each delivery by its own state.
        filter.allows_skipped = true;
        let registry = load_registry(database, collections).await?;
        for outbox in collections {
            registry.check_format(outbox.name())?;
        }
        let (mut items, mut summary, mut scanned) = (Vec::new(), Summary::default(), 0);
        let membership = match operation {
            Operation::Replay => Some(MembershipSnapshot::load(database).await?),
            Operation::Discard => None,
        };
        let is_running = |collection: &str, route: &RouteId| {
            let is_served = |it: &MembershipSnapshot| !it.served_by(collection, route).is_empty();
            !registry.paused.contains_key(&*route.sink)
                && membership.as_ref().is_some_and(is_served)
        };
        let mut retried_sinks = BTreeSet::new();
        // The backoff of a sink leaves no trace in its rows, so the filter may match none of them.
        if selects_backlog {
            for collection in collections.iter().map(|it| it.store.collection()) {
                let routes = registry.sinks_for(collection).flat_map(|sink| &sink.routes);
                let routes = routes.filter(|it| is_running(collection, &it.route));
                retried_sinks.extend(routes.map(|it| it.route.sink.to_string()));
            }
            retried_sinks.retain(|name| filter.sink.as_ref().is_none_or(|sink| sink == name));
        }
        let mut rows = search(collections, &registry, &filter).await?;
        while let Some((collection, row)) = rows.next().await? {
            if scanned == max_rows {
                summary.truncated = true;
                break;
            }
            scanned += 1;
            let mut steps = match operation {
                Operation::Replay => replay_steps(&filter, &row, &registry),
                Operation::Discard => discard_steps(&filter, collection, &row, &registry, terms),
            };
            drop_empty_resends(&mut steps, collection, &row).await?;
            // An id alone resends nothing that was delivered if a skipped delivery can be replayed.
            let is_skipped = |step: &Step| matches!(step, Step::Unskip | Step::Unconfirmed);
            if !is_explicit(&filter) && steps.iter().any(|(_, step)| is_skipped(step)) {
                steps.retain(|(_, step)| !matches!(step, Step::Resend));
            }
            for (route, step) in &mut steps {
                let carriers = registry.carriers(&row.collection, route, row.row.name.as_deref());
                if !carriers
                    .iter()
                    .chain([&*route])
                    .any(|it| is_running(&row.collection, it))
                {
                    continue;
                }
                if matches!(step, Step::Skip(SkipReason::Outstanding))
                    && row.row.scheduled_for().is_none()
                {
                    *step = Step::RetrySink;
                }
                if !matches!(step, Step::Skip(_)) {
                    retried_sinks.insert(route.sink.to_string());
                }
            }
            summary.remaining += by_delivery(&steps, row.row.name.as_deref()).count() as u64;
            if !steps.is_empty() {
                items.push(PlanItem::new(&collection.store, row, steps));
            }
        }
        // A removed sink can still have dead letters, so its name is checked only if none matched.
        if items.is_empty()
            && let Some(sink) = &filter.sink
        {
            require_sink(sink, &registry, database)?;
        }
        Ok(Self {
            operation,
            operator,
            requested,
            registry,
            items,
            retried_sinks,
            summary,
        })
    }

    pub(crate) fn dead_letters(&self) -> impl Iterator<Item = SelectedDeadLetter> {
        self.items.iter().flat_map(|item| {
            by_delivery(&item.steps, item.name.as_deref()).filter_map(move |steps| {
                match &steps[0].1 {
                    Step::Dead(dead) => {
                        let mut dead = dead.clone();
                        dead.route = dead.route.for_event(item.name.as_deref());
                        Some(SelectedDeadLetter {
                            id: item.id.clone(),
                            name: item.name.clone(),
                            key: item.key.clone(),
                            dead,
                        })
                    }
                    _ => None,
                }
            })
        })
    }

    /// Returns `true` if the plan discards a delivery that is still outstanding.
    fn discards_outstanding(&self) -> bool {
        let mut steps = self.items.iter().flat_map(|item| &item.steps);
        steps.any(|(_, step)| matches!(step, Step::DiscardOutstanding | Step::DiscardRow))
    }

    /// Returns `true` if the plan discards an outstanding delivery to a key-ordered sink.
    pub(crate) fn unblocks_key(&self) -> bool {
        let mut steps = self.items.iter().flat_map(|item| &item.steps);
        steps.any(|(route, step)| {
            let mut sinks = self.registry.sinks_named(&route.sink);
            matches!(step, Step::DiscardOutstanding | Step::DiscardRow)
                && sinks.any(|sink| sink.order == Order::Key)
        })
    }

    /// Applies the plan until it is complete, a limit is reached or `stop` is cancelled. Calls
    /// `report` with the row id and displayed route of each delivery, and why it was skipped.
    ///
    /// Discarding an outstanding delivery is recorded in the audit log under the name `actor`, which
    /// may be `None` only if the caller has made an entry of its own.
    ///
    /// # Errors
    ///
    /// Fails if an approval is missing, the canary is not delivered or the database fails.
    /// [`summary`](Self::summary) is accurate in any case.
    pub(crate) async fn run(
        &mut self,
        limits: &Limits,
        dry_run: bool,
        actor: Option<&str>,
        stop: &CancellationToken,
        report: impl FnMut(&str, &RouteId, Option<&SkipReason>),
    ) -> Result<()> {
        let database = self.operator.database;
        if self.operation == Operation::Replay && !dry_run {
            self.authorize(limits).await?;
            for sink in &self.retried_sinks {
                Registry::new(database).request_retry(sink).await?;
            }
        }
        let Some(actor) = actor.filter(|_| !dry_run && self.discards_outstanding()) else {
            return self.apply(limits, dry_run, stop, report).await;
        };
        let audit_log = AuditLog::new(database);
        let entry = AuditEntry {
            id: Uuid::now_v7().simple().to_string(),
            actor: actor.to_owned(),
            action: "discard".into(),
            subject: describe_subject(&self.requested),
            at: DateTime::now(),
            result: None,
        };
        audit_log.begin(&entry).await?;
        let result = self.apply(limits, dry_run, stop, report).await;
        let completion = AuditResult {
            at: DateTime::now(),
            affected: self.summary.deliveries,
            outcome: self.describe(dry_run),
            has_failed: result.is_err(),
        };
        audit_log.end(&entry.id, &completion).await?;
        result
    }

    /// Returns the [`summary`](Self::summary) as a sentence.
    pub(crate) fn describe(&self, dry_run: bool) -> String {
        let verb = match (self.operation, dry_run) {
            (Operation::Replay, false) => "replayed",
            (Operation::Replay, true) => "would replay",
            (Operation::Discard, false) => "discarded",
            (Operation::Discard, true) => "would discard",
        };
        let summary = &self.summary;
        format!(
            "{verb} {} rows ({} deliveries, {} bytes); {} deliveries unchanged, {} remaining",
            summary.rows, summary.deliveries, summary.bytes, summary.skipped, summary.remaining
        )
    }

    async fn apply(
        &mut self,
        limits: &Limits,
        dry_run: bool,
        stop: &CancellationToken,
        mut report: impl FnMut(&str, &RouteId, Option<&SkipReason>),
    ) -> Result<()> {
        let (terms, is_replay) = (self.operator.terms, self.operation == Operation::Replay);
        let needs_whole_row = SkipReason::NeedsWholeRow(terms.sink);
        let (started, summary) = (Instant::now(), &mut self.summary);
        let mut needs_canary = limits.canary && is_replay && !dry_run;
        for item in &mut self.items {
            if stop.is_cancelled()
                || limits.max_time.is_some_and(|max| started.elapsed() >= max)
                || limits.max_rows.is_some_and(|max| summary.rows >= max)
                || limits
                    .max_bytes
                    .is_some_and(|max| summary.bytes + item.bytes > max)
            {
                break;
            }
            // The server refuses to route a row by a stale snapshot.
            if !is_replay && !self.registry.is_fresh() {
                self.registry = Registry::new(self.operator.database).load().await?;
            }
            let registry = &self
                .registry
                .registered_routes(item.store.collection(), &Routes::default());
            let routes = Vec::from_iter(item.steps.iter().map(|(route, _)| route.clone()));
            let (collection, name) = (item.store.collection(), item.name.as_deref());
            for steps in by_delivery(&item.steps, name) {
                let (mut changed, mut skipped) = (None, None);
                for (route, step) in steps {
                    let transition = step.transition(is_replay, route, &routes, registry);
                    let rows = std::slice::from_ref(&item.stored);
                    let is_applied = match transition {
                        Some(_) if dry_run => true,
                        // The row's first step has covered this one.
                        Some(Transition::DiscardRow(_)) if *route != routes[0] => {
                            changed.is_some() || !item.changed.is_empty()
                        }
                        Some(transition) => {
                            match item.store.apply_stored(rows, &transition).await {
                                Err(error) if error.is_too_large() && item.is_unreadable => false,
                                result => result? > 0,
                            }
                        }
                        None => matches!(step, Step::RetrySink),
                    };
                    if !is_applied {
                        skipped = skipped.or(Some(match step {
                            Step::Skip(reason) => reason,
                            Step::DiscardOutstanding if item.is_unreadable => &needs_whole_row,
                            _ => &SkipReason::Conflict,
                        }));
                        continue;
                    }
                    changed = Some(route.clone());
                    // The sink's patterns may have changed since the row was routed.
                    let to = &self.registry.carriers(collection, route, name);
                    if is_replay
                        && step.sends_again()
                        && !dry_run
                        && to.iter().any(|it| it != route)
                    {
                        let transition = Transition::Reassign { from: route, to };
                        item.store.apply_stored(rows, &transition).await?;
                        changed = to.first().cloned();
                    }
                }
                summary.remaining -= 1;
                let skipped = skipped.filter(|_| changed.is_none());
                if skipped.is_some() {
                    summary.skipped += 1;
                } else {
                    summary.deliveries += 1;
                }
                item.changed.extend(changed);
                report(&item.id, &steps[0].0.for_event(name), skipped);
            }
            if item.changed.is_empty() {
                continue;
            }
            summary.rows += 1;
            summary.bytes += item.bytes;
            if std::mem::take(&mut needs_canary) {
                await_canary(item, limits.canary_timeout(), stop, terms).await?;
            }
        }
        Ok(())
    }

    /// Checks and records the approval. Clearing a backoff sends nothing new, so it needs none.
    async fn authorize(&self, limits: &Limits) -> Result<()> {
        let rows = self
            .items
            .iter()
            .filter(|item| item.steps.iter().any(|(_, step)| step.sends_again()));
        let rows = limits.max_rows.unwrap_or(u64::MAX).min(rows.count() as u64);
        let terms = self.operator.terms;
        limits.check_approval(rows, terms.approval, terms.dry_run)?;
        if let Some(approval) = &limits.approval {
            let steps = self.items.iter().flat_map(|item| &item.steps);
            let sinks: BTreeSet<&str> = steps.map(|(route, _)| &*route.sink).collect();
            let registry = Registry::new(self.operator.database);
            for sink in sinks {
                registry.approve(sink, "replay", approval).await?;
            }
        }
        Ok(())
    }

    /// Returns an error message for each id in the filter whose row was not changed.
    pub(crate) fn unchanged(&self) -> Vec<String> {
        let Terms {
            sink, state, show, ..
        } = self.operator.terms;
        let mismatch = match self.operation {
            Operation::Replay => "none of its deliveries matches".to_owned(),
            Operation::Discard => format!(
                "it is not a dead letter that matches the filter; an outstanding delivery needs {sink} or {state}"
            ),
        };
        let message = |text: &String| {
            let (candidates, display_id) = (StoredId::candidates(text), mask_uris(text));
            let is_named =
                |item: &&PlanItem<'_>| item.id == *text || candidates.contains(&item.stored.id);
            let items: Vec<_> = self.items.iter().filter(is_named).collect();
            if items.is_empty() {
                return Some(format!(
                    "{display_id}: no such row, or {mismatch}; see `{show}`"
                ));
            }
            let is_unchanged = items.iter().all(|item| item.changed.is_empty());
            is_unchanged.then(|| format!("{display_id}: nothing was changed"))
        };
        self.requested.ids.iter().filter_map(message).collect()
    }

    /// Returns a warning for each selected sink that is paused or has no running relay.
    pub(crate) async fn warnings(&self) -> Result<Vec<String>> {
        if self.operation == Operation::Discard {
            return Ok(Vec::new());
        }
        let mut routes = BTreeSet::new();
        for item in &self.items {
            let steps = item.steps.iter();
            let steps = steps.filter(|(_, step)| !matches!(step, Step::Skip(SkipReason::Orphaned)));
            let (collection, name) = (item.store.collection(), item.name.as_deref());
            routes.extend(steps.map(|(route, _)| (collection, route, name)));
        }
        let membership = MembershipSnapshot::load(self.operator.database).await?;
        let mut warnings = BTreeSet::new();
        for (collection, route, name) in routes {
            let sink = &route.sink;
            let carriers = self.registry.carriers(collection, route, name);
            if let Some(pause) = self.registry.paused.get(&**sink) {
                let reason = &pause.reason;
                warnings.insert(format!(
                    "sink {sink} is paused ({reason}); its deliveries wait until it is resumed"
                ));
            } else if !carriers
                .iter()
                .any(|it| membership.is_covered(collection, it))
            {
                warnings.insert(format!("no relay is running for sink {sink} of {collection}; its deliveries wait until one starts"));
            }
        }
        Ok(warnings.into_iter().collect())
    }

    /// Returns a warning if replayed events arrive after later events of their keys. Call it
    /// before [`run`](Self::run).
    pub(crate) async fn order_warning(&self) -> Option<String> {
        if self.operation == Operation::Discard {
            return None;
        }
        let mut overtaken = Overtaken::default();
        for outbox in self.operator.outboxes {
            let items = self.items.iter();
            let items = items.filter(|item| item.store.collection() == outbox.name());
            let events = Vec::from_iter(items.filter_map(PlanItem::to_replayed));
            overtaken.add(outbox, &self.registry, &events).await;
        }
        overtaken.warning()
    }

    /// Waits until every replayed delivery was attempted, `stop` is cancelled, or none was
    /// attempted for `idle_timeout`.
    pub(crate) async fn outcomes(
        &self,
        idle_timeout: Duration,
        stop: &CancellationToken,
    ) -> Result<Outcomes> {
        let changed = self.items.iter().filter(|item| !item.changed.is_empty());
        let mut pending: Vec<_> = changed.collect();
        pending.sort_by_key(|item| item.store.collection());
        let (mut total, mut last_progress) = (Outcomes::default(), Instant::now());
        while !pending.is_empty() && !stop.is_cancelled() && last_progress.elapsed() < idle_timeout
        {
            sleep(POLL_INTERVAL).await;
            let store = pending[0].store;
            let batch = pending.iter().take(POLL_SIZE);
            let size = batch
                .take_while(|item| item.store.collection() == store.collection())
                .count();
            let batch: Vec<_> = pending.drain(..size).collect();
            let ids: Vec<_> = batch.iter().map(|item| item.stored.id.clone()).collect();
            let rows = store.summaries(&ids).await?;
            for item in batch {
                let row = rows.iter().find(|row| row.id == item.id);
                if Outcomes::default().add(item, row).outstanding > 0 {
                    pending.push(item);
                } else {
                    total = total.add(item, row);
                    last_progress = Instant::now();
                }
            }
        }
        total.outstanding = pending.iter().map(|item| item.changed.len() as u64).sum();
        Ok(total)
    }
}

impl Outcomes {
    /// Counts the changed deliveries of `item`. A missing row was delivered and has expired.
    fn add(mut self, item: &PlanItem<'_>, row: Option<&RowSummary>) -> Self {
        for route in &item.changed {
            match row.map_or(RouteState::Delivered, |row| row.state(route)) {
                RouteState::Delivered => self.delivered += 1,
                RouteState::Dead(dead) => {
                    self.dead += 1;
                    self.problem = Some(format!("was dead-lettered again: {}", dead.error));
                }
                RouteState::Skipped(skipped) => {
                    self.skipped += 1;
                    self.problem = Some(format!("was skipped: {}", skipped.cause.as_str()));
                }
                RouteState::Outstanding(entry) if entry.attempt.attempts > 0 => self.retrying += 1,
                RouteState::Unattempted | RouteState::Outstanding(_) => self.outstanding += 1,
            }
        }
        self
    }
}

/// Describes what a filter selects, for the audit log.
fn describe_subject(filter: &Filter) -> String {
    let rows = match filter.ids.join(", ") {
        ids if ids.is_empty() => format!("{:?} rows", filter.state()).to_lowercase(),
        ids => format!("rows {ids}"),
    };
    match &filter.sink {
        Some(sink) => format!("{rows} for sink {sink}"),
        None => rows,
    }
}

/// Returns `true` if the filter selects deliveries, rather than only rows.
fn is_explicit(filter: &Filter) -> bool {
    filter.state.is_some() || filter.sink.is_some() || !filter.labels.is_empty()
}

/// Returns the routes that the row lists, and the registered ones that carry its event.
fn row_routes<'a>(stored: &'a RowMatch, registry: &'a RegistrySnapshot) -> BTreeSet<&'a RouteId> {
    registered_routes(stored, registry)
        .chain(stored.row.skipped.iter().map(|skipped| &skipped.route))
        .filter(|route| stored.is_carried_by(route))
        .chain(stored.row.unfinished().map(|(_, route, _)| route))
        .collect()
}

fn registered_routes<'a>(
    stored: &'a RowMatch,
    registry: &'a RegistrySnapshot,
) -> impl Iterator<Item = &'a RouteId> {
    let registrations = registry
        .sinks_for(&stored.collection)
        .flat_map(|sink| &sink.routes);
    registrations.map(|registration| &registration.route)
}

fn discard_steps(
    filter: &Filter,
    collection: &OutboxHandle,
    stored: &RowMatch,
    registry: &RegistrySnapshot,
    terms: &Terms,
) -> Vec<(RouteId, Step)> {
    let (row, routes) = (&stored.row, row_routes(stored, registry));
    let is_unreadable =
        stored.problem.is_some() && !(row.is_published && row.published_at.is_some());
    let is_scheduled = row.scheduled_for().is_some();
    let selects = |candidate| match (filter.state, candidate) {
        (Some(StateFilter::Unreadable), _) => candidate != StateFilter::Skipped,
        (Some(state), _) => state == candidate || state == StateFilter::All,
        // An id alone never takes a message from a sink that may still deliver it.
        (None, StateFilter::Outstanding) => filter.sink.is_some() || is_unreadable,
        // Nor does it discard more when the command is repeated.
        (None, StateFilter::Skipped) => {
            let has_discarded = row
                .skipped
                .iter()
                .any(|it| it.cause == SkipCause::Discarded);
            row.unfinished().next().is_none() && !has_discarded
        }
        (None, _) => true,
    };
    let step = |route: &RouteId| match row.state(route) {
        RouteState::Dead(dead) => {
            let is_selected = selects(StateFilter::Dead)
                && filter.dead_deliveries(stored).any(|other| other == dead);
            is_selected.then(|| Step::Dead(dead.clone()))
        }
        RouteState::Outstanding(entry) => {
            let is_retrying = filter.state == Some(StateFilter::Retrying) && entry.error.is_some();
            let is_selected = (selects(StateFilter::Outstanding) || is_retrying)
                && filter.matches(row, route, entry.error.as_deref());
            is_selected.then_some(Step::DiscardOutstanding)
        }
        RouteState::Unattempted if is_scheduled => {
            let is_selected = selects(StateFilter::Scheduled) && filter.matches(row, route, None);
            is_selected.then_some(Step::Skip(SkipReason::Scheduled(terms.sink)))
        }
        RouteState::Unattempted => {
            let is_selected = selects(StateFilter::Outstanding) && filter.matches(row, route, None);
            is_selected.then_some(Step::DiscardOutstanding)
        }
        RouteState::Skipped(skipped) => {
            let step = match skipped.cause {
                SkipCause::Unroutable => Step::DiscardUnroutable,
                SkipCause::Unconfirmed => Step::unconfirmed(stored),
                _ => return None,
            };
            (selects(StateFilter::Skipped) && filter.matches_skipped(row, skipped)).then_some(step)
        }
        RouteState::Delivered => None,
    };
    let steps = routes
        .iter()
        .filter_map(|&route| Some((route.clone(), step(route)?)));
    let mut steps: Vec<_> = steps.collect();
    if let Some(problem) = stored.problem.as_ref().filter(|_| stored.is_toa_managed) {
        let unreadable = || Step::Skip(SkipReason::Unreadable(problem.clone()));
        steps.iter_mut().for_each(|(_, step)| *step = unreadable());
        return steps;
    }
    if !(is_unreadable || is_scheduled && filter.sink.is_none()) {
        return steps;
    }
    // Such a row may accept no update of a single route, so finish it at once if nothing is left.
    let is_unfinished = |route: &&RouteId| {
        !matches!(
            row.state(route),
            RouteState::Delivered | RouteState::Skipped(_)
        )
    };
    let mut unfinished = Vec::from_iter(routes.iter().copied().filter(is_unfinished));
    let is_selected = if unfinished.is_empty() {
        // The row does not tell which routes it is outstanding on, or none is registered yet.
        unfinished.extend(registered_routes(stored, registry));
        if unfinished.is_empty() {
            unfinished.extend(collection.routes.list.iter().map(|route| &route.id));
        }
        selects(StateFilter::Outstanding)
            && unfinished.iter().all(|it| filter.matches(row, it, None))
    } else {
        unfinished
            .iter()
            .all(|route| steps.iter().any(|(it, _)| it == *route))
    };
    if is_selected {
        steps = Vec::from_iter(
            unfinished
                .into_iter()
                .map(|it| (it.clone(), Step::DiscardRow)),
        );
    }
    steps
}

fn replay_steps(
    filter: &Filter,
    stored: &RowMatch,
    registry: &RegistrySnapshot,
) -> Vec<(RouteId, Step)> {
    let (row, state) = (&stored.row, filter.state());
    let selects =
        |candidate| [candidate, StateFilter::All, StateFilter::Unreadable].contains(&state);
    // An id alone replays only unfinished deliveries, so other sinks get no duplicates.
    let may_reopen = is_explicit(filter) || row.unfinished().next().is_none();
    let is_carried = |route: &RouteId| {
        let carriers = registry.carriers(&stored.collection, route, row.name.as_deref());
        !carriers.is_empty()
    };
    let step = |route: &RouteId| match row.state(route) {
        RouteState::Dead(dead) => {
            let is_selected = selects(StateFilter::Dead)
                && filter.dead_deliveries(stored).any(|other| other == dead);
            let is_orphaned =
                !is_carried(route) && registry.sinks_named(&route.sink).next().is_some();
            let step = if is_orphaned {
                Step::Skip(SkipReason::Orphaned)
            } else {
                Step::Dead(dead.clone())
            };
            is_selected.then_some(step)
        }
        RouteState::Outstanding(entry) => {
            let has_failed = entry.error.is_some();
            let is_selected =
                selects(StateFilter::Outstanding) || state == StateFilter::Retrying && has_failed;
            let is_backing_off =
                has_failed && entry.next_attempt_at.is_some_and(|at| at > registry.now());
            let step = if is_backing_off {
                Step::ClearBackoff
            } else {
                Step::Skip(SkipReason::Outstanding)
            };
            (is_selected && filter.matches(row, route, entry.error.as_deref())).then_some(step)
        }
        RouteState::Unattempted => {
            let is_selected = selects(StateFilter::Outstanding) || state == StateFilter::Scheduled;
            (is_selected && filter.matches(row, route, None))
                .then_some(Step::Skip(SkipReason::Outstanding))
        }
        RouteState::Skipped(skipped) => {
            let is_selected = selects(StateFilter::Skipped) && may_reopen;
            let step = match skipped.cause {
                _ if !is_carried(route) => Step::Skip(SkipReason::Orphaned),
                SkipCause::Unconfirmed => Step::unconfirmed(stored),
                _ => Step::Unskip,
            };
            (is_selected && filter.matches_skipped(row, skipped)).then_some(step)
        }
        RouteState::Delivered => {
            let is_selected = selects(StateFilter::Delivered) && may_reopen;
            (is_selected && filter.matches(row, route, None)).then_some(Step::Resend)
        }
    };
    let plan_route = |route: &RouteId| {
        let mut step = step(route)?;
        if let Some(problem) = &stored.problem {
            step = Step::Skip(SkipReason::Unreadable(problem.clone()));
        }
        Some((route.clone(), step))
    };
    row_routes(stored, registry)
        .into_iter()
        .filter_map(plan_route)
        .collect()
}

/// Removes the resends whose label condition the event does not meet. The relay would complete
/// them without sending anything, which would also pass for a successful canary. An unconfirmed
/// delivery is kept, because it would otherwise remain an issue.
async fn drop_empty_resends(
    steps: &mut Vec<(RouteId, Step)>,
    collection: &OutboxHandle,
    stored: &RowMatch,
) -> Result<()> {
    let is_resend = |step: &Step| matches!(step, Step::Resend | Step::Unskip);
    if !steps.iter().any(|(_, step)| is_resend(step)) {
        return Ok(());
    }
    let (store, id) = (&collection.store, std::slice::from_ref(&stored.stored.id));
    let stored = store.describe(id).await?.pop();
    if let Some(Ok((row, _))) = stored.map(|it| it.fetched) {
        let is_empty = |route: &RouteId| render(collection, &row, route).is_empty();
        steps.retain(|(route, step)| !(is_resend(step) && is_empty(route)));
    }
    Ok(())
}

/// Waits until the replayed deliveries of `item` are delivered, or `stop` is cancelled.
async fn await_canary(
    item: &PlanItem<'_>,
    timeout: Duration,
    stop: &CancellationToken,
    terms: &Terms,
) -> Result<()> {
    let started = Instant::now();
    let ids = std::slice::from_ref(&item.stored.id);
    while !stop.is_cancelled() {
        let rows = item.store.summaries(ids).await?;
        let outcomes = Outcomes::default().add(item, rows.first());
        let problem = match outcomes.problem {
            Some(problem) => problem,
            None if outcomes.retrying + outcomes.outstanding == 0 => break,
            None if started.elapsed() < timeout => {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            None => format!(
                "was not delivered within {timeout:?}; check `{}` and the relay's log",
                terms.status
            ),
        };
        return Err(Error::ActionFailed(format!(
            "replay stopped: canary row {} {problem}",
            item.id
        )));
    }
    Ok(())
}
