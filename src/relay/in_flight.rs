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
        lock::locked,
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
    later: Vec<(usize, Attempt)>,
}

impl Attempts {
    /// The first attempt of each.
    pub(crate) fn first(routes: RouteSet) -> Self {
        Self {
            routes,
            later: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, route: usize, attempt: Attempt) {
        self.routes.insert(route);
        self.later.retain(|(known, _)| *known != route);
        if attempt != Attempt::default() {
            self.later.push((route, attempt));
        }
    }

    pub(crate) fn of(&self, route: usize) -> Attempt {
        let later = self.later.iter().find(|(known, _)| *known == route);
        later.map_or_else(Attempt::default, |(_, attempt)| *attempt)
    }

    /// With those of other routes, or of later attempts of the same.
    pub(crate) fn join(&mut self, other: &Self) {
        if self.routes.is_empty() {
            self.clone_from(other);
            return;
        }
        for route in other.routes.iter() {
            self.add(route, other.of(route));
        }
    }

    /// The same of some of the routes.
    pub(crate) fn only(&self, routes: RouteSet) -> Self {
        let mut only = self.clone();
        only.routes = only.routes.intersection(routes);
        only.later.retain(|(route, _)| routes.contains(*route));
        only
    }

    /// Those that come after what is known here.
    fn after(&self, known: &Self) -> RouteSet {
        let mut after = self.routes.without(known.routes);
        for &(route, attempt) in &self.later {
            if attempt > known.of(route) {
                after.insert(route);
            }
        }
        after
    }
}

pub(crate) struct InFlight {
    state: Mutex<State>,
    bound: usize,
    /// Told whenever something was answered, written or left.
    eased: Notify,
}

#[derive(Default)]
struct State {
    rows: HashMap<RowId, Known>,
    counts: Counts,
    /// Counts reads and acknowledgements, so that each has its place in one order.
    clock: u64,
    /// The reads that have not ended, by when they began.
    reads: BTreeSet<u64>,
    /// What reads that began before this bring is refused.
    oldest_read: u64,
    /// Written rows that a read may still bring, by when that was acknowledged.
    written: VecDeque<(u64, RowId)>,
    /// None while there is no tail.
    tail: Option<Tail>,
}

/// What is kept for the tail.
#[derive(Default)]
struct Tail {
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
    pub(crate) sent: usize,
    /// The same, because this replica owns their lanes.
    pub(crate) sent_by_lane: usize,
    /// Answered, and not written.
    pub(crate) unwritten: usize,
    /// The same, because this replica owns their lanes.
    pub(crate) unwritten_by_lane: usize,
    /// Those answered and not written that a read has brought.
    unwritten_of_reads: usize,
    /// How many were written since the beginning, to see that it goes on.
    pub(crate) written: u64,
}

#[derive(Default)]
struct Known {
    /// Whether a transaction that writes it may still be open.
    is_held: bool,
    sent: RouteSet,
    unwritten: RouteSet,
    /// Up to which attempt of which routes.
    written: Attempts,
    /// When that was acknowledged last.
    written_at: u64,
    /// Whether it was taken because this replica owns its lane.
    by_lane: bool,
    /// Whether the tail has brought it.
    is_tailed: bool,
    /// Whether what is with a worker, or not written yet, was brought by a read.
    is_read: bool,
}

/// By whom a row is brought.
#[derive(Clone, Copy)]
pub(crate) enum BroughtBy<'a> {
    /// The operation that wrote it.
    Writer,
    Tail,
    Read(&'a Read),
}

impl InFlight {
    pub(crate) fn new(bound: usize) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            bound,
            eased: Notify::new(),
        })
    }

    /// Keeps everybody in this process from a row until its transaction has committed. None if somebody holds it already: another
    /// task writes a row of the same id.
    pub(crate) fn hold(self: &Arc<Self>, row: &Row) -> Option<Held> {
        let mut state = locked(&self.state);
        if state.rows.contains_key(&row.id) {
            return None;
        }
        let held = Known {
            is_held: true,
            ..Known::default()
        };
        state.rows.insert(row.id.clone(), held);
        Some(Held {
            of: self.clone(),
            id: row.id.clone(),
        })
    }

    /// Takes those of the `wanted` routes of a row that nobody here is at, that were not written since it was read, and for which
    /// `place` finds a place with their worker. Which those are.
    pub(crate) fn take(
        &self,
        id: &RowId,
        wanted: &Attempts,
        by: BroughtBy<'_>,
        by_lane: bool,
        place: impl FnOnce(RouteSet) -> RouteSet,
    ) -> RouteSet {
        let mut state = locked(&self.state);
        let none = RouteSet::default();
        match by {
            BroughtBy::Tail if !state.tail_brings(id) => return none,
            BroughtBy::Read(read) if read.began < state.oldest_read => return none,
            BroughtBy::Writer | BroughtBy::Tail | BroughtBy::Read(_) => {}
        }
        let free = match state.rows.get(id) {
            None => wanted.routes,
            Some(known) if known.is_held => none,
            Some(known) => {
                let busy = known.sent.union(known.unwritten);
                wanted.after(&known.written).without(busy)
            }
        };
        if free.is_empty() {
            return none;
        }
        let taken = place(free);
        if taken.is_empty() {
            return none;
        }
        let State { rows, counts, .. } = &mut *state;
        let known = rows.entry(id.clone()).or_default();
        counts.change(known, |count| *count -= 1);
        known.sent = known.sent.union(taken);
        known.by_lane |= by_lane;
        known.is_tailed |= matches!(by, BroughtBy::Tail);
        known.is_read = matches!(by, BroughtBy::Read(_));
        counts.change(known, |count| *count += 1);
        taken
    }

    /// A worker has answered for these routes of a row; those in `left` it did not try. Whether no worker has anything of the
    /// row any more.
    pub(crate) fn answered(&self, id: &RowId, routes: RouteSet, left: RouteSet) -> bool {
        let mut state = locked(&self.state);
        let is_last = state.change(id, |known| {
            known.sent = known.sent.without(routes);
            known.unwritten = known.unwritten.union(routes.without(left));
        });
        drop(state);
        self.eased.notify_waiters();
        is_last
    }

    /// What became of some routes of these rows is written, and acknowledged. Remembered are those attempts that must not be taken
    /// again. Of the rows in `refused` nothing can be written, so this process at least remembers them for as long as it runs.
    pub(crate) fn written<'a>(
        &self,
        rows: impl Iterator<Item = (&'a RowId, RouteSet, &'a Attempts)>,
        refused: &HashSet<RowId>,
    ) {
        let mut state = locked(&self.state);
        state.clock += 1;
        let now = state.clock;
        for (id, routes, attempts) in rows {
            state.counts.written += 1;
            state.change(id, |known| {
                known.unwritten = known.unwritten.without(routes);
                known.written_at = now;
                known.written.join(attempts);
            });
            if !refused.contains(id) {
                state.written.push_back((now, id.clone()));
            }
        }
        state.forget(self.bound);
        drop(state);
        self.eased.notify_waiters();
    }

    /// So many rows are on their way to an ordered sink, until what is returned is dropped. Only its owner brings them, so
    /// nothing else is remembered of them.
    pub(crate) fn in_order(self: &Arc<Self>, rows: usize) -> InOrder {
        let mut state = locked(&self.state);
        state.counts.sent += rows;
        state.counts.sent_by_lane += rows;
        drop(state);
        InOrder {
            of: self.clone(),
            rows,
        }
    }

    /// Announces a read of the collection, before it is sent. It ends when what is returned is dropped.
    pub(crate) fn read(self: &Arc<Self>) -> Read {
        let mut state = locked(&self.state);
        state.clock += 1;
        let began = state.clock;
        state.reads.insert(began);
        Read {
            of: self.clone(),
            began,
        }
    }

    /// A tail is about to open: what is written from here on it may bring.
    pub(crate) fn tail_opens(&self) {
        locked(&self.state).tail = Some(Tail::default());
    }

    /// There is no tail any more.
    pub(crate) fn tail_ends(&self) {
        let mut state = locked(&self.state);
        let kept = state.tail.take().unwrap_or_default().written;
        kept.iter().for_each(|(at, id)| state.remove(*at, id));
    }

    /// Parts what is written by now from what will be; whether there is anything that the tail has to pass.
    pub(crate) fn fence(&self) -> bool {
        let mut state = locked(&self.state);
        let Some(tail) = &mut state.tail else {
            return false;
        };
        tail.fenced = tail.written.len();
        if tail.lag == Lag::Behind {
            tail.lag = Lag::UntilFence;
        }
        tail.fenced > 0 || tail.lag == Lag::UntilFence
    }

    /// The tail has passed everything that was committed before the fence.
    pub(crate) fn passed(&self) {
        let mut state = locked(&self.state);
        let Some(tail) = &mut state.tail else {
            return;
        };
        if tail.lag == Lag::UntilFence {
            tail.lag = Lag::None;
        }
        let fenced = std::mem::take(&mut tail.fenced);
        let passed: Vec<_> = tail.written.drain(..fenced).collect();
        passed.iter().for_each(|(at, id)| state.remove(*at, id));
    }

    /// Returns the routes that are being sent under a lane lease.
    pub(crate) fn routes_sent_by_lane(&self) -> RouteSet {
        let state = locked(&self.state);
        let rows = state.rows.values().filter(|known| known.by_lane);
        rows.fold(RouteSet::default(), |all, known| all.union(known.sent))
    }

    /// Waits until the rows that are in flight now have their outcomes written. Cancel safe.
    ///
    /// Rows that are claimed later are not awaited, so this also completes under constant load.
    pub(crate) async fn flush(&self) {
        let ids: Vec<RowId> = locked(&self.state).rows.keys().cloned().collect();
        for id in &ids {
            let is_claimed = || {
                locked(&self.state)
                    .rows
                    .get(id)
                    .is_some_and(Known::is_claimed)
            };
            self.until(|_| !is_claimed()).await;
        }
    }

    pub(crate) fn counts(&self) -> Counts {
        locked(&self.state).counts
    }

    /// Waits until the counts are as `expected`. Cancel safe.
    pub(crate) async fn until(&self, expected: impl Fn(Counts) -> bool) {
        loop {
            let mut eased = std::pin::pin!(self.eased.notified());
            // From here on, none is missed.
            eased.as_mut().enable();
            if expected(self.counts()) {
                return;
            }
            eased.await;
        }
    }

    /// Waits until more may be taken that reads bring. Cancel safe.
    pub(crate) async fn room(&self) {
        self.until(|counts| counts.unwritten_of_reads < self.bound)
            .await;
    }

    /// Whether more may be taken that others than reads bring.
    pub(crate) fn has_room(&self) -> bool {
        let counts = self.counts();
        counts.unwritten - counts.unwritten_of_reads < self.bound
    }
}

