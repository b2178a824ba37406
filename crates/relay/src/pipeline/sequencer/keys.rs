//! Decides which rows of each key may be sent next. Performs no I/O.
//!
//! ```text
//!            ┌─ the row follows the key's last ─┐
//!  offer ────┴─► waiting ─► loading ──────────► ready ⇄ sending ─► settling ─► idle
//!                   ▲                             ▲                    │
//!                   └───────── more to load ──────┴── more to send ────┘
//! ```
//!
//! A key sends one run at a time, and the next as soon as the sink has accepted it. Its rows are in
//! flight until their results are stored. The key is *settling* until then if it has nothing to
//! send, or has reached its limit. So it is never looked up, blocked or idle while the outbox does
//! not show what it has sent.
//!
//! A *lookup* is a query for the first outstanding rows of some keys. A key is *long* if its last
//! lookup found more rows than it could queue.
//!
//! The rows of a key are numbered consecutively. A key is *active* while it is in one of the states
//! before `idle`, and its `last` is the number up to which all rows are finished, in flight or
//! queued. It is *blocked* if its head cannot be sent now.
//!
//! Queued rows share a byte `budget`. Half of it is reserved, so that a lookup can queue a small
//! share for each key even while other keys have long queues.
//!
//! See the [glossary](toa_outbox_core::glossary) for *run*, *head* and *parked*.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use hashbrown::HashMap;
use toa_outbox_core::model::{
    failure::Reason,
    row::{RowRef, Sequence},
};
use tokio::time::Instant;

use crate::pipeline::{completion::Chain, limit::WAIT_REFILL};

/// The number of active keys and rows to park at which offers are refused. As many idle keys are
/// remembered, and as many polled rows.
pub(super) const MAX_KEYS: usize = 10_000;

/// The number of rows in flight at which no key sends more. It lets the updates fill their batches.
const MAX_IN_FLIGHT: usize = 4000;

/// The most blocked keys that are remembered. Others only cost more lookups, and are not reported.
const MAX_BLOCKED: usize = 1000;

/// What a lookup may queue for a key whenever it runs. Anything more must fit in half of the
/// budget, because rows behind a slow one stay in memory, and must leave room for other keys.
pub(crate) const SHARE_ROWS: usize = 64;
const SHARE_BYTES: usize = 64 << 10;

/// The most runs that are queued for a key, if that is more than its share.
const MAX_RUNS: usize = 4;

/// How many rows a poll may run ahead of a key's lookups.
const MAX_LEAD: usize = 32;

/// The part of the longest wait that a poll grants to the first active key, for its lookup.
const FIRST_WAIT_DIVISOR: u32 = 10;

/// How many polls pass over the rows of a slow key before they are parked. By then, reading a row
/// again has cost about as much as updating it.
pub(super) const MAX_PASSES: u8 = 8;

/// The keys that may have outstanding rows. `T` is a row that is ready to be sent.
pub(crate) struct Keys<T> {
    active: HashMap<Arc<str>, ActiveKey<T>>,
    /// The keys that have finished recently, each with its [`last`](ActiveKey::last) number.
    idle: HashMap<Arc<str>, Option<i64>>,
    /// The previous generation of `idle`, and when that ended.
    older_idle: (HashMap<Arc<str>, Option<i64>>, Option<Instant>),
    /// A read that began before this time may yield rows that a forgotten key had finished.
    forgotten_at: Option<Instant>,
    /// The keys that need a lookup, oldest first.
    waiting: VecDeque<Arc<str>>,
    /// The keys that the last lookup did not reach. They precede `waiting`, or they could starve.
    unreached: Vec<Arc<str>>,
    /// The keys whose next run may be sent. Each sends one run per turn.
    ready: VecDeque<Arc<str>>,
    blocked: BTreeMap<Arc<str>, BlockedKey>,
    /// Polled rows that have to wait, with their lanes.
    to_park: Vec<(u8, RowRef)>,
    /// The number of rows that were taken from `to_park`, and are not parked yet.
    parking: usize,
    /// The total length of the `polled` lists.
    polled: usize,
    /// The total size of the `queue`s.
    bytes: usize,
    /// The size of the `queue`s at which lookups stop.
    pub(crate) budget: usize,
    /// [`MAX_KEYS`], or fewer for a tenant.
    pub(super) max_keys: usize,
    /// The total of the keys' rows in flight.
    in_flight: usize,
    /// Set when a key cannot continue until the results of its rows are stored.
    pub(crate) awaits_results: bool,
    max_run: usize,
    /// The most rows of one key in flight.
    max_in_flight: usize,
    max_wait: Duration,
    /// Until when polls wait for a key that has no room, rather than pass over its rows. Each
    /// queued row extends this, up to `max_wait` from now.
    wait_until: Instant,
}

