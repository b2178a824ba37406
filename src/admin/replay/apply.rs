//! Applies a [`Plan`] within its limits, and records approvals and audit log entries.
//!
//! A plan replays or discards deliveries. It has an *item* for each row, with a *step* (the change
//! to make) for each selected route to a sink. A *canary* is the first replayed row, which must be
//! delivered before any other is replayed.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Display,
    slice,
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

use super::{
    Plan, PlanItem, RowAction, Summary,
    hold::Hold,
    outcomes::await_canary,
    steps::{SkipReason, Step, by_delivery},
};
use crate::{
    admin::{
        ActionLimits, Terms,
        audit_log::{Actor, Audit},
        outbox_names,
    },
    error::Result,
    model::{
        route::RouteId,
        transition::{RegisteredRoutes, SkipCause, Transition},
    },
    registry::{Registry, RegistrySnapshot},
    routing::routes::Routes,
    store::inspect::StateFilter,
};

/// How often a replay announces itself to the relays of an outbox. That lasts twice as long.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);

impl Plan<'_> {
    /// Applies the plan until it is complete, a limit is reached or `stop` is cancelled. Calls
    /// `report` with the row id and displayed route of each delivery, and why it was skipped.
    ///
    /// The action is [recorded](Audit) under the name of `actor`.
    ///
    /// # Errors
    ///
    /// Fails if an approval is missing, the canary is not delivered or the database fails.
    /// [`summary`](Self::summary) is accurate in any case.
    pub(crate) async fn run(
        &mut self,
        limits: &ActionLimits,
        dry_run: bool,
        actor: Option<&Actor>,
        stop: &CancellationToken,
        report: impl FnMut(&str, &RouteId, Option<&SkipReason>),
    ) -> Result<()> {
        let database = self.operator.database;
        if self.operation == RowAction::Replay && !dry_run {
            // A large replay needs an approval, such as a ticket id. This checks and records it.
            self.authorize(limits).await?;
            // End the backoff of these sinks, so that they send the replayed rows promptly.
            for sink in &self.retried_sinks {
                Registry::new(database).request_retry(sink).await?;
            }
        }

        let has_effect = !dry_run && (self.selected > 0 || !self.retried_sinks.is_empty());
        let actor = actor.filter(|_| has_effect);
        let action = match self.operation {
            RowAction::Replay => "replay",
            RowAction::Discard => "discard",
        };
        let subject = self.describe_subject();

        // Write the entry first, so that even an interrupted action leaves a record.
        let drops_events = self.steps().any(|(_, step)| step.discards_outstanding());
        let audit = if drops_events {
            Audit::require(database, actor, action, &subject).await?
        } else {
            Audit::begin(database, actor, action, &subject).await
        };

        let result = self.apply(limits, dry_run, stop, report).await;
        let outcome = self.describe(dry_run);
        audit.end(self.summary.deliveries, &outcome, &result).await;
        result
    }

    /// Describes the filter for the audit log. The parts that can quote an event come last, because
    /// the console may mask everything from the first of them on. Ids follow the scope, because a
    /// long subject is truncated.
    fn describe_subject(&self) -> String {
        fn part(name: &str, value: Option<impl Display>) -> Option<String> {
            value.map(|value| format!("{name} {value}"))
        }

        let filter = &self.requested;
        let rows = filter.ids.iter().map(|id| format!("row {id}"));
        let events = filter.labels.iter().map(|name| format!("event {name}"));
        let names = outbox_names(self.operator.outboxes, &self.registry);
        let outbox = match self.operator.outboxes {
            [outbox] => Some(names.get(outbox.name())),
            _ => None,
        };
        let scope = [
            part("state", filter.state.map(StateFilter::as_str)),
            part("sink", filter.sink.as_ref()),
            part("outbox", outbox),
            part("since", filter.since),
            part("until", filter.until),
        ];
        let others = [
            part("lane", filter.lane),
            part("exchange", filter.partition.as_ref()),
            part("reason", filter.reason.as_ref()),
            part("key", filter.key.as_ref()),
            part("where", filter.condition.as_ref()),
        ];

        let parts: Vec<_> = scope
            .into_iter()
            .flatten()
            .chain(events)
            .chain(rows)
            .chain(others.into_iter().flatten())
            .collect();
        parts.join(", ")
    }

    /// Writes the plan's rows in order, and stops at the first that would exceed `limits`. Updates
    /// the summary and calls `report` for each delivery.
    ///
    /// With a canary, waits for the first changed row to be delivered before it goes on.
    async fn apply(
        &mut self,
        limits: &ActionLimits,
        dry_run: bool,
        stop: &CancellationToken,
        mut report: impl FnMut(&str, &RouteId, Option<&SkipReason>),
    ) -> Result<()> {
        let is_replay = self.operation == RowAction::Replay;
        let mut needs_canary = limits.canary && is_replay && !dry_run;
        let mut hold = Hold::new(self.sinks_to_hold());
        let mut started = Instant::now();
        let registry = Registry::new(self.operator.database);
        let mut announced = HashMap::new();

        for item in &mut self.items {
            let now = self.registry.now();
            if !dry_run && item.steps.iter().any(|(_, step)| step.needs_hold(now)) {
                // This discards a delivery that is due, so a relay may have queued it already. A
                // hold pauses the sinks for a few seconds, which makes relays drop their queues and
                // read the rows again. Waiting for that does not count towards the time limit.
                started += hold.ensure(self.operator.database, stop).await?;
            }
            if stop.is_cancelled() || !self.summary.has_room(limits, item.bytes, started.elapsed())
            {
                break;
            }

            // A new row lists no deliveries yet. To discard one, the update must list the other
            // registered routes as outstanding. The store rejects an old snapshot for that, because
            // it might lack a new sink.
            if !is_replay && !self.registry.is_fresh() {
                self.registry = registry.load().await?;
            }

            // Relays do not poll an outbox that rests, and even a discard can revive the deliveries
            // to other sinks. Tell them first, in case this process dies.
            let outbox = item.store.outbox();
            let is_recent = |at: &Instant| at.elapsed() < ANNOUNCE_INTERVAL;
            if !dry_run && !announced.get(outbox).is_some_and(is_recent) {
                announced.insert(outbox.to_owned(), Instant::now());
                registry
                    .announce_replay(outbox, 2 * ANNOUNCE_INTERVAL)
                    .await?;
            }

            let writer = RowWriter {
                is_replay,
                dry_run,
                snapshot: &self.registry,
                // This process relays nothing here, so it adds no local routes of its own.
                registered: self.registry.registered_routes(outbox, &Routes::default()),
                routes: item.steps.iter().map(|(route, _)| route.clone()).collect(),
            };

            let name = item.name.as_deref();
            // A delivery has several steps if several patterns of its sink match the event.
            for steps in by_delivery(&item.steps, name) {
                // `changed` is the delivery's route afterwards, or `None` if no step had an effect.
                let changed = writer.apply_delivery(item, steps).await?;
                let (route, step) = &steps[0];
                let skipped = changed
                    .is_none()
                    .then(|| step.skip_reason(item, self.operator.terms));

                self.summary.count_delivery(changed.is_some());
                item.changed.extend(changed);
                report(&item.id, &route.for_event(name), skipped.as_ref());
            }
            if item.changed.is_empty() {
                continue;
            }

            self.summary.rows += 1;
            self.summary.bytes += item.bytes;
            if needs_canary {
                needs_canary = false;
                await_canary(item, limits.canary_timeout(), stop, self.operator.terms).await?;
            }
        }
        Ok(())
    }

    /// Checks and records the approval. Clearing a backoff sends nothing new, so it needs none.
    async fn authorize(&self, limits: &ActionLimits) -> Result<()> {
        let resent = self
            .items
            .iter()
            .filter(|item| item.steps.iter().any(|(_, step)| step.sends_again()))
            .count();
        let rows = limits.max_rows.unwrap_or(u64::MAX).min(resent as u64);
        let terms = self.operator.terms;
        limits.check_approval(rows, false, terms.approval, terms.dry_run)?;

        if let Some(approval) = &limits.approval {
            let sinks: BTreeSet<&str> = self.steps().map(|(route, _)| &*route.sink).collect();
            let registry = Registry::new(self.operator.database);
            for sink in sinks {
                registry.approve(sink, "replay", approval).await?;
            }
        }
        Ok(())
    }
}

