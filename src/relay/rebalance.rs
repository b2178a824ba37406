//! Drains in-flight rows when this instance's lanes are revoked.
//!
//! The leases have already ended, so no new sends start. Sends that outlast the drain are aborted
//! so that they do not arrive under the next owner. The registry is then refreshed: a joining
//! instance registers first, so no later completion can miss its routes.
//!
//! Rows sent by the commit hook are not drained: their `pending` time keeps the next owner away. A
//! call that outlasts the drain, or that time, may be repeated by the next owner.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    Dispatchers, dispatcher::Dispatcher, in_flight::Counts, registry::RegistryCache, worker::Worker,
};
use crate::relay::lease::Revocation;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for each step after the drain: aborting sends and refreshing the registry.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Rebalance {
    pub(crate) dispatchers: Dispatchers,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) revocations: mpsc::UnboundedReceiver<Revocation>,
    /// Makes the completers write without lingering.
    pub(crate) flush_tx: watch::Sender<bool>,
    /// Cancelled once nothing more will be sent or written, which ends a drain early.
    pub(crate) leave: CancellationToken,
}

impl Rebalance {
    pub(crate) async fn run(mut self) {
        while let Some(revocation) = self.revocations.recv().await {
            self.handle(revocation).await;
        }
    }

    async fn handle(&mut self, revocation: Revocation) {
        let revocation = if revocation.abort {
            revocation
        } else {
            self.drain(revocation).await
        };
        // If the lease expired, abort all in-flight sends, including rows this process wrote.
        let in_flight = |counts: Counts| {
            if revocation.abort {
                counts.sending
            } else {
                counts.sending_leased
            }
        };
        let dispatchers = self.dispatchers.list();
        let rows: usize = dispatchers
            .iter()
            .map(|dispatcher| in_flight(dispatcher.in_flight.counts()))
            .sum();
        if rows > 0 {
            tracing::warn!(
                rows,
                "lanes revoked with rows still in flight, aborting sends"
            );
            let is_affected = |worker: &&Arc<Worker>| {
                let is_sending = |dispatcher: &Arc<Dispatcher>| {
                    let routes = dispatcher.routes.for_sink(&worker.name);
                    !routes
                        .intersection(dispatcher.in_flight.leased_routes())
                        .is_empty()
                };
                let is_ordered = worker.options.order.is_some();
                revocation.abort || is_ordered || dispatchers.iter().any(is_sending)
            };
            let affected = self.dispatchers.workers.iter().filter(is_affected);
            affected.for_each(|worker| worker.transport.abort());
            let aborted = join_all(dispatchers.iter().map(|dispatcher| {
                dispatcher
                    .in_flight
                    .wait_until(|counts| in_flight(counts) == 0)
            }));
            // Aborted sends cannot go out any more, so a timeout here is harmless.
            let _ = tokio::time::timeout(STEP_TIMEOUT, aborted).await;
        }
        if !revocation.abort {
            // Failure is safe, because the server refuses updates based on a stale snapshot.
            let _ = tokio::time::timeout(STEP_TIMEOUT, self.registry.refresh()).await;
        }
        revocation.ack();
    }

    /// Waits up to `DRAIN_TIMEOUT` for leased rows to be written. Returns the revocation to
    /// acknowledge, which is a newer one if that interrupted the drain.
    async fn drain(&mut self, revocation: Revocation) -> Revocation {
        self.flush_tx.send_replace(true);
        let is_drained = |counts: Counts| counts.sending_leased + counts.unwritten_leased == 0;
        let dispatchers = self.dispatchers.list();
        let drained = join_all(
            dispatchers
                .iter()
                .map(|dispatcher| dispatcher.in_flight.wait_until(is_drained)),
        );
        let revocation = tokio::select! {
            biased;
            Some(abort) = self.revocations.recv() => abort,
            _ = drained => revocation,
            () = self.leave.cancelled() => revocation,
            () = tokio::time::sleep(DRAIN_TIMEOUT) => revocation,
        };
        self.flush_tx.send_replace(false);
        revocation
    }
}
