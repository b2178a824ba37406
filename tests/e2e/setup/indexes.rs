//! The keys and indexes of a SQL outbox count by their definitions, whatever their names.

use test_support::{Fixture, Reply, engine, sql::Engine, store_test};

async fn count_indexes(fixture: &Fixture, table: &str) -> i64 {
    let source = match engine() {
        Engine::Postgres => "pg_indexes WHERE tablename",
        Engine::MySql | Engine::MariaDb => {
            "information_schema.statistics WHERE table_schema = database() AND seq_in_index = 1 AND table_name"
        }
        Engine::Sqlite => "sqlite_master WHERE type = 'index' AND tbl_name",
    };
    fixture.count_sql(&format!("{source} = '{table}'")).await
}

#[store_test(sql, every_store)]
async fn index_with_our_name_and_other_columns_does_not_count() {
    let fixture = Fixture::empty().await.with_default_table().init().await;
    let on = match engine() {
        Engine::MySql | Engine::MariaDb => "ON outbox",
        Engine::Postgres | Engine::Sqlite => "",
    };
    let replace = format!(
        "DROP INDEX outbox_by_event {on};
         CREATE UNIQUE INDEX outbox_by_event ON outbox (event_id, lane)"
    );
    fixture.execute(&replace).await;
    let problem = "no unique index on outbox (event_id)";
    fixture.assert_fails("check", problem).await;

    let before = count_indexes(&fixture, "outbox").await;
    for _ in 0..2 {
        fixture.run("init").await;
        assert_eq!(count_indexes(&fixture, "outbox").await, before + 1);
    }
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn renamed_outbox_and_its_successor_both_work() {
    let fixture = Fixture::empty().await.with_default_table().init().await;

    let indexes = count_indexes(&fixture, "outbox").await;
    fixture
        .execute("ALTER TABLE outbox RENAME TO tea_pots_outbox")
        .await;
    for table in ["tea_pots_outbox", "outbox"] {
        fixture.run(&["init", table]).await;
        assert_eq!(count_indexes(&fixture, table).await, indexes);
    }

    // Dead letters need entries in the table of deliveries, which has a foreign key.
    fixture.hook.respond_with(|_| Reply::status(422));
    let insert = "(name, payload) VALUES ('placed', '1')";
    for table in ["outbox", "outbox", "tea_pots_outbox"] {
        fixture
            .execute(&format!("INSERT INTO {table} {insert}"))
            .await;
    }
    let _sidecar = fixture.start();
    fixture.wait_count_sql("outbox WHERE state = 2", 2).await;
    fixture
        .wait_count_sql("tea_pots_outbox WHERE state = 2", 1)
        .await;
    fixture.execute("DELETE FROM tea_pots_outbox").await;
    assert_eq!(fixture.count_sql("outbox_deliveries").await, 2);
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn renamed_outbox_keeps_numbering_its_keys() {
    let fixture = Fixture::empty().await.with_default_table();

    let insert = "(name, payload, msg_key) VALUES ('placed', '1', 'k')";
    fixture.run("init --ordered").await;
    fixture
        .execute(&format!("INSERT INTO outbox {insert}"))
        .await;
    fixture
        .execute("ALTER TABLE outbox RENAME TO tea_pots_outbox")
        .await;
    let init = ["init", "--ordered", "tea_pots_outbox", "--name", "tea.pots"];
    fixture.run(&init).await;
    fixture
        .execute(&format!("INSERT INTO tea_pots_outbox {insert}"))
        .await;
    assert_eq!(fixture.count_sql("tea_pots_outbox WHERE seq = 2").await, 1);
    assert_eq!(
        fixture
            .count_sql("tea_pots_outbox_keys WHERE seq = 2")
            .await,
        1
    );
}
