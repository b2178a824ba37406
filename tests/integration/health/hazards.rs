//! Whatever lets the database delete unfinished rows is an error on every surface. A trigger or
//! rule that might do so is a warning of `check`.

use bson::{Document, doc};
use test_support::{
    Fixture, OUTBOX, Sidecar, engine, features::health::execute, sql::Engine, store_test,
};

async fn declared() -> Fixture {
    let mut fixture = Fixture::new().await.with_sink("hook", "");
    fixture.declare("");
    fixture
}

fn create_ttl_index(field: &str, filter: Document) -> Document {
    let index = doc! {
        "name": "cleanup",
        "key": { field: 1 },
        "expireAfterSeconds": 60,
        "partialFilterExpression": filter,
    };
    doc! { "createIndexes": OUTBOX, "indexes": [index] }
}

/// Asserts that `init` and `check` fail and that `status` has the issue, each naming the `remedy`.
async fn assert_reported(fixture: &Fixture, remedy: &str) {
    let init = fixture.try_run("init").await.assert_code(1);
    assert!(init.stderr.contains(remedy), "{init:#?}");
    let check = fixture.try_run("check").await.assert_code(1);
    assert!(check.line(remedy).starts_with("error"), "{check:#?}");
    assert!(!check.stdout.contains("are valid"), "{check:#?}");
    let status = fixture.try_run("status").await;
    assert!(status.stdout.contains(remedy), "{status:#?}");
}

async fn wait_for_metric(sidecar: &Sidecar, count: u32) {
    let series = format!("toa_outbox_issues{{kind=\"rows_at_risk\",severity=\"error\"}} {count}");
    sidecar.wait_page("/metrics", 200, &series).await;
}

#[store_test(mongodb)]
async fn ttl_index_added_to_a_running_relay_is_an_error_until_it_is_dropped() {
    let fixture = declared().await;
    let (database, sidecar) = (fixture.mongo(), fixture.start());
    sidecar.wait_for_log("acquired lanes").await;
    // Dead letters are published too.
    let create = create_ttl_index("createdAt", doc! { "published": true });
    database.run_command(create).await.unwrap();
    assert_reported(&fixture, "dropIndex(\"cleanup\")").await;
    wait_for_metric(&sidecar, 1).await;
    let init = toa_outbox::init(database, OUTBOX, None).await;
    assert!(init.unwrap_err().to_string().contains("cleanup"));

    let rows = fixture.collection();
    rows.drop_index("cleanup").await.unwrap();
    let create = create_ttl_index("createdAt", doc! { "publishedAt": { "$exists": true } });
    database.run_command(create).await.unwrap();
    fixture.run("init").await;
    wait_for_metric(&sidecar, 0).await;
}

#[store_test(mongodb)]
async fn capped_or_expiring_collection_is_an_error() {
    let fixture = declared().await;
    let database = fixture.mongo();
    let capped = doc! { "create": OUTBOX, "capped": true, "size": 4096 };
    let clustered = doc! {
        "create": OUTBOX,
        "clusteredIndex": { "key": { "_id": 1 }, "unique": true },
        "expireAfterSeconds": 60,
    };
    for (create, remedy) in [
        (capped, "uncapped"),
        (clustered, r#"expireAfterSeconds: "off""#),
    ] {
        let rows = fixture.collection();
        rows.drop().await.unwrap();
        database.run_command(create).await.unwrap();
        assert_reported(&fixture, remedy).await;
    }
}

#[store_test(sql, every_store)]
async fn cascading_foreign_key_is_an_error() {
    let fixture = declared().await;
    let cascade = "REFERENCES orders (id) ON DELETE CASCADE";
    let column = match engine() {
        Engine::Sqlite => format!("order_id integer {cascade}"),
        _ => format!("order_id integer, ADD FOREIGN KEY (order_id) {cascade}"),
    };
    execute(&fixture, "CREATE TABLE orders (id integer PRIMARY KEY)").await;
    execute(
        &fixture,
        &format!("ALTER TABLE {OUTBOX} ADD COLUMN {column}"),
    )
    .await;
    assert_reported(&fixture, "ON DELETE SET NULL").await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn table_that_is_not_crash_safe_is_an_error() {
    let fixture = declared().await;
    let (options, change, remedy) = match engine() {
        Engine::Postgres => (" INCLUDING ALL", "SET UNLOGGED", "SET LOGGED"),
        // MyISAM has shorter keys.
        _ => (
            "",
            "MODIFY event_id varchar(200) NOT NULL, MODIFY msg_key varchar(200), ENGINE = MyISAM",
            "ENGINE = InnoDB",
        ),
    };
    // The copy lacks the foreign key, which would prevent the change.
    for statement in [
        format!("CREATE TABLE replacement (LIKE {OUTBOX}_deliveries{options})"),
        format!("DROP TABLE {OUTBOX}_deliveries"),
        format!("ALTER TABLE replacement RENAME TO {OUTBOX}_deliveries"),
        format!("ALTER TABLE {OUTBOX} {change}"),
    ] {
        execute(&fixture, &statement).await;
    }
    assert_reported(&fixture, remedy).await;
}

/// Asserts that `init` succeeds, and that `check` warns of `object` and of no other like it.
async fn assert_warned(fixture: &Fixture, object: &str) {
    fixture.run("init").await;
    let check = fixture.try_run("check").await;
    let warning = check.line("could lose events");
    assert!(warning.starts_with("warn"), "{check:#?}");
    assert!(warning.contains(object), "{check:#?}");
}

#[store_test(sql, every_store)]
async fn foreign_trigger_is_a_warning() {
    let fixture = declared().await;
    fixture.run(&["init", "--ordered", OUTBOX]).await;
    let trigger = format!("CREATE TRIGGER audit AFTER UPDATE ON {OUTBOX} FOR EACH ROW");
    let create = match engine() {
        Engine::Postgres => format!(
            "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'; \
             {trigger} EXECUTE FUNCTION audit()"
        ),
        Engine::Sqlite => format!("{trigger} BEGIN SELECT 1; END"),
        Engine::MySql | Engine::MariaDb => format!("{trigger} SET @audited = 1"),
    };
    execute(&fixture, &create).await;
    assert_warned(&fixture, "trigger audit").await;

    let _sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_listed("--state delivered", 1).await;
}

#[store_test(postgres)]
async fn rule_is_a_warning() {
    let fixture = declared().await;
    let rule = format!("CREATE RULE cleanup AS ON INSERT TO {OUTBOX} DO INSTEAD NOTHING");
    execute(&fixture, &rule).await;
    assert_warned(&fixture, "rule cleanup").await;
}
