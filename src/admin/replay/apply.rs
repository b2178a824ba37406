//! Applies a [`Plan`] within its limits, and records approvals and audit log entries.

use std::{collections::BTreeSet, time::Instant};

use bson::DateTime;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Operation, Plan,
    hold::Hold,
    outcomes::await_canary,
    steps::{SkipReason, Step, by_delivery},
};
use crate::{
    admin::{
        ActionLimits,
        audit_log::{AuditEntry, AuditLog, AuditResult},
    },
    error::Result,
    model::{
        route::RouteId,
        transition::{RegisteredRoutes, SkipCause, Transition},
    },
    registry::Registry,
    routing::routes::Routes,
    store::inspect::Filter,
};

impl Plan<'_> {
    /// Applies the plan until it is complete, a limit is reached or `stop` is cancelled. Calls
    /// `report` with the row id and displayed route of each delivery, and why it was skipped.
    ///
    /// Discarding an outstanding delivery is recorded in the audit log under the name `actor`,
    /// which may be `None` only if the caller has made an entry of its own.
    ///
    /// # Errors
    ///
    /// Fails if an approval is missing, the canary is not delivered or the database fails.
    /// [`summary`](Self::summary) is accurate in any case.
    pub(crate) async fn run(
        &mut self,
        limits: &ActionLimits,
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

        let is_audited = !dry_run && self.steps().any(|(_, step)| step.discards_outstanding());
        let Some(actor) = actor.filter(|_| is_audited) else {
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

    async fn apply(
        &mut self,
        limits: &ActionLimits,
        dry_run: bool,
        stop: &CancellationToken,
        mut report: impl FnMut(&str, &RouteId, Option<&SkipReason>),
    ) -> Result<()> {
        let terms = self.operator.terms;
        let is_replay = self.operation == Operation::Replay;
        let needs_whole_row = SkipReason::NeedsWholeRow(terms.sink);
        let mut hold = Hold::new(self.sinks_to_hold());
        let mut started = Instant::now();
        let summary = &mut self.summary;
        let mut needs_canary = limits.canary && is_replay && !dry_run;
        for item in &mut self.items {
            let now = self.registry.now();
            if !dry_run && item.steps.iter().any(|(_, step)| step.needs_hold(now)) {
                // The wait does not count towards the time limit.
                started += hold.ensure(self.operator.database, stop).await?;
            }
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
                .registered_routes(item.store.outbox(), &Routes::default());
            let routes: Vec<_> = item.steps.iter().map(|(route, _)| route.clone()).collect();
            let outbox = item.store.outbox();
            let name = item.name.as_deref();
            let unreadable = item.problem.clone().map(SkipReason::Unreadable);
            for steps in by_delivery(&item.steps, name) {
                let mut changed = None;
                let mut skipped = None;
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
                                Err(error) if error.is_too_large() && unreadable.is_some() => false,
                                result => result? > 0,
                            }
                        }
                        None => matches!(step, Step::RetrySink),
                    };
                    if !is_applied {
                        skipped = skipped.or(Some(match step {
                            Step::Skip(reason) => reason,
                            Step::DiscardOutstanding { .. } if unreadable.is_some() => {
                                &needs_whole_row
                            }
                            // The problem includes the database command that deletes the row.
                            Step::DiscardRow => {
                                unreadable.as_ref().unwrap_or(&SkipReason::Conflict)
                            }
                            _ => &SkipReason::Conflict,
                        }));
                        continue;
                    }
                    changed = Some(route.clone());
                    // The sink's patterns may have changed since the row was routed.
                    let to = &self.registry.carriers(outbox, route, name);
                    let is_replayed = is_replay && step.sends_again();
                    if is_replayed && !dry_run && to.iter().any(|it| it != route) {
                        let transition = Transition::Reassign { from: route, to };
                        item.store.apply_stored(rows, &transition).await?;
                        changed = to.first().cloned();
                    }
                }
                summary.remaining = summary.remaining.map(|it| it - 1);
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
    async fn authorize(&self, limits: &ActionLimits) -> Result<()> {
        let rows = self
            .items
            .iter()
            .filter(|item| item.steps.iter().any(|(_, step)| step.sends_again()));
        let rows = limits.max_rows.unwrap_or(u64::MAX).min(rows.count() as u64);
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

impl Step {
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
            Self::DiscardOutstanding { .. } => Some(Transition::SkipOutstanding {
                registry,
                route,
                cause: SkipCause::Discarded,
            }),
            Self::DiscardDropped => Some(Transition::DiscardDropped(route)),
            Self::DiscardRow => Some(Transition::DiscardRow(routes)),
        }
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
