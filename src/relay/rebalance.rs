//! Lets go of what was taken up under an earlier assignment, when the group asks for it.
//!
//! By then the right to it has ended, so nothing is started any more. What is in flight is waited for, until it is written down. Where
//! that takes too long, what may still leave is cut: it must not arrive later, when the lanes are another's.
//!
//! Whoever joins the group has registered what it serves, and owns nothing before the others have let go. They look at the registry first,
//! so from then on no row is done that is not done for what is new.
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

/// How long what is in flight is waited for.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the last steps may take: what a cut resolves, and one registry read.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Rebalance {
    pub(crate) dispatchers: Dispatchers,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) revocations: mpsc::UnboundedReceiver<Revocation>,
    /// Tells the settlers that someone waits.
    pub(crate) flush_tx: watch::Sender<bool>,
    /// Cancelled when nothing is sent or written any more, and waiting for it is in vain.
    pub(crate) leave: CancellationToken,
}

impl Rebalance {
    /// Ends when nobody can order anything any more.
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
        // Whoever was too long without a word of the group does not know what became of its own rows either.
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
                "lanes are another's now and rows still in flight: the connection to the broker, or what is on its way to \
                 another sink, is cut"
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
            // Cut, none of them can leave any more, resolved or not.
            let _ = tokio::time::timeout(STEP_TIMEOUT, aborted).await;
        }
        if !revocation.abort {
            // Where it cannot be read, the server refuses what is written by an old one.
            let _ = tokio::time::timeout(STEP_TIMEOUT, self.registry.refresh()).await;
        }
        revocation.ack();
    }

    /// Waits until what is in flight is written, unless that takes too long or is called off.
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