struct ActiveKey<T> {
    lane: u8,
    queue: VecDeque<Loaded<T>>,
    /// The number up to which every row is finished, in flight or queued, if that is known.
    last: Option<i64>,
    /// Whether the key needs a lookup once its queue is empty.
    has_more: bool,
    /// The mean size of a row, if the last lookup found more rows than it could queue.
    row_bytes: Option<usize>,
    /// The number after which the next lookup of a long key starts. The index retains the entries
    /// of finished rows for a while, and each lookup would otherwise pass them all.
    after: i64,
    /// The length of the next run. It is 1 after a failure, and doubles with each success.
    window: usize,
    in_flight: usize,
    /// Links the rows in flight.
    chain: Chain,
    is_settling: bool,
    /// Keeps the key from sending, and applies once it has no rows in flight.
    setback: Option<Setback>,
    /// The polled rows that are left to a lookup, and are parked if the key is blocked.
    polled: Vec<(i64, RowRef)>,
    /// The number of the latest row that a poll has passed over.
    passed: i64,
    /// How often a later poll has begun to pass over the same rows again.
    passes: u8,
}

struct BlockedKey {
    lane: u8,
    number: i64,
    reason: Reason,
}

/// What a key has to do because a row of its run is still outstanding.
pub(crate) enum Setback {
    /// Look up which row that is, and whether it is due.
    Retry,
    /// Wait until the row with `number` is offered again.
    Blocked { number: i64, reason: Reason },
}

pub(crate) struct Loaded<T> {
    pub(crate) number: i64,
    pub(crate) bytes: usize,
    /// Whether a delivery of the row has failed. No later row is queued until it is finished.
    pub(crate) has_failed: bool,
    pub(crate) row: T,
}

/// A row that a source has yielded.
pub(crate) struct Offer<'a, T> {
    pub(crate) sequence: &'a Sequence,
    pub(crate) lane: u8,
    /// `None` if only a lookup can tell whether the row may be sent.
    pub(crate) row: Option<Loaded<T>>,
    /// If the row was polled: when that read began, and how to refer to the row.
    pub(crate) poll: Option<(Instant, &'a dyn Fn() -> RowRef)>,
}

/// What a lookup found for one key.
pub(crate) enum Found<T> {
    /// The first outstanding rows, in order. If `has_more`, there may be others.
    Rows {
        rows: Vec<Loaded<T>>,
        has_more: bool,
    },
    /// The first outstanding row cannot be sent now.
    Blocked { number: i64, reason: Reason },
    /// The lookup ended before it reached the key.
    Unreached,
}

impl<T> Found<T> {
    pub(crate) fn nothing() -> Self {
        Self::Rows {
            rows: Vec::new(),
            has_more: false,
        }
    }
}

/// The keys of one lookup.
pub(crate) struct Selection<G> {
    pub(crate) group: G,
    pub(crate) keys: Vec<Arc<str>>,
    /// Set if the only key is known to be long: how many of its rows there is room for.
    pub(crate) room: Option<usize>,
    /// The number up to which the rows are known to be finished.
    pub(crate) after: i64,
}

impl<T> ActiveKey<T> {
    /// Returns `true` if `polled` has room for another row. `total` counts those of all keys.
    fn may_lead(&self, total: usize) -> bool {
        self.polled.is_empty() || (self.polled.len() < MAX_LEAD && total < MAX_KEYS)
    }

