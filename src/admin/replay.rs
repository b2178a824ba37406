//! Plans a replay or a discard. Either only changes stored state; relays do the sending.
//!
//! A *replay* has deliveries sent again, and a *discard* gives up on them. A plan has an *item* for
//! each selected row, with a *step* (the change to make) for each selected route. A *route* is one
//! event label or name pattern of one sink. The *registry* stores the routes, and the *membership*
//! lists the running relays. To *retry a sink* is to end the backoff of the sink as a whole.

mod apply;
mod hold;
mod outcomes;
mod overtaken;
mod steps;

use std::collections::BTreeSet;

use serde::Serialize;

use self::{
    overtaken::{Overtaken, Position, Replayed},
    steps::{Step, by_delivery, select_steps},
};
use super::{Operator, Terms, invalid_arg, load_registry, rows::search, sinks::require_sink};
use crate::{
    error::Result,
    lease::group::snapshot::MembershipSnapshot,
    model::{route::RouteId, row::RowRef, sink::Order},
    registry::RegistrySnapshot,
    settings::mask_uris,
    store::{
        DeadDelivery, StoreRef, StoredId,
        inspect::{RowMatch, RowQuery, StateFilter},
    },
    util::text::plural,
};

pub(crate) use self::steps::SkipReason;

/// The maximum number of rows in a [`Plan`], which is held in memory.
pub(super) const MAX_ROWS: u32 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowAction {
    Replay,
    Discard,
}

impl RowAction {
    /// Refuses a filter that would select deliveries by default alone, and the discarding of
    /// delivered ones.
    pub(crate) fn check(self, filter: &RowQuery, terms: &Terms) -> Result<()> {
        if filter.ids.is_empty() && filter.state.is_none() && filter.sink.is_none() {
            let Terms {
                sink,
                state,
                all_dead,
                ..
            } = terms;
            let expected =
                format!("pass row ids, {sink} or {state}; `{all_dead}` selects all dead letters");
            return Err(invalid_arg(terms.ids, "", expected));
        }

        let has_delivered = matches!(
            filter.state,
            Some(StateFilter::Delivered | StateFilter::All)
        );
        if self == Self::Discard && has_delivered {
            let expected =
                "expected dead, backlog, pending, retrying, scheduled, skipped or unreadable";
            return Err(invalid_arg(terms.state, "", expected));
        }
        Ok(())
    }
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
    /// Why the row is unreadable, if it is.
    problem: Option<String>,
    steps: Vec<(RouteId, Step)>,
    /// The routes that were changed, or would be in a dry run.
    changed: Vec<RouteId>,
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
            problem: row.problem,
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
    /// The deliveries that were changed, including outstanding ones whose backoff was cleared.
    pub deliveries: u64,
    /// The stored size of the changed rows, in bytes.
    pub bytes: u64,
    /// The selected deliveries that could not be changed.
    pub skipped: u64,
    /// The matching deliveries that were not reached because of the
    /// [`ActionLimits`](super::ActionLimits), or `None` if the selection was
    /// [`truncated`](Self::truncated): more remain than were counted.
    pub remaining: Option<u64>,
    /// Whether more rows match than the filter's limit allowed.
    pub truncated: bool,
    /// Sentences for a person: which sinks are paused or not running, whether events will arrive
    /// out of order, and why deliveries or requested rows were left unchanged.
    // The binary reports these as they arise, and leaves this empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The deliveries that an operation applies to.
///
/// All rows are selected before any is changed. The approval therefore covers exactly these rows,
/// and a replayed row cannot match the query a second time.
pub(crate) struct Plan<'a> {
    operation: RowAction,
    operator: Operator<'a>,
    /// The filter as it was given.
    requested: RowQuery,
    registry: RegistrySnapshot,
    items: Vec<PlanItem<'a>>,
    /// The number of selected deliveries.
    pub(crate) selected: u64,
    /// The sinks whose own backoff a replay ends, such as the delay of a `Retry-After`.
    pub(crate) retried_sinks: BTreeSet<String>,
    pub(crate) summary: Summary,
}

