//! The rendered messages that wait for a slot, in one queue per partition.
//!
//! A queued message holds one of the sink's permits, so it stays only while the sink is making
//! progress. Otherwise it is *deferred*: it goes back to the outbox without using an attempt.

use std::{
    cmp::Reverse,
    collections::{HashMap, VecDeque},
    time::Duration,
};

use tokio::time::Instant;

use super::job::Reply;
use crate::{
    relay::pipeline::driver::{BatchResult, Blocked, Driver, Slot, requested_delay},
    routing::message::Message,
    sink::Outcome,
    util::clock::LEASE_CHECK_INTERVAL,
};

/// How long messages wait for a busy partition, while they hold permits that the others need.
const MAX_PARTITION_WAIT: Duration = Duration::from_secs(3);

/// How long to collect messages before choosing a probe among them.
const PROBE_DELAY: Duration = Duration::from_millis(50);

/// From this many messages in flight, a partition lets a further batch fill for up to
/// [`FILL_DELAY`]. Many partitions would otherwise split the load into batches of a few messages.
const BUSY_MESSAGES: usize = 200;
const FILL_DELAY: Duration = Duration::from_millis(10);

const LEASE_EXPIRED: &str = "the lease ended before the message was acknowledged";
const UNAVAILABLE: &str = "not sent: the sink is temporarily unavailable";
const SLOW: &str = "not sent: the destination is slow or unresponsive";

struct Entry {
    message: Message,
    reply: Reply,
    queued_at: Instant,
}

pub(super) struct Batch<'a> {
    slot: Slot<'a>,
    messages: Vec<Message>,
    replies: Vec<Reply>,
}

pub(super) struct FinishedBatch {
    result: BatchResult,
    messages: Vec<Message>,
    replies: Vec<Reply>,
}

impl Batch<'_> {
    pub(super) async fn send(mut self) -> FinishedBatch {
        FinishedBatch {
            result: self.slot.send(&mut self.messages).await,
            messages: self.messages,
            replies: self.replies,
        }
    }
}

pub(super) struct Queues<'a> {
    driver: &'a Driver,
    by_partition: HashMap<String, Queue>,
    check_leases_at: Instant,
    /// The number of messages in the batches that have started and not finished.
    in_flight: usize,
}

#[derive(Default)]
struct Queue(VecDeque<Entry>);

