//! The tables that are derived from the rows, after they were lost or left behind.

use test_support::{Reply, TIMEOUT, eventually, store_test};

use crate::fixture::{Fixture, count, insert_into, wait_count};

const ROWS: usize = 20;

/// Leaves rows that `hook` has received and `late` has not, and no running relay.
async fn partly_delivered(options: &str) -> Fixture {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("late", options);
    fixture.hook.respond_with(|request| {
        let is_late = request.request_line.contains("/late");
        Reply::status(if is_late { 503 } else { 204 })
    });
    for index in 0..ROWS {
        fixture.insert(&index.to_string()).await;
    }
    let sidecar = fixture.start();
    wait_count(&fixture.database, "outbox WHERE state = 1", ROWS as i64).await;
    assert!(sidecar.stop().await.success());
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture
}

#[store_test(sql)]
#[tokio::test]
async fn init_rebuilds_the_deliveries() {
    let fixture = partly_delivered("").await;
    let wrong = "UPDATE outbox_deliveries SET sink = 'other' WHERE row_id < 4 AND sink = 'late'";
    fixture.database.execute(wrong).await;
    fixture
        .assert_fails(&["check"], "wrong entries for 3 rows")
        .await;

    fixture
        .database
        .execute("DROP TABLE outbox_deliveries")
        .await;
    fixture.run(&["init"]).await;
    let entries = count(&fixture.database, "outbox_deliveries WHERE sink = 'late'");
    assert_eq!(entries.await, ROWS as i64);
    let _sidecar = fixture.start();
    fixture.wait_drained().await;
    assert_eq!(fixture.distinct("late"), ROWS);
    fixture.run(&["check"]).await;
}

#[store_test(sql)]
#[tokio::test]
async fn relay_repairs_the_deliveries_that_printed_ddl_left_empty() {
    let fixture = partly_delivered("").await;
    fixture
        .database
        .execute("DROP TABLE outbox_deliveries")
        .await;
    let ddl = fixture.run(&["init", "--print"]).await.stdout;
    fixture.database.execute(&ddl).await;
    let _sidecar = fixture.start();
    fixture.wait_drained().await;
    assert_eq!(fixture.distinct("late"), ROWS);
}

#[store_test(sql)]
#[tokio::test]
async fn stale_entries_are_ignored() {
    let fixture = partly_delivered("order = 'commit'").await;
    fixture.truncate().await;
    fixture.insert("new").await;
    let _sidecar = fixture.start();
    fixture.wait_drained().await;
    assert_eq!(fixture.received("late"), ["new"]);
    let status = fixture.run(&["status", "--json"]).await.json();
    let late = status.iter().find(|it| it["sink"] == "late");
    assert_eq!(late.unwrap()["outstanding"], 0, "{status:#?}");

    fixture.run(&["check"]).await.line("rows that are gone");
    fixture.run(&["init"]).await;
    assert_eq!(count(&fixture.database, "outbox_deliveries").await, 0);
}

#[store_test(sql)]
#[tokio::test]
async fn key_counters_continue_from_the_rows() {
    let fixture = Fixture::empty().await;
    let (database, init) = (&fixture.database, ["init", "--ordered"]);
    let insert = "INSERT INTO outbox (name, payload, msg_key) VALUES ('placed', '1', 'k')";
    fixture.run(&init).await;
    for (loss, number) in [
        ("DELETE FROM outbox_keys", 2),
        ("DROP TABLE outbox_keys", 4),
    ] {
        database.execute(insert).await;
        database.execute(loss).await;
        fixture.assert_fails(&["check"], "outbox_keys").await;
        fixture.run(&init).await;
        database.execute(insert).await;
        assert_eq!(database.count("SELECT max(seq) FROM outbox").await, number);
    }
    assert_eq!(
        database
            .count("SELECT count(DISTINCT lane) FROM outbox")
            .await,
        1
    );
}

#[store_test(sqlite)]
#[tokio::test]
async fn init_recounts_the_usage() {
    let fixture = Fixture::new().await;
    fixture.insert("first").await;
    fixture.database.execute("DELETE FROM outbox_usage").await;
    fixture.assert_fails(&["check"], "outbox_usage").await;
    fixture.run(&["init"]).await;
    assert_eq!(
        count(&fixture.database, "outbox_usage WHERE bytes = 2").await,
        1
    );
}

#[store_test(sql)]
#[tokio::test]
async fn unknown_columns_and_fields_are_preserved() {
    let fixture = Fixture::empty().await;
    let database = &fixture.database;
    fixture.run(&["init", "--ordered"]).await;
    let extend = "ALTER TABLE outbox ADD COLUMN row_id integer DEFAULT 7;
                  ALTER TABLE outbox_deliveries ADD COLUMN tenant text;
                  ALTER TABLE outbox_keys ADD COLUMN tenant text;
                  ALTER TABLE outbox_meta ADD COLUMN tenant text";
    database.execute(extend).await;
    let state = r#"{"trace":"kept","deliveries":[{"sink":"hook","label":"*","nextAttemptAt":0,"hint":"kept"}],
        "skipped":[{"sink":"other","label":"*","reason":"newer"}]}"#;
    database.execute(&insert_into("outbox", "old")).await;
    database
        .execute(&format!(
            "UPDATE outbox SET state = 1, delivery = '{state}'"
        ))
        .await;
    database
        .execute("INSERT INTO outbox (name, payload, msg_key) VALUES ('placed', '1', 'k')")
        .await;
    fixture.run(&["init", "--ordered"]).await;

    fixture.hook.respond_with(|request| {
        Reply::status(if request.header("toa-row") == "old" {
            500
        } else {
            204
        })
    });
    let _sidecar = fixture.start();
    let row = eventually(TIMEOUT, "the failure is recorded", async || {
        let row = database.rows("outbox").await.unwrap().remove(0).to_string();
        row.contains("attempts").then_some(row)
    })
    .await;
    assert!(
        row.matches("kept").count() == 2 && row.contains("newer"),
        "{row}"
    );
    fixture.hook.respond_with(|_| Reply::status(204));
    wait_count(database, "outbox WHERE state = 3 AND row_id = 7", 2).await;
    assert_eq!(
        count(database, "outbox WHERE delivery LIKE '%trace%'").await,
        1
    );
    fixture.run(&["check"]).await;
}