    fn capacity(&self) -> usize {
        SHARE_ROWS.max(self.window.saturating_mul(MAX_RUNS))
    }

    /// Returns `true` if the row with `number` is queued or in flight.
    fn holds(&self, number: i64) -> bool {
        let held = (self.queue.len() + self.in_flight) as i64;
        self.last
            .is_some_and(|last| (0..held).contains(&(last - number)))
    }

    /// Notes that a poll has passed over the row with `number`.
    fn pass_over(&mut self, number: i64) {
        if number <= self.passed {
            self.passes = self.passes.saturating_add(1);
        }
        self.passed = number;
    }

    /// Queues the first of `rows`, up to one that has failed, and returns their size. Those beyond
    /// the key's share are queued only while that size `fits` in the budget.
    fn fill(&mut self, rows: Vec<Loaded<T>>, fits: impl Fn(usize) -> bool) -> usize {
        let mut bytes = 0;
        for row in rows {
            let len = self.queue.len();
            let total = bytes + row.bytes;
            let is_within_share = len == 0 || (len < SHARE_ROWS && total <= SHARE_BYTES);
            let has_room = len < self.capacity() && fits(total);
            if !is_within_share && !has_room {
                break;
            }

            bytes = total;
            if row.has_failed {
                self.last = None;
                self.has_more = true;
                self.queue.push_back(row);
                break;
            }
            self.last = Some(row.number);
            self.queue.push_back(row);
        }
        bytes
    }
}

impl<T> Keys<T> {
    pub(crate) fn new(
        max_run: usize,
        max_in_flight: usize,
        budget: usize,
        max_wait: Duration,
    ) -> Self {
        Self {
            active: HashMap::new(),
            idle: HashMap::new(),
            older_idle: (HashMap::new(), None),
            forgotten_at: None,
            waiting: VecDeque::new(),
            unreached: Vec::new(),
            ready: VecDeque::new(),
            blocked: BTreeMap::new(),
            to_park: Vec::new(),
            parking: 0,
            polled: 0,
            bytes: 0,
            budget,
            max_keys: MAX_KEYS,
            in_flight: 0,
            awaits_results: false,
            max_run,
            max_in_flight,
            max_wait,
            wait_until: Instant::now(),
        }
    }

    /// Returns `true` if more keys and rows to park may be held.
    pub(crate) fn has_capacity(&self) -> bool {
        self.active.len() + self.to_park.len() + self.parking < self.max_keys
    }

    /// Returns `true` if a poll should offer its next row of the key `name` now.
    pub(crate) fn is_ready(&self, name: &str) -> bool {
        let is_open =
            |key: &ActiveKey<T>| key.queue.len() < key.capacity() && key.may_lead(self.polled);
        let has_room = self.wants_rows() && self.active.get(name).is_none_or(is_open);
        self.has_capacity() && (has_room || self.wait_deadline().is_none())
    }

    /// Returns `false` if reading further ahead would only take memory.
    pub(super) fn wants_rows(&self) -> bool {
        self.bytes <= self.budget / 4
    }

    /// Returns `true` if no row is queued, in flight or about to be looked up.
    pub(super) fn is_drained(&self) -> bool {
        self.bytes == 0 && self.in_flight == 0 && !self.needs_lookup()
    }

    /// Returns `None` if the keys progress too slowly for a poll to wait for them.
    pub(crate) fn wait_deadline(&self) -> Option<Instant> {
        Some(self.wait_until).filter(|&until| Instant::now() < until)
    }

    /// Lets polls wait for as long as a fast sink would take for `rows`.
    fn extend_wait(&mut self, rows: usize) {
        let now = Instant::now();
        let refill = WAIT_REFILL.mul_f64(rows as f64);
        self.wait_until = (self.wait_until.max(now) + refill).min(now + self.max_wait);
    }

