//! The rendered messages that wait for a slot, in one queue per partition, [`Group`] and flow.
//!
//! A queued message holds one of the sink's permits, so it stays only while its destination keeps
//! up. Otherwise it is *deferred*: it goes back to the outbox without using an attempt. Only its
//! first deferral updates the row.
//!
//! A queue is *slow* if its messages wait long for a slot. The slow queues together hold at most
//! half of the permits that are left for a backlog, so a pump gets past their rows to the others.
//! Deferred rows stay due, and are therefore sent at once if the destination speeds up.
//!
//! The messages of a run wait as one entry. Those that do not fit in its batch are queued again
//! once that has succeeded. After a failure, the remainder of the run gets no outcome.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*, *run* and *probe*.

use std::{mem, time::Duration};

use hashbrown::HashMap;
use toa_outbox_core::{
    routing::message::Message, sink::Outcome, util::clock::LEASE_CHECK_INTERVAL,
};
use tokio::time::Instant;

use super::{
    batch::{Batch, Contents, FinishedBatch},
    handle::Handling,
    job::{Jobs, Run},
    queue::{Entry, Queue, Turn},
};
use crate::pipeline::driver::{BatchResult, Driver, FlowId, Group, LEASE_EXPIRED, Load};

/// How long messages may wait for a slot, for each row of the backlog that may be in flight. A
/// destination that takes 750 messages per second is thus never slow.
const WAIT_PER_ROW: Duration = Duration::from_micros(1333);
const MIN_WAIT: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(3);

/// From this many messages in flight, a partition lets a further batch fill briefly. Many
/// partitions would otherwise split the load into batches of a few messages.
const BUSY_MESSAGES: usize = 200;

pub(super) struct Queues<'a> {
    driver: &'a Driver,
    pub(super) jobs: Jobs,
    by_partition: HashMap<String, PartitionQueues>,
    /// The value of [`Driver::openings`] when the messages were last grouped.
    openings: u64,
    check_leases_at: Instant,
    /// The messages in the batches that have started and not finished.
    in_flight: Load,
    /// The most that a backlog may have in flight or queued.
    capacity: Load,
    /// How long a message may wait for a slot before its queue is slow.
    max_wait: Duration,
}

#[derive(Default)]
struct PartitionQueues {
    queues: HashMap<(Group, FlowId), Queue>,
    /// Whether each flow has its own queues. A sink that sends batches gets those only once a queue
    /// is slow, because they fill no batch.
    is_split: bool,
}

