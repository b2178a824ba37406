//! Creating, naming and discovering the tables of a SQL store.

use serde_json::{Value, json};
use sqlx::{AssertSqlSafe, Row};
use test_support::{CliOutput, Fixture, engine, insert_into, sql::Engine, store_test, unique};

#[store_test(sql, every_store)]
async fn printed_schema_works_without_auto_migrate() {
    let mut fixture = Fixture::empty()
        .await
        .with_default_table()
        .with_short_lease();
    fixture.url = match engine() {
        Engine::Sqlite => "sqlite:/missing/outbox.db".into(),
        _ => fixture.sql().url_via(1),
    };
    let ddl = fixture.run("init --print --ordered").await.stdout;
    let insert = "INSERT INTO outbox (name, payload, msg_key) VALUES ('placed', '1', 'k')";
    fixture.execute(&ddl).await;
    fixture.execute(insert).await;
    fixture.execute(&ddl).await;
    fixture.execute(insert).await;

    fixture.url = fixture.sql().url.clone();
    fixture.add_sink("keyed", "order = 'key'");
    let _sidecar = fixture.clone().with("AUTO_MIGRATE", "false").start();
    fixture.wait_finished().await;
    let requests = fixture.requests("keyed");
    let numbers: Vec<_> = requests
        .iter()
        .map(|request| request.header("toa-seq"))
        .collect();
    assert_eq!(numbers, ["1", "2"]);
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn printed_statements_run_one_at_a_time() {
    let fixture = Fixture::empty().await.with_default_table();
    let print = ["init", "--print", "--ordered", "--json"];
    let script = fixture.run(&print[..3]).await.stdout;
    let json: Value = fixture.run(&print).await.stdout.parse().unwrap();
    let statements = script.trim().split("\n-- --> statement-breakpoint\n");
    let statements: Vec<_> = statements.collect();
    assert_eq!(json["statements"], json!(statements));

    let mut connection = fixture.sql().pool.acquire().await.unwrap();
    for statement in statements {
        // PostgreSQL prepares only single statements. MySQL cannot prepare all of ours.
        let sql = AssertSqlSafe(statement);
        let result = match engine() {
            Engine::Postgres => sqlx::query(sql).execute(&mut *connection).await,
            _ => sqlx::raw_sql(sql).execute(&mut *connection).await,
        };
        result.expect(statement);
        let code = statement.lines().filter(|it| !it.trim().starts_with("--"));
        let ends = code.filter(|it| it.ends_with(';')).count();
        assert!(ends == 1 || statement.contains("\nEND"), "{statement}");
    }
    drop(connection);
    assert_eq!(fixture.count_sql("inbox").await, 0);
    let insert = "INSERT INTO outbox (name, payload, msg_key) VALUES ('placed', '1', 'k')";
    fixture.execute(insert).await;
    assert_eq!(fixture.count_sql("outbox WHERE seq = 1").await, 1);
}

/// Runs `init --print` without a store or any variable, in a directory with only this `config`.
async fn print_offline(args: &str, config: Option<&str>) -> CliOutput {
    let directory = tempfile::tempdir().unwrap();
    if let Some(config) = config {
        std::fs::write(directory.path().join("toa-outbox.toml"), config).unwrap();
    }
    let mut command = tokio::process::Command::new(test_support::binary());
    command.env_clear().current_dir(&directory);
    command.args(["init", "--print"]);
    let output = command.args(args.split_whitespace()).output().await;
    output.unwrap().into()
}

#[tokio::test]
async fn dialect_prints_the_same_as_a_store() {
    let declared = "[[component]]\nnamespace = 'shop'\nname = 'orders'\noutbox = 'events.placed'";
    for (url, dialects) in [
        ("postgres://db/shop", ["postgres", "PostgreSQL"]),
        ("mysql://db/shop", ["mysql", "mariadb"]),
        ("sqlite:shop.db", ["sqlite", "sqlite3"]),
    ] {
        let mut cases = vec![
            ("--name shop.orders --ordered", None),
            ("--migration 1", None),
            ("--from legacy", None),
            ("--from legacy --remove", None),
        ];
        if !url.starts_with("sqlite") {
            cases.extend([("events.placed", None), ("", Some(declared))]);
        }
        for (args, config) in cases {
            let expected = print_offline(&format!("{args} --store {url}"), config).await;
            let expected = expected.assert_code(0).stdout;
            for dialect in dialects {
                for store in [String::new(), format!("--store {url}")] {
                    let args = format!("{args} --dialect {dialect} {store}");
                    let output = print_offline(&args, config).await.assert_code(0);
                    assert_eq!(output.stdout, expected, "{args}");
                }
            }
        }
    }
}

#[tokio::test]
async fn print_needs_one_dialect() {
    for (args, error) in [
        ("", "pass --dialect postgres, mysql or sqlite"),
        ("--dialect oracle", "expected postgres, mysql or sqlite"),
        (
            "--dialect mysql --store postgres://db/shop",
            "the configured store is postgres",
        ),
        (
            "--dialect mysql --store mongodb://db/shop",
            "the configured store is mongodb",
        ),
    ] {
        let output = print_offline(args, None).await.assert_code(2);
        assert!(output.stderr.contains(error), "{output:#?}");
        assert_eq!(output.stdout, "");
    }
}

#[store_test(sqlite)]
async fn printed_inbox_can_be_renamed_or_omitted() {
    let fixture = Fixture::empty().await.with_default_table();
    let print = async |args: &[&str]| {
        let output = fixture.run(&[&["init", "--print"], args].concat()).await;
        output.stdout
    };
    let renamed = print(&["--inbox", "handled"]).await;
    assert!(renamed.contains("EXISTS \"handled\"") && !renamed.contains("inbox"));
    assert!(!print(&["--inbox", "none"]).await.contains("message_key"));
    for (name, error) in [("outbox", "an outbox has this name"), ("a;b", "a-z")] {
        let args = ["init", "--print", "--inbox", name];
        fixture.assert_fails(&args, error).await;
    }
}

#[store_test(sql, every_store)]
async fn table_names_are_validated() {
    let mut fixture = Fixture::empty().await.with_default_table();
    let too_long = "x".repeat(41);
    for name in [
        "Outbox",
        "1st",
        "a.b.c",
        "a-b",
        "x\"; DROP TABLE y",
        "x`y",
        &too_long,
    ] {
        let output = fixture.try_run(&["init", name]).await;
        assert_eq!(output.code, Some(2), "{name}: {output:#?}");
        assert!(output.stderr.contains("name"), "{name}: {output:#?}");
    }
    if engine() == Engine::Sqlite {
        fixture.assert_fails("init app.outbox", "schema").await;
    }
    assert!(
        fixture.sql().meta("registry").await.is_err(),
        "tables were created"
    );
    // A reserved word and the longest name.
    for name in ["order", &too_long[1..]] {
        fixture.config = fixture.sibling(name).declaration("");
        fixture.run(&["init", "--ordered", name]).await;
    }
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn outbox_in_another_schema_is_delivered() {
    let fixture = Fixture::empty()
        .await
        .with_default_table()
        .with_short_lease();
    let schema = unique("app");
    let table = format!("{schema}.outbox");
    fixture.execute(&format!("CREATE SCHEMA {schema}")).await;
    fixture.run(&["init", "--ordered", &table]).await;
    let insert = format!("INSERT INTO {table} (event_id, name, payload, msg_key)");
    fixture
        .execute(&format!("{insert} VALUES ('first', 'placed', '1', 'k')"))
        .await;

    let _sidecar = fixture.clone().with("SCHEMA", &schema).start();
    fixture.wait_received("hook", &["first"]).await;
    fixture
        .wait_listed_ids(&format!("--schema {schema} --state delivered"), &["first"])
        .await;
    assert!(
        fixture.sql().meta("registry").await.is_err(),
        "the default schema was modified"
    );
}

/// With separate registries, each relay would finish rows without the other's sink.
#[store_test(postgres, mysql, mariadb, every_store)]
async fn qualified_and_unqualified_names_share_a_registry() {
    let mut fixture = Fixture::empty().await.with_default_table();
    let qualified = match engine() {
        Engine::Postgres => "public.events".into(),
        _ => format!("{}.events", fixture.sql().name),
    };
    let component = "[[component]]\nnamespace = 'tea'\nname = 'pots'\noutbox";
    fixture.config += &format!("{component} = '{qualified}'\n");
    let events = fixture.sibling("events");
    fixture.run("init").await;
    events.insert_sql("first").await;
    let sidecar = fixture.start();
    fixture.wait_count_sql("events WHERE state = 3", 1).await;
    assert!(sidecar.stop().await.success());

    fixture.config = format!("{component} = 'events'\n");
    fixture.add_sink("other", "");
    let _sidecar = fixture.start();
    events.insert_sql("second").await;
    fixture.wait_received("other", &["second"]).await;
    fixture.wait_listed_ids("--sink other", &[]).await;
    assert_eq!(fixture.list_ids("--sink hook").await, ["second"]);
}

#[store_test(sql, every_store)]
async fn outbox_with_a_renamed_column_is_an_error() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.write(1).await;
    let rename = "ALTER TABLE orders_outbox RENAME COLUMN digest TO renamed";
    fixture.execute(rename).await;

    let check = fixture.try_run("check").await;
    assert_eq!(check.code, Some(1), "{check:#?}");
    check.line("it was an outbox, but now lacks digest");
}

#[store_test(postgres)]
async fn qualified_table_may_have_the_schema_of_a_tenant() {
    let fixture = Fixture::empty().await.with_default_table();
    fixture.execute("CREATE SCHEMA \"tenant-42\"").await;

    fixture.run("init tenant-42.outbox").await;
    let insert = insert_into("\"tenant-42\".outbox", "a");
    fixture.execute(&insert).await;
}

#[store_test(sql, every_store)]
async fn foreign_table_is_never_modified() {
    let mut fixture = Fixture::empty()
        .await
        .with_default_table()
        .with_short_lease();

    fixture
        .execute("CREATE TABLE outbox (id bigint, name text, payload text, state int)")
        .await;
    fixture
        .execute("INSERT INTO outbox VALUES (1, 'mail', '{}', 0)")
        .await;

    fixture
        .assert_fails("init --ordered", "left unchanged")
        .await;
    fixture.assert_fails("run", "left unchanged").await;
    let discovering = fixture.config.clone();
    fixture.declare("");
    fixture.assert_fails("run", "left unchanged").await;

    // The relay discovers its own tables, both at startup and later.
    fixture.config = discovering;
    fixture.run("init tea_pots_outbox").await;
    let sidecar = fixture.start();
    for table in ["tea_pots_outbox", "tea_cups_outbox"] {
        fixture.run(&["init", table]).await;
        fixture.execute(&insert_into(table, table)).await;
        fixture.wait_received("hook", &[table]).await;
    }
    assert!(sidecar.stop().await.success());

    let row = sqlx::query("SELECT * FROM outbox")
        .fetch_one(&fixture.sql().pool)
        .await
        .unwrap();
    assert_eq!((row.len(), row.get::<i64, _>("state")), (4, 0));
    let additions = match engine() {
        Engine::Postgres => "pg_class WHERE relname = 'outbox' AND (relhasindex OR relhastriggers)",
        Engine::MySql | Engine::MariaDb => {
            "information_schema.triggers WHERE trigger_schema = database()"
        }
        Engine::Sqlite => "sqlite_schema WHERE tbl_name = 'outbox' AND type <> 'table'",
    };
    assert_eq!(fixture.count_sql(additions).await, 0);
    assert_eq!(fixture.distinct("hook"), 2);
}
