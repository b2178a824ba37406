//! A table named `outbox` in a database of its own, and the queue that receives its events.

use std::{collections::BTreeSet, ops::Range};

use futures::StreamExt;
use lapin::options::BasicConsumeOptions;
use serde_json::Value;
use sqlx::{PgPool, postgres::PgConnectOptions};
use test_support::{
    eventually,
    sql::{SqlServer, TestDatabase},
    unique,
};
use tokio::process::Command;

use crate::{
    fixture::{self, Fixture, TIMEOUT},
    raw::BATCH_SIZE,
    sidecar::Launch,
};

/// An existing membership group spares the sidecar the wait for the leases of a lost one.
const CREATE_GROUP: &str = r#"INSERT INTO outbox_meta (kind, name, body) VALUES ('members', 'amqp',
    '{"_id": "amqp", "protocol": 1, "members": [],
      "epoch": {"number": {"$numberLong": "1"}, "nonce": "x"}}')"#;

#[derive(Clone)]
pub struct Table {
    pub db: TestDatabase,
    pub pool: PgPool,
    pub exchange: String,
}

impl Table {
    /// Creates an outbox with `toa-outbox init`.
    pub async fn create(fixture: &Fixture<SqlServer>) -> Self {
        let table = Self::prepare(fixture, &fixture.store).await;
        let mut init = Command::new(Launch::new().binary);
        init.args(["init", "--store", &table.db.url]);
        let output = init.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        table.db.execute(CREATE_GROUP).await;
        table
    }

    /// Creates the queue and an empty database on `server`. The caller creates the table.
    pub async fn prepare(fixture: &Fixture<SqlServer>, server: &SqlServer) -> Self {
        let db = server.database(&unique("bench").replace('_', "")).await;
        let exchange = format!("{}.outbox.created", db.name);
        fixture.declare_queue(&exchange).await;
        // Like the relay, the baselines keep the planner on the indexes.
        let planner = ["enable_seqscan", "enable_sort", "jit"].map(|name| (name, "off"));
        let options: PgConnectOptions = db.url.parse().unwrap();
        let pool = PgPool::connect_with(options.options(planner))
            .await
            .unwrap();
        Self { db, pool, exchange }
    }

    /// Commits a 1 KB event for each of `numbers`, and returns their ids.
    pub async fn insert(&self, numbers: Range<usize>) -> Vec<String> {
        let insert = "INSERT INTO outbox (name, payload)
            SELECT 'created', row_to_json(event) FROM (
                SELECT generate_series($1, $2 - 1) AS number, repeat('x', 1000) AS text
            ) AS event RETURNING event_id::text";
        let query = sqlx::query_scalar(insert)
            .bind(numbers.start as i64)
            .bind(numbers.end as i64);
        query.fetch_all(&self.pool).await.unwrap()
    }

    /// Inserts a backlog and flushes it, so that its writes do not compete with the drain.
    pub async fn seed(&self, rows: usize) {
        for first in (0..rows).step_by(BATCH_SIZE) {
            self.insert(first..rows.min(first + BATCH_SIZE)).await;
        }
        self.db.execute("VACUUM ANALYZE outbox").await;
        self.db.execute("CHECKPOINT").await;
    }

    pub async fn wait_finished(&self) {
        let unfinished = "SELECT count(*) FROM outbox WHERE state < 3";
        eventually(TIMEOUT, "every row is finished", async || {
            self.db.count(unfinished).await == 0
        })
        .await;
    }

    /// Empties the queue, and panics unless it held every event of a backlog of `rows`.
    pub async fn verify_queue(&self, fixture: &Fixture<SqlServer>, rows: usize) {
        let queued = fixture.queue_len(&self.exchange).await;
        if queued != rows {
            println!("warning: {queued} messages were queued for {rows} rows");
        }
        let (connection, channel) = fixture::connect(&fixture.rabbit.uri()).await;
        let options = BasicConsumeOptions {
            no_ack: true,
            ..Default::default()
        };
        let queue = self.exchange.as_str().into();
        let consumer = channel.basic_consume(queue, "".into(), options, Default::default());
        let mut messages = consumer.await.unwrap().take(queued);
        let mut numbers = BTreeSet::new();
        while let Some(message) = messages.next().await {
            let mut body: Value = serde_json::from_slice(&message.unwrap().data).unwrap();
            // Debezium sends the payload as a JSON string, which saves it from parsing it.
            if let Some(text) = body.as_str() {
                body = serde_json::from_str(text).unwrap();
            }
            numbers.insert(body["number"].as_u64().expect("a number") as usize);
        }
        connection.close(200, "OK".into()).await.unwrap();
        assert!(numbers.into_iter().eq(0..rows), "events were lost");
    }

    /// Drops the queue and the table, which autovacuum would otherwise visit during a later run.
    pub async fn drop(self, fixture: &Fixture<SqlServer>) {
        fixture.delete(&self.exchange).await;
        self.db.execute("DROP TABLE outbox CASCADE").await;
        tokio::join!(self.pool.close(), self.db.pool.close());
    }
}