impl<'a> Queues<'a> {
    pub(super) fn new(driver: &'a Driver) -> Self {
        Self {
            driver,
            by_partition: HashMap::new(),
            check_leases_at: Instant::now(),
            in_flight: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    pub(super) fn push(&mut self, message: Message, reply: Reply) {
        let entry = Entry::new(message, reply);
        self.queue_for(&entry.message).push_back(entry);
    }

    fn queue_for(&mut self, message: &Message) -> &mut VecDeque<Entry> {
        let partition = message.partition().to_owned();
        &mut self.by_partition.entry(partition).or_default().0
    }

    /// Returns all queued messages to the outbox.
    pub(super) fn clear(&mut self) {
        for (_, mut queue) in self.by_partition.drain() {
            queue.defer(LEASE_EXPIRED, None);
        }
    }

    /// Passes every batch that may be sent now to `start`, and returns when to call this again.
    pub(super) fn start_batches(
        &mut self,
        is_stopping: bool,
        mut start: impl FnMut(Batch<'a>),
    ) -> Option<Instant> {
        let now = Instant::now();
        if self.check_leases_at <= now {
            self.check_leases_at = now + LEASE_CHECK_INTERVAL;
            let queues = self.by_partition.values_mut();
            queues.for_each(Queue::release_expired);
        }
        let mut wake_at = self.check_leases_at;
        // Oldest first, because the partitions compete for the rate limit.
        let mut queues: Vec<_> = self.by_partition.iter_mut().collect();
        queues.sort_by_key(|(_, queue)| queue.0.front().map(|entry| entry.queued_at));
        for (partition, queue) in queues {
            let is_busy = self.in_flight >= BUSY_MESSAGES;
            let mut start = |batch: Batch<'a>| {
                self.in_flight += batch.messages.len();
                start(batch);
            };
            let retry_at =
                queue.start_batches(self.driver, partition, is_stopping, is_busy, &mut start);
            wake_at = wake_at.min(retry_at.unwrap_or(wake_at));
        }
        self.by_partition.retain(|_, queue| !queue.0.is_empty());
        (!self.is_empty()).then_some(wake_at)
    }

    /// Reports the outcomes of a batch, or queues its messages again for bisection.
    pub(super) fn finish(&mut self, batch: FinishedBatch) {
        self.in_flight -= batch.messages.len();
        let entries = batch.messages.into_iter().zip(batch.replies);
        match batch.result {
            BatchResult::Outcomes(outcomes) => {
                // The breaker waits for a delay that covers the batch, so its rows need no update.
                let is_batch_delayed = requested_delay(&outcomes).is_some();
                for ((message, reply), mut outcome) in entries.zip(outcomes) {
                    if let Outcome::Throttled { retry_after, .. } = &mut outcome {
                        let deferral = self.driver.deferral(message.partition());
                        let needs_update = deferral.is_some() || !is_batch_delayed;
                        *retry_after = retry_after.or(deferral).filter(|_| needs_update);
                    }
                    reply.send(&message, &outcome);
                }
            }
            BatchResult::Overloaded(reason) => {
                for (message, reply) in entries {
                    let deferral = self.driver.deferral(message.partition());
                    reply.send(&message, &Outcome::throttled(&reason, deferral));
                }
            }
            BatchResult::Bisect => {
                for (message, reply) in entries.rev() {
                    let entry = Entry::new(message, reply);
                    self.queue_for(&entry.message).push_front(entry);
                }
            }
            BatchResult::Aborted => {
                let outcome = Outcome::throttled(LEASE_EXPIRED, None);
                entries.for_each(|(message, reply)| reply.send(&message, &outcome));
            }
        }
    }
}

impl Entry {
    fn new(message: Message, reply: Reply) -> Self {
        Self {
            message,
            reply,
            queued_at: Instant::now(),
        }
    }
}

impl Queue {
    /// Starts batches until the driver refuses. Returns when to try again, if that is known.
    fn start_batches<'a>(
        &mut self,
        driver: &'a Driver,
        partition: &str,
        is_stopping: bool,
        is_busy: bool,
        start: &mut impl FnMut(Batch<'a>),
    ) -> Option<Instant> {
        let now = Instant::now();
        loop {
            let queued_at = self.0.front()?.queued_at;
            let fill_until = queued_at + FILL_DELAY;
            if is_busy && now < fill_until && driver.can_fill_batch(partition, self.0.len()) {
                return Some(fill_until);
            }
            if driver.needs_probe(partition) {
                if now < queued_at + PROBE_DELAY {
                    return Some(queued_at + PROBE_DELAY);
                }
                self.sort_for_probe(driver);
            }
            let head = &self.0.front()?.message;
            if !head.deadline.is_valid() {
                self.release_expired();
                continue;
            }
            // Keep retries apart, so that a poison message does not fail new messages again.
            let fits = |message: &&Message| {
                (message.attempt > 1) == (head.attempt > 1) && message.deadline.is_valid()
            };
            let others = self.0.iter().skip(1).map(|entry| &entry.message);
            let messages = std::iter::once(head).chain(others.take_while(fits));
            let fallback = match driver.try_acquire(partition, messages) {
                Ok(slot) => {
                    let entries = self.0.drain(..slot.size);
                    let (messages, replies) = entries.map(|it| (it.message, it.reply)).unzip();
                    start(Batch {
                        slot,
                        messages,
                        replies,
                    });
                    continue;
                }
                Err(Blocked::RateLimited(_)) if is_stopping => {
                    self.defer(UNAVAILABLE, None);
                    return None;
                }
                Err(Blocked::RateLimited(until)) => return Some(until),
                Err(Blocked::Busy(_)) if partition.is_empty() => return None,
                Err(Blocked::Busy(progress_at)) => {
                    let deadline = progress_at.min(queued_at) + MAX_PARTITION_WAIT;
                    if now < deadline {
                        return Some(deadline);
                    }
                    SLOW
                }
                Err(Blocked::Suspended | Blocked::Open(_)) => UNAVAILABLE,
            };
            let reason = driver.last_error(partition);
            let reason = reason.as_deref().unwrap_or(fallback);
            self.defer(reason, driver.deferral(partition));
        }
    }

    /// Sorts the messages by how likely they are to succeed, which selects the probe and the
    /// messages that follow it.
    ///
    /// Those with the fewest failures come first. Ties are broken either at random or in favor of
    /// the newest, which is least likely to belong to a run of poison messages.
    fn sort_for_probe(&mut self, driver: &Driver) {
        let prefers_newest: bool = rand::random();
        self.0.make_contiguous().sort_by_cached_key(|entry| {
            let tiebreak = if prefers_newest {
                entry.message.row.created_at()
            } else {
                rand::random()
            };
            let is_suspect = driver.is_suspect(&entry.message);
            (entry.message.attempt, is_suspect, Reverse(tiebreak))
        });
    }

    fn defer(&mut self, reason: &str, delay: Option<Duration>) {
        let outcome = Outcome::throttled(reason, delay);
        self.0
            .drain(..)
            .for_each(|it| it.reply.send(&it.message, &outcome));
    }

    /// Releases the messages whose lease has ended, since another instance may now deliver them.
    fn release_expired(&mut self) {
        let entries = self.0.drain(..);
        let (valid, expired) = entries.partition(|entry| entry.message.deadline.is_valid());
        self.0 = valid;
        Self(expired).defer(LEASE_EXPIRED, None);
    }
}