    /// Queues the row if it directly follows the last one of its key. Otherwise the key is looked
    /// up. A polled row that has to wait long is parked. `offer.poll` is `None` for a row that was
    /// not polled.
    pub(crate) fn offer(&mut self, offer: Offer<'_, T>) {
        let Offer { lane, poll, .. } = offer;
        let name = &offer.sequence.key;
        let number = offer.sequence.number;
        let is_new = !self.active.contains_key(name);

        if is_new {
            // A row behind the blocked head of its key has to wait.
            if let Some(head) = self.blocked.get(name)
                && head.number < number
            {
                self.to_park
                    .extend(poll.map(|(_, to_ref)| (lane, to_ref())));
                return;
            }
            // Activate the key. This restores its `last` if it was idle.
            self.insert(name, lane, poll.map(|(read_at, _)| read_at));
        }
        let Some(key) = self.active.get_mut(name) else {
            return;
        };

        // Several sources can yield a row, and so can every poll until its result is stored.
        if offer.row.is_some() && key.holds(number) {
            return;
        }
        let is_settling = mem::take(&mut key.is_settling);

        // The fast path needs no lookup. A row that has failed before is excluded, because only a
        // lookup checks whether its retry is due.
        let is_next = key.last == Some(number - 1) && key.queue.len() < key.capacity();
        if is_next
            && let Some(row) = offer.row
            && !row.has_failed
            && self.bytes + row.bytes <= self.budget / 2
        {
            key.last = Some(number);
            self.bytes += row.bytes;
            key.queue.push_back(row);
            // A poll that finds a key's queue full waits for room, but only while rows keep moving.
            // Each queued row extends the time for which it may wait.
            self.extend_wait(1);
            if is_new || is_settling {
                self.advance(name.clone());
            }
            return;
        }

        // The row is left to a lookup.
        key.has_more = true;
        if is_new {
            key.last = None;
            self.waiting.push_back(name.clone());
        }

        // A polled row that is not queued yet would be read again by every poll. Remember it, to
        // park it if the lookup finds its key blocked. `may_lead` is `false` if too many rows are
        // remembered already. Then `pass_over` only counts the polls that have read the key's rows
        // in vain. After `MAX_PASSES` of them, parking is cheaper than reading again.
        if let Some((_, to_ref)) = poll
            && key.last.is_none_or(|last| last < number)
        {
            if key.may_lead(self.polled) {
                key.polled.push((number, to_ref()));
                self.polled += 1;
            } else {
                key.pass_over(number);
                if key.passes >= MAX_PASSES {
                    self.to_park.push((lane, to_ref()));
                }
            }
        }

        if is_settling {
            self.advance(name.clone());
        }
    }

    /// Adds an active key without rows. `read_at` is when the poll that found it began, if one did.
    fn insert(&mut self, name: &Arc<str>, lane: u8, read_at: Option<Instant>) {
        // Nothing precedes the number 1, but a stale read may yield that row again.
        let is_fresh =
            read_at.is_some_and(|read_at| self.forgotten_at.is_none_or(|at| at < read_at));
        let start = (is_fresh && !self.blocked.contains_key(name)).then_some(0);

        if self.active.is_empty() {
            let until = Instant::now() + self.max_wait / FIRST_WAIT_DIVISOR;
            self.wait_until = self.wait_until.max(until);
        }

        let (older_idle, _) = &mut self.older_idle;
        let known = self.idle.remove(name).or_else(|| older_idle.remove(name));
        let key = ActiveKey {
            lane,
            queue: VecDeque::new(),
            last: known.unwrap_or(start),
            has_more: false,
            row_bytes: None,
            after: 0,
            window: self.max_run,
            in_flight: 0,
            chain: Chain::default(),
            is_settling: false,
            setback: None,
            polled: Vec::new(),
            passed: 0,
            passes: 0,
        };
        self.active.insert(name.clone(), key);
    }

    /// Makes a key look up its rows.
    pub(crate) fn activate(&mut self, sequence: &Sequence, lane: u8) {
        self.offer(Offer {
            sequence,
            lane,
            row: None,
            poll: None,
        });
    }