impl<'a> Plan<'a> {
    /// Selects deliveries without changing anything. Without ids or a state, it selects dead
    /// letters. Fails if the filter does not pass [`RowAction::check`].
    pub(crate) async fn new(
        operator: Operator<'a>,
        operation: RowAction,
        requested: RowQuery,
    ) -> Result<Self> {
        operation.check(&requested, operator.terms)?;
        let registry = load_registry(operator.database, operator.outboxes).await?;
        // Refuse an outbox whose stored format only a newer release understands.
        for outbox in operator.outboxes {
            registry.check_format(outbox.name())?;
        }

        // A discard retries no sink, so it need not know which of them are running.
        let membership = match operation {
            RowAction::Replay => MembershipSnapshot::load(operator.database).await?,
            RowAction::Discard => MembershipSnapshot::default(),
        };

        let mut plan = Self {
            operation,
            operator,
            requested,
            registry,
            items: Vec::new(),
            selected: 0,
            retried_sinks: BTreeSet::new(),
            summary: Summary::default(),
        };
        // A sink's own backoff leaves no trace in its rows, so the sinks to retry are selected
        // separately. This fills in `retried_sinks`, and then `items`, `selected` and `summary`.
        plan.select_sinks(&membership);
        plan.select_rows(&membership).await?;

        // A removed sink can still have dead letters, so its name is checked only if none matched.
        if plan.items.is_empty()
            && let Some(sink) = &plan.requested.sink
        {
            require_sink(sink, &plan.registry, operator.database)?;
        }
        Ok(plan)
    }

    /// Retries the running sinks whose whole backlog the filter selects. The backoff of a sink
    /// leaves no trace in its rows, so the filter may match none of them.
    fn select_sinks(&mut self, membership: &MembershipSnapshot) {
        let filter = &self.requested;
        let is_backlog = filter.state.is_none_or(StateFilter::is_backlog);
        if !is_backlog || !filter.ids.is_empty() {
            return;
        }

        for outbox in self.operator.outboxes {
            for route in self.registry.route_ids(outbox.name()) {
                let is_selected = filter
                    .sink
                    .as_ref()
                    .is_none_or(|sink| **sink == *route.sink);
                if is_selected && self.is_running(membership, outbox.name(), route) {
                    self.retried_sinks.insert(route.sink.to_string());
                }
            }
        }
    }

    /// Adds an item for each matching row that has a selected delivery, up to the filter's limit.
    ///
    /// Also counts the deliveries in `selected`, and sets `truncated` or `remaining` in the
    /// summary.
    async fn select_rows(&mut self, membership: &MembershipSnapshot) -> Result<()> {
        let mut filter = self.requested.clone();
        // Without ids or a state, select dead letters.
        if filter.state.is_none() && filter.ids.is_empty() {
            filter.state = Some(StateFilter::Dead);
        }
        // One extra row shows whether the selection is truncated.
        let max_rows = filter.max_rows().unwrap_or(MAX_ROWS).min(MAX_ROWS);
        filter.limit = max_rows + 1;
        // A search for delivered rows normally omits those that also have a skipped delivery. Keep
        // them, because `select_steps` judges each delivery by its own state.
        filter.allows_skipped = true;

        let mut scanned = 0;
        let mut rows = search(self.operator.outboxes, &self.registry, &filter).await?;
        while let Some((outbox, row)) = rows.next().await? {
            if scanned == max_rows {
                // `remaining` stays `None`, since the number of further matches is unknown.
                self.summary.truncated = true;
                return Ok(());
            }
            scanned += 1;

            let mut steps = select_steps(
                self.operation,
                &filter,
                outbox,
                &row,
                &self.registry,
                self.operator.terms,
            )
            .await?;
            // This adds to `retried_sinks`, and turns the step of a delivery that is already due
            // from `Skip` into `RetrySink`.
            self.retry_running_sinks(membership, &row, &mut steps);
            // Steps for several patterns of one sink that match the same event are one delivery.
            self.selected += by_delivery(&steps, row.row.name.as_deref()).count() as u64;
            if !steps.is_empty() {
                self.items.push(PlanItem::new(&outbox.store, row, steps));
            }
        }

        self.summary.remaining = Some(self.selected);
        Ok(())
    }

