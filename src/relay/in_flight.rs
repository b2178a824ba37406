//! What this process has of the rows of one collection: with a worker, answered and not written yet, or written so lately that
//! somebody may still bring it as it was before.
//!
//! Several sources bring the same row: the operation that wrote it, the change stream, a sweep. Each route of it is given to its
//! worker once. This is a memory, not a record: a process that dies loses it, and the row's `pending` or `due` says
//! when others try it.
//!
//! ```text
//!   taken ──► with a worker ──► answered ──► written ──► forgotten
//!                  │                           (once nobody can bring the row as it was before)
//!                  └── left: forgotten at once, the row is as it was
//! ```
//!
//! **Written routes stay for a while.** A read that the server answered before the row was written brings it as it was. So each
//! read is [announced](InFlight::read) before it is sent, and what is written is remembered until every read that began before
//! the acknowledgement has ended. Each batch of a cursor is a read of its own, which lasts until the next one
//! has been handed over.
//!
//! **The tail** may bring a row long after a sweep has published it. What is written is remembered until the tail has passed it,
//! which a [fence](InFlight::fence) tells. What the tail itself has brought it does not bring again.
//!
//! **An attempt that comes later is another.** A route that was replayed, or has failed and is due again, is known by its
//! [`Attempt`], and is not taken for the one before.
//!
//! **Bounds.** At most `bound` written rows are remembered for a kind of reader. Where there are more, the readers that they are
//! kept for are too slow: what they bring from then on is refused. The rows are in the database, and the next read brings them.
//! At most `bound` rows that reads have brought are answered and not written, and as many of all others: beyond that, nothing more
//! [of its kind](InFlight::room) is taken.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    sync::{Arc, Mutex},
};

use tokio::sync::Notify;

use crate::{
    model::{
        lock::lock,
        row::{Row, RowId},
    },
    routing::routes::RouteSet,
    store::Attempt,
};

/// Some routes of a row, and which attempt of each is meant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Attempts {
    pub(crate) routes: RouteSet,
    /// Those of which it is not the first.
    retries: Vec<(usize, Attempt)>,
}

impl Attempts {
    /// The first attempt of each.
    pub(crate) fn first(routes: RouteSet) -> Self {
        Self {
            routes,
            retries: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, route: usize, attempt: Attempt) {
        self.routes.insert(route);
        self.retries.retain(|(index, _)| *index != route);
        if attempt != Attempt::default() {
            self.retries.push((route, attempt));
        }
    }

    pub(crate) fn get(&self, route: usize) -> Attempt {
        let retry = self.retries.iter().find(|(index, _)| *index == route);
        retry.map_or_else(Attempt::default, |(_, attempt)| *attempt)
    }

    /// With those of other routes, or of later attempts of the same.
    pub(crate) fn merge(&mut self, other: &Self) {
        if self.routes.is_empty() {
            self.clone_from(other);
            return;
        }
        for route in other.routes.iter() {
            self.add(route, other.get(route));
        }
    }

    /// The same of some of the routes.
    pub(crate) fn restrict(&self, routes: RouteSet) -> Self {
        let mut subset = self.clone();
        subset.routes = subset.routes.intersection(routes);
        subset.retries.retain(|(route, _)| routes.contains(*route));
        subset
    }

    /// Those that come after what is known here.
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
    /// Told whenever something was answered, written or left.
    changed: Notify,
}

#[derive(Default)]
struct State {
    rows: HashMap<RowId, InFlightEntry>,
    counts: Counts,
    /// Counts reads and acknowledgements, so that each has its place in one order.
    clock: u64,
    /// The reads that have not ended, by when they began.
    reads: BTreeSet<u64>,
    /// What reads that began before this bring is refused.
    min_valid_read: u64,
    /// Written rows that a read may still bring, by when that was acknowledged.
    written: VecDeque<(u64, RowId)>,
    /// None while there is no tail.
    listener: Option<ListenerState>,
}

/// What is kept for the tail.
#[derive(Default)]
struct ListenerState {
    /// Written rows that it may still bring, the oldest first, and when that was acknowledged.
    written: VecDeque<(u64, RowId)>,
    /// How many of them are before the fence that stands.
    fenced: usize,
    lag: Lag,
}

/// Whether the tail keeps up with what is written.
#[derive(Clone, Copy, Default, PartialEq)]
enum Lag {
    #[default]
    None,
    /// It does not, and what it brings is refused: too much would have to be remembered for it.
    Behind,
    /// The same, until it has passed the fence that stands.
    UntilFence,
}

/// How many rows there are of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// With a worker.
    pub(crate) sending: usize,
    /// The same, because this replica owns their lanes.
    pub(crate) sending_leased: usize,
    /// Answered, and not written.
    pub(crate) unwritten: usize,
    /// The same, because this replica owns their lanes.
    pub(crate) unwritten_leased: usize,
    /// Those answered and not written that a read has brought.
    unwritten_polled: usize,
    /// How many were written since the beginning, to see that it goes on.
    pub(crate) written: u64,
}

