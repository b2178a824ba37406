//! PostgreSQL while an open snapshot keeps the index entries of delivered and deleted rows.

use sqlx::{Any, AssertSqlSafe, Executor, Transaction};
use test_support::{
    Fixture, TIMEOUT, eventually, now_millis,
    sql::{Engine, SqlServer},
    store_test,
};

const SINKS: [&str; 3] = ["hook", "keyed", "commit"];

/// Passing this many dead entries takes several times [`MAX_BUFFERS`].
const HISTORY: i64 = 40_000;
const MAX_BUFFERS: i64 = 150;

const MAX_PERIODS: usize = 3;

const RESET: &str = "SELECT pg_stat_statements_reset()::text";
const BUFFERS: &str = "(shared_blks_hit + shared_blks_read)";

/// The binary's queries of the outbox and its deliveries.
const QUERIES: &str = r#"pg_stat_statements WHERE query ~ 'FROM ("outbox"|"?outbox_deliveries)'"#;

const IS_MARKED: &str = "query LIKE '%unnest%'";

/// A survey that has no mark, and the reads of an ordered sink, may pass dead entries now and then.
const IS_SURVEY: &str = "query LIKE '%pg_index%'";
const IS_ORDERED: &str = "query LIKE '%AS stamp%'";

/// Registers the sinks, and returns an open snapshot.
async fn start() -> (SqlServer, Fixture, Transaction<'static, Any>) {
    let options = [
        "--shared_preload_libraries=pg_stat_statements",
        "--autovacuum=off",
    ];
    let server = SqlServer::start_with(Engine::Postgres, &options).await;
    let mut fixture = Fixture::on_sql_server(&server).await.with_default_table();
    fixture.add_sink("keyed", "order = 'key'");
    fixture.add_sink("commit", "order = 'commit'");
    fixture.run("init --ordered").await;
    fixture.execute("CREATE EXTENSION pg_stat_statements").await;
    // A user's columns must not capture the names in the queries that use a mark.
    let columns = "ALTER TABLE outbox ADD low bigint, ADD low_id bigint, ADD high bigint";
    fixture.execute(columns).await;
    let sidecar = fixture.start();
    fixture.insert_sql("first").await;
    fixture.wait_finished().await;
    assert!(sidecar.stop().await.success());
    let mut snapshot = fixture.sql().pool.begin().await.unwrap();
    let open = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    snapshot.execute(open).await.unwrap();
    (server, fixture, snapshot)
}

/// Leaves the dead entries of rows that were routed, delivered and deleted long ago.
async fn add_history(fixture: &Fixture) {
    let sql = format!(
        r#"SET LOCAL session_replication_role = replica;
        INSERT INTO outbox (name, payload, created_at)
        SELECT 'old', '1', 1000000 + n FROM generate_series(1, {HISTORY}) n;
        UPDATE outbox SET state = 1, delivery = '{{"routed":[]}}' WHERE name = 'old';
        INSERT INTO outbox_deliveries (row_id, sink, label, due, replays, attempts, msg_key, seq)
        SELECT id, 'keyed', '*', pending, 0, 0, id, 1 FROM outbox WHERE name = 'old';
        UPDATE outbox SET state = 3, done_at = pending WHERE name = 'old'"#
    );
    fixture.execute(&sql).await;
    let delete = "SET LOCAL session_replication_role = replica;
        DELETE FROM outbox_deliveries WHERE sink = 'keyed'; DELETE FROM outbox WHERE state = 3";
    fixture.execute(delete).await;
}

/// Returns a statement that inserts a row as if its transaction had begun before the history.
fn insert_old(id: &str) -> String {
    format!(
        "INSERT INTO outbox (event_id, name, payload, msg_key, created_at) \
             VALUES ('{id}', 'placed', '1', 'key', 1000)"
    )
}

async fn calls(fixture: &Fixture, condition: &str) -> i64 {
    let sql = format!("SELECT coalesce(sum(calls), 0)::bigint FROM {QUERIES} AND {condition}");
    fixture.sql().count(&sql).await
}

/// Collects new statistics until the gauges have run.
async fn observe(fixture: &Fixture) {
    fixture.execute(RESET).await;
    eventually(TIMEOUT, "the gauges are refreshed twice", async || {
        calls(fixture, "query LIKE 'SELECT unroutable%'").await > SINKS.len() as i64
    })
    .await;
}

