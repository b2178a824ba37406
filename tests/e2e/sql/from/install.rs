//! Installing, printing, repairing and removing the trigger.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use sqlx::{AssertSqlSafe, Executor};
use test_support::{CliOutput, TIMEOUT, engine, eventually, sql::Engine, store_test, unique};

use super::{COLUMNS, INIT, copied_ids, init_with, insert, migrate, serial_id, setup};

const UNSENT: [&str; 2] = ["--unsent=sent IS NULL", "--order-by=id"];

fn poller_columns() -> String {
    COLUMNS.replacen("id text", serial_id(), 1) + ", sent integer"
}

#[store_test(sql, pgbouncer, every_store)]
async fn unsent_rows_are_copied_once_under_load() {
    let (fixture, _pooler) = setup(&poller_columns()).await;
    let (database, is_done) = (fixture.sql(), Cell::new(false));
    if engine() == Engine::Sqlite {
        fixture.execute("PRAGMA journal_mode = WAL").await;
    }
    fixture
        .execute("INSERT INTO legacy (sent) VALUES (1)")
        .await;
    let write = async || {
        while !is_done.get() {
            let mut tx = database.pool.begin().await.unwrap();
            let insert = tx.execute("INSERT INTO legacy (payload) VALUES ('1')");
            insert.await.unwrap();
            // Keeps a transaction open at most moments, and lets `init` take SQLite's unfair lock.
            tokio::time::sleep(Duration::from_millis(2)).await;
            tx.commit().await.unwrap();
            if engine() == Engine::Sqlite {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    };
    let switch = async {
        for _ in 0..3 {
            let before = fixture.count_sql("legacy").await;
            eventually(TIMEOUT, "rows are written", async || {
                fixture.count_sql("legacy").await > before + 10
            })
            .await;
            fixture.run(&init_with(&UNSENT)).await;
        }
        is_done.set(true);
    };
    tokio::join!(write(), write(), switch);
    let ids = copied_ids(&fixture).await;
    let mut ids = Vec::from_iter(ids.iter().map(|id| id.parse::<i64>().unwrap()));
    ids.sort_unstable();
    assert_eq!(ids, Vec::from_iter(2..=fixture.count_sql("legacy").await));
}

#[store_test(sql, every_store)]
async fn unsent_rows_can_be_copied_later_and_in_order() {
    let (fixture, _) = setup(&poller_columns()).await;
    let rows = "INSERT INTO legacy (type, sent) VALUES ('b', NULL), ('c', 1), ('a', NULL)";
    fixture.execute(rows).await;
    fixture.run(INIT).await;
    assert!(copied_ids(&fixture).await.is_empty());
    let args = init_with(&["--unsent", "sent IS NULL", "--order-by", "type"]);
    for args in [&args, INIT, &args] {
        fixture.run(args).await;
        assert_eq!(copied_ids(&fixture).await, ["3", "1"]);
    }
    fixture
        .run(&init_with(&["--unsent", "type LIKE 'c%'", "--order-by=id"]))
        .await;
    assert_eq!(copied_ids(&fixture).await, ["3", "1", "2"]);
}

#[store_test(sql, every_store)]
async fn printed_statements_install_and_remove() {
    let (fixture, _) = setup(&poller_columns()).await;
    fixture.execute(&insert("1", "k")).await;
    migrate(&fixture, &init_with(&UNSENT)).await;
    fixture.execute(&insert("2", "k")).await;
    fixture.run("check").await;
    let printed = fixture
        .run(&init_with(&["--print", UNSENT[0], UNSENT[1]]))
        .await;
    fixture.execute(&printed.stdout).await;
    migrate(&fixture, &init_with(&["--remove"])).await;
    fixture.execute(&insert("3", "k")).await;
    assert_eq!(copied_ids(&fixture).await, ["1", "2"]);
    fixture.run("check").await;
}

#[store_test(sql, pgbouncer, every_store)]
async fn lost_trigger_is_reported_but_not_a_removed_one() {
    let (fixture, _pooler) = setup(&poller_columns()).await;
    let report = fixture
        .run(&init_with(&["--json", UNSENT[0], UNSENT[1]]))
        .await;
    assert_eq!(report.json()[0]["trigger"], "toa_outbox_from_legacy");
    let lose = match engine() {
        Engine::Postgres => "ALTER TABLE legacy DISABLE TRIGGER toa_outbox_from_legacy",
        _ => "DROP TRIGGER toa_outbox_from_legacy",
    };
    fixture.execute(lose).await;
    fixture.execute(&insert("1", "k")).await;
    fixture.assert_fails("check", "missing or disabled").await;
    fixture.run("status").await.line("missing or disabled");
    let sidecar = fixture.start();
    sidecar.wait_for_log("missing or disabled").await;
    // An instance that stops while it joins its group stays listed, and `check` would report it.
    sidecar.wait_for_log("acquired lanes").await;
    sidecar.stop().await;
    fixture.run(INIT).await;
    fixture.run(&init_with(&UNSENT)).await;
    fixture.run("check").await;

    for was_active in [true, false] {
        let report = fixture.run("init --from legacy --remove --json").await;
        assert_eq!(report.json()[0]["removed"], was_active);
    }
    fixture.execute(&insert("2", "k")).await;
    assert_eq!(copied_ids(&fixture).await, ["1"]);
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn mistakes_are_refused_before_anything_is_created() {
    let (fixture, _) = setup(COLUMNS).await;
    let view = "CREATE VIEW recent AS SELECT * FROM legacy";
    fixture.execute(view).await;
    for (args, cause) in [
        ("--from absent", "there is no table absent"),
        ("--from recent", "there is no table recent"),
        (
            "--from legacy --column type=kind --header tenant",
            "lacks the columns kind, tenant; it has id,",
        ),
        (
            "--from legacy --unsent true --order-by at",
            "lacks the column at of --order-by",
        ),
        (
            "--from legacy --unsent sent=0 --order-by id",
            "the condition of --unsent names a column",
        ),
        (
            "--from legacy --unsent id= --order-by id",
            "checking the condition of --unsent",
        ),
        ("--from legacy --column payload=none", "needs a payload"),
        ("--from legacy --column key=id", "expected FIELD=COLUMN"),
        ("--from legacy;", "expected a name"),
        ("--from `legacy", "expected a closing quote"),
        ("--from `a`;b", "expected a name"),
        (r"--from `a\`", "without"),
        ("--from legacy --header `$a$`", "without"),
        ("--from legacy --header %s=id", "without"),
        ("--from legacy --not-before `{unsent}`", "without"),
        ("--from legacy a_outbox b_outbox", "2 are selected"),
    ] {
        fixture.assert_fails(&format!("init {args}"), cause).await;
    }
    assert!(fixture.sql().meta("registry").await.is_err());
    fixture.execute(&insert("1", "k")).await;
}

#[store_test(sql, every_store)]
async fn source_may_be_called_outbox() {
    let (fixture, _) = setup(COLUMNS).await;
    let rename = "ALTER TABLE legacy RENAME TO outbox";
    fixture.execute(rename).await;
    let remedy = "init events_outbox --from outbox";
    fixture.assert_fails("init --from outbox", remedy).await;
    fixture.run(remedy).await;
    let insert = insert("1", "k").replace("legacy", "outbox");
    fixture.execute(&insert).await;
    let _sidecar = fixture.start();
    fixture.wait_distinct("hook", 1).await;
    assert_eq!(fixture.distinct("hook"), 1);
    fixture.run("check").await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn source_may_be_in_another_schema() {
    let (fixture, _) = setup(COLUMNS).await;
    let other = unique("app");
    let create = format!("CREATE SCHEMA {other}; CREATE TABLE {other}.legacy ({COLUMNS})");
    fixture.execute(&create).await;
    let own = match engine() {
        Engine::Postgres => "public",
        _ => &fixture.sql().name,
    };
    let (near, far) = (format!("{own}.legacy"), format!("{other}.legacy"));
    for source in [&*near, &far] {
        let insert = insert(source, "k").replacen("legacy", source, 1);
        fixture.execute(&insert).await;
        let init = format!("init --from {source} --unsent true --order-by=id");
        fixture.run(&init).await;
        fixture.execute(&insert).await;
    }
    fixture
        .run("init --from legacy --unsent true --order-by=id")
        .await;
    assert_eq!(copied_ids(&fixture).await, [&*near, &near, &far, &far]);
    fixture.run("init --from legacy --remove").await;
    fixture.run("check").await;
}

#[store_test(sql, every_store)]
async fn quoted_names_work_everywhere() {
    let quote =
        |mark: &str, name: &str| format!("{mark}{}{mark}", name.replace(mark, &mark.repeat(2)));
    let sql = |name: &str| match engine() {
        Engine::MySql | Engine::MariaDb => quote("`", name),
        _ => quote("\"", name),
    };
    let odd = "a'b\"c`d$e; -- ?";
    for (mark, name, schema) in [
        ("`", "cap.published", None),
        ("\"", "OutboxMessage", Some(unique("Cap.v"))),
        ("\"", odd, None),
        ("`", odd, Some(unique(odd))),
    ] {
        let (fixture, _) = setup(COLUMNS).await;
        let (mut table, mut source) = (sql(name), quote(mark, name));
        if let Some(schema) = schema.filter(|_| engine() != Engine::Sqlite) {
            let create = format!("CREATE SCHEMA {}", sql(&schema));
            fixture.execute(&create).await;
            table = format!("{}.{table}", sql(&schema));
            source = format!("{}.{source}", quote(mark, &schema));
        }
        let create = format!("CREATE TABLE {table} ({COLUMNS}, {} text)", sql(odd));
        fixture.execute(&create).await;
        let insert = |id| format!("INSERT INTO {table} ({}) VALUES ('{id}')", sql(odd));
        let column = quote(mark, odd);
        let (id, header) = (format!("id={column}"), format!("it's.a={column}"));
        let own_schema = match engine() {
            Engine::MySql | Engine::MariaDb => vec!["--schema", &fixture.sql().name],
            _ => Vec::new(),
        };
        let from = [&["init", "--from", &source], &own_schema[..]].concat();
        let options = ["--column", &id, "--header", &header, "--unsent=true"];
        let init = [&from[..], &options, &["--order-by", &column]].concat();
        let remove = [&from[..], &["--remove"]].concat();

        fixture.execute(&insert(1)).await;
        migrate(&fixture, &init).await;
        fixture.execute(&insert(2)).await;
        fixture.run(&init).await;
        fixture.execute(&insert(3)).await;
        fixture.run("check").await;
        migrate(&fixture, &remove).await;
        fixture.execute(&insert(4)).await;
        assert_eq!(copied_ids(&fixture).await, ["1", "2", "3"], "{source}");

        fixture.run(&init).await;
        fixture.execute(&format!("DROP TABLE {table}")).await;
        let report = fixture.assert_fails("check", "missing or disabled").await;
        // The remedy must survive a shell.
        let (_, remedy) = report.split_once("`toa-outbox init --from ").unwrap();
        let (word, _) = remedy.split_once(" --remove`").unwrap();
        let mut shell = tokio::process::Command::new("sh");
        shell.args(["-c", &format!("printf %s {word}")]);
        let source = CliOutput::of(shell).await.stdout;
        fixture.run(&["init", "--from", &source, "--remove"]).await;
        fixture.run("check").await;
    }
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn open_transaction_makes_init_give_up_without_stalling_inserts() {
    let (fixture, _) = setup(COLUMNS).await;
    let (database, is_done) = (fixture.sql(), Cell::new(false));
    let mut open = database.pool.begin().await.unwrap();
    open.execute(AssertSqlSafe(insert("open", "k")))
        .await
        .unwrap();
    let init = async {
        fixture.assert_fails(INIT, "an open transaction").await;
        is_done.set(true);
    };
    let write = async {
        while !is_done.get() {
            let started = Instant::now();
            fixture.execute(&insert("other", "k")).await;
            assert!(started.elapsed() < Duration::from_secs(5));
        }
    };
    tokio::join!(init, write);
    open.commit().await.unwrap();
    assert_eq!(fixture.count_sql("outbox").await, 0);
    fixture.run("check").await;
    fixture.run(INIT).await;
}

#[tokio::test]
async fn mongodb_is_refused_without_connecting() {
    let mut command = tokio::process::Command::new(test_support::binary());
    command
        .env_clear()
        .args(INIT)
        .args(["--store", "mongodb://127.0.0.1:1/shop"]);
    let output = CliOutput::of(command).await.assert_code(2);
    assert!(
        output.stderr.contains("needs an SQL database"),
        "{output:?}"
    );
}