#[derive(Default)]
struct InFlightEntry {
    /// Whether a transaction that writes it may still be open.
    is_held: bool,
    sending: RouteSet,
    unwritten: RouteSet,
    /// Up to which attempt of which routes.
    written: Attempts,
    /// When that was acknowledged last.
    written_at: u64,
    /// Whether it was taken because this replica owns its lane.
    leased: bool,
    /// Whether the tail has brought it.
    is_streamed: bool,
    /// Whether what is with a worker, or not written yet, was brought by a read.
    is_polled: bool,
}

/// By whom a row is brought.
#[derive(Clone, Copy)]
pub(crate) enum Source<'a> {
    /// The operation that wrote it.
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
        })
    }

    /// Keeps everybody in this process from a row until its transaction has committed. None if somebody holds it already: another
    /// task writes a row of the same id.
    pub(crate) fn hold(self: &Arc<Self>, row: &Row) -> Option<HoldGuard> {
        let mut state = lock(&self.state);
        if state.rows.contains_key(&row.id) {
            return None;
        }
        let entry = InFlightEntry {
            is_held: true,
            ..InFlightEntry::default()
        };
        state.rows.insert(row.id.clone(), entry);
        Some(HoldGuard {
            in_flight: self.clone(),
            id: row.id.clone(),
        })
    }

    /// Takes those of the `wanted` routes of a row that nobody here is at, that were not written since it was read, and for which
    /// `place` finds a place with their worker. Which those are.
    pub(crate) fn claim(
        &self,
        id: &RowId,
        attempts: &Attempts,
        source: Source<'_>,
        leased: bool,
        acquire: impl FnOnce(RouteSet) -> RouteSet,
    ) -> RouteSet {
        let mut state = lock(&self.state);
        let none = RouteSet::default();
        match source {
            Source::Listener if !state.accept_streamed(id) => return none,
            Source::Pump(read) if read.started_at < state.min_valid_read => return none,
            Source::Commit | Source::Listener | Source::Pump(_) => {}
        }
        let free = match state.rows.get(id) {
            None => attempts.routes,
            Some(entry) if entry.is_held => none,
            Some(entry) => {
                let busy = entry.sending.union(entry.unwritten);
                attempts.newer_than(&entry.written).difference(busy)
            }
        };
        if free.is_empty() {
            return none;
        }
        let claimed = acquire(free);
        if claimed.is_empty() {
            return none;
        }
        let State { rows, counts, .. } = &mut *state;
        let entry = rows.entry(id.clone()).or_default();
        counts.update(entry, |count| *count -= 1);
        entry.sending = entry.sending.union(claimed);
        entry.leased |= leased;
        entry.is_streamed |= matches!(source, Source::Listener);
        entry.is_polled = matches!(source, Source::Pump(_));
        counts.update(entry, |count| *count += 1);
        claimed
    }

    /// A worker has answered for these routes of a row; those in `left` it did not try. Whether no worker has anything of the
    /// row any more.
    pub(crate) fn mark_sent(&self, id: &RowId, routes: RouteSet, unattempted: RouteSet) -> bool {
        let mut state = lock(&self.state);
        let is_last = state.update(id, |entry| {
            entry.sending = entry.sending.difference(routes);
            entry.unwritten = entry.unwritten.union(routes.difference(unattempted));
        });
        drop(state);
        self.changed.notify_waiters();
        is_last
    }

    /// What became of some routes of these rows is written, and acknowledged. Remembered are those attempts that must not be taken
    /// again. Of the rows in `refused` nothing can be written, so this process at least remembers them for as long as it runs.
    pub(crate) fn mark_written<'a>(
        &self,
        rows: impl Iterator<Item = (&'a RowId, RouteSet, &'a Attempts)>,
        refused: &HashSet<RowId>,
    ) {
        let mut state = lock(&self.state);
        state.clock += 1;
        let now = state.clock;
        for (id, routes, attempts) in rows {
            state.counts.written += 1;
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

    /// So many rows are on their way to an ordered sink, until what is returned is dropped. Only its owner brings them, so
    /// nothing else is remembered of them.
    pub(crate) fn track_ordered(self: &Arc<Self>, rows: usize) -> OrderedGuard {
        let mut state = lock(&self.state);
        state.counts.sending += rows;
        state.counts.sending_leased += rows;
        drop(state);
        OrderedGuard {
            in_flight: self.clone(),
            rows,
        }
    }

    /// Announces a read of the collection, before it is sent. It ends when what is returned is dropped.
    pub(crate) fn begin_read(self: &Arc<Self>) -> ReadGuard {
        let mut state = lock(&self.state);
        state.clock += 1;
        let started_at = state.clock;
        state.reads.insert(started_at);
        ReadGuard {
            in_flight: self.clone(),
            started_at,
        }
    }

    /// A tail is about to open: what is written from here on it may bring.
    pub(crate) fn open_listener(&self) {
        lock(&self.state).listener = Some(ListenerState::default());
    }

    /// There is no tail any more.
    pub(crate) fn close_listener(&self) {
        let mut state = lock(&self.state);
        let written = state.listener.take().unwrap_or_default().written;
        written
            .iter()
            .for_each(|(written_at, id)| state.remove(*written_at, id));
    }

    /// Parts what is written by now from what will be; whether there is anything that the tail has to pass.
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

    /// The tail has passed everything that was committed before the fence.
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
        expired
            .iter()
            .for_each(|(written_at, id)| state.remove(*written_at, id));
    }

    /// Returns the routes that are being sent under a lane lease.
    pub(crate) fn leased_routes(&self) -> RouteSet {
        let state = lock(&self.state);
        let rows = state.rows.values().filter(|entry| entry.leased);
        rows.fold(RouteSet::default(), |routes, entry| {
            routes.union(entry.sending)
        })
    }

    /// Waits until the rows that are in flight now have their outcomes written. Cancel safe.
    ///
    /// Rows that are claimed later are not awaited, so this also completes under constant load.
    pub(crate) async fn flush(&self) {
        let ids: Vec<RowId> = lock(&self.state).rows.keys().cloned().collect();
        for id in &ids {
            let is_claimed = || {
                lock(&self.state)
                    .rows
                    .get(id)
                    .is_some_and(InFlightEntry::is_claimed)
            };
            self.wait_until(|_| !is_claimed()).await;
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        lock(&self.state).counts
    }

    /// Waits until the counts are as `expected`. Cancel safe.
    pub(crate) async fn wait_until(&self, condition: impl Fn(Counts) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // From here on, none is missed.
            changed.as_mut().enable();
            if condition(self.counts()) {
                return;
            }
            changed.await;
        }
    }

    /// Waits until more may be taken that reads bring. Cancel safe.
    pub(crate) async fn wait_capacity(&self) {
        self.wait_until(|counts| counts.unwritten_polled < self.capacity)
            .await;
    }

    /// Whether more may be taken that others than reads bring.
    pub(crate) fn has_capacity(&self) -> bool {
        let counts = self.counts();
        counts.unwritten - counts.unwritten_polled < self.capacity
    }
}

