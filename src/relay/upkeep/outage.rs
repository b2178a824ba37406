//! Records in a few waiting rows that their sink is disconnected.
//!
//! Nothing is sent to such a sink, so no attempt would leave a trace of the outage. The rest of a
//! large backlog stays untouched, and so drains with the cheap update.

use std::sync::Arc;

use crate::{
    error::Result,
    model::{failure::Reason, sink::Order},
    relay::pipeline::{
        completion::{Completion, EventKey},
        dispatcher::Dispatcher,
        worker::SinkHandle,
    },
    routing::routes::RouteSet,
    store::{DeliveryUpdate, Fetched, ReadLimit, RemainingRoutes, RowCursor, sanitize_reason},
    util::clock::LeaseDeadline,
};

/// The number of rows that list a sink's delivery at which its outage is recorded in no more.
const MAX_ROWS: u32 = 100;

/// Records the outages of one sink in the rows of one outbox.
pub(crate) struct OutageRecorder {
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) sink: Arc<SinkHandle>,
}

impl OutageRecorder {
    /// Looks for waiting rows once per interval while the sink is disconnected. Never returns.
    pub(crate) async fn run(self) {
        let driver = &self.sink.worker.driver;
        let mut availability = driver.availability();
        loop {
            // Neither wait can fail, because the driver owns the sender.
            let _ = availability.wait_for(|is_available| !is_available).await;
            tokio::time::sleep(self.dispatcher.interval).await;
            let Some(error) = driver.connection_error() else {
                continue;
            };

            match self.record(&sanitize_reason(&error)).await {
                Ok(true) => {}
                Ok(false) => drop(availability.wait_for(|is_available| *is_available).await),
                // No delivery depends on this.
                Err(error) => tracing::debug!(%error, "recording an outage failed"),
            }
        }
    }

    /// Records `error` in the first waiting rows. Returns `true` if there is room for more.
    async fn record(&self, error: &Reason) -> Result<bool> {
        let Self { dispatcher, sink } = self;
        let owned = dispatcher.lanes.restrict(sink.routes).lanes();
        let lanes = owned.list();
        if lanes.is_empty() {
            return Ok(true);
        }

        // Also find the deliveries that a cursor schedules, but not the parked ones.
        let order = Some(sink.worker.options.order).filter(|order| *order == Order::Key);
        let order = order.unwrap_or_default();
        let labels = dispatcher.labels(owned.routes_for(&lanes));
        let now = dispatcher.registry.now();
        let limit = ReadLimit::rows(MAX_ROWS);
        let mut room = MAX_ROWS as usize;

        let store = &dispatcher.store;
        let routed = store
            .find_due_for_sink(&sink.worker.name, &labels, order, now, &lanes, limit)
            .await?;
        room -= self.record_in(routed, room, error).await?;
        if room == 0 {
            return Ok(false);
        }

        let new = store.find_due(&lanes, None, limit).await?;
        self.record_in(new, room, error).await?;
        Ok(true)
    }

    /// Reads at most `limit` of `rows`, and records `error` in them. Returns how many it has read.
    async fn record_in(
        &self,
        mut rows: Box<dyn RowCursor>,
        limit: usize,
        error: &Reason,
    ) -> Result<usize> {
        let mut count = 0;
        let mut completions = Vec::new();
        while count < limit
            && let Some(mut batch) = rows.next_batch().await?
        {
            for fetched in batch.rows().take(limit - count) {
                count += 1;
                completions.extend(self.to_completion(fetched, error));
            }
        }
        drop(rows);

        // A later read must see the update. This fails only if there is none.
        let _ = self.sink.submit_awaited(completions).await;
        Ok(count)
    }

    /// Returns the failure of each message that the row has for the sink, unless it has one.
    fn to_completion(&self, fetched: Fetched, error: &Reason) -> Option<Completion> {
        let (row, remaining) = fetched.ok()?;
        // Only a pump routes a scheduled row, because that may wait for a cancellation.
        if row.is_toa_managed || (row.not_before.is_some() && remaining == RemainingRoutes::All) {
            return None;
        }

        let outstanding = self.dispatcher.outstanding(&row, &remaining, |_, _| true);
        let attempts = outstanding.restrict(self.sink.routes.difference(outstanding.waiting));
        let rendered = self.sink.render(&row, &attempts, &LeaseDeadline::Never);
        let routes: RouteSet = rendered
            .messages
            .iter()
            .map(|(routes, _)| *routes)
            .collect();

        let mut completion = Completion::new(&row.to_ref(), attempts.restrict(routes));
        completion.outcome.event = Some(EventKey::new(&row.event));
        for route in routes.iter() {
            let update = DeliveryUpdate::Interrupted {
                attempt: attempts.get(route),
                error: error.clone(),
                is_sent: false,
            };
            completion.record(route, Some(update));
        }
        (!routes.is_empty()).then_some(completion)
    }
}
