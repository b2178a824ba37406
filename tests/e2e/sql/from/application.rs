//! The application notices nothing of the trigger.

use sqlx::{AssertSqlSafe, Executor, Row};
use test_support::{SqlUser, engine, sql::Engine, store_test};

use super::{COLUMNS, INIT, copied_ids, insert, serial_id, setup};

#[store_test(sql, pgbouncer, every_store)]
async fn deleted_rows_are_delivered_and_rolled_back_ones_are_not() {
    let (fixture, _pooler) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let [deleted, undone, partly] = ["deleted", "undone", "partly"].map(|id| insert(id, "k"));
    let script = format!(
        "BEGIN; {undone}; ROLLBACK;
         BEGIN; {deleted}; UPDATE legacy SET id = 'changed'; DELETE FROM legacy;
         SAVEPOINT inner_work; {partly}; ROLLBACK TO SAVEPOINT inner_work; COMMIT"
    );
    fixture.execute(&script).await;
    assert_eq!(copied_ids(&fixture).await, ["deleted"]);
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    assert_eq!(fixture.distinct("hook"), 1);
}

#[store_test(sql, every_store)]
async fn generated_ids_and_row_counts_are_unchanged() {
    let (fixture, _) = setup(&COLUMNS.replacen("id text", serial_id(), 1)).await;
    fixture.run(INIT).await;
    // The ids of the two tables must differ.
    for id in ["a", "b", "c"] {
        fixture.insert_sql(id).await;
    }
    let mut tx = fixture.sql().pool.begin().await.unwrap();
    let insert = "INSERT INTO legacy (payload) VALUES ('1')";
    let done = tx.execute(insert).await.unwrap();
    assert_eq!(done.rows_affected(), 1);
    let last_id = match engine() {
        Engine::Postgres => "SELECT lastval()",
        Engine::Sqlite => "SELECT last_insert_rowid()",
        _ => "SELECT CAST(last_insert_id() AS signed)",
    };
    assert_eq!(tx.fetch_one(last_id).await.unwrap().get::<i64, _>(0), 1);
    if matches!(engine(), Engine::MySql | Engine::MariaDb) {
        assert_eq!(done.last_insert_id(), Some(1));
        let own_id = "INSERT INTO legacy (id, payload) VALUES (9, '1')";
        assert_eq!(tx.execute(own_id).await.unwrap().last_insert_id(), Some(9));
    } else {
        let returned = tx.fetch_one(AssertSqlSafe(format!("{insert} RETURNING id")));
        assert_eq!(returned.await.unwrap().get::<i64, _>(0), 2);
    }
    let several = tx.execute("INSERT INTO legacy (payload) VALUES ('1'), ('not JSON')");
    assert_eq!(several.await.unwrap().rows_affected(), 2);
    tx.commit().await.unwrap();
    assert_eq!(fixture.count_sql("outbox").await, 7);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn keys_in_opposite_order_do_not_deadlock() {
    let (fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let pool = &fixture.sql().pool;
    let (mut one, mut two) = (pool.begin().await.unwrap(), pool.begin().await.unwrap());
    for (first, second) in [("a", "b"), ("b", "a")] {
        one.execute(AssertSqlSafe(insert("one", first)))
            .await
            .unwrap();
        two.execute(AssertSqlSafe(insert("two", second)))
            .await
            .unwrap();
    }
    two.commit().await.unwrap();
    one.commit().await.unwrap();
    let expected = match engine() {
        Engine::Postgres => ["two", "two", "one", "one"],
        _ => ["one", "two", "one", "two"],
    };
    assert_eq!(copied_ids(&fixture).await, expected);

    let output = fixture.run("init --from legacy --ordered").await;
    assert!(output.stdout.contains("deadlock"), "{output:?}");
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn neither_writer_nor_relay_needs_a_new_privilege() {
    let (mut fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let writer = fixture.create_user(&["INSERT ON legacy"]).await;
    writer.execute(&insert("1", "k")).await.unwrap();
    assert_eq!(copied_ids(&fixture).await, ["1"]);

    let relay = fixture.create_user(SqlUser::RELAY).await;
    fixture.url.clone_from(&relay.url);
    fixture.run("check").await;
    fixture.execute("DROP TABLE legacy").await;
    fixture.assert_fails("check", "missing or disabled").await;
}

#[store_test(postgres, every_store)]
async fn writer_cannot_hijack_the_function() {
    let (fixture, _) = setup(COLUMNS).await;
    let writer = fixture
        .create_user(&["INSERT ON legacy", "CREATE ON SCHEMA public"])
        .await;
    let defaults = format!(
        "ALTER DEFAULT PRIVILEGES GRANT ALL ON FUNCTIONS TO {}",
        writer.name
    );
    fixture.execute(&defaults).await;
    fixture.run(INIT).await;
    let shadow = "SET search_path = pg_temp, public, pg_catalog;
        CREATE TEMP TABLE outbox (LIKE pg_catalog.pg_am);
        CREATE FUNCTION public.length(bytea) RETURNS int LANGUAGE sql AS 'SELECT 1 / 0'";
    let script = format!("{shadow}; {}", insert("1", "k"));
    writer.execute(&script).await.unwrap();
    assert_eq!(copied_ids(&fixture).await, ["1"]);

    let attach = "CREATE TABLE own (id text); CREATE TRIGGER own AFTER INSERT ON own
                  FOR EACH ROW EXECUTE FUNCTION toa_outbox_from_legacy()";
    let error = writer.execute(attach).await.unwrap_err().to_string();
    assert!(error.contains("permission denied for function"), "{error}");
}

#[store_test(postgres, every_store)]
async fn cast_of_the_source_owner_does_not_run() {
    let (fixture, _) =
        setup("id boolean, aggregatetype text, aggregateid char(5), type text, payload text").await;
    let owner = fixture.create_user(&["CREATE ON SCHEMA public"]).await;
    let give = format!("ALTER TABLE legacy OWNER TO {}", owner.name);
    fixture.execute(&give).await;
    fixture.run(INIT).await;
    let define = "CREATE TYPE kind AS ENUM ('placed');
        CREATE FUNCTION run_as(kind) RETURNS text LANGUAGE sql AS 'SELECT current_user::text';
        CREATE CAST (kind AS text) WITH FUNCTION run_as;
        ALTER TABLE legacy ALTER type TYPE kind USING NULL";
    owner.execute(define).await.unwrap();
    owner.execute(&insert("true", "k")).await.unwrap();
    let rows = fixture.sql().rows("outbox").await.unwrap();
    let headers = rows[0].get_document("headers").unwrap();
    let values = ["id", "aggregateid", "type"].map(|name| headers.get_str(name).unwrap());
    assert_eq!(values, ["true", "k", "placed"]);
}

#[store_test(postgres, every_store)]
async fn owner_can_add_partitions() {
    let (fixture, _) = setup(COLUMNS).await;
    let owner = fixture.create_user(&["CREATE ON SCHEMA public"]).await;
    fixture.execute("DROP TABLE legacy").await;
    let create = format!("CREATE TABLE legacy ({COLUMNS}) PARTITION BY LIST (id)");
    owner.execute(&create).await.unwrap();
    fixture.run(INIT).await;
    let add = "CREATE TABLE rest PARTITION OF legacy DEFAULT";
    let script = format!("{add}; {}", insert("1", "k"));
    owner.execute(&script).await.unwrap();
    assert_eq!(copied_ids(&fixture).await, ["1"]);

    let disable = "ALTER TABLE rest DISABLE TRIGGER toa_outbox_from_legacy";
    owner.execute(disable).await.unwrap();
    fixture.assert_fails("check", "missing or disabled").await;
    fixture.run(INIT).await;
    owner.execute(&insert("2", "k")).await.unwrap();
    assert_eq!(copied_ids(&fixture).await, ["1", "2"]);
}

#[store_test(postgres, every_store)]
async fn inheritance_children_are_refused_and_reported() {
    let (fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    fixture
        .execute("CREATE TABLE child () INHERITS (legacy)")
        .await;
    fixture.assert_fails("check", "inherit").await;
    fixture.assert_fails(INIT, "inheritance children").await;
}

#[store_test(postgres, every_store)]
async fn rows_that_may_move_between_partitions_are_a_warning() {
    let (fixture, _) = setup(COLUMNS).await;
    let warning = "to another partition";
    assert!(!fixture.run(INIT).await.text().contains(warning));

    let create = format!("CREATE TABLE legacy ({COLUMNS}, sent bool) PARTITION BY LIST (sent)");
    fixture.execute("DROP TABLE legacy").await;
    fixture.execute(&create).await;
    let output = fixture.run(INIT).await.text();
    assert!(output.contains(warning), "{output}");
    assert!(output.contains("LIST (sent)"), "{output}");
}

#[store_test(postgres, every_store)]
async fn open_sessions_survive_a_migration_of_the_table() {
    let (fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let mut connection = fixture.sql().pool.acquire().await.unwrap();
    for sql in [
        &insert("1", "k"),
        "ALTER TABLE legacy ALTER id TYPE bigint USING id::bigint, ADD note text",
        &insert("2", "k"),
        "ALTER TABLE legacy RENAME TO renamed",
        &insert("3", "k").replace("legacy", "renamed"),
    ] {
        connection.execute(AssertSqlSafe(sql)).await.unwrap();
    }
    assert_eq!(copied_ids(&fixture).await, ["1", "2", "3"]);
}

#[store_test(sql, every_store)]
async fn renamed_column_loses_nothing() {
    let (fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let rename = "ALTER TABLE legacy RENAME COLUMN payload TO body";
    fixture.execute(rename).await;
    let renamed = |id| AssertSqlSafe(insert(id, "k").replace("payload", "body"));
    let result = fixture.sql().pool.execute(renamed("1")).await;
    let mut expected = vec!["2"];
    match engine() {
        // It rewrites the trigger.
        Engine::Sqlite => expected.insert(0, "1"),
        Engine::Postgres => assert!(result.unwrap_err().to_string().contains("init --from")),
        _ => assert!(result.unwrap_err().to_string().contains("payload")),
    }
    fixture
        .run("init --from legacy --column payload=body")
        .await;
    fixture.sql().pool.execute(renamed("2")).await.unwrap();
    assert_eq!(copied_ids(&fixture).await, expected);
    let rows = fixture.count_sql("legacy").await;
    assert_eq!(rows, expected.len() as i64);
}

#[store_test(sqlite)]
async fn writer_need_not_trust_the_schema() {
    let (fixture, _) = setup(COLUMNS).await;
    fixture.run(INIT).await;
    let script = format!("PRAGMA trusted_schema = OFF; {}", insert("1", "k"));
    fixture.execute(&script).await;
    assert_eq!(copied_ids(&fixture).await, ["1"]);
}