impl InFlightEntry {
    /// Returns `true` if a route is being sent, or its outcome is not written yet.
    fn is_claimed(&self) -> bool {
        !self.sending.is_empty() || !self.unwritten.is_empty()
    }
}

impl Counts {
    /// Changes the counts of whatever a row is.
    fn update(&mut self, entry: &InFlightEntry, update: impl Fn(&mut usize)) {
        let is_sent = !entry.sending.is_empty();
        let is_unwritten = !entry.unwritten.is_empty();
        let counters = [
            (is_sent, &mut self.sending),
            (entry.leased && is_sent, &mut self.sending_leased),
            (is_unwritten, &mut self.unwritten),
            (entry.leased && is_unwritten, &mut self.unwritten_leased),
            (entry.is_polled && is_unwritten, &mut self.unwritten_polled),
        ];
        let active = counters.into_iter().filter(|(applies, _)| *applies);
        active.for_each(|(_, count)| update(count));
    }
}

impl State {
    /// Changes what is known of a row, and forgets it where that leaves nothing to remember; whether no worker has anything of it.
    fn update(&mut self, id: &RowId, update: impl FnOnce(&mut InFlightEntry)) -> bool {
        let Some(entry) = self.rows.get_mut(id) else {
            return true;
        };
        self.counts.update(entry, |count| *count -= 1);
        update(entry);
        self.counts.update(entry, |count| *count += 1);
        let is_last = entry.sending.is_empty();
        if !entry.is_held && !entry.is_claimed() && entry.written.routes.is_empty() {
            self.rows.remove(id);
        }
        is_last
    }