impl Known {
    /// Returns `true` if a route is being sent, or its outcome is not written yet.
    fn is_claimed(&self) -> bool {
        !self.sent.is_empty() || !self.unwritten.is_empty()
    }
}

impl Counts {
    /// Changes the counts of whatever a row is.
    fn change(&mut self, row: &Known, change: impl Fn(&mut usize)) {
        let is_sent = !row.sent.is_empty();
        let is_unwritten = !row.unwritten.is_empty();
        let kinds = [
            (is_sent, &mut self.sent),
            (row.by_lane && is_sent, &mut self.sent_by_lane),
            (is_unwritten, &mut self.unwritten),
            (row.by_lane && is_unwritten, &mut self.unwritten_by_lane),
            (row.is_read && is_unwritten, &mut self.unwritten_of_reads),
        ];
        let counted = kinds.into_iter().filter(|(is_one, _)| *is_one);
        counted.for_each(|(_, count)| change(count));
    }
}

impl State {
    /// Changes what is known of a row, and forgets it where that leaves nothing to remember; whether no worker has anything of it.
    fn change(&mut self, id: &RowId, change: impl FnOnce(&mut Known)) -> bool {
        let Some(known) = self.rows.get_mut(id) else {
            return true;
        };
        self.counts.change(known, |count| *count -= 1);
        change(known);
        self.counts.change(known, |count| *count += 1);
        let is_last = known.sent.is_empty();
        if !known.is_held && !known.is_claimed() && known.written.routes.is_empty() {
            self.rows.remove(id);
        }
        is_last
    }

