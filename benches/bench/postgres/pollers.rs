//! Baselines that use sqlx directly, on the same table as the sidecar.

use futures::{StreamExt, channel::mpsc, future::join_all};
use sqlx::{AssertSqlSafe, PgExecutor, PgPool};

use crate::{
    destination::{Destination, Message},
    progress::Progress,
    store::BATCH_SIZE,
};

type Row = (i64, String, String, String, Option<String>, Option<i64>);

#[derive(Clone, Copy)]
pub enum Poller {
    /// Streams the rows from one query, and marks them with two updates in flight.
    Pump,
    /// The usual handwritten relay: a transaction locks a batch, sends it, and marks it with one
    /// update. The loops share the concurrency.
    SkipLocked { loops: usize },
}

impl Poller {
    pub async fn run<D: Destination>(
        self,
        pool: &PgPool,
        concurrency: usize,
        send: &impl AsyncFn(Message),
        marked: &Progress,
    ) {
        match self {
            Self::Pump => pump::<D>(pool, concurrency, send, marked).await,
            Self::SkipLocked { loops } => {
                let run = |_| skip_locked::<D>(pool, concurrency / loops, send, marked);
                join_all((0..loops).map(run)).await;
            }
        }
    }
}

/// Returns the query for [`Row`]s, which reads in the order of the index of new rows.
fn select<D: Destination>() -> String {
    let keyed = if D::IS_KEYED {
        "msg_key, created_at"
    } else {
        "NULL::text, NULL::bigint"
    };
    format!(
        "SELECT id, event_id::text, name, payload::text, {keyed} FROM outbox
        WHERE state = 0 AND not_before IS NULL ORDER BY not_before, id"
    )
}

async fn pump<D: Destination>(
    pool: &PgPool,
    concurrency: usize,
    send: &impl AsyncFn(Message),
    marked: &Progress,
) {
    let (read_tx, read_rx) = mpsc::channel(2 * BATCH_SIZE);
    let (sent_tx, sent_rx) = mpsc::channel(2 * BATCH_SIZE);
    let rows = sqlx::query_as::<_, Row>(AssertSqlSafe(select::<D>())).fetch(pool);
    let read = rows.map(|row| Ok(row.unwrap())).forward(read_tx);
    let sent = read_rx.map(|row| send_row(send, row));
    let sent = sent.buffer_unordered(concurrency).map(Ok).forward(sent_tx);
    let updates = sent_rx.chunks(BATCH_SIZE).map(|ids| mark(pool, ids));
    let updates = updates.buffer_unordered(2);
    let (read, sent, ()) = tokio::join!(read, sent, updates.for_each(async |n| marked.add(n)));
    read.and(sent).expect("the next stage is running");
}

async fn skip_locked<D: Destination>(
    pool: &PgPool,
    limit: usize,
    send: &impl AsyncFn(Message),
    marked: &Progress,
) {
    let select = select::<D>();
    loop {
        let mut tx = pool.begin().await.unwrap();
        let select = AssertSqlSafe(format!("{select} LIMIT {limit} FOR UPDATE SKIP LOCKED"));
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
async fn send_row(send: &impl AsyncFn(Message), row: Row) -> i64 {
    let (row_id, id, name, payload, key, created_at) = row;
    let body = payload.into_bytes();
    let message = Message {
        id,
        name,
        body,
        key,
        created_at,
    };
    send(message).await;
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
