//! One queue of rendered messages, which starts batches or returns the messages to the outbox.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition*, *run* and *probe*.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    iter::{once, repeat},
    time::Duration,
};

use toa_outbox_core::{model::failure::Reason, routing::message::Message, sink::Outcome};
use tokio::time::Instant;

use super::{
    batch::{Batch, Contents},
    handle::Handling,
    job::{Jobs, Reply, Run},
};
use crate::pipeline::driver::{Blocked, Driver, Group, LEASE_EXPIRED, Load, MIN_BACKOFF};

/// How long retries give way to other messages, so that they too fill batches.
const RETRY_YIELD: Duration = Duration::from_millis(2500);

/// How long an overflowing queue gives way. It would otherwise take each slot that it frees.
const SLOW_YIELD: Duration = Duration::from_secs(2);

/// How long to collect messages before choosing a probe among them.
const PROBE_DELAY: Duration = Duration::from_millis(50);

/// The most messages of a queue that stay in it while a backoff is about to end.
const MAX_PROBE_CANDIDATES: usize = 100;

/// How long a further batch of a busy partition may fill.
const FILL_DELAY: Duration = Duration::from_millis(10);

/// A slow queue stays so until its messages wait this many times less than made it slow.
const RECOVERY_FACTOR: u32 = 4;

const UNAVAILABLE: &str = "not sent: the sink is temporarily unavailable";
const SLOW: &str = "not sent: the destination is slow or unresponsive";

pub(super) struct Entry {
    pub(super) message: Message,
    pub(super) reply: Reply,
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

/// What a queue needs to know to start batches.
#[derive(Clone, Copy)]
pub(super) struct Turn<'a> {
    pub(super) partition: &'a str,
    pub(super) is_stopping: bool,
    /// Whether so many messages are in flight that a further batch should fill first.
    pub(super) is_busy: bool,
    /// How long a message may wait for a busy destination before its queue is slow.
    pub(super) max_wait: Duration,
    pub(super) now: Instant,
}

/// What a queue does when the driver refuses its next batch.
enum Fallback {
    /// Keeps the messages until a batch has ended.
    AwaitSlot,
    /// Keeps the messages until the rate limit admits a batch at this time.
    AwaitRate(Instant),
    /// Keeps some messages until the backoff ends at this time, as candidates for the probe.
    AwaitProbe(Instant),
    /// Defers the messages, because the destination is unavailable.
    Postpone,
    /// Returns the messages to the outbox without a delay, because the worker is stopping.
    GiveUp,
}

