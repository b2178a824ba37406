//! Concurrent writers that insert entities and rows in slow transactions and record each outcome.

use std::{slice, sync::Arc, time::Duration};

use bson::{DateTime, Document, doc};
use mongodb::{
    Database,
    error::{Result, UNKNOWN_TRANSACTION_COMMIT_RESULT},
    options::WriteConcern,
};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde_json::json;
use test_support::ledger::{Ledger, Outcome, Transaction};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::storm::{history::LABELS, receivers::POISON};

pub const ENTITIES: &str = "tea_pots";
pub const ROWS: &str = "tea_pots_outbox";

pub const WRITERS: usize = 4;

/// Transactions stay open for up to this long, so they commit in another order than they started.
const MAX_HOLD_MS: u64 = 400;

/// Limits the load on SQL stores, where several runs share the machine.
const MAX_SQL_PAUSE_MS: u64 = 800;

/// The id of a row and the labels of its messages.
type Row = (String, &'static [&'static str]);

/// A written row and the outcome of its transaction.
#[derive(Clone, Debug)]
pub struct WriteRecord {
    pub row: String,
    pub labels: &'static [&'static str],
    pub writer: usize,
    /// Whether the webhook rejects it.
    pub is_poison: bool,
    pub outcome: Outcome,
    /// When the writer learned the outcome.
    pub at: DateTime,
}

/// Where writers insert their rows.
#[derive(Clone)]
pub enum Target {
    /// Gets entity changes, which have all labels.
    Mongo(Database),
    /// Gets events that are named after one label each.
    Sql(Arc<Ledger>),
}

pub struct Writers {
    stop: CancellationToken,
    tasks: Vec<JoinHandle<Vec<WriteRecord>>>,
}

impl Writers {
    pub fn start(target: &Target, seed: u64) -> Self {
        let stop = CancellationToken::new();
        let tasks = (0..WRITERS).map(|index| {
            let writer = Writer {
                index,
                rng: StdRng::seed_from_u64(seed + index as u64),
                writes: Vec::new(),
            };
            tokio::spawn(writer.run(target.clone(), stop.clone()))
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
    rng: StdRng,
    writes: Vec<WriteRecord>,
}

impl Writer {
    async fn run(mut self, target: Target, stop: CancellationToken) -> Vec<WriteRecord> {
        while !stop.is_cancelled() {
            let is_poison = self.rng.random_ratio(1, 100);
            let material = if is_poison { POISON } else { "clay" };
            let count = self.rng.random_range(1..=4);
            let (rows, outcome) = match &target {
                Target::Mongo(database) => self.write_mongo(database, material, count).await,
                Target::Sql(ledger) => self.write_sql(ledger, material, count).await,
            };
            let at = DateTime::now();
            self.writes
                .extend(rows.into_iter().map(|(row, labels)| WriteRecord {
                    row,
                    labels,
                    writer: self.index,
                    is_poison,
                    outcome,
                    at,
                }));
        }
        self.writes
    }

    async fn write_sql(
        &mut self,
        ledger: &Ledger,
        material: &str,
        count: u32,
    ) -> (Vec<Row>, Outcome) {
        let pause_ms = self.rng.random_range(0..MAX_SQL_PAUSE_MS);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let (mut rows, mut events) = (Vec::new(), Vec::new());
        for _ in 0..count {
            let id = Uuid::now_v7().to_string();
            let name = LABELS.choose(&mut self.rng).expect("a label");
            events.push((id.clone(), *name));
            rows.push((id, slice::from_ref(name)));
        }
        let transaction = Transaction {
            events,
            key: None,
            payload: json!({ "material": material }),
            hold: Duration::from_millis(self.rng.random_range(0..MAX_HOLD_MS)),
            is_rollback: self.rng.random_ratio(1, 20),
        };
        (rows, ledger.write(transaction).await)
    }

    async fn write_mongo(
        &mut self,
        database: &Database,
        material: &str,
        count: u32,
    ) -> (Vec<Row>, Outcome) {
        let rows = (0..count).map(|_| row(self.rng.random_range(0..128), material));
        let (rows, documents) = rows.unzip();
        let outcome = self.transaction(database, material, documents).await;
        (rows, outcome.unwrap_or(Outcome::Unknown))
    }

    async fn transaction(
        &mut self,
        database: &Database,
        material: &str,
        rows: Vec<Document>,
    ) -> Result<Outcome> {
        let mut session = database.client().start_session().await?;
        let majority = WriteConcern::majority();
        session.start_transaction().write_concern(majority).await?;
        let entities = database.collection::<Document>(ENTITIES);
        let entity = doc! { "material": material };
        entities.insert_one(entity).session(&mut session).await?;
        let outbox = database.collection::<Document>(ROWS);
        outbox.insert_many(rows).session(&mut session).await?;
        let hold_ms = self.rng.random_range(0..MAX_HOLD_MS);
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

/// Returns a row that is due now, and its document.
fn row(lane: i32, material: &str) -> (Row, Document) {
    let mut row = test_support::row(doc! { "material": material });
    row.insert("lane", lane);
    ((test_support::id(&row), &LABELS), row)
}
