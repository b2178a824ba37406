//! The log of written events, and the external writer that inserts rows with the driver.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use mongodb::{Database, error::Result, options::WriteConcern};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};
use toa_outbox::RowId;
use tokio::time::sleep;

use crate::config::{EVENT_NAMES, LARGE, Name, collection};

const WRITE_INTERVAL: Duration = Duration::from_millis(70);

/// A `pending` in the future delays delivery, so it is never further ahead than this.
const MAX_AHEAD_MS: i64 = 2000;

/// One event, written in its own transaction.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(deserialize = "'de: 'static"))]
pub struct Event {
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
            let matches = route_label == "*" || route_label.strip_prefix("*:") == Some(self.name);
            return matches.then_some(self.name);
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
        doc! { "_id": &self.id, "size": self.size }
    }

    fn to_row(&self, lane: i32, pending: i64) -> Document {
        let id = match self.row_id() {
            RowId::Uuid(uuid) => Bson::from(bson::Uuid::from(uuid)),
            RowId::ObjectId(id) => id.into(),
            RowId::Text(text) => text.into(),
        };
        let event = match self.name {
            "created" => doc! { "origin": null, "state": self.body() },
            "updated" => doc! { "origin": self.body(), "state": self.body() },
            name => doc! { "name": name, "payload": self.body(), "key": null },
        };
        doc! { "_id": id, "lane": lane, "published": false, "pending": pending, "event": event }
    }
}

#[derive(Clone, Debug)]
pub struct Write {
    pub event: Event,
    /// The instance that wrote the event, or `driver`.
    pub writer: Name,
    /// Taken before the transaction starts.
    pub started: Instant,
    /// Whether the commit was acknowledged. If not, it may still have succeeded.
    pub is_committed: bool,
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
    rng: StdRng,
}

impl Writers {
    /// Starts the external writer, which idles until it is given a component.
    pub fn start(database: &Database, seed: u64) -> Self {
        let writers = Self(Arc::new(Mutex::new(State {
            log: Vec::new(),
            components: Vec::new(),
            skew_secs: 0,
            budget: 0,
            rng: StdRng::seed_from_u64(seed),
        })));
        tokio::spawn(writers.clone().write_rows(database.clone()));
        writers
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    async fn write_rows(self, database: Database) {
        loop {
            // Limits the write rate.
            sleep(WRITE_INTERVAL).await;
            let Some((index, event, row)) = self.state().next_row() else {
                continue;
            };
            let result = insert(&database, &event, row).await;
            self.state().log[index].is_committed = result.is_ok() && !event.rolls_back;
        }
    }
}

impl State {
    /// Logs a new event and returns it with its index, unless the budget is spent.
    pub fn next_event(&mut self, writer: Name, component: Name) -> Option<(usize, Event)> {
        self.budget = self.budget.checked_sub(1)?;
        let (index, rng) = (self.log.len(), &mut self.rng);
        let now = DateTime::now().timestamp_millis() + self.skew_secs * 1000;
        let id = match rng.random_range(0..5) {
            0 => format!("row-{}-{index}", rng.random::<u16>()),
            1 => ObjectId::from_parts((now / 1000) as u32, rng.random(), rng.random()).to_hex(),
            2 => uuid::Builder::from_random_bytes(rng.random())
                .into_uuid()
                .to_string(),
            _ => uuid::Builder::from_unix_timestamp_millis(now as u64, &rng.random())
                .into_uuid()
                .to_string(),
        };
        let event = Event {
            component,
            id,
            name: ["created", "updated", EVENT_NAMES[0], EVENT_NAMES[1]].choose(rng)?,
            size: rng.random_range(0..10),
            rolls_back: rng.random_ratio(1, 12),
        };
        self.log.push(Write {
            event: event.clone(),
            writer,
            started: Instant::now(),
            is_committed: false,
        });
        Some((index, event))
    }

    fn next_row(&mut self) -> Option<(usize, Event, Document)> {
        let component = *self.components.choose(&mut self.rng)?;
        let (index, event) = self.next_event("driver", component)?;
        let now = DateTime::now().timestamp_millis();
        let pending = match self.rng.random_range(0..8) {
            0 => 0,
            1 => now - self.rng.random_range(0..86_400_000),
            2 => now + self.rng.random_range(0..MAX_AHEAD_MS),
            _ => now + (self.skew_secs * 1000).min(MAX_AHEAD_MS),
        };
        let row = event.to_row(self.rng.random_range(0..128), pending);
        Some((index, event, row))
    }
}

async fn insert(database: &Database, event: &Event, row: Document) -> Result<()> {
    let mut session = database.client().start_session().await?;
    let majority = WriteConcern::majority();
    session.start_transaction().write_concern(majority).await?;
    let outbox = database.collection::<Document>(&collection(event.component));
    outbox.insert_one(row).session(&mut session).await?;
    if event.rolls_back {
        session.abort_transaction().await
    } else {
        session.commit_transaction().await
    }
}
