//! Tracks the rows of one outbox in memory, so that each attempt is dispatched only once.
//!
//! The commit hook, the change listener and the pumps can all yield the same row, so the dispatcher
//! *claims* its routes first. A claimed route goes from *sending* to *unwritten* (its outcome is
//! known) to *written*, and is then evicted. A route that was not attempted is released
//! immediately. A retry or replay has a later [`Attempt`] and can be claimed again.
//!
//! Written routes are kept for as long as a source could yield a stale copy of the row:
//!
//! - Until every [read](InFlight::begin_read) that began before the write's acknowledgement ends.
//! - Until the change listener has yielded the row or passed a [fence](InFlight::set_fence).
//!
//! At most `capacity` written rows are kept for the pumps, and as many for the listener. Beyond
//! that, the slow reader's rows are refused and a later poll finds them. Unwritten rows have the
//! same limit, counted separately for polled rows and all others. Reaching it applies backpressure.

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    sync::{Arc, Mutex, MutexGuard},
};

use hashbrown::HashMap;
use toa_outbox_core::{
    model::{
        row::{Row, RowRef},
        transition::{Attempt, PendingDelivery},
    },
    routing::routes::RouteSet,
    util::lock::lock,
};
use tokio::{sync::Notify, time::Instant};

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Attempts {
    pub(crate) routes: RouteSet,
    /// Only the routes that are past their first attempt.
    retries: Vec<(usize, Attempt)>,
    /// The routes whose delivery has failed or was postponed before.
    pub(crate) waiting: RouteSet,
}

impl Attempts {
    pub(crate) fn first(routes: RouteSet) -> Self {
        Self {
            routes,
            ..Self::default()
        }
    }

    pub(crate) fn add(&mut self, route: usize, attempt: Attempt) {
        self.routes.insert(route);
        self.retries.retain(|(index, _)| *index != route);
        if attempt != Attempt::default() {
            self.retries.push((route, attempt));
        }
    }

    /// Adds the route of a stored delivery.
    pub(crate) fn add_stored(&mut self, route: usize, delivery: &PendingDelivery) {
        self.add(route, delivery.attempt);
        if delivery.error.is_some() {
            self.waiting.insert(route);
        }
    }

    pub(crate) fn get(&self, route: usize) -> Attempt {
        let retry = self.retries.iter().find(|(index, _)| *index == route);
        retry.map_or_else(Attempt::default, |(_, attempt)| *attempt)
    }

    /// Adds the routes of `other`, whose attempts take precedence.
    pub(crate) fn merge(&mut self, other: &Self) {
        if self.routes.is_empty() {
            self.clone_from(other);
            return;
        }
        for route in other.routes.iter() {
            self.add(route, other.get(route));
        }
    }

    pub(crate) fn restrict(&self, routes: RouteSet) -> Self {
        let mut subset = self.clone();
        subset.routes = subset.routes.intersection(routes);
        subset.retries.retain(|(route, _)| routes.contains(*route));
        subset
    }

    /// Returns the routes that `other` lacks or has at an earlier attempt.
    fn newer_than(&self, other: &Self) -> RouteSet {
        let mut newer = self.routes.difference(other.routes);
        for &(route, attempt) in &self.retries {
            if attempt > other.get(route) {
                newer.insert(route);
            }
        }
        newer
    }
}

pub(crate) struct InFlight {
    state: Mutex<State>,
    capacity: usize,
    changed: Notify,
    write_requested: Notify,
}

#[derive(Default)]
struct State {
    /// Boxed, because a table with constant turnover grows to about four slots per entry.
    rows: HashMap<RowRef, Box<InFlightEntry>>,
    counts: Counts,
    /// The rows in flight to each ordered sink, keyed by the sink's routes.
    ordered: HashMap<RouteSet, usize>,
    /// A logical clock that orders reads and write acknowledgements.
    clock: u64,
    /// Start times of the active reads.
    reads: BTreeSet<u64>,
    /// Rows from reads that started before this time are refused.
    min_valid_read: u64,
    /// Written rows that an active read may still yield, in acknowledgement order.
    written: VecDeque<(u64, RowRef)>,
    listener: Option<ListenerState>,
}