    /// Whether what the tail brings is not known yet. If it is, the tail will not bring it again.
    fn accept_streamed(&mut self, id: &RowId) -> bool {
        if let Some(entry) = self.rows.get_mut(id) {
            entry.is_streamed = true;
            return false;
        }
        self.listener
            .as_ref()
            .is_some_and(|listener| listener.lag == Lag::None)
    }

    /// Forgets what no read can bring any more, unless the tail may.
    fn evict(&mut self, capacity: usize) {
        if self.written.len() > capacity {
            self.clock += 1;
            self.min_valid_read = self.clock;
        }
        let oldest = self.reads.range(self.min_valid_read..).next().copied();
        let is_expired =
            |(written_at, _): &(u64, RowId)| oldest.is_none_or(|oldest| *written_at < oldest);
        while self.written.front().is_some_and(is_expired)
            && let Some((written_at, id)) = self.written.pop_front()
        {
            let is_streamed = self.rows.get(&id).is_none_or(|entry| entry.is_streamed);
            match &mut self.listener {
                Some(listener) if !is_streamed => listener.written.push_back((written_at, id)),
                _ => self.remove(written_at, &id),
            }
        }
        if let Some(listener) = self
            .listener
            .as_mut()
            .filter(|listener| listener.written.len() > capacity)
        {
            (listener.lag, listener.fenced) = (Lag::Behind, 0);
            let evicted = std::mem::take(&mut listener.written);
            evicted
                .iter()
                .for_each(|(written_at, id)| self.remove(*written_at, id));
        }
    }

    /// Forgets what was written of a row then. If it was written again since, it has another place in the queue.
    fn remove(&mut self, written_at: u64, id: &RowId) {
        self.update(id, |entry| {
            if entry.written_at == written_at {
                entry.written = Attempts::default();
            }
        });
    }
}

/// A row that is being written.
pub(crate) struct HoldGuard {
    in_flight: Arc<InFlight>,
    id: RowId,
}

impl Drop for HoldGuard {
    fn drop(&mut self) {
        lock(&self.in_flight.state).update(&self.id, |entry| entry.is_held = false);
    }
}

/// A batch that has not ended.
pub(crate) struct OrderedGuard {
    in_flight: Arc<InFlight>,
    rows: usize,
}

impl Drop for OrderedGuard {
    fn drop(&mut self) {
        let mut state = lock(&self.in_flight.state);
        state.counts.sending -= self.rows;
        state.counts.sending_leased -= self.rows;
        drop(state);
        self.in_flight.changed.notify_waiters();
    }
}

/// A read that has not ended.
pub(crate) struct ReadGuard {
    in_flight: Arc<InFlight>,
    started_at: u64,
}

impl ReadGuard {
    /// Whether what it brings is still taken.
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
