//! Offers the head of an ordered stream as the [canary](crate::pipeline::canary).

use toa_outbox_core::{
    error::Result,
    model::{failure::Reason, pause::CanaryId},
    routing::message::Message,
    sink::Outcome,
};

use super::{DeliveryLoop, StopReason};
use crate::pipeline::{canary::Canary, driver::LEASE_EXPIRED};

impl DeliveryLoop<'_> {
    /// Sends the first message of the head, unless another source has claimed the request `id`.
    pub(super) async fn send_canary(&mut self, id: CanaryId) -> Result<(), StopReason> {
        // The head may have been discarded during the pause. The next step then offers another.
        if self.drop_withdrawn().await? {
            return Ok(());
        }
        let Some((_, message)) = self.queue[0].unsent.first().cloned() else {
            return Ok(());
        };

        let stream = self.owner.stream;
        let row = &message.row.id;
        let claim = Canary::claim(&stream.outbox, stream.driver(), id, row, message.label());
        let Some(canary) = claim.await? else {
            return Ok(());
        };

        let result = self.send_alone(&message).await;
        let interrupted = Outcome::throttled(LEASE_EXPIRED, None);
        let outcome = result.as_ref().ok().and_then(Option::as_ref);
        canary.finish(outcome.unwrap_or(&interrupted)).await?;
        result.map(drop)
    }

    /// Sends the head's `message` despite the pause, and records its outcome.
    async fn send_alone(&mut self, message: &Message) -> Result<Option<Outcome>, StopReason> {
        let slot = match self.owner.stream.driver().acquire_canary(message).await {
            Ok(slot) => slot,
            Err(reason) => return Ok(Some(Outcome::throttled(reason, None))),
        };

        // The requests of a neighbour test must be consecutive, so a canary is no part of one.
        self.cancel_test();
        let is_neighbour = false;
        let mut request = self.build_request(vec![0], &[message], is_neighbour);
        let Some(mut response) = self.transmit(slot, &mut request).await? else {
            return Ok(None);
        };
        self.settle(&request, &response).await?;
        self.cancel_test();

        self.write_checkpoint().await?;
        Ok(response.outcomes.pop())
    }

    /// Answers a request for a canary, if there is one, with the `reason` that blocks the head.
    pub(super) async fn fail_canary(&mut self, reason: &Reason) -> Result<()> {
        let stream = self.owner.stream;
        let head = &self.queue[0];
        let (Some(id), Some(row)) = (stream.driver().canary_request(), &head.row) else {
            return Ok(());
        };

        let event_name = head.event_name().unwrap_or_default();
        match Canary::claim(&stream.outbox, stream.driver(), id, &row.id, event_name).await? {
            Some(canary) => canary.finish(&Outcome::Retry(reason.clone())).await,
            None => Ok(()),
        }
    }
}
