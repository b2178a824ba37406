//! Baselines that use sqlx and the AMQP client directly, on the same table as the sidecar.

use futures::{StreamExt, channel::mpsc, future::join_all};
use sqlx::{PgExecutor, PgPool};

use crate::{
    progress::Progress,
    raw::{BATCH_SIZE, MAX_UNCONFIRMED, Target},
};

/// The id, event id and payload.
type Row = (i64, String, String);

/// The counterpart of [`crate::raw::pump`]: streams the rows from one query, and marks them in
/// batches with two updates in flight. Returns the progress of the marking.
pub async fn pump(pool: &PgPool, target: &Target<'_>) -> Progress {
    let select = "SELECT id, event_id, payload::text FROM outbox
        WHERE state = 0 AND not_before IS NULL ORDER BY not_before, id";
    let progress = Progress::default();
    let (read_tx, read_rx) = mpsc::channel(2 * BATCH_SIZE);
    let (sent_tx, sent_rx) = mpsc::channel(2 * BATCH_SIZE);
    let rows = sqlx::query_as::<_, Row>(select).fetch(pool);
    let read = rows.map(|row| Ok(row.unwrap())).forward(read_tx);
    let sent = read_rx.map(|row| publish(target, row));
    let sent = sent
        .buffer_unordered(MAX_UNCONFIRMED)
        .map(Ok)
        .forward(sent_tx);
    let updates = sent_rx.chunks(BATCH_SIZE).map(|ids| mark(pool, ids));
    let marked = updates
        .buffer_unordered(2)
        .for_each(async |rows| progress.add(rows));
    let (read, sent, ()) = tokio::join!(read, sent, marked);
    read.and(sent).expect("the next stage is running");
    progress
}

/// The usual handwritten relay: a transaction locks a batch, publishes it with pipelined confirms,
/// and marks it with one update. Together, the `loops` have the confirm window of the pump.
pub async fn skip_locked(pool: &PgPool, target: &Target<'_>, loops: usize) -> Progress {
    let select = "SELECT id, event_id, payload::text FROM outbox
        WHERE state = 0 AND not_before IS NULL ORDER BY not_before, id
        LIMIT $1 FOR UPDATE SKIP LOCKED";
    let progress = Progress::default();
    let run_loop = async |_| loop {
        let mut tx = pool.begin().await.unwrap();
        let query = sqlx::query_as(select).bind((MAX_UNCONFIRMED / loops) as i64);
        let rows: Vec<Row> = query.fetch_all(&mut *tx).await.unwrap();
        if rows.is_empty() {
            break tx.rollback().await.unwrap();
        }
        let ids = join_all(rows.into_iter().map(|row| publish(target, row))).await;
        let marked = mark(&mut *tx, ids).await;
        tx.commit().await.unwrap();
        progress.add(marked);
    };
    join_all((0..loops).map(&run_loop)).await;
    progress
}

/// Publishes a row, waits for the confirm, and returns the row's id.
async fn publish(target: &Target<'_>, (id, event_id, payload): Row) -> i64 {
    let confirm = target.send(&event_id, payload.as_bytes()).await;
    assert!(confirm.await.unwrap().is_ack());
    id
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
