//! Drains a sink's in-flight rows when its lanes are revoked. Other sinks keep sending.
//!
//! The leases have already ended, so no new sends start. Sends that outlast the drain are aborted
//! so that they do not arrive under the next owner. The registry is then refreshed, so that a
//! discovering instance stops sending what a joining instance has declared.
//!
//! Rows sent by the commit hook are not drained: their `pending` time keeps the next owner away. A
//! call that outlasts the drain, or that time, may be repeated by the next owner.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use toa_outbox_core::{
    lease::{Revocation, Revocations},
    util::lock::lock,
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    pipeline::{in_flight::RouteCounts, outboxes::Outboxes},
    registry::cache::RegistryCache,
};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for each step after the drain: aborting sends and refreshing the registry.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Rebalance {
    pub(crate) outboxes: Outboxes,
    pub(crate) registry: Arc<RegistryCache>,
    /// The number of sinks that are draining.
    pub(crate) draining: Mutex<usize>,
    /// Makes the completers write without lingering.
    pub(crate) flush_tx: watch::Sender<bool>,
    /// Cancelled once nothing more will be sent or written, which ends a drain early.
    pub(crate) leave: CancellationToken,
}

impl Rebalance {
    /// Handles the revocations of each group until the membership task ends.
    pub(crate) async fn run(self, mut groups: mpsc::UnboundedReceiver<(Arc<str>, Revocations)>) {
        let mut sinks = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some((sink, revocations)) = groups.recv() => {
                    sinks.push(self.run_sink(sink, revocations));
                }
                Some(()) = sinks.next() => {}
                else => return,
            }
        }
    }

    async fn run_sink(&self, sink: Arc<str>, mut revocations: Revocations) {
        while let Some(mut revocation) = revocations.recv().await {
            if !revocation.abort {
                revocation = self.drain(&sink, revocation, &mut revocations).await;
            }
            self.abort_sends(&sink, revocation.abort).await;
            if !revocation.abort {
                // Failure is safe, because the server refuses updates based on a stale snapshot.
                let _ = tokio::time::timeout(STEP_TIMEOUT, self.registry.refresh()).await;
            }
            revocation.ack();
        }
    }

    /// Waits up to `DRAIN_TIMEOUT` for leased rows to be written. Returns the revocation to
    /// acknowledge, which is a newer one if that interrupted the drain.
    async fn drain(
        &self,
        sink: &str,
        revocation: Revocation,
        revocations: &mut Revocations,
    ) -> Revocation {
        self.update_draining(|count| *count += 1);
        let leased = |counts: RouteCounts| counts.sending_leased + counts.unwritten_leased;
        let revocation = tokio::select! {
            biased;
            Some(abort) = revocations.recv() => abort,
            () = self.wait_none(sink, leased) => revocation,
            () = self.leave.cancelled() => revocation,
            () = tokio::time::sleep(DRAIN_TIMEOUT) => revocation,
        };
        self.update_draining(|count| *count -= 1);
        revocation
    }

    fn update_draining(&self, update: impl FnOnce(&mut usize)) {
        let mut draining = lock(&self.draining);
        update(&mut draining);
        self.flush_tx.send_replace(*draining > 0);
    }

    /// Aborts all sends of `sink` if one of them could arrive under the next owner of its lane, and
    /// waits briefly for them to end.
    ///
    /// Normally, that applies only to rows that were sent under a lane lease. `is_expired` means
    /// that the lease ran out without a renewal. Rows from the commit hook then count too, because
    /// this process may have been stalled or cut off until after their `pending` time.
    async fn abort_sends(&self, sink: &str, is_expired: bool) {
        let sending = |counts: RouteCounts| {
            if is_expired {
                counts.sending
            } else {
                counts.sending_leased
            }
        };

        let rows: usize = self
            .outboxes
            .list_all()
            .into_iter()
            .map(|outbox| {
                let routes = outbox.routes().for_sink(sink);
                sending(outbox.in_flight().counts_for(routes))
            })
            .sum();
        if rows == 0 {
            return;
        }

        tracing::warn!(
            sink,
            rows,
            "lanes revoked with rows still in flight, aborting sends"
        );
        for worker in self.outboxes.workers().iter() {
            if *worker.name == *sink {
                worker.driver.abort();
            }
        }

        // Aborted sends cannot go out any more, so a timeout here is harmless.
        let _ = tokio::time::timeout(STEP_TIMEOUT, self.wait_none(sink, sending)).await;
    }

    /// Waits until `count` has been zero for `sink` in every outbox.
    async fn wait_none(&self, sink: &str, count: impl Fn(RouteCounts) -> usize) {
        for outbox in self.outboxes.list_all() {
            let in_flight = outbox.in_flight();
            let routes = outbox.routes().for_sink(sink);
            in_flight
                .wait_until(|_| count(in_flight.counts_for(routes)) == 0)
                .await;
        }
    }
}