    /// Retries the running sinks that `steps` replay to. That also helps a delivery which is
    /// already due, so its step becomes [`Step::RetrySink`].
    fn retry_running_sinks(
        &mut self,
        membership: &MembershipSnapshot,
        row: &RowMatch,
        steps: &mut [(RouteId, Step)],
    ) {
        for (route, step) in steps {
            let carriers = self
                .registry
                .carriers(&row.outbox, route, row.row.name.as_deref());
            let is_running = |route| self.is_running(membership, &row.outbox, route);
            if !is_running(route) && !carriers.iter().any(is_running) {
                continue;
            }

            if matches!(step, Step::Skip(SkipReason::Outstanding))
                && row.row.scheduled_for().is_none()
            {
                *step = Step::RetrySink;
            }
            if !matches!(step, Step::Skip(_)) {
                self.retried_sinks.insert(route.sink.to_string());
            }
        }
    }

    /// Returns `true` if an instance serves `route`, and its sink is not paused.
    fn is_running(&self, membership: &MembershipSnapshot, outbox: &str, route: &RouteId) -> bool {
        !self.registry.paused.contains_key(&*route.sink)
            && !membership.served_by(outbox, route).is_empty()
    }

    pub(crate) fn dead_letters(&self) -> impl Iterator<Item = SelectedDeadLetter> {
        self.items.iter().flat_map(|item| {
            by_delivery(&item.steps, item.name.as_deref()).filter_map(move |steps| {
                let Step::Dead(dead) = &steps[0].1 else {
                    return None;
                };
                let mut dead = dead.clone();
                dead.route = dead.route.for_event(item.name.as_deref());
                Some(SelectedDeadLetter {
                    id: item.id.clone(),
                    name: item.name.clone(),
                    key: item.key.clone(),
                    dead,
                })
            })
        })
    }

    fn steps(&self) -> impl Iterator<Item = &(RouteId, Step)> {
        self.items.iter().flat_map(|item| &item.steps)
    }

    /// Returns `true` if the plan discards an outstanding delivery to a key-ordered sink.
    pub(crate) fn unblocks_key(&self) -> bool {
        self.steps().any(|(route, step)| {
            step.discards_outstanding()
                && self
                    .registry
                    .sinks_named(&route.sink)
                    .any(|sink| sink.order == Order::Key)
        })
    }

    /// Returns the [`summary`](Self::summary) as a sentence.
    pub(crate) fn describe(&self, dry_run: bool) -> String {
        let summary = &self.summary;
        let is_retry = summary.rows > 0 && !self.steps().any(|(_, step)| step.sends_again());
        let verb = match (self.operation, dry_run) {
            (RowAction::Replay, false) if is_retry => "cleared any backoff of",
            (RowAction::Replay, true) if is_retry => "would clear any backoff of",
            (RowAction::Replay, false) => "replayed",
            (RowAction::Replay, true) => "would replay",
            (RowAction::Discard, false) => "discarded",
            (RowAction::Discard, true) => "would discard",
        };

        format!(
            "{verb} {} ({}, {}); {} unchanged, {} remaining",
            plural(summary.rows, "row"),
            plural(summary.deliveries, "delivery"),
            plural(summary.bytes, "byte"),
            plural(summary.skipped, "delivery"),
            summary
                .remaining
                .map_or("more".into(), |count| count.to_string()),
        )
    }

