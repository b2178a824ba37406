//! Delivery of rows that a plain `INSERT` wrote.

use aws_lc_rs::digest::{SHA256, digest};
use sqlx::{AssertSqlSafe, Executor};
use test_support::{sql::Engine, store_test};

use crate::fixture::{Fixture, count, engine, insert_into, now_millis, wait_count};

#[store_test(sql)]
#[tokio::test]
async fn plain_insert_is_delivered_and_then_expires() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let insert = r#"INSERT INTO outbox (name, payload) VALUES ('placed', '{"order": 7}')"#;
    database.execute(insert).await;
    let sidecar = fixture.start();
    fixture.wait_drained().await;
    database
        .execute(&format!("BEGIN; {insert}; ROLLBACK"))
        .await;
    database.execute(insert).await;
    fixture.wait_drained().await;

    let (rows, requests) = (
        database.rows("outbox").await.unwrap(),
        fixture.requests("hook"),
    );
    assert_eq!((rows.len(), requests.len()), (2, 2));
    for (row, request) in rows.iter().zip(requests) {
        assert_eq!(request.header("toa-row"), row.get_str("_id").unwrap());
        assert_eq!(request.header("toa-label"), "placed");
        assert_eq!(
            request.header("toa-component"),
            format!("{}.outbox", database.name)
        );
        assert_eq!(request.body, br#"{"order":7}"#);
    }

    fixture.schedule("later", now_millis() + 3_600_000).await;
    fixture.run(&["init", "--retention", "1s"]).await;
    wait_count(database, "outbox WHERE state = 3", 0).await;
    assert_eq!(count(database, "outbox").await, 1);
    assert_eq!(sidecar.logs("ERROR"), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[store_test(sql)]
#[tokio::test]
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

    let mut fixture = Fixture::new().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fixture.add_sink("audit", "order = 'audit'");
    fixture.config += &format!(
        "[[sink]]\nname = 'log'\nkind = 'file'\npath = {:?}\n",
        file.path()
    );
    for (stored, _) in &payloads {
        let insert = engine().sql("INSERT INTO outbox (name, payload) VALUES ('placed', ?::json)");
        sqlx::query(insert)
            .bind(*stored)
            .execute(&fixture.database.pool)
            .await
            .unwrap();
    }
    let _sidecar = fixture.start();
    fixture.wait_drained().await;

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

#[store_test(sql)]
#[tokio::test]
async fn malformed_rows_are_reported_and_block_nothing() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("commit", "order = 'commit'");
    let digest = hex::encode(digest(&SHA256, b"placed\n\n\n[1, 2]"));
    // Valid JSON that BSON cannot represent.
    let nul = match engine() {
        Engine::MySql | Engine::MariaDb => r"\\u0000",
        Engine::Postgres | Engine::Sqlite => r"\u0000",
    };
    let insert = format!(
        "INSERT INTO outbox (event_id, name, payload, headers, digest) VALUES
         ('bad-key', 'placed', '1', '{{\"{nul}\": 1}}', NULL),
         ('bad-payload', 'placed', '{{\"{nul}\": 1}}', NULL, NULL),
         ('bad-digest', 'placed', '[1, 3]', NULL, '{digest}'),
         ('intact', 'placed', '[1, 2]', NULL, '{digest}')"
    );
    fixture.database.execute(&insert).await;
    // The malformed rows fill more than one page.
    let sidecar = fixture.start_with(&[("BATCH", "2")]);
    fixture.wait_received("hook", "intact").await;
    fixture.insert("next").await;
    for sink in ["hook", "commit"] {
        fixture.wait_received(sink, "next").await;
        assert_eq!(fixture.received(sink), ["intact", "next"], "{sink}");
    }

    sidecar.wait_for_log("bad-").await;
    fixture
        .wait_listed(
            "--state unreadable",
            &["bad-key", "bad-payload", "bad-digest"],
        )
        .await;
    let check = fixture.try_run(&["check"]).await;
    assert!(check.stdout.contains("unreadable"), "{check:#?}");

    let repair = "UPDATE outbox SET payload = '[1, 2]', headers = NULL";
    fixture.database.execute(repair).await;
    fixture.wait_drained().await;
    assert_eq!(
        (fixture.distinct("hook"), fixture.distinct("commit")),
        (5, 5)
    );
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn late_commit_with_lower_id_is_delivered() {
    // SQLite has one writer at a time, so it commits in id order.
    let mut fixture = Fixture::new().await;
    fixture.add_sink("commit", "order = 'commit'");
    fixture.add_sink("audit", "order = 'audit'");
    let _sidecar = fixture.start();

    let mut tx = fixture.database.pool.begin().await.unwrap();
    tx.execute(AssertSqlSafe(insert_into("outbox", "late")))
        .await
        .unwrap();
    fixture.insert("early").await;
    fixture.wait_drained().await;
    tx.commit().await.unwrap();
    fixture.insert("last").await;
    fixture.wait_drained().await;

    assert_eq!(fixture.distinct("hook"), 3);
    for sink in ["commit", "audit"] {
        assert_eq!(fixture.received(sink), ["early", "late", "last"], "{sink}");
    }
}

#[store_test(sql)]
#[tokio::test]
async fn scheduled_row_waits_until_due() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("commit", "order = 'commit'");
    fixture
        .schedule("tomorrow", now_millis() + 86_400_000)
        .await;
    fixture.schedule("past", 1).await;
    let _sidecar = fixture.start_with(&[("INTERVAL", "500ms")]);
    fixture.wait_listed("--state delivered", &["past"]).await;

    let due = now_millis() + 2000;
    fixture.schedule("soon", due).await;
    let arrivals = ["hook", "commit"].map(async |sink| {
        fixture.wait_received(sink, "soon").await;
        assert!(now_millis() >= due, "{sink} was early");
        assert_eq!(fixture.received(sink), ["past", "soon"], "{sink}");
    });
    futures::future::join_all(arrivals).await;
    assert_eq!(fixture.list("--state scheduled").await, ["tomorrow"]);
}
