//! Concurrent writers that insert entities and rows in slow transactions and record each outcome.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use mongodb::{
    Database,
    error::{Result, UNKNOWN_TRANSACTION_COMMIT_RESULT},
    options::WriteConcern,
};
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::{receivers::POISON, support};

pub const ENTITIES: &str = "tea_pots";
pub const ROWS: &str = "tea_pots_outbox";

const WRITERS: usize = 4;

/// A written row and the outcome of its transaction.
#[derive(Clone, Debug)]
pub struct WriteRecord {
    pub row: String,
    pub writer: usize,
    /// Whether the webhook rejects it.
    pub is_poison: bool,
    pub outcome: Outcome,
    /// When the writer learned the outcome.
    pub at: DateTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged.
    Committed,
    RolledBack,
    /// A database error ended the transaction, so it may or may not have committed.
    Unknown,
}

pub struct Writers {
    stop: CancellationToken,
    tasks: Vec<JoinHandle<Vec<WriteRecord>>>,
}

impl Writers {
    pub fn start(database: &Database, seed: u64) -> Self {
        let stop = CancellationToken::new();
        let tasks = (0..WRITERS).map(|index| {
            let writer = Writer {
                index,
                database: database.clone(),
                rng: StdRng::seed_from_u64(seed + index as u64),
                writes: Vec::new(),
            };
            tokio::spawn(writer.run(stop.clone()))
        });
        Self {
            tasks: tasks.collect(),
            stop,
        }
    }

    /// Lets the open transactions finish, then returns all write records.
    pub async fn stop(self) -> Vec<WriteRecord> {
        self.stop.cancel();
        let mut writes = Vec::new();
        for task in self.tasks {
            writes.extend(task.await.unwrap());
        }
        writes
    }
}

struct Writer {
    index: usize,
    database: Database,
    rng: StdRng,
    writes: Vec<WriteRecord>,
}

impl Writer {
    async fn run(mut self, stop: CancellationToken) -> Vec<WriteRecord> {
        while !stop.is_cancelled() {
            let is_poison = self.rng.random_ratio(1, 100);
            let material = if is_poison { POISON } else { "clay" };
            let count = self.rng.random_range(1..=4);
            let rows = (0..count).map(|_| row(self.rng.random_range(0..128), material));
            let (ids, rows): (Vec<_>, Vec<_>) = rows.unzip();
            let outcome = self.transaction(material, rows).await;
            let outcome = outcome.unwrap_or(Outcome::Unknown);
            let at = DateTime::now();
            self.writes.extend(ids.into_iter().map(|row| WriteRecord {
                row,
                writer: self.index,
                is_poison,
                outcome,
                at,
            }));
        }
        self.writes
    }

    async fn transaction(&mut self, material: &str, rows: Vec<Document>) -> Result<Outcome> {
        let mut session = self.database.client().start_session().await?;
        let majority = WriteConcern::majority();
        session.start_transaction().write_concern(majority).await?;
        let entities = self.database.collection::<Document>(ENTITIES);
        let entity = doc! { "material": material };
        entities.insert_one(entity).session(&mut session).await?;
        let outbox = self.database.collection::<Document>(ROWS);
        outbox.insert_many(rows).session(&mut session).await?;
        // The delay makes transactions commit in a different order than they started.
        let hold_ms = self.rng.random_range(0..400);
        tokio::time::sleep(Duration::from_millis(hold_ms)).await;
        if self.rng.random_ratio(1, 20) {
            session.abort_transaction().await?;
            return Ok(Outcome::RolledBack);
        }
        while let Err(error) = session.commit_transaction().await {
            if !error.contains_label(UNKNOWN_TRANSACTION_COMMIT_RESULT) {
                return Err(error);
            }
        }
        Ok(Outcome::Committed)
    }
}

/// Returns the id and document of a row that is due now.
fn row(lane: i32, material: &str) -> (String, Document) {
    let mut row = support::row(doc! { "material": material });
    row.insert("lane", lane);
    (support::id(&row), row)
}
