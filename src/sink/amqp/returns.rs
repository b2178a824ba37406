//! Matches returns to messages that are not mandatory, without waiting for other confirms.
//!
//! lapin attaches the oldest pending return to whichever confirm completes next, and completes the
//! confirms of one `basic.ack` frame in arbitrary order. Once it has processed a message's frame,
//! that message's return is attached to some completed confirm. Each publish therefore hands in the
//! return it received, lets the other completed publishes do the same, and then looks for its own.
//!
//! This misses a return if the publish that received it is cancelled, or runs late in another task.
//! The message then counts as delivered. [`mandatory`](super::mandatory) has no such gap, but waits
//! for whole batches.

use std::{collections::HashMap, sync::Mutex, time::Instant};

use futures::FutureExt;
use lapin::message::BasicReturnMessage;

use super::{
    channel::ConfirmChannel,
    envelope::{Envelope, MessageKey},
    session::PublishResult,
};
use crate::model::lock::lock;

/// Far above the in-flight limit of an exchange, so only missed returns can add up to it.
const MAX_UNCLAIMED: usize = 10_000;

/// The returns of one channel that their messages have yet to claim, with their arrival times.
pub(super) type Returns = Mutex<HashMap<MessageKey, Instant>>;

impl ConfirmChannel {
    /// Turns an ack into [`PublishResult::Returned`] if the broker returned this message.
    pub(super) async fn match_return(
        &self,
        envelope: &Envelope,
        sent_at: Instant,
        outcome: PublishResult,
    ) -> PublishResult {
        if let PublishResult::Acked(Some(message)) | PublishResult::Nacked(Some(message)) = &outcome
        {
            // lapin may be halfway through the frame. This takes the lock that it holds meanwhile.
            drop(self.channel.wait_for_confirms().now_or_never());
            let mut returns = lock(&self.returns);
            if returns.len() >= MAX_UNCLAIMED {
                returns.clear();
            }
            returns.extend(message_key(message).map(|key| (key, Instant::now())));
        }
        if !matches!(outcome, PublishResult::Acked(_)) {
            return outcome;
        }
        tokio::task::yield_now().await;
        let mut returns = lock(&self.returns);
        // An older return belongs to an earlier publish of the same message.
        let is_returned = !returns.is_empty()
            && returns
                .remove(&envelope.identity)
                .is_some_and(|at| at >= sent_at);
        if is_returned {
            PublishResult::Returned
        } else {
            outcome
        }
    }
}

pub(super) fn message_key(message: &BasicReturnMessage) -> Option<MessageKey> {
    let properties = &message.delivery.properties;
    let (row, label) = (properties.message_id(), properties.kind());
    Some((row.as_ref()?.to_string(), label.as_ref()?.to_string()))
}
