//! Baselines that use sqlx directly, on the same table as the sidecar.

use futures::{StreamExt, channel::mpsc, future::join_all};
use sqlx::{AssertSqlSafe, PgExecutor, PgPool};

use crate::{broker::Message, progress::Progress, store::BATCH_SIZE};

/// Reads in the order of the index of new rows.
const SELECT: &str = "SELECT id, event_id::text, name, payload::text FROM outbox
    WHERE state = 0 AND not_before IS NULL ORDER BY not_before, id";

type Row = (i64, String, String, String);

#[derive(Clone, Copy)]
pub enum Poller {
    /// Streams the rows from one query, and marks them with two updates in flight.
    Pump,
    /// The usual handwritten relay: a transaction locks a batch, sends it, and marks it with one
    /// update. The loops share the concurrency.
    SkipLocked { loops: usize },
}

impl Poller {
    pub async fn run(
        self,
        pool: &PgPool,
        concurrency: usize,
        send: &impl AsyncFn(Message),
        marked: &Progress,
    ) {
        match self {
            Self::Pump => pump(pool, concurrency, send, marked).await,
            Self::SkipLocked { loops } => {
                let run = |_| skip_locked(pool, concurrency / loops, send, marked);
                join_all((0..loops).map(run)).await;
            }
        }
    }
}

async fn pump(pool: &PgPool, concurrency: usize, send: &impl AsyncFn(Message), marked: &Progress) {
    let (read_tx, read_rx) = mpsc::channel(2 * BATCH_SIZE);
    let (sent_tx, sent_rx) = mpsc::channel(2 * BATCH_SIZE);
    let rows = sqlx::query_as::<_, Row>(SELECT).fetch(pool);
    let read = rows.map(|row| Ok(row.unwrap())).forward(read_tx);
    let sent = read_rx.map(|row| send_row(send, row));
    let sent = sent.buffer_unordered(concurrency).map(Ok).forward(sent_tx);
    let updates = sent_rx.chunks(BATCH_SIZE).map(|ids| mark(pool, ids));
    let updates = updates.buffer_unordered(2);
    let (read, sent, ()) = tokio::join!(read, sent, updates.for_each(async |n| marked.add(n)));
    read.and(sent).expect("the next stage is running");
}

async fn skip_locked(pool: &PgPool, limit: usize, send: &impl AsyncFn(Message), marked: &Progress) {
    loop {
        let mut tx = pool.begin().await.unwrap();
        let select = AssertSqlSafe(format!("{SELECT} LIMIT {limit} FOR UPDATE SKIP LOCKED"));
        let rows: Vec<Row> = sqlx::query_as(select).fetch_all(&mut *tx).await.unwrap();
        if rows.is_empty() {
            return tx.rollback().await.unwrap();
        }
        let ids = join_all(rows.into_iter().map(|row| send_row(send, row))).await;
        let count = mark(&mut *tx, ids).await;
        tx.commit().await.unwrap();
        marked.add(count);
    }
}

/// Sends a row and returns its id.
async fn send_row(send: &impl AsyncFn(Message), (row_id, id, name, payload): Row) -> i64 {
    let body = payload.into_bytes();
    send(Message { id, name, body }).await;
    row_id
}

/// Marks rows as finished and returns their number.
async fn mark(executor: impl PgExecutor<'_>, ids: Vec<i64>) -> usize {
    // As in the sidecar, assigning `created_at` avoids a slow path of PostgreSQL 18.
    let update = "UPDATE outbox
        SET state = 3, delivery = '{}', done_at = $2, created_at = created_at WHERE id = ANY($1)";
    let now = bson::DateTime::now().timestamp_millis();
    let query = sqlx::query(update).bind(ids).bind(now);
    query.execute(executor).await.unwrap().rows_affected() as usize
}