impl<'a> Queues<'a> {
    /// `capacity` is the part of the sink's in-flight limit that a backlog may use.
    pub(super) fn new(driver: &'a Driver, capacity: Load) -> Self {
        let rows = u32::try_from(capacity.messages).unwrap_or(u32::MAX);
        Self {
            driver,
            jobs: Jobs::default(),
            by_partition: HashMap::new(),
            openings: 0,
            check_leases_at: Instant::now(),
            in_flight: Load::default(),
            capacity,
            max_wait: (WAIT_PER_ROW * rows).clamp(MIN_WAIT, MAX_WAIT),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    /// Renders the next row of the jobs, and queues its messages.
    pub(super) fn render_next(&mut self) {
        self.jobs.render_next(|leader, followers| {
            let entry = Entry::new(leader, followers, self.driver);
            let queue = queue_for(&mut self.by_partition, &entry, self.driver);
            queue.entries.push_back(entry);
        });
    }

    /// Queues messages that were in a batch, or had to wait for one, ahead of the others.
    /// Returns their queue, unless `run` is empty.
    fn requeue(&mut self, mut run: Run) -> Option<&mut Queue> {
        let leader = run.pop_front()?;
        let entry = Entry::new(leader, run, self.driver);
        let queue = queue_for(&mut self.by_partition, &entry, self.driver);
        queue.entries.push_front(entry);
        Some(queue)
    }

    /// Moves the messages that a breaker has begun to hold back out of the way of the others.
    fn regroup(&mut self) {
        let openings = self.driver.openings();
        if mem::replace(&mut self.openings, openings) == openings {
            return;
        }

        for partition in self.by_partition.values_mut() {
            partition.regroup(self.driver);
        }
    }

    /// Returns all queued messages to the outbox.
    pub(super) fn clear(&mut self) {
        let partitions = mem::take(&mut self.by_partition).into_values();
        for mut queue in partitions.flat_map(|partition| partition.queues.into_values()) {
            queue.defer(&mut self.jobs, LEASE_EXPIRED.into(), None);
        }
    }

    /// Passes every batch that may be sent now to `start`. Returns when to call this again, or
    /// `None` if nothing is queued. If `is_stopping`, messages do not wait for the rate limit.
    ///
    /// A partition has one queue per `Group`, so that troubled messages do not delay the others.
    /// New, postponed and retried messages are separate groups. So are those that wait for the
    /// partition's open breaker (`Held`) or for that of one failing event name (`HeldEvent`).
    pub(super) fn start_batches(
        &mut self,
        is_stopping: bool,
        mut start: impl FnMut(Batch<'a>),
    ) -> Option<Instant> {
        // If a breaker has opened since the last call, reassign the queued messages to their
        // groups, which moves those that it holds back to a `Held` or `HeldEvent` queue.
        self.regroup();

        let mut queues = Vec::new();
        for (name, partition) in &mut self.by_partition {
            let by_group = partition.queues.iter_mut();
            queues.extend(by_group.map(|((group, _), queue)| (name, *group, queue)));
        }

        // Periodically drop the messages whose lease has ended: another instance may now send them.
        let now = Instant::now();
        if self.check_leases_at <= now {
            self.check_leases_at = now + LEASE_CHECK_INTERVAL;
            for (_, _, queue) in &mut queues {
                queue.release_expired(&mut self.jobs);
            }
        }

        // The queues compete for the concurrency and the rate limit, so they take turns. `rank`
        // puts a queue that is splitting a failed batch first, and then the one that has waited
        // longest. Retries count as having arrived a little later, to give way to new messages.
        queues.sort_by_key(|(_, group, queue)| queue.rank(*group));
        let mut wake_at = self.check_leases_at;
        for (partition, _, queue) in queues {
            let turn = Turn {
                partition,
                is_stopping,
                is_busy: self.in_flight.messages >= BUSY_MESSAGES,
                max_wait: self.max_wait,
                now,
            };
            let retry_at = queue.start_batches(self.driver, &mut self.jobs, turn, |batch| {
                self.in_flight = self.in_flight + batch.contents.load;
                start(batch);
            });
            if let Some(retry_at) = retry_at {
                wake_at = wake_at.min(retry_at);
            }
        }

        self.by_partition.retain(|_, partition| {
            partition
                .queues
                .retain(|_, queue| !queue.entries.is_empty());
            !partition.queues.is_empty()
        });
        if self.split_slow() {
            wake_at = now;
        } else {
            self.shed(now);
        }

        (!self.is_empty()).then_some(wake_at)
    }

    /// Separates the flows of each partition that has become slow, because only one may be the
    /// cause. Returns `true` if there was such a partition.
    fn split_slow(&mut self) -> bool {
        let mut has_split = false;
        for partition in self.by_partition.values_mut() {
            if !partition.is_split && partition.queues.values().any(|queue| queue.is_slow()) {
                partition.is_split = true;
                partition.regroup(self.driver);
                has_split = true;
            }
        }
        has_split
    }

    /// Limits the slow queues to equal shares of half of the capacity that no batch holds.
    fn shed(&mut self, now: Instant) {
        let partitions = self.by_partition.values_mut();
        let slow: Vec<_> = partitions
            .flat_map(|partition| partition.queues.values_mut())
            .filter(|queue| queue.is_slow())
            .collect();
        if slow.is_empty() {
            return;
        }

        let share = (self.capacity - self.in_flight) / (2 * slow.len());
        for queue in slow {
            queue.shed(share, self.driver, &mut self.jobs, now);
        }
    }

    /// Reports the outcomes of a batch, or queues its messages again for bisection.
    pub(super) fn finish(&mut self, FinishedBatch { result, contents }: FinishedBatch) {
        self.in_flight = self.in_flight - contents.load;
        match self.outcomes(result, &contents.messages) {
            Some(outcomes) => self.report(contents, outcomes),
            None => self.bisect(contents),
        }
    }

    /// Puts the messages back at the front of their queues, in their original order and runs.
    fn bisect(&mut self, contents: Contents) {
        let mut sent = contents.messages.into_iter().zip(contents.replies).rev();
        for (len, mut run) in contents.entries.into_iter().rev() {
            for message in sent.by_ref().take(len) {
                run.push_front(message);
            }
            if let Some(queue) = self.requeue(run) {
                queue.is_bisecting = true;
            }
        }
    }

    /// Records the outcomes of each run up to its first failure. The remainder of a failed run
    /// gets no outcome, and the unsent part of a successful one is queued again.
    fn report(&mut self, contents: Contents, outcomes: Vec<Outcome>) {
        let mut sent = contents
            .messages
            .into_iter()
            .zip(contents.replies)
            .zip(outcomes);
        for (len, unsent) in contents.entries {
            let mut has_failed = false;
            for ((message, reply), outcome) in sent.by_ref().take(len) {
                if has_failed {
                    self.jobs.release(reply);
                } else {
                    has_failed = outcome.error().is_some();
                    self.jobs.record(reply, &message, &outcome, Handling::Sent);
                }
            }

            if has_failed {
                self.jobs.release_run(unsent);
            } else {
                self.requeue(unsent);
            }
        }
    }

    /// Returns the outcome of each message of a batch, or `None` if it is to be bisected.
    fn outcomes(&self, result: BatchResult, messages: &[Message]) -> Option<Vec<Outcome>> {
        let mut outcomes = match result {
            BatchResult::Outcomes(outcomes) => outcomes,
            BatchResult::Overloaded(reason) => vec![Outcome::throttled(reason, None)],
            BatchResult::Bisect => return None,
            BatchResult::Aborted => {
                let outcome = Outcome::throttled(LEASE_EXPIRED, None);
                return Some(vec![outcome; messages.len()]);
            }
        };

        for (message, outcome) in messages.iter().zip(&mut outcomes) {
            if let Outcome::Throttled { retry_after, .. } = outcome {
                *retry_after = retry_after.or_else(|| self.driver.deferral(message));
            }
        }
        Some(outcomes)
    }
}

fn queue_for<'q>(
    by_partition: &'q mut HashMap<String, PartitionQueues>,
    entry: &Entry,
    driver: &Driver,
) -> &'q mut Queue {
    let partition = by_partition.entry_ref(entry.message.partition());
    let new = || PartitionQueues {
        is_split: driver.limits.batch_size == 1,
        ..PartitionQueues::default()
    };
    partition.or_insert_with(new).queue_for(entry, driver)
}

impl PartitionQueues {
    fn queue_for(&mut self, Entry { message, reply, .. }: &Entry, driver: &Driver) -> &mut Queue {
        let group = match driver.group(message) {
            Group::New if reply.is_light => Group::Light,
            group => group,
        };

        // The candidates for a probe must share a queue, so that the best of them is chosen.
        let is_held = matches!(group, Group::Held | Group::HeldEvent(_));
        let flow = if self.is_split && !is_held {
            FlowId::of(message)
        } else {
            FlowId::default()
        };
        self.queues.entry((group, flow)).or_default()
    }

    /// Moves each message to the queue that it would get now.
    fn regroup(&mut self, driver: &Driver) {
        let queues = mem::take(&mut self.queues).into_values();
        for entry in queues.flat_map(|queue| queue.entries) {
            self.queue_for(&entry, driver).entries.push_back(entry);
        }
    }
}
