//! Publishes mandatory messages in batches, so that returns can be matched to their messages.
//!
//! lapin attaches the oldest pending return to whichever confirm completes next, so one confirm
//! does not show whether its own message was routed. However, the broker sends each return before
//! its confirm and confirms returned messages immediately, in order. Once no confirm is in transit,
//! every return for an acked message has therefore been seen.
//!
//! That holds when the whole batch is confirmed, or when confirms stop because a queue is stalled.
//! A stalled batch keeps its channel, and the next one opens another so that their returns do not
//! mix. If a publish ends without a confirm, a return may be lost and the acks cannot be trusted.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{
    channel::ChannelSlot,
    envelope::{Envelope, MessageKey},
    returns::message_key,
    session::{Channels, PublishResult, Session},
};
use crate::model::lock::lock;

/// A batch is evaluated after two consecutive timeouts without a confirm. The second one lets a
/// process that was suspended read the confirms that arrived in the meantime.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Batches the mandatory messages of one exchange.
#[derive(Default)]
pub(super) struct MandatoryBatcher {
    pending: Mutex<Vec<PendingPublish>>,
    /// The channel for the next batch. Locked while a batch uses it.
    slot: Arc<tokio::sync::Mutex<ChannelSlot>>,
}

type PendingPublish = (Arc<Envelope>, oneshot::Sender<PublishResult>);

impl MandatoryBatcher {
    pub(super) async fn publish(
        &self,
        session: &Arc<Session>,
        channels: &Arc<Channels>,
        envelope: &Arc<Envelope>,
    ) -> PublishResult {
        let (reply, mut outcome) = oneshot::channel();
        lock(&self.pending).push((envelope.clone(), reply));
        tokio::select! {
            biased;
            outcome = &mut outcome => return outcome.unwrap_or(PublishResult::Interrupted),
            slot = self.slot.clone().lock_owned() => {
                let batch = std::mem::take(&mut *lock(&self.pending));
                // Spawned so that the batch survives cancellation of this future.
                tokio::spawn(publish_batch(batch, slot, session.clone(), channels.clone()));
            }
        }
        // The message is in this batch or an earlier one.
        outcome.await.unwrap_or(PublishResult::Interrupted)
    }

    /// Closes the channel unless a batch is using it.
    pub(super) fn close(&self) {
        if let Ok(slot) = self.slot.try_lock() {
            slot.close();
        }
    }
}

async fn publish_batch(
    batch: Vec<PendingPublish>,
    mut slot_guard: OwnedMutexGuard<ChannelSlot>,
    session: Arc<Session>,
    channels: Arc<Channels>,
) {
    let slot = std::mem::take(&mut *slot_guard);
    let mut slot_guard = Some(slot_guard);
    let publish = async |(envelope, reply): PendingPublish| {
        let outcome = session.publish(&channels, &slot, &envelope).await;
        (envelope, reply, outcome)
    };
    let mut in_flight: FuturesUnordered<_> = batch.into_iter().map(publish).collect();
    let idle = async || {
        for _ in 0..2 {
            session.sink.monitor.timeout(IDLE_TIMEOUT).await;
        }
    };
    // Kept for the whole batch, because a return can arrive seconds before its own confirm.
    let mut returned = HashSet::new();
    while !in_flight.is_empty() {
        let mut completed = Vec::new();
        while let Some(entry) = tokio::select! {
            biased;
            entry = in_flight.next() => entry,
            () = idle() => None,
        } {
            returned.extend(returned_key(&entry.2));
            completed.push(entry);
        }
        if !in_flight.is_empty() {
            // Let the next batch start on a new channel.
            drop(slot_guard.take());
        }
        let all_resolved = completed.iter().all(|entry| is_resolved(&entry.2));
        for (envelope, reply, outcome) in completed {
            let is_returned = returned.contains(&envelope.identity);
            // The caller may have been cancelled.
            let _ = reply.send(final_result(outcome, is_returned, all_resolved));
        }
    }
    drop(in_flight);
    if let Some(mut slot_guard) = slot_guard {
        *slot_guard = slot;
    }
}

/// Returns `true` if the message was confirmed or was never published.
fn is_resolved(outcome: &PublishResult) -> bool {
    matches!(
        outcome,
        PublishResult::Acked(_) | PublishResult::Nacked(_) | PublishResult::LeaseExpired
    )
}

fn final_result(outcome: PublishResult, is_returned: bool, all_resolved: bool) -> PublishResult {
    match outcome {
        PublishResult::Acked(_) if is_returned => PublishResult::Returned,
        PublishResult::Acked(_) if !all_resolved => PublishResult::Interrupted,
        other => other,
    }
}

/// Returns the key of the return attached to a confirm, which may belong to another message.
fn returned_key(outcome: &PublishResult) -> Option<MessageKey> {
    let (PublishResult::Acked(Some(message)) | PublishResult::Nacked(Some(message))) = outcome
    else {
        return None;
    };
    message_key(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ack_counts_only_if_all_confirms_arrived() {
        let acked = || PublishResult::Acked(None);
        assert!(matches!(
            final_result(acked(), false, true),
            PublishResult::Acked(_)
        ));
        assert!(matches!(
            final_result(acked(), true, true),
            PublishResult::Returned
        ));
        assert!(matches!(
            final_result(acked(), true, false),
            PublishResult::Returned
        ));
        assert!(matches!(
            final_result(acked(), false, false),
            PublishResult::Interrupted
        ));
        let resolved = [
            acked(),
            PublishResult::Nacked(None),
            PublishResult::LeaseExpired,
        ];
        assert!(resolved.iter().all(is_resolved));
        let timed_out = PublishResult::Unavailable("timed out".into());
        let unresolved = [
            timed_out,
            PublishResult::Interrupted,
            PublishResult::NotSent,
        ];
        assert!(!unresolved.iter().any(is_resolved));
    }
}