#[derive(Default)]
struct ListenerState {
    /// Written rows that the listener may still yield, in acknowledgement order.
    written: VecDeque<(u64, RowRef)>,
    /// How many of `written` precede the active fence.
    fenced: usize,
    lag: Lag,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Lag {
    #[default]
    None,
    /// The listener's queue overflowed, so its rows are refused.
    Behind,
    /// The listener's rows are refused until it passes the active fence.
    UntilFence,
}

/// Row counts by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) sending: usize,
    /// Rows whose outcome is known but not yet written.
    pub(crate) unwritten: usize,
    unwritten_polled: usize,
}

/// Row counts for some routes. The `_leased` counts cover only rows claimed under a lane lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RouteCounts {
    pub(crate) sending: usize,
    pub(crate) sending_leased: usize,
    pub(crate) unwritten_leased: usize,
}

#[derive(Default)]
struct InFlightEntry {
    /// Whether the transaction that inserts the row may still be open.
    is_held: bool,
    sending: RouteSet,
    unwritten: RouteSet,
    /// The latest written attempt of each route.
    written: Attempts,
    written_at: u64,
    /// Whether the row was claimed under a lane lease.
    leased: bool,
    /// Whether the change listener has yielded the row.
    is_streamed: bool,
    /// Whether the latest claim came from a pump.
    is_polled: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    Commit,
    Listener,
    Pump(&'a ReadGuard),
}

impl InFlight {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            capacity,
            changed: Notify::new(),
            write_requested: Notify::new(),
        })
    }

    /// Makes the completer write the outcomes that it has, without lingering.
    pub(crate) fn request_write(&self) {
        self.write_requested.notify_one();
    }

    /// Waits for a call of [`request_write`](Self::request_write). Cancel safe.
    pub(super) async fn write_requested(&self) {
        self.write_requested.notified().await;
    }

    /// Blocks claims on a row while its transaction is open. Returns `None` if the row is already
    /// tracked.
    pub(crate) fn hold(self: &Arc<Self>, row: &Row) -> Option<HoldGuard> {
        let id = row.to_ref();
        let mut state = lock(&self.state);
        if state.rows.contains_key(&id) {
            return None;
        }

        let entry = InFlightEntry {
            is_held: true,
            ..InFlightEntry::default()
        };
        state.rows.insert(id.clone(), Box::new(entry));
        Some(HoldGuard {
            in_flight: self.clone(),
            id,
        })
    }

    /// Locks the rows, to claim or release a batch of them.
    pub(crate) fn lock(&self) -> Claims<'_> {
        Claims {
            state: lock(&self.state),
            changed: &self.changed,
        }
    }

    /// Records an acknowledged write, so that the given attempts cannot be claimed again.
    ///
    /// Rows in `refused` could not be updated. They are never evicted, to prevent redelivery.
    pub(crate) fn mark_written<'a>(
        &self,
        rows: impl Iterator<Item = (&'a RowRef, RouteSet, &'a Attempts)>,
        refused: &HashSet<RowRef>,
    ) {
        let mut state = lock(&self.state);
        state.clock += 1;
        let now = state.clock;

        for (id, routes, attempts) in rows {
            state.update(id, |entry| {
                entry.unwritten = entry.unwritten.difference(routes);
                entry.written_at = now;
                entry.written.merge(attempts);
            });
            if !refused.contains(id) {
                state.written.push_back((now, id.clone()));
            }
        }

        state.evict(self.capacity);
        drop(state);
        self.changed.notify_waiters();
    }

    /// Counts an ordered batch as in flight until the guard is dropped. Its rows have a single
    /// source, so they need no deduplication.
    pub(crate) fn track_ordered(self: &Arc<Self>, routes: RouteSet, rows: usize) -> OrderedGuard {
        let mut state = lock(&self.state);
        state.counts.sending += rows;
        *state.ordered.entry(routes).or_default() += rows;
        drop(state);

        OrderedGuard {
            in_flight: self.clone(),
            routes,
            rows,
        }
    }

    /// Registers a read until the guard is dropped. Call this before sending the query.
    pub(crate) fn begin_read(self: &Arc<Self>) -> ReadGuard {
        let mut state = lock(&self.state);
        state.clock += 1;
        let started_at = state.clock;
        state.reads.insert(started_at);

        ReadGuard {
            in_flight: self.clone(),
            started_at,
            began: Instant::now(),
        }
    }

    /// Refuses the rows of the reads that have begun.
    pub(crate) fn expire_reads(&self) {
        lock(&self.state).expire_reads();
    }

    /// Starts keeping written rows for the change listener. Call this before opening the stream.
    pub(crate) fn open_listener(&self) {
        lock(&self.state).listener = Some(ListenerState::default());
    }

    pub(crate) fn close_listener(&self) {
        let mut state = lock(&self.state);
        let written = state.listener.take().unwrap_or_default().written;
        for (written_at, id) in written {
            state.remove(written_at, &id);
        }
    }

    /// Places a fence after the rows written so far. Returns `true` if the listener must pass it.
    pub(crate) fn set_fence(&self) -> bool {
        let mut state = lock(&self.state);
        let Some(listener) = &mut state.listener else {
            return false;
        };

        listener.fenced = listener.written.len();
        if listener.lag == Lag::Behind {
            listener.lag = Lag::UntilFence;
        }
        listener.fenced > 0 || listener.lag == Lag::UntilFence
    }

    /// Evicts the fenced rows. Call this once the listener has passed the fence.
    pub(crate) fn clear_fence(&self) {
        let mut state = lock(&self.state);
        let Some(listener) = &mut state.listener else {
            return;
        };

        if listener.lag == Lag::UntilFence {
            listener.lag = Lag::None;
        }

        let fenced = std::mem::take(&mut listener.fenced);
        let expired: Vec<_> = listener.written.drain(..fenced).collect();
        for (written_at, id) in expired {
            state.remove(written_at, &id);
        }
    }

    /// Counts the rows in flight on the routes of one sink. Scans all tracked rows.
    pub(crate) fn counts_for(&self, routes: RouteSet) -> RouteCounts {
        let state = lock(&self.state);
        let ordered = state.ordered.get(&routes).copied().unwrap_or(0);
        let mut counts = RouteCounts {
            sending: ordered,
            sending_leased: ordered,
            unwritten_leased: 0,
        };

        for entry in state.rows.values() {
            let is_sending = entry.sending.intersects(routes);
            let is_unwritten = entry.unwritten.intersects(routes);
            counts.sending += usize::from(is_sending);
            counts.sending_leased += usize::from(entry.leased && is_sending);
            counts.unwritten_leased += usize::from(entry.leased && is_unwritten);
        }
        counts
    }

    /// Waits until the rows that are in flight now have their outcomes written. Cancel safe.
    ///
    /// Rows that are claimed later are not awaited, so this also completes under constant load.
    pub(crate) async fn flush(&self) {
        let mut ids: Vec<RowRef> = lock(&self.state).rows.keys().cloned().collect();
        // Watch all rows at once, because a postponed row is soon claimed again.
        self.wait_until(|_| {
            let rows = &lock(&self.state).rows;
            ids.retain(|id| rows.get(id).is_some_and(|entry| entry.is_claimed()));
            ids.is_empty()
        })
        .await;
    }

    pub(crate) fn counts(&self) -> Counts {
        lock(&self.state).counts
    }

    /// Returns how many of `rows` are in flight, or were written during an active read.
    pub(crate) fn count_tracked<'a>(&self, rows: impl Iterator<Item = &'a Row>) -> usize {
        let state = lock(&self.state);
        rows.filter(|row| state.rows.contains_key(&row.to_ref()))
            .count()
    }

    /// Waits until `condition` holds. Cancel safe.
    pub(crate) async fn wait_until(&self, mut condition: impl FnMut(Counts) -> bool) {
        loop {
            // Create the future before checking, so that no notification is missed.
            let changed = self.changed.notified();
            if condition(self.counts()) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until there is capacity for polled rows. Cancel safe.
    pub(crate) async fn wait_capacity(&self) {
        self.wait_until(|counts| counts.unwritten_polled < self.capacity)
            .await;
    }

    /// Returns `true` if there is capacity for rows from the commit hook or the change listener.
    pub(crate) fn has_capacity(&self) -> bool {
        let counts = self.counts();
        counts.unwritten - counts.unwritten_polled < self.capacity
    }
}

/// The role that entitles this instance to send a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Claimant {
    /// A rebalance has to wait for such a row before it hands the lane over.
    LaneOwner,
    /// The row's `pending` time keeps the lane's owner away.
    Writer,
}