#[derive(Default)]
pub(super) struct Queue {
    pub(super) entries: VecDeque<Entry>,
    /// When it last started a batch.
    served_at: Option<Instant>,
    /// Whether it goes next, before a batch of another queue can raise the batch size again.
    pub(super) is_bisecting: bool,
    pace: Pace,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Pace {
    #[default]
    Normal,
    /// Its destination cannot keep up, so that it may hold only a share of the permits.
    Slow,
    /// It is slow, and has exceeded that share.
    Overflowing,
}

impl Entry {
    pub(super) fn new((message, reply): (Message, Reply), followers: Run, driver: &Driver) -> Self {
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
    pub(super) fn is_slow(&self) -> bool {
        self.pace != Pace::Normal
    }

    /// Orders the queues by how long they have been waiting for their turn.
    pub(super) fn rank(&self, group: Group) -> impl Ord + use<> {
        let mut queued_at = self.entries.front().map(|entry| entry.queued_at);
        if group == Group::Retried {
            queued_at = queued_at.map(|at| at + RETRY_YIELD);
        }

        let mut waits_since = self.served_at.max(queued_at);
        if self.pace == Pace::Overflowing {
            waits_since = waits_since.map(|at| at + SLOW_YIELD);
        }
        (!self.is_bisecting, waits_since, self.served_at)
    }

    /// Starts batches until the queue is empty or the driver refuses. Returns when to try again, or
    /// `None` if the queue is empty or has to wait for a change of the driver.
    pub(super) fn start_batches<'a>(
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
                Err(blocked) => match self.fallback(blocked, turn) {
                    Fallback::AwaitSlot => return self.record_wait(queued_at, turn),
                    Fallback::AwaitRate(until) => return Some(until),
                    // The breaker's backoff ends soon. Keep some messages as candidates for its
                    // probe, and defer the others.
                    Fallback::AwaitProbe(until) => {
                        self.keep_for_probe(driver, jobs, until, turn.now);
                        return Some(until);
                    }
                    // These two defer all messages, which ends the loop: `Postpone` because the
                    // sink is unavailable, and `GiveUp` because the worker is stopping.
                    Fallback::Postpone => self.postpone(driver, jobs),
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

    /// Decides what becomes of the messages.
    fn fallback(&self, blocked: Blocked, turn: Turn<'_>) -> Fallback {
        match blocked {
            Blocked::RateLimited(_) if turn.is_stopping => Fallback::GiveUp,
            Blocked::RateLimited(until) => Fallback::AwaitRate(until),
            Blocked::Busy if turn.is_stopping && self.is_slow() => Fallback::GiveUp,
            Blocked::Busy => Fallback::AwaitSlot,
            Blocked::Open(until) if self.awaits_probe(until, turn.now) => {
                Fallback::AwaitProbe(until)
            }
            Blocked::Open(_) | Blocked::Suspended => Fallback::Postpone,
        }
    }

    /// Notes that the first message has waited for a slot since `queued_at`. Returns when that
    /// would make the queue slow.
    fn record_wait(&mut self, queued_at: Instant, turn: Turn<'_>) -> Option<Instant> {
        let wait = turn.now.saturating_duration_since(queued_at);
        if wait >= turn.max_wait {
            self.pace = self.pace.max(Pace::Slow);
        } else if wait < turn.max_wait / RECOVERY_FACTOR {
            self.pace = Pace::Normal;
        }

        // A slow queue that is left waiting at a shutdown gives up in its next turn.
        (!self.is_slow() || turn.is_stopping).then(|| queued_at + turn.max_wait)
    }

    /// Defers the newest messages, which exceed `share`. The pump reads them again before the
    /// others are sent, so that the destination stays busy.
    pub(super) fn shed(&mut self, share: Load, driver: &Driver, jobs: &mut Jobs, now: Instant) {
        let mut load = Load::default();
        let is_beyond = |entry: &Entry| {
            load = load + entry.load;
            load.exceeds(share)
        };
        let Some(kept) = self.entries.iter().position(is_beyond) else {
            return;
        };

        self.pace = Pace::Overflowing;

        let first = &self.entries[0];
        let reason = driver.last_error(&first.message);
        let wait = now.saturating_duration_since(first.queued_at);
        let delay = driver.shedding_delay(wait);

        let mut surplus = Self::from(self.entries.split_off(kept));
        surplus.defer(jobs, reason.unwrap_or_else(|| SLOW.into()), Some(delay));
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
        surplus.postpone(driver, jobs);

        for entry in &mut self.entries {
            entry.queued_at = now;
            entry.kept_until = Some(until);
        }
    }

    /// Defers all messages for as long as the driver expects the first to be held up.
    fn postpone(&mut self, driver: &Driver, jobs: &mut Jobs) {
        if let Some(Entry { message, .. }) = self.entries.front() {
            let reason = driver.last_error(message);
            let delay = driver.deferral(message);
            self.defer(jobs, reason.unwrap_or_else(|| UNAVAILABLE.into()), delay);
        }
    }

    /// Removes the first `size` messages that may share a batch.
    fn take(&mut self, size: usize) -> Contents {
        let mut contents = Contents {
            messages: Vec::with_capacity(size),
            replies: Vec::with_capacity(size),
            entries: Vec::new(),
            load: Load::default(),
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
            contents.load = contents.load + entry.load;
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
    pub(super) fn defer(&mut self, jobs: &mut Jobs, reason: Reason, delay: Option<Duration>) {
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
    pub(super) fn release_expired(&mut self, jobs: &mut Jobs) {
        let (valid, expired): (_, VecDeque<_>) = self
            .entries
            .drain(..)
            .partition(|entry| entry.message.deadline.is_valid());
        self.entries = valid;
        Self::from(expired).defer(jobs, LEASE_EXPIRED.into(), None);
    }
}