    /// Activates the blocked keys, whose first rows an operator may have deleted or discarded.
    /// Forgets the idle ones, whose numbers a restore may have reset.
    pub(crate) fn recheck(&mut self) {
        // Both generations.
        self.age_idle();
        self.age_idle();

        let heads = self.blocked.iter().map(|(key, blocked)| {
            let key = key.clone();
            let number = blocked.number;
            (Sequence { key, number }, blocked.lane)
        });

        for (head, lane) in heads.collect::<Vec<_>>() {
            self.activate(&head, lane);
        }
    }

    /// Drops all queued rows. Each key is looked up again before it sends another.
    pub(crate) fn forget_rows(&mut self) {
        for key in self.active.values_mut() {
            key.queue.clear();
            key.last = None;
            key.has_more = true;
        }

        self.bytes = 0;
        for name in mem::take(&mut self.ready) {
            self.advance(name);
        }
    }

    pub(crate) fn clear_blocked(&mut self) {
        self.blocked.clear();
    }

    /// Selects the keys of the next lookup: one long key, or else up to `max` keys of one group.
    /// Each must be passed to [`loaded`](Self::loaded). Returns `None` if no key is waiting or the
    /// byte budget is used up.
    ///
    /// `group_of` returns the group of a lane, which is the lease that its rows are sent under. It
    /// returns `None` for a lane that this instance does not own, whose keys are then forgotten.
    pub(crate) fn start_lookup<G: PartialEq>(
        &mut self,
        max: usize,
        group_of: impl Fn(u8) -> Option<G>,
    ) -> Option<Selection<G>> {
        // The bytes that a long key may load: the free part of the unreserved half of the budget,
        // but at least its share.
        let free = SHARE_BYTES.max((self.budget / 2).saturating_sub(self.bytes));
        let mut selection: Option<Selection<G>> = None;

        while selection.is_none() && self.needs_lookup() && self.bytes < self.budget {
            for name in self.take_waiting(max) {
                let Some(key) = self.active.get_mut(&name) else {
                    continue;
                };

                // Only a long key has a `room`, the number of rows to load, and it shares its
                // lookup with no other key. A key that cannot join this lookup goes to `unreached`,
                // which the next lookup takes first.
                let room = key
                    .row_bytes
                    .map(|row_bytes| (free / row_bytes).clamp(1, key.capacity()));
                if let Some(selection) = &selection
                    && (selection.keys.len() >= max || selection.room.is_some() || room.is_some())
                {
                    self.unreached.push(name);
                    continue;
                }

                let Some(group) = group_of(key.lane) else {
                    self.blocked.remove(&name);
                    self.forget(&name);
                    continue;
                };

                match &mut selection {
                    None => {
                        selection = Some(Selection {
                            group,
                            keys: vec![name],
                            room,
                            // A long key continues after the rows that it has finished.
                            after: key.after,
                        });
                    }
                    Some(selection) if selection.group == group => selection.keys.push(name),
                    Some(_) => {
                        self.unreached.push(name);
                        continue;
                    }
                }
                // This lookup covers all offers so far. A later offer sets the flag again.
                key.has_more = false;
            }
        }
        selection
    }

    /// Takes the keys that the last lookup did not reach, or else up to `max` waiting ones.
    fn take_waiting(&mut self, max: usize) -> Vec<Arc<str>> {
        let mut names = mem::take(&mut self.unreached);
        if names.is_empty() {
            names.extend(self.waiting.drain(..max.min(self.waiting.len())));
        }
        names
    }

