//! Text arrives unchanged, whatever the character set of the URL, the session or the server.

use std::time::{Duration, SystemTime};

use serde_json::json;
use sqlx::{Executor, Pool, mysql::MySqlPoolOptions, postgres::PgPoolOptions};
use test_support::{Reply, sql::Engine, store_test};
use toa_outbox::{Cancellation, Component, Event, RowId, Settings, SqlDatabase, SqlOutbox};

use crate::fixture::{Fixture, count, engine, fresh_database, wait_count};

const TEXT: &str = "Привет🙂";

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn url_charset_does_not_alter_events() {
    let queries = match engine() {
        Engine::Postgres => [
            "client_encoding=LATIN1",
            "options=-c%20client_encoding=LATIN1",
        ],
        _ => ["charset=utf8", "charset=latin1&collation=latin1_bin"],
    };
    let runs = queries.map(async |query| {
        let mut fixture = Fixture::new().await;
        fixture.url += &format!("?{query}");
        let values = format!("('{TEXT}', 'placed', '\"{TEXT}\"')");
        let insert = format!("INSERT INTO outbox (event_id, name, payload) VALUES {values}");
        fixture.database.execute(&insert).await;
        let _sidecar = fixture.start_with(&[("HEARTBEAT", "200ms")]);
        fixture.wait_drained().await;
        let message = &fixture.requests("hook")[0].messages()[0];
        assert_eq!([&message["row"], &message["data"]], [TEXT; 2], "{query}");
    });
    futures::future::join_all(runs).await;
}

/// Writes on the connections of `pool`, and relays on connections derived from its options.
async fn assert_round_trip<DB: SqlDatabase>(fixture: &Fixture, pool: Pool<DB>) {
    let component = Component::new("tea", "pots").ordered(true).integrity(true);
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    let outbox = SqlOutbox::builder(&pool, component, Settings::default())
        .consume_once("billing", "**", move |_, message| {
            sender.send(message.payload::<String>().unwrap()).unwrap();
            Box::pin(async { Ok(()) })
        })
        .open()
        .await
        .unwrap();
    let event = |id: &str| {
        let event = Event::named(TEXT, TEXT).key(TEXT).header(TEXT, TEXT);
        event.id(RowId::Text(id.into()))
    };

    let mut tx = pool.begin().await.unwrap();
    // A repeat is compared with the stored row.
    for _ in 0..2 {
        outbox.emit(&mut tx, event(TEXT)).await.unwrap();
    }
    let later = SystemTime::now() + Duration::from_secs(3600);
    for id in ["🙂", "🙃"] {
        let scheduled = event(id).not_before(later);
        outbox.emit(&mut tx, scheduled).await.unwrap();
    }
    let result = outbox.cancel(&mut tx, &RowId::Text("🙃".into())).await;
    assert_eq!(result.unwrap(), Cancellation::Cancelled);
    tx.commit().await.unwrap();

    let rows = fixture.database.rows("tea_pots_outbox").await.unwrap();
    let ids = Vec::from_iter(rows.iter().map(|row| row.get_str("_id").unwrap()));
    assert_eq!(ids, [TEXT, "🙂"]);
    assert_eq!(
        json!([rows[0].get("event"), rows[0].get("headers")]),
        json!([{ "name": TEXT, "payload": TEXT, "key": TEXT }, { TEXT: TEXT }])
    );
    wait_count(&fixture.database, "tea_pots_outbox WHERE state = 3", 1).await;
    assert_eq!(received.try_recv().unwrap(), TEXT);
    let claims = format!("inbox WHERE message_key LIKE '%{TEXT}%{TEXT}%'");
    assert_eq!(count(&fixture.database, &claims).await, 1);
    outbox.shutdown().await;
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn session_charset_does_not_alter_events() {
    let sessions: &[_] = match engine() {
        Engine::Postgres => &[("", "SET client_encoding = 'LATIN1'")],
        _ => &[
            ("?charset=utf8", "SET sql_mode = 'STRICT_ALL_TABLES'"),
            ("?charset=utf8", "SET sql_mode = ''"),
            ("?charset=latin1", "SET sql_mode = ''"),
            ("?charset=gbk", "SET character_set_connection = ascii"),
            ("?collation=utf8mb4_bin", "SET sql_mode = ''"),
        ],
    };
    let runs = sessions.iter().map(async |&(query, setup)| {
        let fixture = Fixture::empty().await;
        let url = format!("{}{query}", fixture.url);
        if engine() == Engine::Postgres {
            let pool = PgPoolOptions::new().after_connect(move |it, _| {
                Box::pin(async move { it.execute(setup).await.map(drop) })
            });
            assert_round_trip(&fixture, pool.connect_lazy(&url).unwrap()).await;
        } else {
            let pool = MySqlPoolOptions::new().after_connect(move |it, _| {
                Box::pin(async move { it.execute(setup).await.map(drop) })
            });
            assert_round_trip(&fixture, pool.connect_lazy(&url).unwrap()).await;
        }
    });
    futures::future::join_all(runs).await;
}

#[store_test(postgres, mysql)]
#[tokio::test]
async fn latin1_database_stores_any_error() {
    let database = fresh_database().await;
    let name = &database.name;
    if engine() == Engine::Postgres {
        // The pool is lazy, so the database has no connections yet.
        let admin = fresh_database().await;
        admin.execute(&format!("DROP DATABASE {name}")).await;
        let create =
            format!("CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
        admin.execute(&create).await;
    }
    let mut fixture = Fixture::with_database(database).await;
    fixture.config += "capture_response = true\n";
    fixture.run(&["init"]).await;
    if engine() == Engine::MySql {
        let alter = "ALTER TABLE outbox MODIFY delivery mediumtext CHARACTER SET latin1; \
                     ALTER TABLE outbox_deliveries MODIFY error text CHARACTER SET latin1; \
                     ALTER TABLE outbox_meta MODIFY body longtext CHARACTER SET latin1 NOT NULL";
        fixture.database.execute(alter).await;
    }
    fixture
        .hook
        .respond_with(|request| match request.header("toa-row") {
            "rejected" => Reply::body(422, format!("{TEXT}\0")),
            _ => Reply::body(500, TEXT),
        });
    fixture.insert("rejected").await;
    let _sidecar = fixture.start();
    fixture.wait_listed("--state dead", &["rejected"]).await;
    fixture.insert("failing").await;
    fixture.wait_listed("--state retrying", &["failing"]).await;
    fixture
        .run(&["sinks", "pause", "hook", "--reason", TEXT])
        .await;

    let status = fixture.run(&["status"]).await.stdout;
    assert!(status.contains(&format!("paused: {TEXT}")), "{status}");
    assert!(!status.contains("\\u"), "{status}");
    let row = fixture.run(&["show", "rejected"]).await.stdout;
    assert!(row.contains("response: Привет"), "{row}");
    // Compares the index of deliveries with the rows.
    fixture.run(&["check"]).await;
}
