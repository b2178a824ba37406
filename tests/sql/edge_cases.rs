//! Open transactions, unusual database settings and malformed input.

use sqlx::{AssertSqlSafe, Executor};
use test_support::{TIMEOUT, eventually, sql::Engine, store_test};

use crate::{
    errors::switch_user,
    fixture::{Fixture, count, engine, fresh_database, insert_into, now_millis, wait_count},
};

const FAST: &[(&str, &str)] = &[("INTERVAL", "200ms"), ("HEARTBEAT", "1000")];

/// If the relay sent the old event, it would record that delivery on the new one.
#[store_test(sql)]
#[tokio::test]
async fn event_that_replaces_a_scheduled_one_is_delivered_instead() {
    let fixture = Fixture::new().await;
    fixture.insert("first").await;
    // On SQLite, the transaction blocks heartbeats, and the lease must outlast it.
    let heartbeat = match engine() {
        Engine::Sqlite => "10000",
        _ => "1000",
    };
    let _sidecar = fixture.start_with(&[("INTERVAL", "200ms"), ("HEARTBEAT", heartbeat)]);
    fixture.wait_drained().await;

    let database = &fixture.database;
    let mut tx = database.pool.begin().await.unwrap();
    let due = now_millis() + 5000;
    fixture.schedule("r", due).await;
    // On MySQL, reusing an id locks the gaps around it. This row bounds them.
    fixture.insert("s").await;
    let insert = insert_into("outbox", "r");
    let replace = format!("DELETE FROM outbox WHERE event_id = 'r'; {insert}");
    tx.execute(AssertSqlSafe(replace)).await.unwrap();
    assert!(now_millis() < due, "the row was deleted too late");
    eventually(TIMEOUT, "the row is due for several polls", async || {
        now_millis() > due + 1000
    })
    .await;
    if engine() != Engine::Sqlite {
        fixture.insert("unrelated").await;
        fixture.wait_received("hook", "unrelated").await;
    }
    tx.commit().await.unwrap();

    fixture.wait_drained().await;
    let requests = fixture.requests("hook");
    let reused = requests.iter().filter(|it| it.header("toa-row") == "r");
    let mut labels: Vec<_> = reused.map(|it| it.header("toa-label")).collect();
    labels.dedup();
    assert_eq!(labels, ["placed"]);
}

#[store_test(postgres)]
#[tokio::test]
async fn row_level_security_is_reported() {
    let mut fixture = Fixture::new().await;
    fixture.insert("hidden").await;
    switch_user(&mut fixture, "SELECT, INSERT, UPDATE, DELETE").await;
    let enable = "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY";
    fixture.database.execute(enable).await;
    fixture
        .assert_fails(&["list", "--state", "all"], "row-level security")
        .await;
    fixture
        .start_with(FAST)
        .wait_for_log("row-level security")
        .await;
}

#[store_test(postgres)]
#[tokio::test]
async fn init_behind_an_open_transaction_does_not_block_inserts() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let mut open = database.pool.begin().await.unwrap();
    open.execute(AssertSqlSafe(insert_into("outbox", "open")))
        .await
        .unwrap();
    let write = async {
        let waiting = "pg_stat_activity WHERE datname = current_database() \
                       AND wait_event = 'relation'";
        wait_count(database, waiting, 1).await;
        let insert = insert_into("outbox", "other");
        database
            .execute(&format!("SET LOCAL lock_timeout = '3s'; {insert}"))
            .await;
        open.commit().await.unwrap();
    };
    tokio::join!(fixture.run(&["init", "--ordered"]), write);
    assert_eq!(count(database, "outbox_keys").await, 0);
}

#[store_test(postgres)]
#[tokio::test]
async fn invalid_byte_in_sql_ascii_database_blocks_only_its_row() {
    // The pool is lazy, so the database has no connections yet.
    let (admin, database) = (fresh_database().await, fresh_database().await);
    let name = &database.name;
    admin.execute(&format!("DROP DATABASE {name}")).await;
    let create = format!("CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0");
    admin.execute(&create).await;
    let fixture = Fixture::with_database(database).await;
    fixture.run(&["init"]).await;
    fixture.insert("before").await;
    let insert = r"INSERT INTO outbox (event_id, name, payload)
                   VALUES ('latin1', 'placed', convert_from('\x22e922', 'SQL_ASCII')::json)";
    fixture.database.execute(insert).await;
    fixture.insert("after").await;

    let sidecar = fixture.start_with(FAST);
    fixture.wait_received("hook", "before").await;
    fixture.wait_received("hook", "after").await;
    sidecar.wait_for_log("latin1").await;
    assert_eq!(fixture.distinct("hook"), 2);
}

/// MySQL checks updates too.
#[store_test(postgres, sqlite)]
#[tokio::test]
async fn huge_name_is_not_logged_whole() {
    let fixture = Fixture::new().await;
    let name = "x".repeat(60_000);
    fixture.insert("a").await;
    let update = format!("UPDATE outbox SET name = '{name}'");
    fixture.database.execute(&update).await;
    let sidecar = fixture.start_with(FAST);
    sidecar.wait_for_log("fix or delete the row").await;
    let longest = sidecar.logs("").iter().map(String::len).max().unwrap();
    assert!(longest < 5000, "a log line has {longest} bytes");
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn password_after_a_misplaced_ampersand_is_not_echoed() {
    let mut fixture = Fixture::empty().await;
    fixture.url += "&password=hunter2";
    for command in ["status", "check", "init", "run"] {
        let output = fixture.try_run(&[command]).await;
        assert!(!format!("{output:?}").contains("hunter2"), "{output:#?}");
        assert!(output.stderr.contains("invalid `--store`"), "{output:#?}");
    }
}

#[store_test(sql)]
#[tokio::test]
async fn check_passes_with_a_running_relay_and_an_empty_outbox() {
    let fixture = Fixture::new().await;
    let sidecar = fixture.start_with(FAST);
    sidecar.wait_for_log("acquired lanes").await;
    fixture.run(&["check"]).await;
}
