//! Migrates the [version 1 databases](super::v1) while they are in use.

use std::{
    cell::{Cell, RefCell},
    time::{Duration, Instant},
};

use bson::{Binary, doc, spec::BinarySubtype};
use sqlx::Executor;
use test_support::{TIMEOUT, eventually, sql::Engine, store_test};

use super::{
    fixture::{Fixture, OUTBOX, Store, collection},
    v1,
};

const CONTENT_TYPE: &str = "application/x-protobuf";
const INIT: &str = "toa-outbox init";

/// Inserts a binary row as the documentation shows.
async fn insert_binary(fixture: &Fixture, id: &str, bytes: &[u8]) {
    let database = match &fixture.store {
        Store::Mongo(database) => {
            let (subtype, bytes) = (BinarySubtype::Generic, bytes.to_vec());
            let event = doc! {
                "name": "placed",
                "payload": Binary { subtype, bytes },
                "contentType": CONTENT_TYPE,
                "state": "binary",
            };
            let mut row = test_support::row(doc! {});
            row.extend(doc! { "_id": id, "event": event });
            collection(database, OUTBOX).insert_one(row).await.unwrap();
            return;
        }
        Store::Sql(database) => database,
    };
    let hex = hex::encode(bytes);
    let (columns, values) = match database.engine {
        Engine::Postgres => ("payload_bytes", format!("'\\x{hex}'")),
        Engine::MySql | Engine::MariaDb => ("payload_bytes", format!("x'{hex}'")),
        Engine::Sqlite => ("payload_bytes, payload", format!("x'{hex}', 'null'")),
    };
    let insert = format!(
        "INSERT INTO {OUTBOX} (event_id, name, content_type, {columns}) \
         VALUES ('{id}', 'placed', '{CONTENT_TYPE}', {values})"
    );
    database.execute(&insert).await;
}

/// Describes the outbox's validator, or its columns, constraints and triggers.
async fn schema(fixture: &Fixture) -> Vec<String> {
    let database = match &fixture.store {
        Store::Mongo(database) => {
            let list = doc! { "listCollections": 1, "filter": { "name": OUTBOX } };
            let reply = database.run_command(list).await.unwrap();
            let listed = reply.get_document("cursor").unwrap();
            let outbox = listed.get_array("firstBatch").unwrap()[0].as_document();
            return vec![outbox.unwrap().get_document("options").unwrap().to_string()];
        }
        Store::Sql(database) => database,
    };
    let query = match database.engine {
        Engine::Postgres => {
            "SELECT concat_ws(' ', column_name, data_type, is_nullable, column_default) \
             FROM information_schema.columns WHERE table_name = 'orders_outbox' \
             UNION SELECT pg_get_constraintdef(oid) FROM pg_constraint \
             WHERE conrelid = 'orders_outbox'::regclass \
             UNION SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal ORDER BY 1"
        }
        Engine::MySql | Engine::MariaDb => {
            "SELECT CAST(concat_ws(' ', column_name, column_type, is_nullable, column_default) \
             AS char(500)) FROM information_schema.columns \
             WHERE table_schema = database() AND table_name = 'orders_outbox' ORDER BY 1"
        }
        Engine::Sqlite => {
            "SELECT name || type || \"notnull\" FROM pragma_table_xinfo('orders_outbox') \
             UNION SELECT sql FROM sqlite_master WHERE type = 'trigger' ORDER BY 1"
        }
    };
    let lines = sqlx::query_scalar(query).fetch_all(&database.pool).await;
    lines.unwrap()
}

async fn version(fixture: &Fixture) -> i64 {
    let manifest = fixture.record("outbox", OUTBOX).await.unwrap();
    let version = manifest.get_i32("version").map(i64::from);
    version.or(manifest.get_i64("version")).unwrap()
}

