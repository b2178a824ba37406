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
    envelope::{Envelope, Identity},
    session::{Channels, Outcome, Session},
};
use crate::model::lock::locked;

/// A round is judged when no confirm has come for twice this time. Twice, since a process that was frozen finds the first over when it goes on, but has
/// not seen yet what came meanwhile.
const QUIET: Duration = Duration::from_millis(1500);

/// The messages of one exchange, and the channel they go on.
#[derive(Default)]
pub(super) struct MandatoryBatcher {
    /// The messages of the next round, and who waits for what becomes of them.
    waiting: Mutex<Vec<Waiting>>,
    /// The channel of the next round. Held while a round is on it.
    slot: Arc<tokio::sync::Mutex<ChannelSlot>>,
}

type Waiting = (Arc<Envelope>, oneshot::Sender<Outcome>);

impl MandatoryBatcher {
    /// Publishes with the next round.
    pub(super) async fn publish(
        &self,
        session: &Arc<Session>,
        channels: &Arc<Channels>,
        envelope: &Arc<Envelope>,
    ) -> Outcome {
        let (answer, mut outcome) = oneshot::channel();
        locked(&self.waiting).push((envelope.clone(), answer));
        tokio::select! {
            biased;
            outcome = &mut outcome => return outcome.unwrap_or(Outcome::Interrupted),
            slot = self.slot.clone().lock_owned() => {
                let round = std::mem::take(&mut *locked(&self.waiting));
                // It goes on if this message is given up.
                tokio::spawn(see_to(round, slot, session.clone(), channels.clone()));
            }
        }
        // It is in this round, or in one before.
        outcome.await.unwrap_or(Outcome::Interrupted)
    }

    /// Gives up the channel, if no round is on it.
    pub(super) fn close(&self) {
        if let Ok(slot) = self.slot.try_lock() {
            slot.close();
        }
    }
}

/// Publishes a round, and answers for its messages.
async fn see_to(
    round: Vec<Waiting>,
    mut next: OwnedMutexGuard<ChannelSlot>,
    session: Arc<Session>,
    channels: Arc<Channels>,
) {
    let slot = std::mem::take(&mut *next);
    let mut next = Some(next);
    let publish = async |(envelope, answer): Waiting| {
        let outcome = session.publish(&channels, &slot, &envelope).await;
        (envelope, answer, outcome)
    };
    let mut open: FuturesUnordered<_> = round.into_iter().map(publish).collect();
    let quiet = async || {
        for _ in 0..2 {
            session.sink.monitor.timeout(QUIET).await;
        }
    };
    // Kept for the whole round: a return may come with another message's confirm, seconds before its own.
    let mut all_returned = HashSet::new();
    while !open.is_empty() {
        let mut known = Vec::new();
        while let Some(one) = tokio::select! {
            biased;
            one = open.next() => one,
            () = quiet() => None,
        } {
            all_returned.extend(returned(&one.2));
            known.push(one);
        }
        if !open.is_empty() {
            // The next round begins, on a new channel.
            drop(next.take());
        }
        let is_whole = known.iter().all(|one| leaves_nothing_open(&one.2));
        for (envelope, answer, outcome) in known {
            let is_returned = all_returned.contains(&envelope.identity);
            // Nobody waits any more where the answer is refused.
            let _ = answer.send(judged(outcome, is_returned, is_whole));
        }
    }
    drop(open);
    if let Some(mut next) = next {
        *next = slot;
    }
}

/// Its confirm has come, or there will be none because it was never sent.
fn leaves_nothing_open(outcome: &Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Acked(_) | Outcome::Nacked(_) | Outcome::LeaseExpired
    )
}

fn judged(outcome: Outcome, is_returned: bool, is_whole: bool) -> Outcome {
    match outcome {
        Outcome::Acked(_) if is_returned => Outcome::Returned,
        Outcome::Acked(_) if !is_whole => Outcome::Interrupted,
        other => other,
    }
}

/// The message that a confirm brought back, which need not be its own, but was published to the same exchange.
fn returned(outcome: &Outcome) -> Option<Identity> {
    let (Outcome::Acked(Some(message)) | Outcome::Nacked(Some(message))) = outcome else {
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
    fn an_ack_counts_only_where_no_message_was_given_up_without_its_confirm() {
        let acked = || Outcome::Acked(None);
        assert!(matches!(judged(acked(), false, true), Outcome::Acked(_)));
        assert!(matches!(judged(acked(), true, true), Outcome::Returned));
        assert!(matches!(judged(acked(), true, false), Outcome::Returned));
        assert!(matches!(
            judged(acked(), false, false),
            Outcome::Interrupted
        ));
        let nothing_open = [acked(), Outcome::Nacked(None), Outcome::LeaseExpired];
        assert!(nothing_open.iter().all(leaves_nothing_open));
        let silent = Outcome::Unavailable("timed out".into());
        let open = [silent, Outcome::Interrupted, Outcome::NotSent];
        assert!(!open.iter().any(leaves_nothing_open));
    }
}
