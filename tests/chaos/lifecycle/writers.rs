//! The log of written events, and the generator of new ones.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bson::{DateTime, Document, doc, oid::ObjectId};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use toa_outbox::RowId;
use tokio::time::sleep;

use crate::lifecycle::config::{EVENT_NAMES, LARGE, Name, selects_name};

const WRITE_INTERVAL: Duration = Duration::from_millis(70);

/// A `pending` in the future delays delivery, so it is never further ahead than this.
const MAX_AHEAD_MS: i64 = 2000;

/// How many of the latest erased rows pass their id on, as a sequence that was set back would.
const REUSED_IDS: usize = 12;

/// One event, written in its own transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'static"))]
pub struct Event {
    /// The index in [`State::log`]. It is part of the payload, because row ids can repeat.
    pub serial: usize,
    pub component: Name,
    /// The row id, as messages and the CLI print it.
    pub id: String,
    /// `created`, `updated` or one of [`EVENT_NAMES`].
    pub name: Name,
    pub size: i32,
    pub rolls_back: bool,
}

impl Event {
    pub fn is_named(&self) -> bool {
        EVENT_NAMES.contains(&self.name)
    }

    /// Returns the label of the message that a route sends for this event, if any. Does not
    /// evaluate the condition of [`LARGE`].
    pub fn message_label(&self, route_label: &str) -> Option<Name> {
        if self.is_named() {
            return selects_name(route_label, self.name).then_some(self.name);
        }
        let mut labels = [self.name, "sync", LARGE].into_iter();
        labels.find(|label| *label == route_label)
    }

    pub fn row_id(&self) -> RowId {
        let uuid = self.id.parse().map(RowId::Uuid);
        let object_id = || self.id.parse().map(RowId::ObjectId).ok();
        let text = || RowId::Text(self.id.clone());
        uuid.ok().or_else(object_id).unwrap_or_else(text)
    }

    pub fn body(&self) -> Document {
        doc! { "_id": &self.id, "size": self.size, "serial": self.serial as i32 }
    }
}

#[derive(Clone, Debug)]
pub struct Write {
    pub event: Event,
    /// The instance that wrote the event, or `driver`.
    pub writer: Name,
    /// Taken before the transaction starts.
    pub started: Instant,
    /// Whether the commit is known to have succeeded. If not, it may still have.
    pub is_committed: bool,
    /// Whether the writer has reported a result or exited.
    pub is_finished: bool,
    /// Whether a relay recorded a result for a row with a higher SQL id before this one committed.
    pub is_overtaken: bool,
    /// Whether an earlier event had the same row id.
    pub reuses_id: bool,
    /// Set once an operator has deleted the row.
    pub erasure: Option<Erasure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Erasure {
    /// An earlier backup was restored, which undid the whole transaction.
    Restore,
    Truncation,
}

/// An event for the external writer, which inserts rows with the driver.
pub struct Row {
    pub event: Event,
    pub lane: i32,
    /// When the row is due, in Unix milliseconds.
    pub pending: i64,
}

/// The state that all writers share.
#[derive(Clone)]
pub struct Writers(Arc<Mutex<State>>);

pub struct State {
    pub log: Vec<Write>,
    /// The components that the external writer writes to.
    pub components: Vec<Name>,
    /// The offset of the clock behind ids and the external writer's `pending`.
    pub skew_secs: i64,
    /// The number of events that may still be written.
    pub budget: usize,
    /// The components and ids of erased rows that the next events take over, from the last.
    free_ids: Vec<(Name, String)>,
    names: &'static [Name],
    rng: StdRng,
}

impl Writers {
    /// Creates an empty log for events with these names.
    pub fn new(seed: u64, names: &'static [Name]) -> Self {
        Self(Arc::new(Mutex::new(State {
            log: Vec::new(),
            components: Vec::new(),
            skew_secs: 0,
            budget: 0,
            free_ids: Vec::new(),
            names,
            rng: StdRng::seed_from_u64(seed),
        })))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Waits until the external writer has a component and a budget, and logs its next event.
    pub async fn next_row(&self) -> Row {
        loop {
            // Limits the write rate.
            sleep(WRITE_INTERVAL).await;
            if let Some(row) = self.state().next_row() {
                return row;
            }
        }
    }
}

impl State {
    /// Records the result that a writer has reported.
    pub fn finish(&mut self, serial: usize, is_committed: bool) {
        let write = &mut self.log[serial];
        write.is_committed = is_committed;
        write.is_finished = true;
    }

    /// Records that an operator has deleted the rows of the selected events, and returns those
    /// events. No transaction may be open.
    pub fn erase(&mut self, erasure: Erasure, is_selected: impl Fn(&Event) -> bool) -> Vec<Event> {
        let mut erased = Vec::new();
        for write in &mut self.log {
            if write.erasure.is_none() && is_selected(&write.event) {
                write.erasure = Some(erasure);
                erased.push(write.event.clone());
            }
        }
        let latest = &erased[erased.len().saturating_sub(REUSED_IDS)..];
        self.free_ids = Vec::from_iter(latest.iter().map(|it| (it.component, it.id.clone())));
        erased
    }

    /// Logs a new event and returns it, unless the budget is spent.
    pub fn next_event(&mut self, writer: Name, component: Name) -> Option<Event> {
        self.budget = self.budget.checked_sub(1)?;
        let free = self.free_ids.iter().rposition(|(it, _)| *it == component);
        let (serial, rng) = (self.log.len(), &mut self.rng);
        let now = DateTime::now().timestamp_millis() + self.skew_secs * 1000;
        let id = match rng.random_range(0..5) {
            0 => format!("row-{}-{serial}", rng.random::<u16>()),
            1 => ObjectId::from_parts((now / 1000) as u32, rng.random(), rng.random()).to_hex(),
            2 => uuid::Builder::from_random_bytes(rng.random())
                .into_uuid()
                .to_string(),
            _ => uuid::Builder::from_unix_timestamp_millis(now as u64, &rng.random())
                .into_uuid()
                .to_string(),
        };
        let event = Event {
            serial,
            component,
            id: free.map_or(id, |index| self.free_ids.remove(index).1),
            name: self.names.choose(rng)?,
            size: rng.random_range(0..10),
            rolls_back: rng.random_ratio(1, 12),
        };
        self.log.push(Write {
            event: event.clone(),
            writer,
            started: Instant::now(),
            is_committed: false,
            is_finished: false,
            is_overtaken: false,
            reuses_id: free.is_some(),
            erasure: None,
        });
        Some(event)
    }

    fn next_row(&mut self) -> Option<Row> {
        let component = *self.components.choose(&mut self.rng)?;
        let event = self.next_event("driver", component)?;
        let now = DateTime::now().timestamp_millis();
        let pending = match self.rng.random_range(0..8) {
            // On MongoDB, `pending` is what tells a row from an earlier one with its id.
            0 if !self.log[event.serial].reuses_id => 0,
            1 => now - self.rng.random_range(0..86_400_000),
            2 => now + self.rng.random_range(0..MAX_AHEAD_MS),
            _ => now + (self.skew_secs * 1000).min(MAX_AHEAD_MS),
        };
        let lane = self.rng.random_range(0..128);
        Some(Row {
            event,
            lane,
            pending,
        })
    }
}
