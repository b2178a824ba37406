//! The database's work per event depends on neither the keys, the backlog nor the history.

use std::{fs, ops::Range};

use bson::{Document, doc};
use test_support::{
    EVENT, Fixture, Progress, TIMEOUT, eventually,
    sql::{Engine, SqlServer},
    store_test,
};

use crate::key_order::{
    outbox::{KeyedOutbox, numbered},
    writers::key_name,
};

const MAX_STATEMENTS: f64 = 0.1;

/// A row is counted by a gauge, polled, listed and loaded by a lookup, and updated. Later scans
/// pass its dead index entries.
const MAX_ROWS_READ: f64 = 10.0;

const SERVER_OPTIONS: [&str; 4] = [
    "--autovacuum=off",
    "--fsync=off",
    "--shared_preload_libraries=pg_stat_statements",
    "--pg_stat_statements.track_utility=off",
];

/// The work on the outbox, per event.
#[derive(Debug)]
struct Cost {
    statements: f64,
    /// The rows or index entries that the server examined, also in order to update or count them.
    rows_read: f64,
}

#[store_test(mongodb, postgres, every_store)]
async fn cost_is_flat_with_one_key() {
    assert_flat(1, 2000, 8000).await;
}

#[store_test(mongodb, postgres, every_store)]
async fn cost_is_flat_with_100_keys() {
    assert_flat(100, 2000, 8000).await;
}

#[store_test(mongodb, postgres, nightly)]
async fn cost_is_flat_with_10_000_keys() {
    assert_flat(10_000, 10_000, 30_000).await;
}

/// Drains a small backlog twice and then a large one. Each is history for the next.
async fn assert_flat(keys: usize, small: usize, large: usize) {
    let server;
    let outbox = if let Some(engine) = Engine::current() {
        server = SqlServer::start_with(engine, &SERVER_OPTIONS).await;
        let fixture = Fixture::on_sql_server(&server).await;
        fixture.execute("CREATE EXTENSION pg_stat_statements").await;
        KeyedOutbox::on(fixture).await
    } else {
        KeyedOutbox::new().await
    };
    // The number 1 needs no lookup, so new keys are cheaper than those that are compared.
    drain(&outbox, keys, 0..small).await;
    let first = drain(&outbox, keys, small..2 * small).await;
    let second = drain(&outbox, keys, 2 * small..2 * small + large).await;
    // A lookup costs up to three reads, and the share of rows that need one varies.
    assert!(
        second.statements <= first.statements * 1.5 + 0.01
            && second.rows_read <= first.rows_read + 3.0,
        "the cost grew from {first:.3?} to {second:.3?}"
    );
}

/// Writes `events` to the keys in turn, drains them to a file, and checks the bounds.
async fn drain(outbox: &KeyedOutbox, keys: usize, events: Range<usize>) -> Cost {
    let row = |n: usize| numbered(&key_name(n % keys), (n / keys + 1) as i64, EVENT, doc! {});
    // In one SQL transaction, numbering the rows of a key takes quadratic time.
    for rows in Vec::from_iter(events.clone().map(row)).chunks(500) {
        outbox.commit(rows).await;
    }
    reset_counters(outbox).await;
    let (component, path) = (outbox.declaration(""), outbox.dir().join("events.jsonl"));
    // The long timers keep periodic work out of the counts, however slow the machine is.
    let sidecar = outbox.start_with(&format!(
        "interval = '10m'\nheartbeat = '5s'\n{component}\
         [[sink]]\nname = 'hook'\nkind = 'file'\npath = {path:?}\norder = 'key'"
    ));
    eventually(TIMEOUT, "the file has every event", async || {
        let lines = fs::read_to_string(&path)
            .unwrap_or_default()
            .lines()
            .count();
        Progress::count(lines.min(events.end) as u64, events.end as u64)
    })
    .await;
    assert!(sidecar.stop().await.success());

    let counters = read_counters(outbox).await;
    let [statements, rows_read] = counters.map(|count| count as f64 / events.len() as f64);
    let cost = Cost {
        statements,
        rows_read,
    };
    println!("{} events: {cost:.3?}", events.len());
    assert_eq!(outbox.unpublished().await, 0);
    assert!(
        statements > 0.0 && statements <= MAX_STATEMENTS,
        "{cost:.3?}"
    );
    assert!((1.0..=MAX_ROWS_READ).contains(&rows_read), "{cost:.3?}");
    cost
}

async fn reset_counters(outbox: &KeyedOutbox) {
    if outbox.store.is_mongo() {
        return outbox.start_profiler().await;
    }
    outbox.execute("VACUUM ANALYZE").await;
    outbox
        .execute("SELECT 1 FROM pg_stat_reset(), pg_stat_statements_reset()")
        .await;
}

/// Returns the numbers of statements and of rows read.
async fn read_counters(outbox: &KeyedOutbox) -> [i64; 2] {
    if outbox.store.is_mongo() {
        let entries = outbox.stop_profiler().await;
        let examined = |entry: &Document| {
            let count = |name| i64::from(entry.get_i32(name).unwrap_or(0));
            count("docsExamined").max(count("keysExamined"))
        };
        return [entries.len() as i64, entries.iter().map(examined).sum()];
    }
    // A backend reports its statistics at the latest when it exits.
    let backends = "pg_stat_activity WHERE application_name LIKE 'toa-outbox%'";
    outbox.wait_count_sql(backends, 0).await;
    let (database, table) = (outbox.sql(), &outbox.outbox);
    let statements =
        format!("SELECT sum(calls)::bigint FROM pg_stat_statements WHERE query LIKE '%{table}%'");
    let rows = format!(
        "SELECT sum(rows)::bigint FROM (
            SELECT relname, idx_tup_read AS rows FROM pg_stat_user_indexes
            UNION ALL SELECT relname, seq_tup_read FROM pg_stat_user_tables
        ) scans WHERE relname IN ('{table}', '{table}_deliveries')"
    );
    [
        database.count(&statements).await,
        database.count(&rows).await,
    ]
}