pub(crate) struct Claims<'a> {
    state: MutexGuard<'a, State>,
    changed: &'a Notify,
}

impl Claims<'_> {
    /// Claims routes of a row and returns them.
    ///
    /// `acquire` receives the routes that are neither in flight nor already written, and returns
    /// those for which it obtained a permit.
    pub(crate) fn claim(
        &mut self,
        id: &RowRef,
        attempts: &Attempts,
        source: Source<'_>,
        claimant: Claimant,
        acquire: impl FnOnce(RouteSet) -> RouteSet,
    ) -> RouteSet {
        let free = self.state.free_routes(id, attempts, source);
        if free.is_empty() {
            return free;
        }
        let claimed = acquire(free);
        if claimed.is_empty() {
            return claimed;
        }

        let State { rows, counts, .. } = &mut *self.state;
        let entry = rows.entry(id.clone()).or_default();
        counts.track(entry, |entry| {
            entry.sending = entry.sending.union(claimed);
            entry.leased |= claimant == Claimant::LaneOwner;
            entry.is_streamed |= matches!(source, Source::Listener);
            entry.is_polled = matches!(source, Source::Pump(_));
        });
        claimed
    }

    /// Marks `routes` as unwritten, except the `unattempted` ones, which are released. Returns
    /// `true` if no route of the row is still being sent.
    pub(crate) fn mark_sent(
        &mut self,
        id: &RowRef,
        routes: RouteSet,
        unattempted: RouteSet,
    ) -> bool {
        self.state.update(id, |entry| {
            entry.sending = entry.sending.difference(routes);
            entry.unwritten = entry.unwritten.union(routes.difference(unattempted));
        })
    }
}

