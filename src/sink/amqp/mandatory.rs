//! Messages that count as sent only if a queue takes them go in rounds: publish many, wait for their confirms, then judge.
//!
//! The client attaches the oldest waiting return to whichever confirm completes next, so neither the
//! confirm that carries a return nor one that carries none says anything about its own message. But the
//! broker sends a return before the confirm of the same message, confirms what it returns at once and in
//! this order, and each confirm takes one waiting return with it. So when no confirm is on its way, every
//! return of a message that was acked is attached to some confirm, and can be matched by its own message.
//!
//! That is so when all confirms of a round have come, or when none has come for a while: then a queue
//! hangs, and what waits for it keeps the channel. The next round has another, since a return of one would
//! be attached to a confirm of the other. If a message is given up without its confirm, returns may be
//! lost with that, and an ack says nothing any more.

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
    session::{Channels, PublishResult, Session},
};
use crate::model::lock::lock;

/// A round is judged when no confirm has come for twice this time. Twice, since a process that was frozen finds the first over when it goes on, but has
/// not seen yet what came meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The messages of one exchange, and the channel they go on.
#[derive(Default)]
pub(super) struct MandatoryBatcher {
    /// The messages of the next round, and who waits for what becomes of them.
    pending: Mutex<Vec<PendingPublish>>,
    /// The channel of the next round. Held while a round is on it.
    slot: Arc<tokio::sync::Mutex<ChannelSlot>>,
}

type PendingPublish = (Arc<Envelope>, oneshot::Sender<PublishResult>);

impl MandatoryBatcher {
    /// Publishes with the next round.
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
                // It goes on if this message is given up.
                tokio::spawn(publish_batch(batch, slot, session.clone(), channels.clone()));
            }
        }
        // It is in this round, or in one before.
        outcome.await.unwrap_or(PublishResult::Interrupted)
    }

    /// Gives up the channel, if no round is on it.
    pub(super) fn close(&self) {
        if let Ok(slot) = self.slot.try_lock() {
            slot.close();
        }
    }
}

/// Publishes a round, and answers for its messages.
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
    // Kept for the whole round: a return may come with another message's confirm, seconds before its own.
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
            // The next round begins, on a new channel.
            drop(slot_guard.take());
        }
        let all_resolved = completed.iter().all(|entry| is_resolved(&entry.2));
        for (envelope, reply, outcome) in completed {
            let is_returned = returned.contains(&envelope.identity);
            // Nobody waits any more where the answer is refused.
            let _ = reply.send(final_result(outcome, is_returned, all_resolved));
        }
    }
    drop(in_flight);
    if let Some(mut slot_guard) = slot_guard {
        *slot_guard = slot;
    }
}

/// Its confirm has come, or there will be none because it was never sent.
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

/// The message that a confirm brought back, which need not be its own, but was published to the same exchange.
fn returned_key(outcome: &PublishResult) -> Option<MessageKey> {
    let (PublishResult::Acked(Some(message)) | PublishResult::Nacked(Some(message))) = outcome
    else {
        return None;
    };
    let properties = &message.delivery.properties;
    let (row, label) = (properties.message_id(), properties.kind());
    Some((row.as_ref()?.to_string(), label.as_ref()?.to_string()))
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
