//! Waits for what becomes of replayed deliveries.
//!
//! Such a delivery counts as `pending` until its first attempt, and as `retrying` if that failed.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use toa_outbox_core::{
    error::{Error, Result},
    model::row::now_millis,
    store::{
        StoreRef,
        inspect::{RouteState, RowSummary},
    },
    util::clock::format_duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Plan,
    item::{PlanItem, RouteStep},
    spool::Spool,
    steps::Step,
};
use crate::admin::{Terms, limits::POLL_INTERVAL};

/// The number of replayed deliveries in each state.
#[derive(Default)]
pub struct Outcomes {
    pub delivered: u64,
    pub retrying: u64,
    pub dead: u64,
    pub skipped: u64,
    /// Not attempted yet.
    pub pending: u64,
    /// What happened to a delivery that is dead or skipped.
    problem: Option<String>,
}

impl Plan<'_> {
    /// Makes [`apply`](Self::apply) keep the changed rows, for [`outcomes`](Self::outcomes).
    pub fn track_outcomes(&mut self) {
        self.changed = Some(Spool::default());
    }

    /// Returns how many replayed deliveries are in each state. Waits until all were attempted,
    /// `stop` is cancelled, or no row has made progress for `idle_timeout`. Reads every row at
    /// least once.
    pub async fn outcomes(
        &mut self,
        idle_timeout: Duration,
        stop: &CancellationToken,
    ) -> Result<Outcomes> {
        let mut changed = self.changed.take().unwrap_or_default();
        let mut total = Outcomes::default();
        let mut last_progress = Instant::now();
        let mut is_waiting = true;

        while let Some(mut page) = changed.pop()? {
            let store = &self.operator.outboxes[page[0].outbox].store;
            loop {
                is_waiting &= !stop.is_cancelled() && last_progress.elapsed() < idle_timeout;
                let ids: Vec<_> = page.iter().map(|item| item.stored.id.clone()).collect();
                let rows = store.summaries(&ids).await?;
                let rows: HashMap<_, _> = rows.iter().map(|row| (&row.id, row)).collect();

                // A row joins the total once all of its deliveries were attempted.
                page.retain(|item| {
                    let row = rows.get(&item.id).copied();
                    let is_awaited = is_waiting && Outcomes::of(item, row).pending > 0;
                    if !is_awaited {
                        total.add(item, row);
                        last_progress = Instant::now();
                    }
                    is_awaited
                });
                if page.is_empty() {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(total)
    }
}

impl Outcomes {
    fn of(item: &PlanItem, row: Option<&RowSummary>) -> Self {
        let mut outcomes = Self::default();
        outcomes.add(item, row);
        outcomes
    }

    /// Counts the changed deliveries of `item`. A missing row was delivered and has expired.
    fn add(&mut self, item: &PlanItem, row: Option<&RowSummary>) {
        for RouteStep { route, step, .. } in item.applied_steps() {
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
                // It keeps its former error, and is due until it has failed again.
                RouteState::Outstanding(entry)
                    if matches!(step, Step::ClearBackoff)
                        && entry.next_attempt_at <= Some(now_millis()) =>
                {
                    self.pending += 1;
                }
                RouteState::Outstanding(entry) if entry.error.is_some() => self.retrying += 1,
                RouteState::Unattempted | RouteState::Outstanding(_) => self.pending += 1,
            }
        }
    }
}

/// Waits until the replayed deliveries of `item` are delivered, or `stop` is cancelled. Fails if
/// one is dead-lettered or skipped, or after `timeout`.
pub(super) async fn await_canary(
    store: &StoreRef,
    item: &PlanItem,
    timeout: Duration,
    stop: &CancellationToken,
    terms: &Terms,
) -> Result<()> {
    let started = Instant::now();
    let ids = std::slice::from_ref(&item.stored.id);
    let failed =
        |problem| Error::action_failed(format!("replay stopped: canary row {} {problem}", item.id));

    while !stop.is_cancelled() {
        let rows = store.summaries(ids).await?;
        let outcomes = Outcomes::of(item, rows.first());
        if let Some(problem) = outcomes.problem {
            return Err(failed(problem));
        }
        if outcomes.retrying + outcomes.pending == 0 {
            break;
        }

        if started.elapsed() >= timeout {
            return Err(failed(format!(
                "was not delivered within {}; check `{}` and the relay's log",
                format_duration(timeout),
                terms.status
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