/// Like [`observe`], once the relay has recorded its deliveries and found the outbox quiet. That
/// takes one such period, or a few on a busy machine.
async fn observe_idle(fixture: &Fixture) {
    observe(fixture).await;
    for _ in 0..MAX_PERIODS {
        observe(fixture).await;
        if costly_queries(fixture).await.is_empty() {
            return;
        }
    }
}

async fn costly_queries(fixture: &Fixture) -> Vec<String> {
    let sql = format!(
        "SELECT {BUFFERS} / calls || ' buffers: ' || query FROM {QUERIES} \
         AND NOT ({IS_SURVEY} AND NOT {IS_MARKED} OR {IS_ORDERED}) AND {BUFFERS} > calls * {MAX_BUFFERS}"
    );
    let query = sqlx::query_scalar(AssertSqlSafe(sql));
    query.fetch_all(&fixture.sql().pool).await.unwrap()
}

async fn assert_cheap(fixture: &Fixture) {
    let costly = costly_queries(fixture).await;
    assert!(costly.is_empty(), "{costly:#?}");
}

#[store_test(postgres, every_store)]
async fn idle_polls_and_status_skip_dead_entries() {
    let (_server, fixture, _snapshot) = start().await;
    // One row before the history stays outstanding.
    fixture.run("sinks pause hook").await;
    fixture.execute(&insert_old("stuck")).await;
    add_history(&fixture).await;
    let sidecar = fixture.start();
    for sink in ["keyed", "commit"] {
        fixture.wait_received(sink, &["stuck"]).await;
    }
    observe_idle(&fixture).await;
    assert_cheap(&fixture).await;
    assert!(calls(&fixture, &format!("{IS_SURVEY} AND {IS_MARKED}")).await > 0);
    let expiry_polls = calls(&fixture, "query LIKE '%SELECT id FROM%done_at < (%'").await;
    assert!(calls(&fixture, IS_ORDERED).await <= expiry_polls);
    assert!(sidecar.stop().await.success());

    fixture.execute(RESET).await;
    let status = fixture.try_run("status --json").await.json();
    assert_eq!(status[0]["backlog"], 1);
    assert_cheap(&fixture).await;
}

#[store_test(postgres, nightly)]
async fn idle_polls_of_emptied_table_skip_dead_entries() {
    let (_server, fixture, _snapshot) = start().await;
    add_history(&fixture).await;
    let _sidecar = fixture.start().ready().await;
    observe_idle(&fixture).await;
    assert_cheap(&fixture).await;
    fixture.insert_sql("new").await;
    fixture.wait_finished().await;
}

#[store_test(postgres, every_store)]
async fn rows_behind_the_mark_are_delivered_in_order() {
    let (_server, fixture, _snapshot) = start().await;
    let mut late = fixture.sql().pool.begin().await.unwrap();
    late.execute(AssertSqlSafe(insert_old("late")))
        .await
        .unwrap();
    let mut alone = fixture.sql().pool.begin().await.unwrap();
    let insert = insert_old("alone").replace("'key'", "'other'");
    alone.execute(AssertSqlSafe(insert)).await.unwrap();
    add_history(&fixture).await;
    // With this row, no relay waits for the ids of the open transactions.
    fixture.insert_sql("early").await;
    let _sidecar = fixture.start();
    fixture.wait_finished().await;

    assert!(calls(&fixture, IS_MARKED).await > 0, "no mark is in use");
    late.commit().await.unwrap();
    let next = insert_old("next").replace("1000", &now_millis().to_string());
    fixture.execute(&next).await;
    fixture.wait_finished().await;
    alone.commit().await.unwrap();
    fixture.wait_finished().await;
    fixture
        .wait_received("hook", &["late", "next", "alone"])
        .await;
    for sink in ["keyed", "commit"] {
        assert_eq!(
            fixture.received(sink),
            ["first", "early", "late", "next", "alone"]
        );
    }

    fixture
        .run("replay --sink keyed --state delivered late")
        .await;
    fixture.wait_finished().await;
    assert_eq!(fixture.received("keyed")[5..], ["late"]);

    // More than a page, with several rows at each time, as after a restore.
    let restore = "INSERT INTO outbox (name, payload, created_at)
                   SELECT 'placed', '1', 2000000 + n / 7 FROM generate_series(1, 1100) n";
    fixture.execute(restore).await;
    for sink in SINKS {
        fixture.wait_distinct(sink, 1105).await;
    }
}
