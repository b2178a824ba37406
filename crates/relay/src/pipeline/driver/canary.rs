//! Lets one message, the [canary](crate::pipeline::canary), pass a pause.

use std::time::Duration;

use toa_outbox_core::{
    model::{failure::Reason, pause::CanaryId},
    routing::message::Message,
    util::lock::lock,
};
use tokio::time::{Instant, sleep_until, timeout};

use super::{BatchSlot, Driver, Load};

/// How long a canary waits for the sink to connect, and then for the rate limit.
const MAX_WAIT: Duration = Duration::from_secs(5);

impl Driver {
    /// Applies the registry's open request for a canary.
    pub(crate) fn set_canary_request(&self, id: Option<&CanaryId>) {
        if self.canary_request.borrow().as_ref() != id {
            self.canary_request.send_replace(id.cloned());
        }
    }

    pub(crate) fn canary_request(&self) -> Option<CanaryId> {
        self.canary_request.borrow().clone()
    }

    /// Waits until there is a request for a canary. Cancel safe.
    pub(crate) async fn canary_requested(&self) -> CanaryId {
        let mut requests = self.canary_request.subscribe();
        loop {
            if let Some(id) = requests.borrow_and_update().clone() {
                return id;
            }
            // Cannot fail, because `self` owns the sender.
            let _ = requests.changed().await;
        }
    }

    /// Returns a slot for `message` alone, despite the pause and the breakers. The caller must have
    /// claimed the canary. Fails if the sink stays disconnected, or its rate limit exhausted.
    pub(crate) async fn acquire_canary(&self, message: &Message) -> Result<BatchSlot<'_>, Reason> {
        self.wait_ready().await?;

        let deadline = Instant::now() + MAX_WAIT;
        loop {
            match self.try_acquire_canary(message) {
                Ok(slot) => return Ok(slot),
                Err(free_at) if free_at <= deadline => sleep_until(free_at).await,
                Err(_) => return Err("not sent, because the sink's rate limit is used up".into()),
            }
        }
    }

    async fn wait_ready(&self) -> Result<(), Reason> {
        if let Some(mut readiness) = self.readiness.clone() {
            // The check below covers both a timeout and a closed channel.
            let _ = timeout(MAX_WAIT, readiness.wait_for(|is_ready| *is_ready)).await;
        }
        if self.is_ready() {
            return Ok(());
        }

        let issue = self.sink.health().into_iter().next();
        Err(issue.map_or_else(|| "the sink is not connected".into(), |issue| issue.reason))
    }

    /// Fails with the time until which the rate limit is exhausted.
    fn try_acquire_canary(&self, message: &Message) -> Result<BatchSlot<'_>, Instant> {
        let state = &mut *lock(&self.state);
        let now = Instant::now();
        if let Some(window) = &mut state.rate_limit {
            window.reserve(now, message.body().len() as u64)?;
        }

        let is_isolated = false;
        state.calls.begin(is_isolated);
        let partition = state.partitions.entry(message.partition());
        Ok(BatchSlot {
            driver: self,
            partition: message.partition().to_owned(),
            size: 1,
            ticket: partition.begin(message, 1, Load::of([message]), now),
            is_isolated,
            has_ended: false,
            aborts: self.aborts.subscribe(),
        })
    }
}
