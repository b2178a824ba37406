//! Decides which row of each key may be sent next. Performs no I/O.
//!
//! ```text
//!  offer ─► waiting ─► loading ─► ready ⇄ sending
//!              ▲          │                  │
//!              └──────────┴── more to load ──┘    otherwise the key is forgotten
//! ```

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    mem,
    sync::Arc,
};

use crate::model::row::{RowRef, Sequence};

/// The most blocked keys that are remembered. Others only cost more lookups, and are not reported.
const MAX_BLOCKED: usize = 1000;

/// The keys that may have outstanding rows. `T` is a row that is ready to be sent.
pub(crate) struct Keys<T> {
    active: HashMap<Arc<str>, ActiveKey<T>>,
    /// The keys that need a lookup, oldest first.
    waiting: VecDeque<Arc<str>>,
    /// The keys that the last lookup did not reach. They precede `waiting`, or they could starve.
    unreached: Vec<Arc<str>>,
    /// The keys whose next row may be sent. Each sends one row per turn.
    ready: VecDeque<Arc<str>>,
    blocked: BTreeMap<Arc<str>, BlockedKey>,
    /// Polled rows that have to wait, with their lanes.
    to_park: Vec<(u8, RowRef)>,
    /// The total length of the `polled` lists.
    polled: usize,
    /// The total size of the `queue`s.
    bytes: usize,
}

struct ActiveKey<T> {
    lane: u8,
    queue: VecDeque<Loaded<T>>,
    /// What the last lookup returned. `None` while the key is waiting or loading.
    extent: Option<Extent>,
    /// The highest number offered since the last lookup began.
    offered: i64,
    /// The rows that were polled while it was unknown whether they have to wait.
    polled: Vec<(i64, RowRef)>,
}

#[derive(Clone, Copy)]
struct Extent {
    last: i64,
    has_more: bool,
}

struct BlockedKey {
    lane: u8,
    number: i64,
    reason: String,
}

pub(crate) struct Loaded<T> {
    pub(crate) number: i64,
    pub(crate) bytes: usize,
    pub(crate) row: T,
}

/// What a lookup found for one key.
pub(crate) enum Found<T> {
    /// The first outstanding rows, in order. If `has_more`, there may be others.
    Rows {
        rows: Vec<Loaded<T>>,
        has_more: bool,
    },
    /// The first outstanding row cannot be sent now.
    Blocked { number: i64, reason: String },
    /// The lookup ended before it reached the key.
    Unreached,
}

impl<T> Default for Keys<T> {
    fn default() -> Self {
        Self {
            active: HashMap::new(),
            waiting: VecDeque::new(),
            unreached: Vec::new(),
            ready: VecDeque::new(),
            blocked: BTreeMap::new(),
            to_park: Vec::new(),
            polled: 0,
            bytes: 0,
        }
    }
}

impl<T> Keys<T> {
    /// Notes that a row may be outstanding. Pass its id if it was polled, so that it can be parked.
    pub(crate) fn offer(&mut self, sequence: &Sequence, lane: u8, polled: Option<&RowRef>) {
        let (name, number) = (&sequence.key, sequence.number);
        if !self.active.contains_key(name) {
            if self.blocked.get(name).is_some_and(|it| it.number < number) {
                return self.to_park.extend(polled.map(|id| (lane, id.clone())));
            }
            self.waiting.push_back(name.clone());
        }
        let key = self.active.entry(name.clone()).or_insert(ActiveKey {
            lane,
            queue: VecDeque::new(),
            extent: None,
            offered: 0,
            polled: Vec::new(),
        });
        key.offered = key.offered.max(number);
        match (polled, key.extent) {
            (Some(id), None) => {
                key.polled.push((number, id.clone()));
                self.polled += 1;
            }
            (Some(id), Some(extent)) if extent.has_more && extent.last < number => {
                self.to_park.push((lane, id.clone()));
            }
            _ => {}
        }
    }

    /// Activates the blocked keys, whose first rows an operator may have deleted or discarded.
    pub(crate) fn recheck_blocked(&mut self) {
        let heads = self.blocked.iter().map(|(key, blocked)| {
            let (key, number) = (key.clone(), blocked.number);
            (Sequence { key, number }, blocked.lane)
        });
        for (head, lane) in heads.collect::<Vec<_>>() {
            self.offer(&head, lane, None);
        }
    }

    pub(crate) fn clear_blocked(&mut self) {
        self.blocked.clear();
    }