impl Drop for Claims<'_> {
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

impl InFlightEntry {
    fn is_claimed(&self) -> bool {
        !self.sending.is_empty() || !self.unwritten.is_empty()
    }
}

impl Counts {
    /// Applies `change` to `entry`, and moves it between the counters accordingly.
    fn track(&mut self, entry: &mut InFlightEntry, change: impl FnOnce(&mut InFlightEntry)) {
        self.update(entry, |count| *count -= 1);
        change(entry);
        self.update(entry, |count| *count += 1);
    }

    /// Applies `update` to every counter that includes `entry`.
    fn update(&mut self, entry: &InFlightEntry, update: impl Fn(&mut usize)) {
        if !entry.sending.is_empty() {
            update(&mut self.sending);
        }
        if !entry.unwritten.is_empty() {
            update(&mut self.unwritten);
            if entry.is_polled {
                update(&mut self.unwritten_polled);
            }
        }
    }
}

impl State {
    /// Updates an entry and removes it if it is empty. Returns `true` if no route is being sent.
    fn update(&mut self, id: &RowRef, update: impl FnOnce(&mut InFlightEntry)) -> bool {
        let Some(entry) = self.rows.get_mut(id) else {
            return true;
        };

        self.counts.track(entry, update);

        let is_last = entry.sending.is_empty();
        if !entry.is_held && !entry.is_claimed() && entry.written.routes.is_empty() {
            self.rows.remove(id);
        }
        is_last
    }