    /// Whether what the tail brings is not known yet. If it is, the tail will not bring it again.
    fn tail_brings(&mut self, id: &RowId) -> bool {
        if let Some(known) = self.rows.get_mut(id) {
            known.is_tailed = true;
            return false;
        }
        self.tail.as_ref().is_some_and(|tail| tail.lag == Lag::None)
    }

    /// Forgets what no read can bring any more, unless the tail may.
    fn forget(&mut self, bound: usize) {
        if self.written.len() > bound {
            self.clock += 1;
            self.oldest_read = self.clock;
        }
        let first = self.reads.range(self.oldest_read..).next().copied();
        let is_over = |(at, _): &(u64, RowId)| first.is_none_or(|first| *at < first);
        while self.written.front().is_some_and(is_over)
            && let Some((at, id)) = self.written.pop_front()
        {
            let is_tailed = self.rows.get(&id).is_none_or(|known| known.is_tailed);
            match &mut self.tail {
                Some(tail) if !is_tailed => tail.written.push_back((at, id)),
                _ => self.remove(at, &id),
            }
        }
        if let Some(tail) = self.tail.as_mut().filter(|tail| tail.written.len() > bound) {
            (tail.lag, tail.fenced) = (Lag::Behind, 0);
            let all = std::mem::take(&mut tail.written);
            all.iter().for_each(|(at, id)| self.remove(*at, id));
        }
    }

    /// Forgets what was written of a row then. If it was written again since, it has another place in the queue.
    fn remove(&mut self, at: u64, id: &RowId) {
        self.change(id, |known| {
            if known.written_at == at {
                known.written = Attempts::default();
            }
        });
    }
}

/// A row that is being written.
pub(crate) struct Held {
    of: Arc<InFlight>,
    id: RowId,
}

impl Drop for Held {
    fn drop(&mut self) {
        locked(&self.of.state).change(&self.id, |known| known.is_held = false);
    }
}

/// A batch that has not ended.
pub(crate) struct InOrder {
    of: Arc<InFlight>,
    rows: usize,
}

impl Drop for InOrder {
    fn drop(&mut self) {
        let mut state = locked(&self.of.state);
        state.counts.sent -= self.rows;
        state.counts.sent_by_lane -= self.rows;
        drop(state);
        self.of.eased.notify_waiters();
    }
}

/// A read that has not ended.
pub(crate) struct Read {
    of: Arc<InFlight>,
    began: u64,
}

impl Read {
    /// Whether what it brings is still taken.
    pub(crate) fn is_valid(&self) -> bool {
        self.began >= locked(&self.of.state).oldest_read
    }
}

impl Drop for Read {
    fn drop(&mut self) {
        let mut state = locked(&self.of.state);
        state.reads.remove(&self.began);
        state.forget(self.of.bound);
    }
}

#[cfg(test)]
mod tests;
