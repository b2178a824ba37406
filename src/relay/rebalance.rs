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
use crate::relay::lease::Order;

/// How long what is in flight is waited for.
const DRAIN: Duration = Duration::from_secs(10);

/// How long the last steps may take: what a cut resolves, and one registry read.
const REST: Duration = Duration::from_secs(2);

pub(crate) struct Handover {
    pub(crate) dispatchers: Dispatchers,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) orders: mpsc::UnboundedReceiver<Order>,
    /// Tells the settlers that someone waits.
    pub(crate) hurry: watch::Sender<bool>,
    /// Cancelled when nothing is sent or written any more, and waiting for it is in vain.
    pub(crate) leave: CancellationToken,
}

impl Handover {
    /// Ends when nobody can order anything any more.
    pub(crate) async fn run(mut self) {
        while let Some(order) = self.orders.recv().await {
            self.once(order).await;
        }
    }

    async fn once(&mut self, order: Order) {
        let order = match order.at_once {
            true => order,
            false => self.drain(order).await,
        };
        // Whoever was too long without a word of the group does not know what became of its own rows either.
        let in_flight = |counts: Counts| match order.at_once {
            true => counts.sent,
            false => counts.sent_by_lane,
        };
        let dispatchers = self.dispatchers.all();
        let rows: usize = dispatchers
            .iter()
            .map(|each| in_flight(each.in_flight.counts()))
            .sum();
        if rows > 0 {
            tracing::warn!(
                rows,
                "lanes are another's now and rows still in flight: the connection to the broker, or what is on its way to \
                 another sink, is cut"
            );
            let is_concerned = |worker: &&Arc<Worker>| {
                let has_some = |each: &Arc<Dispatcher>| {
                    let own = each.routes.to(&worker.name);
                    !own.intersection(each.in_flight.routes_sent_by_lane())
                        .is_empty()
                };
                let is_ordered = worker.options.order.is_some();
                order.at_once || is_ordered || dispatchers.iter().any(has_some)
            };
            let concerned = self.dispatchers.workers.iter().filter(is_concerned);
            concerned.for_each(|worker| worker.destination.cut());
            let resolved = join_all(
                dispatchers
                    .iter()
                    .map(|each| each.in_flight.until(|counts| in_flight(counts) == 0)),
            );
            // Cut, none of them can leave any more, resolved or not.
            let _ = tokio::time::timeout(REST, resolved).await;
        }
        if !order.at_once {
            // Where it cannot be read, the server refuses what is written by an old one.
            let _ = tokio::time::timeout(REST, self.registry.read()).await;
        }
        order.done();
    }

    /// Waits until what is in flight is written, unless that takes too long or is called off.
    async fn drain(&mut self, order: Order) -> Order {
        self.hurry.send_replace(true);
        let is_settled = |counts: Counts| counts.sent_by_lane + counts.unwritten_by_lane == 0;
        let dispatchers = self.dispatchers.all();
        let settled = join_all(
            dispatchers
                .iter()
                .map(|each| each.in_flight.until(is_settled)),
        );
        let order = tokio::select! {
            biased;
            Some(cut) = self.orders.recv() => cut,
            _ = settled => order,
            () = self.leave.cancelled() => order,
            () = tokio::time::sleep(DRAIN) => order,
        };
        self.hurry.send_replace(false);
        order
    }
}
