//! Grants a [`BatchSlot`] once the pause state, the breakers and all limits allow a batch.
//!
//! Any partition but the default one, [`WHOLE_SINK`], may use only a share of the sink's in-flight
//! limit.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition* and *run*.

use std::borrow::Borrow;

use toa_outbox_core::{
    routing::message::Message,
    util::{clock::sleep_until_opt, lock::lock},
};
use tokio::time::Instant;

use super::{BatchSlot, Driver, Load, Partition, WHOLE_SINK};

/// Under a limit for all partitions, one gets a further call only while this many are free for each
/// that it has. Slow partitions then get fewer each, the more of them there are.
const FREE_PER_CALL: usize = 4;

/// Why no batch can be sent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    /// The sink is paused or not ready.
    Suspended,
    /// The breaker of the partition or of the event is open until the given time.
    Open(Instant),
    /// The partition or the whole sink is at its concurrency limit.
    Busy,
    /// The rate limit is exhausted until the given time.
    RateLimited(Instant),
}

/// The leading messages that fit in one batch.
#[derive(Default)]
struct Prefix {
    len: usize,
    body_bytes: usize,
    /// What they take of the partition's share.
    load: Load,
}

impl Driver {
    /// Reserves a slot in the partition `name` for as many of the leading `messages` as fit in one
    /// batch. They must be allowed to share one, and there must be at least one.
    ///
    /// Each message comes with its `Load`: the message count and bytes that it adds to the
    /// partition's share. The first message of a run carries the load of the whole run, because all
    /// of it stays in memory, even the part that is not in this batch.
    pub(crate) fn try_acquire<'m>(
        &self,
        name: &str,
        messages: impl Iterator<Item = (&'m Message, Load)>,
    ) -> Result<BatchSlot<'_>, Blocked> {
        let state = &mut *lock(&self.state);
        let now = Instant::now();
        if self.is_suspended() {
            return Err(Blocked::Suspended);
        }

        // The concurrency limit always applies per partition. If the sink has also used its default
        // partition, the same limit applies to the total of all partitions as well.
        let shares_limit = state.partitions.get(WHOLE_SINK).is_some();
        let partition = state.partitions.entry(name);
        let mut messages = messages.peekable();
        let Some(&(first, _)) = messages.peek() else {
            return Err(Blocked::Busy);
        };

        // Wait while the breaker of the partition, or of the first message's event, is open.
        if let Some(until) = partition.open_until(first, now) {
            return Err(Blocked::Open(until));
        }

        // The concurrency limits of the partition and of the whole sink.
        let ceiling = self.limits.concurrency;
        let capacity = partition.capacity(first, now);
        if capacity == 0 || partition.concurrency.in_flight() >= ceiling {
            return Err(Blocked::Busy);
        }
        let (is_isolated, is_admitted) = if let Some(total) = self.limits.total_concurrency {
            let is_probe = partition.is_failing();
            let own = partition.concurrency.in_flight();
            let is_admitted =
                state.calls.admits(is_probe, total) && state.calls.is_fair(own, total);
            (is_probe, is_admitted)
        } else {
            let is_isolated = name != WHOLE_SINK || partition.failing_event(first).is_some();
            (
                is_isolated,
                !shares_limit || state.calls.admits(is_isolated, ceiling),
            )
        };
        if !is_admitted {
            return Err(Blocked::Busy);
        }

        // The size limits, and last the rate limit, because a reservation cannot be undone.
        let prefix = self.fit_batch(name, partition, messages.take(capacity));
        if prefix.len == 0 {
            return Err(Blocked::Busy);
        }
        if let Some(window) = &mut state.rate_limit {
            window
                .reserve(now, prefix.body_bytes as u64)
                .map_err(Blocked::RateLimited)?;
        }

