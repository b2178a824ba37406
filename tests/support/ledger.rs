//! Writes to a SQL outbox as an application would, and establishes what was committed.
//!
//! SQL stores have no change stream, so each transaction also records itself in a business table.
//! That table resolves unknown outcomes and gives the commit order of each key.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use serde_json::Value;
use sqlx::{AnyConnection, AnyPool, Connection, any::AnyPoolOptions};
use tokio::time::{Instant, sleep};

use super::{
    eventually,
    sql::{Engine, SqlServer, TestDatabase},
};

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONNECTIONS: u32 = 16;

/// Keeps writers from spinning while the database is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(200);

/// An open SQLite transaction blocks all other writers, including the relay.
const MAX_SQLITE_HOLD: Duration = Duration::from_millis(2);

/// The outcome of a transaction, as its writer saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The commit was acknowledged.
    Committed,
    RolledBack,
    /// A database error ended the transaction, so it may or may not have committed.
    Unknown,
}

/// A transaction to run.
#[derive(Debug)]
pub struct Transaction {
    /// The id and name of each event.
    pub events: Vec<(String, &'static str)>,
    pub key: Option<String>,
    pub payload: Value,
    /// How long the transaction stays open after its inserts.
    pub hold: Duration,
    pub is_rollback: bool,
}

/// A row whose transaction is in the business table.
pub struct CommittedRow {
    pub row: String,
    pub key: Option<String>,
    /// The row was inserted after this time.
    pub started_at: Instant,
    /// The row was committed before this time. `None` if the writer never learned the outcome.
    pub acked_at: Option<Instant>,
}

#[derive(Debug)]
struct Record {
    job: i64,
    transaction: Transaction,
    outcome: Outcome,
    started_at: Instant,
    commit_sent_at: Option<Instant>,
    ended_at: Instant,
}

pub struct Ledger {
    pub database: TestDatabase,
    outbox: String,
    /// The writers' own connections.
    pool: AnyPool,
    records: Mutex<Vec<Record>>,
    kills: Mutex<usize>,
}

impl Ledger {
    /// Creates the business tables, with an entity for each of `keys`.
    pub async fn create(database: TestDatabase, outbox: &str, keys: &[String]) -> Self {
        for table in [
            "jobs (id bigint PRIMARY KEY, version bigint NOT NULL)",
            "entities (id varchar(64) PRIMARY KEY, version bigint NOT NULL)",
        ] {
            database.execute(&format!("CREATE TABLE {table}")).await;
        }
        if !keys.is_empty() {
            let values: Vec<String> = keys.iter().map(|key| format!("('{key}', 0)")).collect();
            let insert = format!("INSERT INTO entities VALUES {}", values.join(", "));
            database.execute(&insert).await;
        }
        let options = AnyPoolOptions::new()
            .max_connections(MAX_CONNECTIONS)
            // The pool's reconnect backoff grows with this timeout.
            .acquire_timeout(Duration::from_secs(3));
        Self {
            pool: options.connect_lazy(&database.url).expect("a valid URL"),
            database,
            outbox: outbox.to_owned(),
            records: Mutex::default(),
            kills: Mutex::default(),
        }
    }

    /// Runs and records a transaction. On SQLite, most of its hold time passes before it begins.
    pub async fn write(&self, mut transaction: Transaction) -> Outcome {
        if self.database.engine == Engine::Sqlite {
            sleep(transaction.hold.saturating_sub(MAX_SQLITE_HOLD)).await;
            transaction.hold = transaction.hold.min(MAX_SQLITE_HOLD);
        }
        let (job, started_at) = (rand::random(), Instant::now());
        let mut commit_sent_at = None;
        let attempt = async {
            let mut tx = self.pool.begin().await?;
            self.insert_events(&mut tx, &transaction).await?;
            sleep(transaction.hold).await;
            self.insert_job(&mut tx, job, &transaction).await?;
            if transaction.is_rollback {
                return tx.rollback().await.map(|()| Outcome::RolledBack);
            }
            commit_sent_at = Some(Instant::now());
            tx.commit().await.map(|()| Outcome::Committed)
        };
        let outcome = attempt.await.unwrap_or(Outcome::Unknown);
        self.records.lock().unwrap().push(Record {
            job,
            transaction,
            outcome,
            started_at,
            commit_sent_at,
            ended_at: Instant::now(),
        });
        if outcome == Outcome::Unknown {
            sleep(ERROR_BACKOFF).await;
        }
        outcome
    }

    async fn insert_events(
        &self,
        connection: &mut AnyConnection,
        transaction: &Transaction,
    ) -> sqlx::Result<()> {
        let insert = format!(
            "INSERT INTO {} (event_id, name, msg_key, payload) VALUES (?, ?, ?, ?::json)",
            self.outbox
        );
        for (id, name) in &transaction.events {
            sqlx::query(self.database.engine.sql(&insert))
                .bind(id.as_str())
                .bind(*name)
                .bind(transaction.key.clone())
                .bind(transaction.payload.to_string())
                .execute(&mut *connection)
                .await?;
        }
        Ok(())
    }