    /// Returns an error message for each id in the filter whose row was not changed.
    ///
    /// Call it after `run`, which records the changes.
    pub(crate) fn unchanged(&self) -> Vec<String> {
        // `Terms` has the names of options and commands, which differ between the CLI and the
        // library.
        let Terms {
            sink, state, show, ..
        } = self.operator.terms;
        let mismatch = match self.operation {
            RowAction::Replay => "none of its deliveries matches".to_owned(),
            RowAction::Discard => format!(
                "it is not a dead letter that matches the filter; one in the backlog needs \
                 {sink} or {state}"
            ),
        };

        let message = |text: &String| {
            // The text may denote ids of several types, such as a UUID or a string.
            let candidates = StoredId::candidates(text);
            // The user may have passed a connection string by mistake, so hide its credentials.
            let display_id = mask_uris(text);
            let is_named =
                |item: &&PlanItem<'_>| item.id == *text || candidates.contains(&item.stored.id);
            let items: Vec<_> = self.items.iter().filter(is_named).collect();

            if items.is_empty() {
                return Some(format!(
                    "{display_id}: no such row, or {mismatch}; pass the whole id, and see `{show}`"
                ));
            }

            let is_unchanged = items.iter().all(|item| item.changed.is_empty());
            is_unchanged.then(|| format!("{display_id}: nothing was changed"))
        };

        self.requested.ids.iter().filter_map(message).collect()
    }

    /// Returns the sinks that lose outstanding deliveries, which their relays may have read.
    fn sinks_to_hold(&self) -> BTreeSet<String> {
        self.steps()
            .filter(|(_, step)| matches!(step, Step::DiscardOutstanding { .. }))
            .map(|(route, _)| route.sink.to_string())
            .collect()
    }

    /// Returns a warning for each selected sink that is paused or has no running relay, or that may
    /// be sending what is discarded.
    pub(crate) async fn warnings(&self) -> Result<Vec<String>> {
        if self.operation == RowAction::Discard {
            let warn =
                |sink| format!("a message that sink {sink} is already sending may still arrive");
            // These are the sinks that lose outstanding deliveries. A discard pauses them briefly,
            // but cannot recall a request that is in flight.
            return Ok(self.sinks_to_hold().into_iter().map(warn).collect());
        }

        let mut routes = BTreeSet::new();
        for item in &self.items {
            for (route, step) in &item.steps {
                // An orphaned delivery has no registered route any more. It is not replayed, so it
                // will not wait for its sink.
                if !matches!(step, Step::Skip(SkipReason::Orphaned)) {
                    routes.insert((item.store.outbox(), route, item.name.as_deref()));
                }
            }
        }

        let membership = MembershipSnapshot::load(self.operator.database).await?;
        let names = super::outbox_names(self.operator.outboxes, &self.registry);

        let mut warnings = BTreeSet::new();
        for (outbox, route, name) in routes {
            let sink = &route.sink;
            // The registered routes through which the sink would get this event.
            // The sink is running if a live relay serves any of them.
            let carriers = self.registry.carriers(outbox, route, name);
            if let Some(pause) = self.registry.paused.get(&**sink) {
                let reason = &pause.reason;
                warnings.insert(format!(
                    "sink {sink} is paused ({reason}); its deliveries wait until it is resumed"
                ));
            } else if !carriers
                .iter()
                .any(|carrier| membership.is_covered(outbox, carrier))
            {
                let outbox = names.get(outbox);
                warnings.insert(format!(
                    "no relay is running for sink {sink} of {outbox}; its deliveries wait until \
                     one starts"
                ));
            }
        }
        Ok(warnings.into_iter().collect())
    }

    /// Returns a warning if replayed events arrive after later events of their keys. Call it
    /// before [`run`](Self::run).
    pub(crate) async fn order_warning(&self) -> Option<String> {
        if self.operation == RowAction::Discard {
            return None;
        }

        let mut overtaken = Overtaken::default();
        for outbox in self.operator.outboxes {
            let events: Vec<_> = self
                .items
                .iter()
                .filter(|item| item.store.outbox() == outbox.name())
                .filter_map(PlanItem::to_replayed)
                .collect();
            overtaken.add(outbox, &self.registry, &events).await;
        }
        overtaken.warning()
    }
}
