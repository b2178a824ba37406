//! Applies a [`Plan`] batch by batch within its limits, and records approvals and audit log
//! entries.
//!
//! See the [glossary](toa_outbox_core::glossary) for *canary*.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use toa_outbox_core::{
    error::{Error, Result},
    model::route::RouteId,
};
use tokio_util::sync::CancellationToken;

use super::{
    Plan, RowAction, SkipReason, Summary,
    hold::Hold,
    item::{PlanItem, Usage},
    outcomes::await_canary,
    steps::Step,
    subject::describe_action,
    write::Writer,
};
use crate::{
    admin::{
        ActionLimits, Terms,
        audit::{Actor, Audit},
        audit_log::{AuditProgress, AuditResult},
        limits::RowCount,
        load_registry, outbox_names,
    },
    registry::Registry,
};

/// How often a replay announces itself to the relays of an outbox. That lasts twice as long.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);

/// The age at which a discard reads the registry again. A store refuses an update that is based on
/// an old one, and a batch can take seconds.
const MAX_REGISTRY_AGE: Duration = Duration::from_secs(1);

/// Receives the row id and displayed route of each delivery, and why it was left unchanged.
pub trait Report: FnMut(&str, &RouteId, Option<&SkipReason>) {}

impl<F: FnMut(&str, &RouteId, Option<&SkipReason>)> Report for F {}

/// The state of a plan that is being applied.
struct Run<'a> {
    stop: &'a CancellationToken,
    /// Moves forward by the time that the hold takes to begin, which is not part of the time limit.
    started: Instant,
    needs_canary: bool,
    hold: Hold,
    /// When the action was last announced, by outbox.
    announced: HashMap<usize, Instant>,
}

