//! Waits for what becomes of replayed deliveries.
//!
//! A plan has an *item* for each row, whose `changed` lists the routes (to sinks) that were
//! replayed. Such a delivery counts as `pending` until its first attempt, and as `retrying` if
//! that failed.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{Plan, PlanItem};
use crate::{
    admin::{Terms, limits::POLL_INTERVAL},
    error::{Error, Result},
    store::inspect::{RouteState, RowSummary},
    util::clock::format_duration,
};

/// The number of rows polled per query.
const POLL_SIZE: usize = 1000;

/// The number of replayed deliveries in each state.
#[derive(Default)]
pub(crate) struct Outcomes {
    pub(crate) delivered: u64,
    pub(crate) retrying: u64,
    pub(crate) dead: u64,
    pub(crate) skipped: u64,
    /// Not attempted yet.
    pub(crate) pending: u64,
    /// What happened to a delivery that is dead or skipped.
    problem: Option<String>,
}

impl Plan<'_> {
    /// Polls the replayed deliveries, and returns how many are in each state. Stops once all were
    /// attempted, `stop` is cancelled, or no row has made progress for `idle_timeout`.
    pub(crate) async fn outcomes(
        &self,
        idle_timeout: Duration,
        stop: &CancellationToken,
    ) -> Result<Outcomes> {
        let mut pending: Vec<_> = self
            .items
            .iter()
            .filter(|item| !item.changed.is_empty())
            .collect();
        // One query reads one outbox, so keep the items of each together.
        pending.sort_by_key(|item| item.store.outbox());

        let mut total = Outcomes::default();
        let mut last_progress = Instant::now();
        while !pending.is_empty() && !stop.is_cancelled() && last_progress.elapsed() < idle_timeout
        {
            sleep(POLL_INTERVAL).await;

            // Poll the first items of one outbox. Those that are not attempted yet go to the back.
            let store = pending[0].store;
            let size = pending
                .iter()
                .take(POLL_SIZE)
                .take_while(|item| item.store.outbox() == store.outbox())
                .count();
            let batch: Vec<_> = pending.drain(..size).collect();
            let ids: Vec<_> = batch.iter().map(|item| item.stored.id.clone()).collect();
            let rows = store.summaries(&ids).await?;

            for item in batch {
                let row = rows.iter().find(|row| row.id == item.id);
                // Count the row on its own first. It joins the total only once all of its
                // deliveries were attempted. A row that is gone was delivered and has expired.
                if Outcomes::default().add(item, row).pending > 0 {
                    pending.push(item);
                } else {
                    total = total.add(item, row);
                    last_progress = Instant::now();
                }
            }
        }

        // The wait ended early for these rows, so count all of their deliveries as pending.
        total.pending = pending.iter().map(|item| item.changed.len() as u64).sum();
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
                RouteState::Outstanding(entry) if entry.error.is_some() => self.retrying += 1,
                RouteState::Unattempted | RouteState::Outstanding(_) => self.pending += 1,
            }
        }
        self
    }
}

/// Waits until the replayed deliveries of `item` are delivered, or `stop` is cancelled. Fails if
/// one is dead-lettered or skipped, or after `timeout`.
///
/// The canary is the first row of a replay, which tests the sink before the other rows follow.
pub(super) async fn await_canary(
    item: &PlanItem<'_>,
    timeout: Duration,
    stop: &CancellationToken,
    terms: &Terms,
) -> Result<()> {
    let started = Instant::now();
    let ids = std::slice::from_ref(&item.stored.id);
    let failed =
        |problem| Error::action_failed(format!("replay stopped: canary row {} {problem}", item.id));

    while !stop.is_cancelled() {
        let rows = item.store.summaries(ids).await?;
        let outcomes = Outcomes::default().add(item, rows.first());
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
