//! The rendered messages that wait for a [`BatchSlot`], in one queue per partition and [`Group`].
//!
//! A queued message holds one of the sink's permits, so it stays only while the sink is making
//! progress. Otherwise it is *deferred*: it goes back to the outbox without using an attempt. Only
//! its first deferral updates the row.
//!
//! The messages of a run wait as one entry. Those that do not fit in its batch are queued again
//! once that has succeeded. After a failure, the remainder of the run gets no outcome.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*, *run* and *probe*.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    iter::{once, repeat},
    mem,
    time::Duration,
};

use hashbrown::HashMap;
use toa_outbox_core::{
    model::failure::Reason, routing::message::Message, sink::Outcome,
    util::clock::LEASE_CHECK_INTERVAL,
};
use tokio::time::Instant;

use super::{
    handle::Handling,
    job::{Jobs, Reply, Run},
};
use crate::pipeline::driver::{
    BatchResult, BatchSlot, Blocked, Driver, Group, LEASE_EXPIRED, Load, MIN_BACKOFF,
};

/// How long messages wait for a busy partition, while they hold permits that the others need.
const MAX_PARTITION_WAIT: Duration = Duration::from_secs(3);

/// How long retries give way to other messages, so that they too fill batches.
const RETRY_YIELD: Duration = Duration::from_millis(2500);

/// How long to collect messages before choosing a probe among them.
const PROBE_DELAY: Duration = Duration::from_millis(50);

/// The most messages of a queue that stay in it while a backoff is about to end.
const MAX_PROBE_CANDIDATES: usize = 100;

/// From this many messages in flight, a partition lets a further batch fill for up to
/// [`FILL_DELAY`]. Many partitions would otherwise split the load into batches of a few messages.
const BUSY_MESSAGES: usize = 200;
const FILL_DELAY: Duration = Duration::from_millis(10);

const UNAVAILABLE: &str = "not sent: the sink is temporarily unavailable";
const SLOW: &str = "not sent: the destination is slow or unresponsive";

struct Entry {
    message: Message,
    reply: Reply,
    /// The messages that must follow this one.
    followers: Run,
    /// How many of the messages, including the first, may share a batch.
    len: usize,
    /// Of the message and its followers.
    load: Load,
    queued_at: Instant,
    /// The end of the backoff for which it has stayed in the queue, as a candidate for the probe.
    kept_until: Option<Instant>,
}

pub(super) struct Batch<'a> {
    slot: BatchSlot<'a>,
    contents: Contents,
}

struct Contents {
    messages: Vec<Message>,
    replies: Vec<Reply>,
    /// For each entry, how many of its messages the batch has, and the others.
    entries: Vec<(usize, Run)>,
}

pub(super) struct FinishedBatch {
    result: BatchResult,
    contents: Contents,
}

impl Batch<'_> {
    pub(super) async fn send(mut self) -> FinishedBatch {
        FinishedBatch {
            result: self.slot.send(&mut self.contents.messages).await,
            contents: self.contents,
        }
    }
}

pub(super) struct Queues<'a> {
    driver: &'a Driver,
    pub(super) jobs: Jobs,
    by_partition: HashMap<String, HashMap<Group, Queue>>,
    /// The value of [`Driver::openings`] when the messages were last grouped.
    openings: u64,
    check_leases_at: Instant,
    /// The number of messages in the batches that have started and not finished.
    in_flight: usize,
}

/// What a queue needs to know to start batches.
#[derive(Clone, Copy)]
struct Turn<'a> {
    partition: &'a str,
    /// Whether the messages wait for the whole sink. Their permits are then of no use to others.
    is_main: bool,
    is_stopping: bool,
    /// Whether [`BUSY_MESSAGES`] are in flight.
    is_busy: bool,
    now: Instant,
}