impl Plan<'_> {
    /// Fills in the [`summary`](Self::summary) as [`run`](Self::run) would, and changes nothing.
    pub fn dry_run(&mut self, mut report: impl Report) -> Result<()> {
        while let Some(mut page) = self.items.pop()? {
            let size = self.summary.count_fitting(&self.limits, &page);
            for item in &mut page[..size] {
                for planned in &mut item.steps {
                    planned.is_applied = !matches!(planned.step, Step::Skip(_));
                }
            }

            self.count(&page[..size], &mut report);
            if size < page.len() {
                break;
            }
        }
        Ok(())
    }

    /// [Authorizes](Self::authorize) and [applies](Self::apply) the plan, and records that in the
    /// audit log under the name of `actor`.
    pub async fn run(
        &mut self,
        actor: &Actor,
        stop: &CancellationToken,
        report: impl Report,
    ) -> Result<()> {
        self.authorize().await?;
        if self.selected == 0 && self.retried_sinks.is_empty() {
            return Ok(());
        }

        let names = outbox_names(self.operator.outboxes, &self.registry);
        let outbox = match self.operator.outboxes {
            [outbox] => Some(names.get(outbox.name()).to_string()),
            _ => None,
        };
        let name = self.operation.as_str();
        let entry = describe_action(name, &self.requested, outbox.as_deref(), &self.limits);

        // Write the entry first, so that even an interrupted action leaves a record.
        let database = self.operator.database;
        let entry = entry.stoppable(stop);
        let audit = if self.drops_events {
            Audit::require(database, Some(actor), entry).await?
        } else {
            Audit::begin(database, Some(actor), entry).await
        };

        let result = self.apply(&audit, stop, report).await;
        let ending = AuditResult::new(self.summary.deliveries, self.describe_outcome());
        audit.finish(ending.unless_failed(&result)).await;
        result
    }

    /// Returns `true` if the plan takes an approval. Clearing a backoff sends nothing new, so it
    /// needs none.
    pub fn needs_approval(&self) -> bool {
        ActionLimits::needs_approval(self.resent_rows)
    }

    /// Checks that a replay can have its canary, and checks and records its approval.
    pub async fn authorize(&self) -> Result<()> {
        if self.operation == RowAction::Discard {
            return Ok(());
        }

        let limits = &self.limits;
        if let Some(sink) = self.paused_sink.as_ref().filter(|_| limits.canary) {
            return Err(Error::action_failed(format!(
                "nothing was changed, because sink {sink} is paused and cannot deliver a canary; \
                 resume it first, or replay without a canary"
            )));
        }

        let terms = self.operator.terms;
        let rows = RowCount::Exact(self.resent_rows);
        limits.check_approval(rows, terms.approval, terms.dry_run)?;
        if let Some(approval) = &limits.approval {
            let registry = Registry::new(self.operator.database);
            for sink in &self.sinks {
                registry.approve(sink, "replay", approval).await?;
            }
        }
        Ok(())
    }

    /// Changes the rows in order, until the plan is complete, a row would exceed the limits or
    /// `stop` is cancelled. Records the progress in `audit`.
    ///
    /// # Errors
    ///
    /// Fails if the canary is not delivered or the database fails. [`summary`](Self::summary) then
    /// lacks at most the rows of the request that failed.
    pub async fn apply(
        &mut self,
        audit: &Audit,
        stop: &CancellationToken,
        mut report: impl Report,
    ) -> Result<()> {
        // End the backoff of these sinks, so that they send the replayed rows promptly.
        let registry = Registry::new(self.operator.database);
        for sink in &self.retried_sinks {
            registry.request_retry(sink).await?;
        }

        let mut run = Run {
            stop,
            started: Instant::now(),
            needs_canary: self.limits.canary && self.operation == RowAction::Replay,
            hold: Hold::new(self.sinks.clone()),
            announced: HashMap::new(),
        };
        let mut page = Vec::new();
        loop {
            if page.is_empty() {
                page = self.items.pop()?.unwrap_or_default();
            }
            let mut batch: Vec<_> = page.drain(..self.batch_size(&run, &page)).collect();
            if batch.is_empty() {
                return Ok(());
            }

            audit.progress(self.progress()).await;
            let needs_hold = self.prepare(&mut run, &batch).await?;
            let is_late = |max| run.started.elapsed() >= max;
            if stop.is_cancelled() || self.limits.max_time.is_some_and(is_late) {
                return Ok(());
            }

            let store = &self.operator.outboxes[batch[0].outbox].store;
            let writer = Writer {
                operation: self.operation,
                store,
                registry: &self.registry,
            };
            let write = writer.write(&mut batch);
            let result = if needs_hold {
                run.hold.during(self.operator.database, write).await
            } else {
                write.await
            };

            if result.is_err() {
                batch.retain(PlanItem::is_changed);
            }
            self.count(&batch, &mut report);
            result?;

            batch.retain(PlanItem::is_changed);
            if let Some(changed) = &mut self.changed {
                changed.push(&batch)?;
            }
            if run.needs_canary
                && let Some(canary) = batch.first()
            {
                run.needs_canary = false;
                audit.progress(self.progress()).await;
                let timeout = self.limits.canary_timeout();
                await_canary(store, canary, timeout, stop, self.operator.terms).await?;
            }
        }
    }

    pub fn progress(&self) -> AuditProgress {
        AuditProgress {
            changed: self.summary.deliveries,
            selected: self.selected,
        }
    }

    /// Returns how many items at the start of `page` the next request may change.
    fn batch_size(&self, run: &Run<'_>, page: &[PlanItem]) -> usize {
        let size = self.summary.count_fitting(&self.limits, page);
        let canary = page.iter().position(PlanItem::may_change);
        match canary {
            Some(index) if run.needs_canary => size.min(index + 1),
            _ => size,
        }
    }

    /// Tells the relays that `batch` is about to change. Returns `true` if it needs the hold.
    async fn prepare(&mut self, run: &mut Run<'_>, batch: &[PlanItem]) -> Result<bool> {
        let database = self.operator.database;
        let registry = Registry::new(database);

        // A relay may have queued a delivery that is due.
        let now = self.registry.now();
        let needs_hold = batch
            .iter()
            .any(|item| item.has_step(|step| step.needs_hold(now)));
        if needs_hold {
            run.started += run.hold.ensure(database, run.stop).await?;
        }

        // Relays do not poll an idle outbox, and even a discard can revive the deliveries to other
        // sinks. Tell them first, in case this process dies.
        let outbox = batch[0].outbox;
        let is_recent = |at: &Instant| at.elapsed() < ANNOUNCE_INTERVAL;
        if !run.announced.get(&outbox).is_some_and(is_recent) {
            run.announced.insert(outbox, Instant::now());
            let name = self.operator.outboxes[outbox].name();
            registry
                .announce_replay(name, 2 * ANNOUNCE_INTERVAL)
                .await?;
        }

        // A new row lists no deliveries yet. To discard one, the update must list the other
        // registered routes as outstanding.
        if self.drops_events && self.registry.age() > MAX_REGISTRY_AGE {
            self.registry = load_registry(database, self.operator.outboxes).await?;
        }
        Ok(needs_hold)
    }

    /// Adds `items` to the summary, and reports each of their deliveries.
    fn count(&mut self, items: &[PlanItem], report: &mut impl Report) {
        for item in items {
            for steps in item.deliveries() {
                let first = &steps[0];
                let is_changed = steps.iter().any(|step| step.is_applied);
                let skipped =
                    (!is_changed).then(|| first.step.skip_reason(item, self.operator.terms));

                self.summary.count_delivery(is_changed);
                let route = first.route.for_event(item.name.as_deref());
                report(&item.id, &route, skipped.as_ref());
            }

            if item.is_changed() {
                self.summary.rows += 1;
                self.summary.bytes += item.bytes;
                self.note_named(item);
            }
        }
    }
}

impl Summary {
    /// Returns how many of the first `items` fit within `limits`, if all their steps take effect.
    fn count_fitting(&self, limits: &ActionLimits, items: &[PlanItem]) -> usize {
        let mut usage = Usage {
            rows: self.rows,
            bytes: self.bytes,
        };
        let fits = |item: &&PlanItem| usage.add(item, limits);
        items.iter().take_while(fits).count()
    }

    fn count_delivery(&mut self, is_changed: bool) {
        self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(1));
        if is_changed {
            self.deliveries += 1;
        } else {
            self.skipped += 1;
        }
    }
}

impl Step {
    /// Explains why this step of `item` had no effect.
    fn skip_reason(&self, item: &PlanItem, terms: &Terms) -> SkipReason {
        match (self, &item.problem) {
            (Self::Skip(reason), _) => reason.clone(),
            (Self::DiscardOutstanding { .. }, Some(_)) => {
                SkipReason::NeedsWholeRow(terms.sink.to_owned())
            }
            // The problem includes the database command that deletes the row.
            (Self::DiscardRow, Some(problem)) => SkipReason::Unreadable(problem.clone()),
            _ => SkipReason::Conflict,
        }
    }
}
