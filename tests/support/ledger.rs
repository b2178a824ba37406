//! Writes to a SQL outbox as an application would, and establishes what was committed.
//!
//! SQL stores have no change stream, so each transaction also records itself in a business table.
//! That table resolves unknown outcomes and gives the commit order of each key.

use std::{collections::HashMap, sync::Mutex, time::Duration};

use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    eventually,
    sql::{Client, Engine, SqlServer, TestDatabase},
};

const TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Used only to inspect the result.
    pub database: TestDatabase,
    /// Where the writers connect, which may be a pooler or a proxy.
    url: String,
    outbox: String,
    /// The writers' idle connections.
    idle: Mutex<Vec<Client>>,
    records: Mutex<Vec<Record>>,
    kills: Mutex<usize>,
}

impl Ledger {
    /// Creates the business tables, with an entity for each of `keys`. Writers connect to `url`.
    pub async fn create(database: TestDatabase, url: &str, outbox: &str, keys: &[String]) -> Self {
        let client = Client::connect(database.engine, url).await;
        let mut client = client.expect("a connection");
        for table in [
            "jobs (id bigint PRIMARY KEY, version bigint NOT NULL)",
            "entities (id varchar(64) PRIMARY KEY, version bigint NOT NULL)",
        ] {
            let create = format!("CREATE TABLE {table}");
            client.execute(&create).await.expect("a new table");
        }
        if !keys.is_empty() {
            let values: Vec<String> = keys.iter().map(|key| format!("('{key}', 0)")).collect();
            let insert = format!("INSERT INTO entities VALUES {}", values.join(", "));
            client.execute(&insert).await.expect("the entities");
        }
        Self {
            database,
            url: url.to_owned(),
            outbox: outbox.to_owned(),
            idle: Mutex::new(vec![client]),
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
        // An error drops the connection, which ends its transaction.
        let attempt = async {
            let idle = self.idle.lock().unwrap().pop();
            let mut client = match idle {
                Some(client) => client,
                None => Client::connect(self.database.engine, &self.url).await?,
            };
            client.execute("BEGIN").await?;
            self.insert_events(&mut client, &transaction).await?;
            sleep(transaction.hold).await;
            Self::insert_job(&mut client, job, &transaction).await?;
            let outcome = if transaction.is_rollback {
                client.execute("ROLLBACK").await?;
                Outcome::RolledBack
            } else {
                commit_sent_at = Some(Instant::now());
                client.execute("COMMIT").await?;
                Outcome::Committed
            };
            self.idle.lock().unwrap().push(client);
            Ok::<_, sqlx::Error>(outcome)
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
        client: &mut Client,
        transaction: &Transaction,
    ) -> sqlx::Result<()> {
        let insert = format!(
            "INSERT INTO {} (event_id, name, msg_key, payload) VALUES (?, ?, ?, ?::json)",
            self.outbox
        );
        let (key, payload) = (transaction.key.as_deref(), transaction.payload.to_string());
        for (id, name) in &transaction.events {
            let params = [Some(id.as_str()), Some(name), key, Some(&payload)];
            client.query(&insert, &params).await?;
        }
        Ok(())
    }

    /// Stores the job with the next version of its entity, which stays locked until the commit.
    ///
    /// This must follow the events. Otherwise, the entity's lock would serialize the writers of a
    /// key and hide a failure of the outbox to do so.
    async fn insert_job(
        client: &mut Client,
        job: i64,
        transaction: &Transaction,
    ) -> sqlx::Result<()> {
        let job = job.to_string();
        let (job, key) = (Some(job.as_str()), transaction.key.as_deref());
        if key.is_none() {
            let insert = "INSERT INTO jobs VALUES (?::bigint, 0)";
            return client.query(insert, &[job]).await.map(drop);
        }
        let update = "UPDATE entities SET version = version + 1 WHERE id = ?";
        client.query(update, &[key]).await?;
        let insert = "INSERT INTO jobs SELECT ?::bigint, version FROM entities WHERE id = ?";
        client.query(insert, &[job, key]).await.map(drop)
    }

    /// Kills the server, asserts that this aborts an open transaction, and restarts it.
    pub async fn kill_database(&self, server: &SqlServer, downtime: Duration) {
        let client = Client::connect(self.database.engine, &self.url).await;
        let mut client = client.expect("a connection");
        client.execute("BEGIN").await.expect("a transaction");
        server.kill().await;
        let commit = client.execute("COMMIT").await;
        assert!(commit.is_err(), "a session survived the kill");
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