    /// Applies what a lookup `found` for the key `name`, queuing as many rows as there is room for.
    /// Returns the number of rows that were worth reading: the queued ones, or the one that blocks.
    pub(crate) fn loaded(&mut self, name: Arc<str>, found: Found<T>) -> usize {
        let (rows, has_more) = match found {
            Found::Rows { rows, has_more } => (rows, has_more),
            Found::Blocked { number, reason } => {
                self.block(name, number, reason);
                return 1;
            }
            // The lookup hit its limit before it came to this key, so the key goes first next time.
            Found::Unreached => {
                self.unreached.push(name);
                return 0;
            }
        };

        let Some(key) = self.active.get_mut(&name) else {
            return 0;
        };

        // A key stays reported as blocked while its first row is retried.
        if self.blocked.get(&name).map(|head| head.number) != rows.first().map(|row| row.number) {
            self.blocked.remove(&name);
        }

        // `fill` queues the rows and advances `key.last`.
        let found = rows.len();
        let bytes = key.fill(rows, |bytes| self.bytes + bytes <= self.budget / 2);
        let queued = key.queue.len();
        self.bytes += bytes;

        let is_long = has_more || queued < found;
        // A long key needs another lookup. So does one whose lookup began after a number instead of
        // at the start, because a database restore may have brought back earlier rows.
        if is_long || key.after > 0 {
            key.has_more = true;
        }
        // The mean row size marks the key as long, and sizes its next lookup.
        key.row_bytes = (is_long && queued > 0).then(|| bytes.div_ceil(queued).max(1));

        // The polled rows that are now queued or finished need no parking.
        let polled = key.polled.len();
        key.polled
            .retain(|(number, _)| key.last.is_none_or(|last| last < *number));
        self.polled -= polled - key.polled.len();

        // Rows are moving, so a poll that finds a full queue may wait longer for room. `advance`
        // moves the key to its next state: ready, waiting for another lookup, or idle.
        self.extend_wait(queued);
        self.advance(name);
        queued
    }

    /// Returns the first row of the run that [`pop_run`](Self::pop_run) would take, if more rows
    /// may be in flight.
    pub(crate) fn peek_run(&self) -> Option<&Loaded<T>> {
        let name = self
            .ready
            .front()
            .filter(|_| self.in_flight < MAX_IN_FLIGHT)?;
        self.active.get(name)?.queue.front()
    }

    /// Passes the rows of the next run to `send`, which returns `false` to end the run early.
    /// Returns the key, the number of rows and the chain for their ack.
    ///
    /// The run must be passed to both [`sent`](Self::sent) and [`stored`](Self::stored).
    pub(crate) fn pop_run(
        &mut self,
        mut send: impl FnMut(Loaded<T>) -> bool,
    ) -> Option<(Arc<str>, usize, Chain)> {
        let name = self.ready.pop_front()?;
        let key = self.active.get_mut(&name)?;
        let max_len = key.window.min(self.max_in_flight - key.in_flight);

        let mut len = 0;
        while let Some(row) = key.queue.pop_front() {
            len += 1;
            self.bytes -= row.bytes;
            if !send(row) || len == max_len {
                break;
            }
        }

        // A rejected update concerns only the rows that are in flight with it.
        if key.in_flight == 0 && key.chain.get().is_some() {
            key.chain = Chain::default();
        }
        key.in_flight += len;
        self.in_flight += len;
        Some((name, len, key.chain.clone()))
    }

    /// Drops the first row of the next run unsent, so that its key starts over with a lookup.
    pub(crate) fn give_up_run(&mut self) {
        if let Some((key, len, _)) = self.pop_run(|_| false) {
            self.stored(&key, len, Some(Setback::Retry));
            self.sent(key);
        }
    }

    /// Continues with the key. Call this once the sink has accepted its whole run, or else after
    /// [`stored`](Self::stored).
    pub(crate) fn sent(&mut self, name: Arc<str>) {
        if let Some(key) = self.active.get_mut(&name)
            && key.setback.is_none()
        {
            key.window = key.window.saturating_mul(2).min(self.max_run);
            self.blocked.remove(&name);
        }
        self.advance(name);
    }

    /// Ends the flight of a run of `len` rows, whose results are stored or never will be.
    pub(crate) fn stored(&mut self, name: &Arc<str>, len: usize, setback: Option<Setback>) {
        self.in_flight -= len;
        let Some(key) = self.active.get_mut(name) else {
            return;
        };

        key.in_flight -= len;
        // The rows behind one that blocks the key may ask for a retry, before or after it.
        if !matches!(key.setback, Some(Setback::Blocked { .. })) && setback.is_some() {
            key.setback = setback;
        }
        if mem::take(&mut key.is_settling) {
            self.advance(name.clone());
        }
    }

