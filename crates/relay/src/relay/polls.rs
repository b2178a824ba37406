//! Runs the polls of an outbox on demand, and lets a program that exits at once send the rows that
//! earlier invocations have left.
//!
//! Its own events are sent on commit, but older rows only by a poll or a probe, which need lanes
//! and a connected sink. Without a wait for those, such a program would never send them.

use std::sync::Arc;

use futures::future::join_all;
use toa_outbox_core::{
    error::Result,
    model::lane::LANES,
    store::{ReadLimit, StoreRef, backlog::RowFilter},
};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{source::pump::Pump, upkeep::waiting::Prober};

/// The pumps and probers of an outbox, which also run in the background.
#[derive(Clone)]
pub(super) struct Polls {
    pub(super) store: StoreRef,
    pub(super) pumps: Vec<Arc<Mutex<Pump>>>,
    /// Each pump cancels its own, once it has passed on its first rows or has found none.
    pub(super) polled: Vec<CancellationToken>,
    pub(super) probers: Vec<Arc<Prober>>,
}

impl Polls {
    /// Probes the partitions in which messages wait, and then dispatches every due row.
    pub(super) async fn run_once(&self) -> Result<()> {
        for prober in &self.probers {
            prober.run_once().await?;
        }
        for pump in &self.pumps {
            pump.lock().await.run_once().await?;
        }
        Ok(())
    }

    /// Returns `true` if [`wait_first`](Self::wait_first) would have nothing to do.
    pub(super) fn is_first_done(&self) -> bool {
        let has_no_work = |prober: &Arc<Prober>| prober.is_clear() && !prober.has_resumed();
        self.polled.iter().all(CancellationToken::is_cancelled)
            && self.probers.iter().all(has_no_work)
    }

    /// Returns once the first poll is done, or at once if it would find no rows. Lanes take a
    /// rebalance if other instances are running, which is not worth waiting for in vain.
    pub(super) async fn wait_first(self) -> Result<()> {
        let has_waiting = self.has_waiting().await?;
        if has_waiting || self.has_backlog().await? {
            join_all(self.polled.iter().map(CancellationToken::cancelled)).await;
        }
        if has_waiting {
            self.run_once().await?;
        }
        Ok(())
    }

    /// Returns `true` if messages wait for a consumer, or did so when the relay started. Those that
    /// a background round has resumed may have missed the first poll.
    async fn has_waiting(&self) -> Result<bool> {
        for prober in &self.probers {
            let is_waiting = !prober.is_clear() && prober.run_once().await? > 0;
            if is_waiting || prober.has_resumed() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_backlog(&self) -> Result<bool> {
        let lanes: Vec<_> = (0..LANES).collect();
        let limit = ReadLimit::rows(1);
        let mut due = self.store.find_due(&lanes, None, limit).await?;
        if due
            .next_batch()
            .await?
            .is_some_and(|batch| batch.row_count() > 0)
        {
            return Ok(true);
        }
        Ok(self.store.stats(RowFilter::Partial, 1).await?.rows > 0)
    }
}
