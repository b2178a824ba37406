//! Delivery of rows that another service inserts.

use aws_lc_rs::digest::{SHA256, digest};
use bson::doc;
use test_support::{
    Fixture, OUTBOX, Store, TIMEOUT, event, eventually,
    features::delivery::{seed, webhook_fixture, with_broker},
    id, now_millis,
    sql::{Engine, SqlServer},
    store_test, with,
};

use super::{Transaction, commit_change, row_with_id};

#[store_test(mongodb, sql, every_store)]
async fn foreign_rows_are_published_immediately() {
    // No full poll happens during the test, so only the feed of new rows can deliver.
    let fixture = with_broker(Fixture::new().await)
        .await
        .with("INTERVAL", "1h");
    let consumer = fixture.consumer("created").await;
    seed(&fixture, 1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    for _ in 0..21 {
        let id = commit_change(&fixture).await;
        eventually(TIMEOUT, "the message arrives", async || {
            consumer.received().iter().any(|it| it.message_id == id)
        })
        .await;
    }
    fixture.wait_published().await;
    assert_eq!(consumer.count(), 22, "duplicate messages");
    assert!(sidecar.stop().await.success());
}

#[store_test(sql, every_store)]
async fn plain_insert_is_delivered_and_then_expires() {
    let fixture = Fixture::empty()
        .await
        .sibling("outbox")
        .with_default_timers();
    let fixture = fixture.with_sink("hook", "");
    fixture.run("init").await;
    let database = fixture.sql();
    let insert = r#"INSERT INTO outbox (name, payload) VALUES ('placed', '{"order": 7}')"#;
    database.execute(insert).await;
    let sidecar = fixture.start();
    fixture.wait_finished().await;
    database
        .execute(&format!("BEGIN; {insert}; ROLLBACK"))
        .await;
    database.execute(insert).await;
    fixture.wait_finished().await;

    let (rows, requests) = (fixture.rows().await, fixture.requests("hook"));
    assert_eq!((rows.len(), requests.len()), (2, 2));
    for (row, request) in rows.iter().zip(requests) {
        assert_eq!(request.header("toa-row"), id(row));
        assert_eq!(request.header("toa-label"), "placed");
        assert_eq!(
            request.header("toa-component"),
            format!("{}.outbox", database.name)
        );
        assert_eq!(request.body, br#"{"order":7}"#);
    }

    let later = doc! { "pending": now_millis() + 3_600_000 };
    let later = fixture.insert(with(event("due", 1), later)).await;
    fixture.run("init --retention 1s").await;
    eventually(TIMEOUT, "only the scheduled row is left", async || {
        let rows = fixture.rows().await;
        rows.iter().map(id).eq([later.as_str()])
    })
    .await;
    assert_eq!(sidecar.logs("ERROR"), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[store_test(sql, every_store)]
async fn payload_is_delivered_verbatim() {
    let unchanged = [
        "[123456789012345678901234567890,18446744073709551615,9007199254740993]",
        "[1.10,0.1234567890123456789012345,1E+2,-0]",
        r#"{"$date":"soon","n":{"$numberLong":"1"}}"#,
        r#"{"text":"🫖 \u00e9 \u0000 \" \\"}"#,
        r#""two  spaces""#,
        "null",
    ];
    let mut payloads = unchanged.map(|payload| (payload, payload)).to_vec();
    payloads.push((
        "{\r\n\t\"z\": \"a b\",\n  \"a\": [ 1, 2 ]\n}\n",
        r#"{"z":"a b","a":[1,2]}"#,
    ));

    let mut fixture = webhook_fixture(&["hook"]).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fixture.add_sink("audit", "order = 'audit'");
    fixture.config += &format!(
        "[[sink]]\nname = 'log'\nkind = 'file'\npath = {:?}\n",
        file.path()
    );
    for (stored, _) in &payloads {
        let insert = format!("INSERT INTO {OUTBOX} (name, payload) VALUES ('placed', ?::json)");
        let insert = sqlx::query(fixture.sql().engine.sql(&insert)).bind(*stored);
        insert.execute(&fixture.sql().pool).await.unwrap();
    }
    let _sidecar = fixture.start();
    fixture.wait_finished().await;

    let bodies = |sink| -> Vec<String> {
        let requests = fixture.requests(sink).into_iter();
        requests
            .map(|request| String::from_utf8(request.body).unwrap())
            .collect()
    };
    let (hook, audit) = (bodies("hook"), bodies("audit").join("\n"));
    let log = std::fs::read_to_string(&file).unwrap();
    assert_eq!(log.lines().count(), payloads.len(), "{log}");
    for (_, sent) in payloads {
        assert!(hook.iter().any(|body| body == sent), "{sent}: {hook:?}");
        assert!(log.contains(&format!("\"body\":{sent}")), "{sent}: {log}");
        assert!(
            audit.contains(&format!("\"payload\":{sent}")),
            "{sent}: {audit}"
        );
    }
}

#[store_test(sql, every_store)]
async fn malformed_rows_are_reported_and_block_nothing() {
    let mut fixture = webhook_fixture(&["hook"]).await;
    fixture.add_sink("commit", "order = 'commit'");
    let digest = hex::encode(digest(&SHA256, b"placed\n\n\n[1, 2]"));
    // Valid JSON that BSON cannot represent.
    let nul = match fixture.sql().engine {
        Engine::MySql | Engine::MariaDb => r"\\u0000",
        Engine::Postgres | Engine::Sqlite => r"\u0000",
    };
    let insert = format!(
        "INSERT INTO {OUTBOX} (event_id, name, payload, headers, digest) VALUES
         ('bad-key', 'placed', '1', '{{\"{nul}\": 1}}', NULL),
         ('bad-payload', 'placed', '{{\"{nul}\": 1}}', NULL, NULL),
         ('bad-digest', 'placed', '[1, 3]', NULL, '{digest}'),
         ('intact', 'placed', '[1, 2]', NULL, '{digest}')"
    );
    fixture.sql().execute(&insert).await;
    // The malformed rows fill more than one page.
    let sidecar = fixture.clone().with("BATCH", 2).start();
    fixture.wait_received("hook", &["intact"]).await;
    fixture.insert(row_with_id("next")).await;
    for sink in ["hook", "commit"] {
        fixture.wait_received(sink, &["next"]).await;
        assert_eq!(fixture.received(sink), ["intact", "next"], "{sink}");
    }

    sidecar.wait_for_log("bad-").await;
    let bad = ["bad-key", "bad-payload", "bad-digest"];
    fixture.wait_listed_ids("--state unreadable", &bad).await;
    let check = fixture.try_run(&["check"]).await;
    assert!(check.stdout.contains("unreadable"), "{check:#?}");

    let repair = format!("UPDATE {OUTBOX} SET payload = '[1, 2]', headers = NULL");
    fixture.sql().execute(&repair).await;
    fixture.wait_finished().await;
    assert_eq!(
        (fixture.distinct("hook"), fixture.distinct("commit")),
        (5, 5)
    );
}

/// SQLite has one writer at a time, so it commits in id order.
#[store_test(postgres, mysql, mariadb, every_store)]
async fn late_commit_with_lower_id_is_delivered() {
    let mut fixture = webhook_fixture(&["hook"]).await.with_default_timers();
    fixture.add_sink("commit", "order = 'commit'");
    fixture.add_sink("audit", "order = 'audit'");
    let _sidecar = fixture.start();

    let mut tx = Transaction::begin(&fixture).await;
    tx.insert("late").await;
    fixture.insert(row_with_id("early")).await;
    fixture.wait_finished().await;
    tx.commit().await;
    fixture.insert(row_with_id("last")).await;
    fixture.wait_finished().await;

    assert_eq!(fixture.distinct("hook"), 3);
    for sink in ["commit", "audit"] {
        assert_eq!(fixture.received(sink), ["early", "late", "last"], "{sink}");
    }
}

#[store_test(postgres, every_store)]
async fn invalid_byte_in_sql_ascii_database_blocks_only_its_row() {
    // The pool is lazy, so the database has no connections yet.
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let admin = SqlServer::shared(Engine::Postgres)
        .await
        .fresh_database()
        .await;
    let name = &fixture.name;
    admin.execute(&format!("DROP DATABASE {name}")).await;
    let create = format!("CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0");
    admin.execute(&create).await;
    let fixture = fixture.init().await;
    fixture.insert(row_with_id("before")).await;
    let insert = format!(
        r"INSERT INTO {OUTBOX} (event_id, name, payload)
          VALUES ('latin1', 'placed', convert_from('\x22e922', 'SQL_ASCII')::json)"
    );
    fixture.sql().execute(&insert).await;
    fixture.insert(row_with_id("after")).await;

    let sidecar = fixture.start();
    fixture.wait_received("hook", &["before", "after"]).await;
    sidecar.wait_for_log("latin1").await;
    assert_eq!(fixture.distinct("hook"), 2);
}

/// MySQL checks updates too.
#[store_test(mongodb, postgres, sqlite, every_store)]
async fn huge_name_is_not_logged_whole() {
    let fixture = webhook_fixture(&["hook"]).await;
    let name = "x".repeat(60_000);
    match &fixture.store {
        Store::Mongo(_) => {
            let (rows, row) = (fixture.collection(), event(&name, 1));
            rows.insert_one(row)
                .bypass_document_validation(true)
                .await
                .unwrap();
        }
        Store::Sql(database) => {
            fixture.write(1).await;
            database
                .execute(&format!("UPDATE {OUTBOX} SET name = '{name}'"))
                .await;
        }
    }
    let sidecar = fixture.start();
    sidecar.wait_for_log("fix or delete the row").await;
    let longest = sidecar.logs("").iter().map(String::len).max().unwrap();
    assert!(longest < 5000, "a log line has {longest} bytes");
}