    /// Takes up to `max` waiting keys of one group. Each must be passed to
    /// [`loaded`](Self::loaded).
    ///
    /// `group_of` returns the group of a lane, or `None` to forget the keys in it.
    pub(crate) fn start_lookup<G: PartialEq>(
        &mut self,
        max: usize,
        group_of: impl Fn(u8) -> Option<G>,
    ) -> Option<(G, Vec<Arc<str>>)> {
        let (mut selected, mut names) = (None, Vec::new());
        while names.is_empty() && self.needs_lookup() {
            let mut candidates = mem::take(&mut self.unreached);
            if candidates.is_empty() {
                candidates.extend(self.waiting.drain(..max.min(self.waiting.len())));
            }
            for name in candidates {
                let Some(key) = self.active.get_mut(&name) else {
                    continue;
                };
                let Some(group) = group_of(key.lane) else {
                    self.blocked.remove(&name);
                    self.forget(&name);
                    continue;
                };
                if names.len() < max && selected.as_ref().is_none_or(|it| *it == group) {
                    (selected, key.offered) = (Some(group), 0);
                    names.push(name);
                } else {
                    self.unreached.push(name);
                }
            }
        }
        Some((selected?, names))
    }

    pub(crate) fn loaded(&mut self, name: Arc<str>, found: Found<T>) {
        let Some(key) = self.active.get_mut(&name) else {
            return;
        };
        let (last, has_more) = match &found {
            Found::Unreached => return self.unreached.push(name),
            Found::Blocked { number, .. } => (*number, true),
            Found::Rows { rows, has_more } => (rows.last().map_or(0, |it| it.number), *has_more),
        };
        key.extent = Some(Extent { last, has_more });
        self.polled -= key.polled.len();
        let polled = mem::take(&mut key.polled).into_iter();
        let behind = polled.filter(|(number, _)| has_more && last < *number);
        self.to_park.extend(behind.map(|(_, id)| (key.lane, id)));
        match found {
            Found::Rows { rows, .. } => {
                // A key stays reported as blocked while its first row is retried.
                let head = rows.first().map(|row| row.number);
                if self.blocked.get(&name).map(|it| it.number) != head {
                    self.blocked.remove(&name);
                }
                self.bytes += rows.iter().map(|row| row.bytes).sum::<usize>();
                key.queue = rows.into();
                self.advance(name);
            }
            Found::Blocked { number, reason } => self.block(name, number, reason),
            Found::Unreached => {}
        }
    }

    /// Returns the row that [`pop_ready`](Self::pop_ready) would return.
    pub(crate) fn peek_ready(&self) -> Option<&Loaded<T>> {
        self.active.get(self.ready.front()?)?.queue.front()
    }

    /// Takes the next row to send. Its key does nothing until it is passed to
    /// [`finished`](Self::finished), [`reload`](Self::reload) or [`block`](Self::block).
    pub(crate) fn pop_ready(&mut self) -> Option<(Arc<str>, Loaded<T>)> {
        let name = self.ready.pop_front()?;
        let row = self.active.get_mut(&name)?.queue.pop_front()?;
        self.bytes -= row.bytes;
        Some((name, row))
    }

    /// Continues with the key. Call this only once it is stored that its row is not outstanding.
    pub(crate) fn finished(&mut self, name: Arc<str>) {
        self.blocked.remove(&name);
        self.advance(name);
    }

    /// Drops the key's queued rows and looks it up again.
    pub(crate) fn reload(&mut self, name: Arc<str>) {
        if let Some(key) = self.active.get_mut(&name) {
            self.bytes -= key.queue.drain(..).map(|row| row.bytes).sum::<usize>();
            key.extent = None;
            self.waiting.push_back(name);
        }
    }

    /// Forgets the key until the row with `number` is offered again.
    pub(crate) fn block(&mut self, name: Arc<str>, number: i64, reason: String) {
        let Some(lane) = self.forget(&name) else {
            return;
        };
        if self.blocked.len() < MAX_BLOCKED || self.blocked.contains_key(&name) {
            let blocked = BlockedKey {
                lane,
                number,
                reason,
            };
            self.blocked.insert(name, blocked);
        }
    }

    fn advance(&mut self, name: Arc<str>) {
        let Some(key) = self.active.get(&name) else {
            return;
        };
        let is_incomplete = |extent: Extent| extent.has_more || extent.last < key.offered;
        if !key.queue.is_empty() {
            self.ready.push_back(name);
        } else if key.extent.is_none_or(is_incomplete) {
            self.reload(name);
        } else {
            self.forget(&name);
        }
    }

    /// Deactivates the key and returns its lane.
    fn forget(&mut self, name: &str) -> Option<u8> {
        let key = self.active.remove(name)?;
        self.bytes -= key.queue.iter().map(|row| row.bytes).sum::<usize>();
        self.polled -= key.polled.len();
        Some(key.lane)
    }

    pub(crate) fn take_parked(&mut self) -> Vec<(u8, RowRef)> {
        mem::take(&mut self.to_park)
    }

    pub(crate) fn needs_lookup(&self) -> bool {
        !self.waiting.is_empty() || !self.unreached.is_empty()
    }

    /// Returns the number of keys and row ids that are held.
    pub(crate) fn len(&self) -> usize {
        self.active.len() + self.polled + self.to_park.len()
    }

    /// Returns the size of the queued rows.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the blocked keys in sorted order, each with the reason.
    pub(crate) fn blocked(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        let keys = self.blocked.iter();
        keys.map(|(key, blocked)| (&**key, &*blocked.reason))
    }
}