/// Runs `migrate` while two writers insert JSON events. Returns the ids of those.
async fn while_writing(fixture: &Fixture, migrate: impl Future<Output = ()>) -> Vec<String> {
    let (ids, is_done) = (RefCell::new(Vec::new()), Cell::new(false));
    let write = async || {
        while !is_done.get() {
            let inserted = fixture.insert(OUTBOX, 1).await;
            ids.borrow_mut().extend(inserted);
            // SQLite's lock is not fair, and every row has to be delivered.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let wait_for_rows = async || {
        let before = ids.borrow().len();
        let has_grown = async || ids.borrow().len() > before + 2;
        eventually(TIMEOUT, "more rows are written", has_grown).await;
    };
    tokio::join!(write(), write(), async {
        wait_for_rows().await;
        migrate.await;
        wait_for_rows().await;
        is_done.set(true);
    });
    ids.take()
}

/// Asserts that the outbox equals a new one, and that a running relay delivers `written` and
/// binary rows.
async fn assert_migrated(fixture: &Fixture, written: &[String]) {
    assert_eq!(version(fixture).await, 2);
    let fresh = Fixture::empty().await;
    fresh.run(&["init", OUTBOX, "--ordered"]).await;
    assert_eq!(schema(fixture).await, schema(&fresh).await);
    fixture.wait_received("billing", written).await;

    for (id, bytes) in [("all", Vec::from_iter(0..=255)), ("empty", Vec::new())] {
        insert_binary(fixture, id, &bytes).await;
        let request = eventually(TIMEOUT, "the binary row arrives", async || {
            let mut requests = fixture.hook.requests().into_iter();
            requests.find(|request| request.header("toa-row") == id)
        })
        .await;
        assert_eq!(request.body, bytes);
        assert_eq!(request.header("content-type"), CONTENT_TYPE);
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn init_migrates_while_writers_run() {
    let fixture = v1::load().await;
    let written = while_writing(&fixture, async {
        let init = ["init", OUTBOX];
        let (first, second) = tokio::join!(fixture.run(&init), fixture.run(&init));
        assert!((first.stdout + &second.stdout).contains("applied migration 2"));
    })
    .await;
    let _sidecar = fixture.start();
    assert_migrated(&fixture, &written).await;
}

#[store_test(sql)]
#[tokio::test]
async fn printed_ddl_migrates_while_writers_run() {
    let fixture = v1::load().await;
    let print = ["init", OUTBOX, "--ordered", "--print", "--migration", "2"];
    let ddl = fixture.run(&print).await.stdout;
    let written = while_writing(&fixture, async {
        fixture.sql().execute(&ddl).await;
        fixture.sql().repeat_ddl(&ddl).await;
    })
    .await;
    assert_eq!(version(&fixture).await, 2);
    let _sidecar = fixture.start();
    assert_migrated(&fixture, &written).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn declaring_relay_migrates_while_writers_run() {
    let mut fixture = v1::load().await;
    fixture.declare("shop.orders");
    let mut sidecar = None;
    let written = while_writing(&fixture, async {
        sidecar = Some(fixture.start());
        let is_migrated = async || version(&fixture).await == 2;
        eventually(TIMEOUT, "the outbox is migrated", is_migrated).await;
    })
    .await;
    assert_migrated(&fixture, &written).await;
}

/// Inserts queue behind each attempt, so a quick retry would block them for most of the time.
#[store_test(mysql, mariadb)]
#[tokio::test]
async fn relay_pauses_after_a_blocked_migration() {
    const PAUSE: Duration = Duration::from_secs(20);
    let mut fixture = v1::load().await;
    fixture.declare("shop.orders");
    let mut open = fixture.sql().pool.begin().await.unwrap();
    let insert =
        "INSERT INTO orders_outbox (event_id, name, payload) VALUES ('open', 'placed', '1')";
    open.execute(insert).await.unwrap();

    let (started, sidecar) = (Instant::now(), fixture.start());
    sidecar.wait_for_log("Lock wait timeout").await;
    let mut written = fixture.insert(OUTBOX, 1).await;
    open.commit().await.unwrap();
    written.push("open".into());

    let is_migrated = async || version(&fixture).await == 2;
    eventually(PAUSE + TIMEOUT, "the outbox is migrated", is_migrated).await;
    assert!(started.elapsed() >= PAUSE, "{:?}", started.elapsed());
    assert_migrated(&fixture, &written).await;
}

#[store_test(sql)]
#[tokio::test]
async fn discovery_and_commands_ask_for_the_migration() {
    let fixture = v1::load().await;
    let before = schema(&fixture).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(&format!("{INIT} {OUTBOX}")).await;
    for command in ["check", "status", "list"] {
        let output = fixture.try_run(&[command]).await;
        assert_ne!(output.code, Some(0), "{command}: {output:#?}");
        let text = output.stdout + &output.stderr;
        assert!(text.contains(INIT), "{command}: {text}");
        assert!(!text.contains("no outbox"), "{command}: {text}");
    }
    assert_eq!(
        (schema(&fixture).await, version(&fixture).await),
        (before, 1)
    );

    fixture.run(&["init", OUTBOX]).await;
    fixture.wait_received("billing", &["new".into()]).await;
}

#[store_test(mongodb)]
#[tokio::test]
async fn outbox_is_served_without_the_migration() {
    let fixture = v1::load().await;
    let _sidecar = fixture.start_with(&[("AUTO_MIGRATE", "false")]);
    fixture.wait_received("billing", &["new".into()]).await;
    assert_eq!(version(&fixture).await, 1);
    let report = fixture.try_run(&["check"]).await.stdout;
    assert!(report.contains("format version 1") && report.contains(INIT));
}

#[store_test(postgres, sqlite)]
#[tokio::test]
async fn inconsistent_rows_are_refused() {
    let fixture = Fixture::new().await;
    for (columns, values) in [
        ("payload, payload_bytes", "'null', {bytes}"),
        (
            "payload, payload_bytes, content_type",
            "'1', {bytes}, 'a/b'",
        ),
        (
            "payload, payload_bytes, content_type",
            "'null', {bytes}, 'protobuf'",
        ),
        ("content_type", "'a/b'"),
        ("payload, event_id", "'1', ''"),
        ("payload, msg_key", "'1', ''"),
        ("payload, lane", "'1', 128"),
        ("payload, state", "'1', 3"),
        ("payload, state, delivery", "'1', 4, '{}'"),
    ] {
        let bytes = match fixture.sql().engine {
            Engine::Postgres => "'\\x00'",
            _ => "x'00'",
        };
        let values = values.replace("{bytes}", bytes);
        let insert = format!("INSERT INTO {OUTBOX} (name, {columns}) VALUES ('placed', {values})");
        let query = sqlx::query(sqlx::AssertSqlSafe(insert));
        let error = query.execute(&fixture.sql().pool).await.unwrap_err();
        assert!(!error.to_string().contains("syntax"), "{error}");
    }
}

#[store_test(mongodb)]
#[tokio::test]
async fn unmarked_binary_row_is_refused() {
    let fixture = v1::load().await;
    fixture.run(&["init", OUTBOX]).await;
    let Store::Mongo(database) = &fixture.store else {
        unreachable!("the test runs on MongoDB");
    };
    let (subtype, bytes) = (BinarySubtype::Generic, vec![0]);
    let event = doc! { "name": "placed", "payload": Binary { subtype, bytes }, "contentType": CONTENT_TYPE };
    let mut row = test_support::row(doc! {});
    row.insert("event", event);
    let error = collection(database, OUTBOX)
        .insert_one(row)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("failed validation"), "{error}");
}

#[store_test(sql)]
#[tokio::test]
async fn existing_content_type_column_is_kept() {
    let fixture = v1::load().await;
    let alter = format!(
        "ALTER TABLE {OUTBOX} ADD COLUMN content_type text; \
         UPDATE {OUTBOX} SET content_type = 'application/json'"
    );
    fixture.sql().execute(&alter).await;
    fixture.run(&["init", OUTBOX]).await;
    insert_binary(&fixture, "binary", b"{}").await;
    let _sidecar = fixture.start();
    fixture
        .wait_received("billing", &["new".into(), "binary".into()])
        .await;
}

#[store_test(postgres)]
#[tokio::test]
async fn missing_trigger_is_reported_and_restored() {
    let fixture = v1::load().await;
    fixture.run(&["init", OUTBOX]).await;
    let drop = format!("DROP TRIGGER toa_outbox_check ON {OUTBOX}");
    fixture.sql().execute(&drop).await;
    let report = fixture.try_run(&["check"]).await.stdout;
    assert!(report.contains("toa_outbox_check"), "{report}");
    fixture.run(&["init", OUTBOX]).await;
    insert_binary(&fixture, "binary", &[0]).await;
}

#[store_test(mysql, mariadb)]
#[tokio::test]
async fn compressed_table_is_migrated() {
    let fixture = v1::load().await;
    let compress = format!("ALTER TABLE {OUTBOX} ROW_FORMAT = COMPRESSED");
    fixture.sql().execute(&compress).await;
    fixture.run(&["init", OUTBOX]).await;
    insert_binary(&fixture, "binary", &[0]).await;
}

#[store_test(sqlite)]
#[tokio::test]
async fn usage_counts_binary_payloads() {
    let fixture = Fixture::new().await;
    let usage = format!("SELECT bytes FROM {OUTBOX}_usage");
    for id in ["finished", "deleted"] {
        insert_binary(&fixture, id, &[0; 1000]).await;
    }
    let both = fixture.sql().count(&usage).await;
    assert!(both > 2000, "{both}");
    fixture.run(&["init", OUTBOX]).await;
    assert_eq!(fixture.sql().count(&usage).await, both);
    let delete = format!("DELETE FROM {OUTBOX} WHERE event_id = 'deleted'");
    fixture.sql().execute(&delete).await;
    assert_eq!(fixture.sql().count(&usage).await, both / 2);
    fixture.finish_long_ago(OUTBOX).await;
    assert_eq!(fixture.sql().count(&usage).await, 0);
}
