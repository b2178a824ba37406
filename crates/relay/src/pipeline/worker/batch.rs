//! The messages of one call to the sink.

use toa_outbox_core::routing::message::Message;

use super::job::{Reply, Run};
use crate::pipeline::driver::{BatchResult, BatchSlot, Load};

pub(super) struct Batch<'a> {
    pub(super) slot: BatchSlot<'a>,
    pub(super) contents: Contents,
}

pub(super) struct Contents {
    pub(super) messages: Vec<Message>,
    pub(super) replies: Vec<Reply>,
    /// For each entry, how many of its messages the batch has, and the others.
    pub(super) entries: Vec<(usize, Run)>,
    /// Of all messages of the entries.
    pub(super) load: Load,
}

pub(super) struct FinishedBatch {
    pub(super) result: BatchResult,
    pub(super) contents: Contents,
}

impl Batch<'_> {
    pub(super) async fn send(mut self) -> FinishedBatch {
        FinishedBatch {
            result: self.slot.send(&mut self.contents.messages).await,
            contents: self.contents,
        }
    }
}