    /// Drops the key's queued rows and looks it up again.
    fn reload(&mut self, name: Arc<str>, after: i64) {
        if let Some(key) = self.active.get_mut(&name) {
            let queue = mem::take(&mut key.queue);
            self.bytes -= queue.iter().map(|row| row.bytes).sum::<usize>();
            key.last = None;
            key.after = after;
            self.waiting.push_back(name);
        }
    }

    /// Forgets the key until the row with `number` is offered again.
    fn block(&mut self, name: Arc<str>, number: i64, reason: Reason) {
        let Some(ActiveKey { lane, polled, .. }) = self.forget(&name) else {
            return;
        };

        let behind = polled.into_iter().filter(|(polled, _)| *polled > number);
        self.to_park.extend(behind.map(|(_, row)| (lane, row)));

        if self.blocked.len() < MAX_BLOCKED || self.blocked.contains_key(&name) {
            let blocked = BlockedKey {
                lane,
                number,
                reason,
            };
            self.blocked.insert(name, blocked);
        }
    }

    /// Returns why the key is blocked, if it is.
    pub(crate) fn blocked_by(&self, name: &str) -> Option<Reason> {
        self.blocked.get(name).map(|head| head.reason.clone())
    }

    /// Moves on a key that is not waiting, loading, ready or sending.
    fn advance(&mut self, name: Arc<str>) {
        let Some(key) = self.active.get_mut(&name) else {
            return;
        };

        let may_send = key.setback.is_none() && key.in_flight < self.max_in_flight;
        if may_send && !key.queue.is_empty() {
            self.ready.push_back(name);
            return;
        }
        if key.in_flight > 0 {
            key.is_settling = true;
            // Thousands of short keys settle at once.
            key.queue.shrink_to_fit();
            if !may_send || key.has_more {
                self.awaits_results = true;
            }
            return;
        }

        match key.setback.take() {
            Some(Setback::Retry) => {
                key.window = 1;
                self.reload(name, 0);
            }
            Some(Setback::Blocked { number, reason }) => self.block(name, number, reason),
            None if key.has_more => {
                let after = key.last.filter(|_| key.row_bytes.is_some());
                self.reload(name, after.unwrap_or(0));
            }
            None => self.make_idle(name),
        }
    }

    fn make_idle(&mut self, name: Arc<str>) {
        if self.idle.len() >= self.max_keys / 2 {
            self.age_idle();
        }
        if let Some(key) = self.remove(&name) {
            self.idle.insert(name, key.last);
        }
    }

    fn remove(&mut self, name: &str) -> Option<ActiveKey<T>> {
        let key = self.active.remove(name)?;
        self.bytes -= key.queue.iter().map(|row| row.bytes).sum::<usize>();
        self.polled -= key.polled.len();
        Some(key)
    }

    fn forget(&mut self, name: &str) -> Option<ActiveKey<T>> {
        self.forgotten_at = Some(Instant::now());
        self.remove(name)
    }

    /// Forgets the older generation of idle keys. In a drain, it has ended before the current read
    /// began, so the first rows of new keys still need no lookup.
    fn age_idle(&mut self) {
        let ended = (mem::take(&mut self.idle), Some(Instant::now()));
        let (forgotten, ended_at) = mem::replace(&mut self.older_idle, ended);
        if !forgotten.is_empty() {
            self.forgotten_at = self.forgotten_at.max(ended_at);
        }
    }

    /// Returns the rows to park. They count towards the capacity until they are
    /// [`parked`](Self::parked).
    pub(crate) fn take_parked(&mut self) -> Vec<(u8, RowRef)> {
        self.parking += self.to_park.len();
        mem::take(&mut self.to_park)
    }

    pub(crate) fn parked(&mut self, rows: usize) {
        self.parking -= rows;
    }

    pub(crate) fn needs_lookup(&self) -> bool {
        !self.waiting.is_empty() || !self.unreached.is_empty()
    }

    /// Returns the blocked keys in sorted order, each with the reason.
    pub(crate) fn blocked(&self) -> impl ExactSizeIterator<Item = (&str, &Reason)> {
        self.blocked
            .iter()
            .map(|(key, blocked)| (&**key, &blocked.reason))
    }
}