/// What a queue does when the driver refuses its next batch.
enum Fallback {
    /// Keeps the messages until the driver changes, or at most until this time.
    Wait(Option<Instant>),
    /// Keeps some messages until the backoff ends at this time, as candidates for the probe.
    AwaitProbe(Instant),
    /// Defers the messages, with this reason unless the driver knows a better one.
    Postpone(&'static str),
    /// Returns the messages to the outbox without a delay, because the worker is stopping.
    GiveUp,
}

#[derive(Default)]
struct Queue {
    entries: VecDeque<Entry>,
    /// When it last started a batch.
    served_at: Option<Instant>,
    /// Whether it goes next, before a batch of another queue can raise the batch size again.
    is_bisecting: bool,
}

impl<'a> Queues<'a> {
    pub(super) fn new(driver: &'a Driver) -> Self {
        Self {
            driver,
            jobs: Jobs::default(),
            by_partition: HashMap::new(),
            openings: 0,
            check_leases_at: Instant::now(),
            in_flight: 0,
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

        let queues = mem::take(&mut self.by_partition).into_values().flatten();
        for entry in queues.flat_map(|(_, queue)| queue.entries) {
            let queue = queue_for(&mut self.by_partition, &entry, self.driver);
            queue.entries.push_back(entry);
        }
    }

    /// Returns all queued messages to the outbox.
    pub(super) fn clear(&mut self) {
        for (_, mut queue) in mem::take(&mut self.by_partition).into_values().flatten() {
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
        for (partition, by_group) in &mut self.by_partition {
            queues.extend(
                by_group
                    .iter_mut()
                    .map(|(group, queue)| (partition, *group, queue)),
            );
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
        for (partition, group, queue) in queues {
            let turn = Turn {
                partition,
                // Queued messages hold permits that the whole sink shares. So the queue of a named
                // partition or a failing event waits only briefly for a slot, and is then deferred.
                // Any other queue is *main*: it is busy only when the sink itself is, so deferring
                // it would help nobody, and it waits without a time limit.
                is_main: partition.is_empty() && !matches!(group, Group::HeldEvent(_)),
                is_stopping,
                // Under load, queues wait briefly to fill their batches.
                is_busy: self.in_flight >= BUSY_MESSAGES,
                now: Instant::now(),
            };
            let retry_at = queue.start_batches(self.driver, &mut self.jobs, turn, |batch| {
                self.in_flight += batch.contents.messages.len();
                start(batch);
            });
            if let Some(retry_at) = retry_at {
                wake_at = wake_at.min(retry_at);
            }
        }

        self.by_partition.retain(|_, by_group| {
            by_group.retain(|_, queue| !queue.entries.is_empty());
            !by_group.is_empty()
        });

        (!self.is_empty()).then_some(wake_at)
    }

    /// Reports the outcomes of a batch, or queues its messages again for bisection.
    pub(super) fn finish(&mut self, FinishedBatch { result, contents }: FinishedBatch) {
        self.in_flight -= contents.messages.len();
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
    by_partition: &'q mut HashMap<String, HashMap<Group, Queue>>,
    Entry { message, reply, .. }: &Entry,
    driver: &Driver,
) -> &'q mut Queue {
    let group = match driver.group(message) {
        Group::New(flow) if reply.is_light => Group::Light(flow),
        group => group,
    };
    by_partition
        .entry_ref(message.partition())
        .or_default()
        .entry(group)
        .or_default()
}

impl Entry {
    fn new((message, reply): (Message, Reply), followers: Run, driver: &Driver) -> Self {
        let following = followers.iter().map(|(message, _)| message);
        let mut entry = Self {
            len: 1 + followers.len(),
            load: Load::of(once(&message).chain(following)),
            queued_at: Instant::now(),
            kept_until: None,
            message,
            reply,
            followers,
        };

        if entry.len > 1 {
            entry.len = driver.count_batchable(entry.message.partition(), entry.messages());
        }

        entry
    }

    /// Returns the messages that may share a batch.
    fn messages(&self) -> impl Iterator<Item = &Message> {
        let followers = self.followers.iter().map(|(message, _)| message);
        once(&self.message).chain(followers).take(self.len)
    }
}

impl From<VecDeque<Entry>> for Queue {
    fn from(entries: VecDeque<Entry>) -> Self {
        Self {
            entries,
            ..Self::default()
        }
    }
}

impl Queue {
    /// Orders the queues by how long they have been waiting for their turn.
    fn rank(&self, group: Group) -> impl Ord + use<> {
        let mut queued_at = self.entries.front().map(|entry| entry.queued_at);
        if group == Group::Retried {
            queued_at = queued_at.map(|at| at + RETRY_YIELD);
        }

        let waits_since = self.served_at.max(queued_at);
        (!self.is_bisecting, waits_since, self.served_at)
    }

    /// Starts batches until the queue is empty or the driver refuses. Returns when to try again, or
    /// `None` if the queue is empty or has to wait for a change of the driver.
    fn start_batches<'a>(
        &mut self,
        driver: &'a Driver,
        jobs: &mut Jobs,
        turn: Turn<'_>,
        mut start: impl FnMut(Batch<'a>),
    ) -> Option<Instant> {
        loop {
            let first = self.entries.front()?;
            let queued_at = first.queued_at;

            // Under load, give the batch a moment to fill.
            let fill_until = queued_at + FILL_DELAY;
            if turn.is_busy
                && turn.now < fill_until
                && driver.can_fill_batch(turn.partition, self.batchable_len())
            {
                return Some(fill_until);
            }

            // Collect several messages, and then move the one most likely to succeed to the front.
            // A poison message as the probe would keep the breaker open.
            if driver.needs_probe(&first.message) {
                let probe_at = queued_at + PROBE_DELAY;
                if turn.now < probe_at {
                    return Some(probe_at);
                }
                self.sort_for_probe(driver);
            }

            let leader = &self.entries.front()?.message;
            // Our lease on the row has ended, so another instance may be sending it.
            if !leader.deadline.is_valid() {
                self.release_expired(jobs);
                continue;
            }

            match driver.try_acquire(turn.partition, self.batchable_with(leader)) {
                Ok(slot) => {
                    self.served_at = Some(turn.now);
                    // The halves of a failed batch go before other queues, but only for one turn.
                    self.is_bisecting = false;
                    let contents = self.take(slot.size);
                    start(Batch { slot, contents });
                }
                Err(blocked) => match self.fallback(blocked, turn, queued_at) {
                    Fallback::Wait(until) => return until,
                    // The breaker's backoff ends soon. Keep some messages as candidates for its
                    // probe, and defer the others.
                    Fallback::AwaitProbe(until) => {
                        self.keep_for_probe(driver, jobs, until, turn.now);
                        return Some(until);
                    }
                    // These two defer all messages, which ends the loop: `Postpone` because the
                    // sink is slow or unavailable, and `GiveUp` because the worker is stopping.
                    Fallback::Postpone(reason) => self.postpone(driver, jobs, reason),
                    Fallback::GiveUp => self.defer(jobs, UNAVAILABLE.into(), None),
                },
            }
        }
    }

    /// Counts the messages that may be in the next batches.
    fn batchable_len(&self) -> usize {
        self.entries.iter().map(|entry| entry.len).sum()
    }

    /// Returns `leader`, which is the first message, and those that may share its batch. The first
    /// message of an entry carries the load of the whole entry.
    fn batchable_with(&self, leader: &Message) -> impl Iterator<Item = (&Message, Load)> {
        let mut messages = self.entries.iter().flat_map(|entry| {
            let loads = once(entry.load).chain(repeat(Load::default()));
            entry.messages().zip(loads)
        });
        let first = messages.next();

        // The queue of a half-open breaker, and a run, can have both retries and new messages.
        let following = messages.take_while(|(message, _)| {
            (message.attempt > 1) == (leader.attempt > 1) && message.deadline.is_valid()
        });
        first.into_iter().chain(following)
    }

    /// Decides what becomes of the messages, which have waited since `queued_at`.
    fn fallback(&self, blocked: Blocked, turn: Turn<'_>, queued_at: Instant) -> Fallback {
        match blocked {
            Blocked::RateLimited(_) if turn.is_stopping => Fallback::GiveUp,
            Blocked::RateLimited(until) => Fallback::Wait(Some(until)),
            Blocked::Busy(_) if turn.is_main => Fallback::Wait(None),
            Blocked::Busy(progress_at) => {
                let deadline = progress_at.min(queued_at) + MAX_PARTITION_WAIT;
                if turn.now < deadline {
                    Fallback::Wait(Some(deadline))
                } else {
                    Fallback::Postpone(SLOW)
                }
            }
            Blocked::Open(until) if self.awaits_probe(until, turn.now) => {
                Fallback::AwaitProbe(until)
            }
            Blocked::Open(_) | Blocked::Suspended => Fallback::Postpone(UNAVAILABLE),
        }
    }

    /// Returns `true` if the messages stay queued until the backoff ends at `until`. They stay for
    /// one backoff only, or a series of short ones would hold their permits indefinitely.
    fn awaits_probe(&self, until: Instant, now: Instant) -> bool {
        let is_first = |entry: &Entry| entry.kept_until.is_none_or(|kept| kept == until);
        until <= now + MIN_BACKOFF && self.entries.iter().all(is_first)
    }

    /// Keeps the first messages for the backoff that ends at `until`, and defers the others.
    fn keep_for_probe(&mut self, driver: &Driver, jobs: &mut Jobs, until: Instant, now: Instant) {
        let kept = self.entries.len().min(MAX_PROBE_CANDIDATES);
        let mut surplus = Self::from(self.entries.split_off(kept));
        surplus.postpone(driver, jobs, UNAVAILABLE);

        for entry in &mut self.entries {
            entry.queued_at = now;
            entry.kept_until = Some(until);
        }
    }

    /// Defers all messages for as long as the driver expects the first to be held up.
    fn postpone(&mut self, driver: &Driver, jobs: &mut Jobs, default_reason: &str) {
        if let Some(Entry { message, .. }) = self.entries.front() {
            let reason = driver.last_error(message);
            let delay = driver.deferral(message);
            self.defer(jobs, reason.unwrap_or_else(|| default_reason.into()), delay);
        }
    }

    /// Removes the first `size` messages that may share a batch.
    fn take(&mut self, size: usize) -> Contents {
        let mut contents = Contents {
            messages: Vec::with_capacity(size),
            replies: Vec::with_capacity(size),
            entries: Vec::new(),
        };

        while contents.messages.len() < size
            && let Some(mut entry) = self.entries.pop_front()
        {
            let len = entry.len.min(size - contents.messages.len());
            let followers = entry.followers.drain(..len - 1);
            for (message, reply) in once((entry.message, entry.reply)).chain(followers) {
                contents.messages.push(message);
                contents.replies.push(reply);
            }
            contents.entries.push((len, entry.followers));
        }

        contents
    }

    /// Sorts the messages by how likely they are to succeed, which selects the probe and the
    /// messages that follow it.
    ///
    /// Those with the fewest failures come first. Ties are broken either at random or in favor of
    /// the newest, which is least likely to belong to a series of poison messages. Some probes
    /// prefer a second attempt instead, in case the destination fails every first one.
    fn sort_for_probe(&mut self, driver: &Driver) {
        let prefers_newest: bool = rand::random();
        let preferred_attempt = driver.attempt_for_probe();

        self.entries
            .make_contiguous()
            .sort_by_cached_key(|Entry { message, .. }| {
                let tiebreak = if prefers_newest {
                    message.row.created_at()
                } else {
                    rand::random()
                };
                (
                    message.attempt != preferred_attempt,
                    message.attempt,
                    driver.is_suspect(message),
                    message.is_waiting,
                    Reverse(tiebreak),
                )
            });
    }

    /// Returns all messages to the outbox. Only the first of each run gets an outcome.
    fn defer(&mut self, jobs: &mut Jobs, reason: Reason, delay: Option<Duration>) {
        let outcome = Outcome::throttled(reason, delay);
        for entry in self.entries.drain(..) {
            match delay {
                Some(delay) if entry.message.is_waiting => jobs.leave_waiting(entry.reply, delay),
                _ => jobs.record(entry.reply, &entry.message, &outcome, Handling::HeldBack),
            }
            jobs.release_run(entry.followers);
        }
    }

    /// Releases the messages whose lease has ended, since another instance may now deliver them.
    fn release_expired(&mut self, jobs: &mut Jobs) {
        let (valid, expired): (_, VecDeque<_>) = self
            .entries
            .drain(..)
            .partition(|entry| entry.message.deadline.is_valid());
        self.entries = valid;
        Self::from(expired).defer(jobs, LEASE_EXPIRED.into(), None);
    }
}