    /// Returns the routes of `attempts` that are neither in flight nor written, or none if the copy
    /// of the row that `source` has yielded may be stale.
    fn free_routes(&mut self, id: &RowRef, attempts: &Attempts, source: Source<'_>) -> RouteSet {
        let is_accepted = match source {
            Source::Commit => true,
            Source::Listener => self.accept_streamed(id),
            Source::Pump(read) => read.started_at >= self.min_valid_read,
        };
        if !is_accepted {
            return RouteSet::default();
        }

        match self.rows.get(id) {
            None => attempts.routes,
            Some(entry) if entry.is_held => RouteSet::default(),
            Some(entry) => {
                let busy = entry.sending.union(entry.unwritten);
                attempts.newer_than(&entry.written).difference(busy)
            }
        }
    }

    /// Returns `true` if a streamed row may be claimed. Marks an already tracked row as streamed.
    fn accept_streamed(&mut self, id: &RowRef) -> bool {
        if let Some(entry) = self.rows.get_mut(id) {
            entry.is_streamed = true;
            return false;
        }
        self.listener
            .as_ref()
            .is_some_and(|listener| listener.lag == Lag::None)
    }

    fn expire_reads(&mut self) {
        self.clock += 1;
        self.min_valid_read = self.clock;
    }

    /// Evicts written rows that no source can yield again, and enforces `capacity`.
    fn evict(&mut self, capacity: usize) {
        if self.written.len() > capacity {
            self.expire_reads();
        }

        // A row that no active read can yield is forgotten, unless the listener may still yield it.
        let oldest = self.reads.range(self.min_valid_read..).next().copied();
        let is_expired =
            |(written_at, _): &(u64, RowRef)| oldest.is_none_or(|oldest| *written_at < oldest);
        while self.written.front().is_some_and(is_expired)
            && let Some((written_at, id)) = self.written.pop_front()
        {
            let is_streamed = self.rows.get(&id).is_none_or(|entry| entry.is_streamed);
            match &mut self.listener {
                Some(listener) if !is_streamed => listener.written.push_back((written_at, id)),
                _ => self.remove(written_at, &id),
            }
        }

        if let Some(listener) = &mut self.listener
            && listener.written.len() > capacity
        {
            listener.lag = Lag::Behind;
            listener.fenced = 0;
            for (written_at, id) in std::mem::take(&mut listener.written) {
                self.remove(written_at, &id);
            }
        }
    }

    /// Forgets a row's written attempts, unless it was written again after `written_at`.
    fn remove(&mut self, written_at: u64, id: &RowRef) {
        self.update(id, |entry| {
            if entry.written_at == written_at {
                entry.written = Attempts::default();
            }
        });
    }
}

pub struct HoldGuard {
    in_flight: Arc<InFlight>,
    id: RowRef,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        lock(&self.in_flight.state).update(&self.id, |entry| entry.is_held = false);
    }
}

pub(crate) struct OrderedGuard {
    in_flight: Arc<InFlight>,
    routes: RouteSet,
    rows: usize,
}

impl Drop for OrderedGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.in_flight.state);
        state.counts.sending -= self.rows;
        *state.ordered.entry(self.routes).or_default() -= self.rows;
        drop(state);
        self.in_flight.changed.notify_waiters();
    }
}

pub(crate) struct ReadGuard {
    in_flight: Arc<InFlight>,
    started_at: u64,
    pub(crate) began: Instant,
}

impl ReadGuard {
    /// Returns `false` if the read has expired, or is too old for its rows to be deduplicated.
    pub(crate) fn is_valid(&self) -> bool {
        self.started_at >= lock(&self.in_flight.state).min_valid_read
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.in_flight.state);
        state.reads.remove(&self.started_at);
        state.evict(self.in_flight.capacity);
    }
}

#[cfg(test)]
mod tests;