    /// Stores the job with the next version of its entity, which stays locked until the commit.
    ///
    /// This must follow the events. Otherwise, the entity's lock would serialize the writers of a
    /// key and hide a failure of the outbox to do so.
    async fn insert_job(
        &self,
        connection: &mut AnyConnection,
        job: i64,
        transaction: &Transaction,
    ) -> sqlx::Result<()> {
        let query = |sql| sqlx::query(self.database.engine.sql(sql));
        let insert = if let Some(key) = transaction.key.as_deref() {
            let update = query("UPDATE entities SET version = version + 1 WHERE id = ?");
            update.bind(key).execute(&mut *connection).await?;
            let insert = query("INSERT INTO jobs SELECT ?, version FROM entities WHERE id = ?");
            insert.bind(job).bind(key)
        } else {
            query("INSERT INTO jobs VALUES (?, 0)").bind(job)
        };
        insert.execute(connection).await.map(drop)
    }

    /// Kills the server, asserts that this aborts an open transaction, and restarts it.
    pub async fn kill_database(&self, server: &SqlServer, downtime: Duration) {
        let connection = AnyConnection::connect(&self.database.url).await;
        let mut connection = connection.expect("a connection");
        let tx = connection.begin().await.expect("a transaction");
        server.kill().await;
        assert!(tx.commit().await.is_err(), "a session survived the kill");
        sleep(downtime).await;
        server.restart().await;
        *self.kills.lock().unwrap() += 1;
    }

    /// Waits until a transaction that starts after this call has committed, and until the run
    /// includes a rollback.
    pub async fn wait_for_writes(&self) {
        let now = Instant::now();
        eventually(TIMEOUT, "the writers commit and roll back", async || {
            let records = self.records.lock().unwrap();
            let mut recent = records.iter().filter(|it| it.started_at > now);
            recent.any(|it| it.outcome == Outcome::Committed)
                && records.iter().any(|it| it.outcome == Outcome::RolledBack)
        })
        .await;
    }

    /// Counts the rows that are new or have outstanding deliveries.
    pub async fn outstanding(&self) -> i64 {
        let count = format!("SELECT count(*) FROM {} WHERE state < 2", self.outbox);
        self.database.count(&count).await
    }

    /// Returns the committed rows once the writers have stopped. The rows of each key are in commit
    /// order.
    ///
    /// # Panics
    ///
    /// Panics if the outbox, the business table and the writers disagree. Except on SQLite, also
    /// panics if the run had no database kill or no commit out of id order.
    pub async fn resolve(&self) -> Vec<CommittedRow> {
        let TestDatabase { engine, pool, .. } = &self.database;
        let jobs = sqlx::query_as("SELECT id, version FROM jobs").fetch_all(pool);
        let versions: HashMap<i64, i64> = jobs.await.expect("the jobs").into_iter().collect();
        let select = engine.sql(&format!("SELECT event_id, id FROM {}", self.outbox));
        let rows = sqlx::query_as(select).fetch_all(pool);
        let ids: HashMap<String, i64> = rows.await.expect("the rows").into_iter().collect();

        let mut records = std::mem::take(&mut *self.records.lock().unwrap());
        for record in &records {
            let is_committed = versions.contains_key(&record.job);
            if record.outcome != Outcome::Unknown {
                let is_acked = record.outcome == Outcome::Committed;
                assert_eq!(is_committed, is_acked, "wrong outcome: {record:?}");
            }
            for (row, _) in &record.transaction.events {
                let is_stored = ids.contains_key(row);
                assert_eq!(is_stored, is_committed, "not atomic: {record:?}");
            }
        }
        let count = |outcome| records.iter().filter(|it| it.outcome == outcome).count();
        let (late, kills) = (count_late(&records, &ids), *self.kills.lock().unwrap());
        println!(
            "{} commits, {late} out of id order, {} rollbacks, {} unknown, {kills} database kills",
            versions.len(),
            count(Outcome::RolledBack),
            count(Outcome::Unknown),
        );
        if *engine != Engine::Sqlite {
            assert!(kills > 0, "the database was never killed");
            assert!(late > 0, "no transaction committed out of id order");
        }

        records.retain(|record| versions.contains_key(&record.job));
        records.sort_by_key(|record| versions[&record.job]);
        records.iter().flat_map(Record::rows).collect()
    }
}

impl Record {
    fn rows(&self) -> impl Iterator<Item = CommittedRow> {
        self.transaction.events.iter().map(|(row, _)| CommittedRow {
            row: row.clone(),
            key: self.transaction.key.clone(),
            started_at: self.started_at,
            acked_at: (self.outcome == Outcome::Committed).then_some(self.ended_at),
        })
    }
}

/// Counts the transactions that began to commit after a row with a higher id was committed.
fn count_late(records: &[Record], ids: &HashMap<String, i64>) -> usize {
    let acked = records.iter().filter(|it| it.outcome == Outcome::Committed);
    let mut acked: Vec<&Record> = acked.collect();
    acked.sort_by_key(|record| ids[&record.transaction.events[0].0]);
    let (mut late, mut first_ack) = (0, Instant::now());
    for record in acked.iter().rev() {
        late += usize::from(record.commit_sent_at > Some(first_ack));
        first_ack = first_ack.min(record.ended_at);
    }
    late
}