impl Summary {
    /// Returns `true` if `limits` allow another row of `bytes`, after `elapsed` has passed.
    fn has_room(&self, limits: &ActionLimits, bytes: u64, elapsed: Duration) -> bool {
        limits.max_time.is_none_or(|max| elapsed < max)
            && limits.max_rows.is_none_or(|max| self.rows < max)
            && limits.max_bytes.is_none_or(|max| self.bytes + bytes <= max)
    }

    fn count_delivery(&mut self, is_changed: bool) {
        self.remaining = self.remaining.map(|remaining| remaining - 1);
        if is_changed {
            self.deliveries += 1;
        } else {
            self.skipped += 1;
        }
    }
}

/// Writes the steps of one row to its store.
struct RowWriter<'a> {
    is_replay: bool,
    dry_run: bool,
    snapshot: &'a RegistrySnapshot,
    /// The registered routes of the row's outbox.
    registered: RegisteredRoutes,
    /// The routes of all the row's steps.
    routes: Vec<RouteId>,
}

impl RowWriter<'_> {
    /// Applies the `steps` of one delivery. Returns a route that lists it afterwards, or `None` if
    /// no step changed it.
    async fn apply_delivery(
        &self,
        item: &PlanItem<'_>,
        steps: &[(RouteId, Step)],
    ) -> Result<Option<RouteId>> {
        let mut changed = None;
        for (route, step) in steps {
            let is_row_changed = changed.is_some() || !item.changed.is_empty();
            if !self.apply_step(item, route, step, is_row_changed).await? {
                continue;
            }
            changed = Some(route.clone());

            // The sink's patterns may have changed since the row was routed.
            let to = &self
                .snapshot
                .carriers(item.store.outbox(), route, item.name.as_deref());
            let is_replayed = self.is_replay && step.sends_again() && !self.dry_run;
            if is_replayed && to.iter().any(|carrier| carrier != route) {
                item.write(&Transition::Reassign { from: route, to })
                    .await?;
                changed = to.first().cloned();
            }
        }
        Ok(changed)
    }

    /// Returns `true` if the step took effect, or would in a dry run.
    async fn apply_step(
        &self,
        item: &PlanItem<'_>,
        route: &RouteId,
        step: &Step,
        is_row_changed: bool,
    ) -> Result<bool> {
        let Some(transition) = self.transition(route, step) else {
            return Ok(matches!(step, Step::RetrySink));
        };
        if self.dry_run {
            return Ok(true);
        }
        // The update of the row's first step has covered this one.
        if matches!(step, Step::DiscardRow) && *route != self.routes[0] {
            return Ok(is_row_changed);
        }

        match item.write(&transition).await {
            Err(error) if error.is_too_large() && item.problem.is_some() => Ok(false),
            result => result,
        }
    }

    /// Returns the update for `step` on `route`, or `None` if the step leaves the row unchanged.
    fn transition<'a>(&'a self, route: &'a RouteId, step: &'a Step) -> Option<Transition<'a>> {
        Some(match step {
            Step::Skip(_) | Step::RetrySink => return None,
            Step::Dead(dead) if self.is_replay => Transition::Replay(dead),
            Step::Dead(dead) => Transition::Discard(dead),
            Step::Resend | Step::Unskip => Transition::Reopen(route),
            Step::Unconfirmed if self.is_replay => Transition::ReopenUnconfirmed(route),
            Step::Unconfirmed => Transition::DiscardUnconfirmed(route),
            Step::ClearBackoff => Transition::ClearBackoff(route),
            Step::DiscardOutstanding { .. } => Transition::SkipOutstanding {
                registry: &self.registered,
                route,
                cause: SkipCause::Discarded,
            },
            Step::DiscardDropped => Transition::DiscardDropped(route),
            Step::DiscardRow => Transition::DiscardRow(&self.routes),
        })
    }
}

impl PlanItem<'_> {
    /// Returns `true` if `transition` changed the stored row.
    async fn write(&self, transition: &Transition<'_>) -> Result<bool> {
        Ok(self
            .store
            .apply_stored(slice::from_ref(&self.stored), transition)
            .await?
            > 0)
    }
}

impl Step {
    /// Explains why this step of `item` had no effect.
    fn skip_reason(&self, item: &PlanItem<'_>, terms: &Terms) -> SkipReason {
        match (self, &item.problem) {
            (Self::Skip(reason), _) => reason.clone(),
            (Self::DiscardOutstanding { .. }, Some(_)) => SkipReason::NeedsWholeRow(terms.sink),
            // The problem includes the database command that deletes the row.
            (Self::DiscardRow, Some(problem)) => SkipReason::Unreadable(problem.clone()),
            _ => SkipReason::Conflict,
        }
    }
}
