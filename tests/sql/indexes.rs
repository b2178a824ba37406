//! Keys and indexes count by their definitions, whatever their names.

use test_support::{Reply, sql::Engine, store_test};

use crate::fixture::{Fixture, count, engine, wait_count};

async fn count_indexes(fixture: &Fixture, table: &str) -> i64 {
    let source = match engine() {
        Engine::Postgres => "pg_indexes WHERE tablename",
        Engine::MySql | Engine::MariaDb => {
            "information_schema.statistics WHERE table_schema = database() AND seq_in_index = 1 AND table_name"
        }
        Engine::Sqlite => "sqlite_master WHERE type = 'index' AND tbl_name",
    };
    count(&fixture.database, &format!("{source} = '{table}'")).await
}

#[store_test(sql)]
#[tokio::test]
async fn index_with_our_name_and_other_columns_does_not_count() {
    let fixture = Fixture::new().await;
    let on = match engine() {
        Engine::MySql | Engine::MariaDb => "ON outbox",
        Engine::Postgres | Engine::Sqlite => "",
    };
    let replace = format!(
        "DROP INDEX outbox_by_event {on};
         CREATE UNIQUE INDEX outbox_by_event ON outbox (event_id, lane)"
    );
    fixture.database.execute(&replace).await;
    let problem = "no unique index on outbox (event_id)";
    fixture.assert_fails(&["check"], problem).await;

    let before = count_indexes(&fixture, "outbox").await;
    for _ in 0..2 {
        fixture.run(&["init"]).await;
        assert_eq!(count_indexes(&fixture, "outbox").await, before + 1);
    }
    fixture.run(&["check"]).await;
}

#[store_test(sql)]
#[tokio::test]
async fn renamed_outbox_and_its_successor_both_work() {
    let fixture = Fixture::new().await;
    let (database, tables) = (&fixture.database, ["tea_pots_outbox", "outbox"]);
    let indexes = count_indexes(&fixture, "outbox").await;
    database
        .execute("ALTER TABLE outbox RENAME TO tea_pots_outbox")
        .await;
    for table in tables {
        fixture.run(&["init", table]).await;
        assert_eq!(count_indexes(&fixture, table).await, indexes);
    }

    // Dead letters need entries in the table of deliveries, which has a foreign key.
    fixture.hook.respond_with(|_| Reply::status(422));
    let insert = "(name, payload) VALUES ('placed', '1')";
    for table in ["outbox", "outbox", "tea_pots_outbox"] {
        database
            .execute(&format!("INSERT INTO {table} {insert}"))
            .await;
    }
    let _sidecar = fixture.start();
    wait_count(database, "outbox WHERE state = 2", 2).await;
    wait_count(database, "tea_pots_outbox WHERE state = 2", 1).await;
    database.execute("DELETE FROM tea_pots_outbox").await;
    assert_eq!(count(database, "outbox_deliveries").await, 2);
    fixture.run(&["check"]).await;
}

#[store_test(sql)]
#[tokio::test]
async fn renamed_outbox_keeps_numbering_its_keys() {
    let fixture = Fixture::empty().await;
    let database = &fixture.database;
    let insert = "(name, payload, msg_key) VALUES ('placed', '1', 'k')";
    fixture.run(&["init", "--ordered"]).await;
    database
        .execute(&format!("INSERT INTO outbox {insert}"))
        .await;
    database
        .execute("ALTER TABLE outbox RENAME TO tea_pots_outbox")
        .await;
    let init = ["init", "--ordered", "tea_pots_outbox", "--name", "tea.pots"];
    fixture.run(&init).await;
    database
        .execute(&format!("INSERT INTO tea_pots_outbox {insert}"))
        .await;
    assert_eq!(count(database, "tea_pots_outbox WHERE seq = 2").await, 1);
    assert_eq!(
        count(database, "tea_pots_outbox_keys WHERE seq = 2").await,
        1
    );
}