        state.calls.begin(is_isolated);
        Ok(BatchSlot {
            driver: self,
            partition: name.to_owned(),
            size: prefix.len,
            ticket: partition.begin(first, prefix.len, prefix.load, now),
            is_isolated,
            has_ended: false,
            aborts: self.aborts.subscribe(),
        })
    }

    /// Measures the leading `messages` that fit in a batch of the partition `name`. There are none
    /// if it has used up its share of the sink's in-flight limit. A message that is likely to fail
    /// is only ever the first of a batch.
    fn fit_batch<'m>(
        &self,
        name: &str,
        partition: &Partition,
        messages: impl Iterator<Item = (&'m Message, Load)>,
    ) -> Prefix {
        let share = self.partition_share;
        let mut prefix = Prefix::default();

        for (message, load) in messages {
            // Stop at the partition's share. The byte limit does not apply to its only message, or
            // a large one could never be sent. A message without a load is exempt too, because it
            // continues a run that was counted with its first message.
            let used = partition.load + prefix.load;
            let exceeds_bytes =
                used.messages > 0 && used.bytes + message.size() as u64 > share.bytes;
            let exceeds_share = used.messages >= share.messages || exceeds_bytes;
            if name != WHOLE_SINK && load.messages > 0 && exceeds_share {
                break;
            }

            let body_bytes = prefix.body_bytes + message.body().len();
            // A message is likely to fail if it recently failed in a batch of its own (a suspect),
            // or if the breaker of its event is open.
            let is_doubtful =
                partition.is_suspect(message) || partition.failing_event(message).is_some();
            if prefix.len > 0 && (body_bytes > self.limits.batch_bytes || is_doubtful) {
                break;
            }

            prefix.len += 1;
            prefix.body_bytes = body_bytes;
            prefix.load = prefix.load + load;
        }
        prefix
    }

    /// Waits for a slot for a prefix of `messages`, which must not be empty. Cancel safe.
    pub(crate) async fn acquire(&self, messages: &[impl Borrow<Message>]) -> BatchSlot<'_> {
        let name = messages[0].borrow().partition();
        let mut changes = self.changes();

        loop {
            let all = messages.iter().map(Borrow::borrow);
            let len = self.count_batchable(name, all.clone());
            let batchable = all.take(len).map(|message| (message, Load::of([message])));

            let retry_at = match self.try_acquire(name, batchable) {
                Ok(slot) => return slot,
                Err(Blocked::Open(until) | Blocked::RateLimited(until)) => Some(until),
                Err(Blocked::Suspended | Blocked::Busy) => None,
            };

            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until_opt(retry_at) => {}
            }
        }
    }

    /// Returns how many of the leading `messages` may share a batch of the partition `name`.
    pub(crate) fn count_batchable<'m>(
        &self,
        name: &str,
        messages: impl Iterator<Item = &'m Message>,
    ) -> usize {
        let state = lock(&self.state);
        let is_proven = |name: &str| {
            state
                .partitions
                .get(name)
                .is_some_and(|partition| partition.is_proven && !partition.is_failing())
        };

        // With `mandatory`, any partition may return a message, which the others would overtake.
        let may_mix = self.limits.mixes_partitions
            && self.mandatory != Some(true)
            // A sink keeps the order of a key's run only within a partition.
            && self.order.has_cursor()
            && is_proven(name);

        messages
            .map(Message::partition)
            .take_while(|&other| other == name || (may_mix && is_proven(other)))
            .count()
    }
}

/// The calls in flight to all partitions.
#[derive(Default)]
pub(super) struct Calls {
    total: usize,
    /// Those that are likely to hang, and so get half of a shared limit: probes, and the calls to
    /// a partition that was split off the whole sink.
    isolated: usize,
}

impl Calls {
    /// Returns `true` if the concurrency limit of the whole sink, `ceiling`, admits another call.
    fn admits(&self, is_isolated: bool, ceiling: usize) -> bool {
        self.total < ceiling && (!is_isolated || self.isolated < ceiling.div_ceil(2))
    }

    /// Returns `true` if a partition with `own` calls in flight leaves enough room for others.
    fn is_fair(&self, own: usize, ceiling: usize) -> bool {
        own * FREE_PER_CALL < ceiling.saturating_sub(self.total)
    }

    pub(super) fn begin(&mut self, is_isolated: bool) {
        self.total += 1;
        if is_isolated {
            self.isolated += 1;
        }
    }

    pub(super) fn end(&mut self, is_isolated: bool) {
        self.total -= 1;
        if is_isolated {
            self.isolated -= 1;
        }
    }
}
