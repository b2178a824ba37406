//! Text arrives unchanged, whatever the character set of the URL, the session or the server.

use std::time::{Duration, SystemTime};

use bson::doc;
use serde_json::json;
use sqlx::{Executor, Pool, mysql::MySqlPoolOptions, postgres::PgPoolOptions};
use test_support::{
    EVENT, Fixture, Reply, TIMEOUT, event, eventually, features::seeded::named_row, sql::Engine,
    store_test, with,
};
use toa_outbox::{Cancellation, Component, Event, RowId, Settings, SqlDatabase, SqlOutbox};

const TEXT: &str = "Привет🙂";

#[store_test(postgres, mysql, mariadb, every_store)]
async fn url_charset_does_not_alter_events() {
    let queries = match Engine::current() {
        Some(Engine::Postgres) => [
            "client_encoding=LATIN1",
            "options=-c%20client_encoding=LATIN1",
        ],
        _ => ["charset=utf8", "charset=latin1&collation=latin1_bin"],
    };
    let runs = queries.map(async |query| {
        let mut fixture = Fixture::new().await.with_sink("hook", "");
        fixture.url += &format!("?{query}");
        let row = with(event(EVENT, TEXT), doc! { "_id": TEXT });
        fixture.insert(row).await;
        let _sidecar = fixture.start();
        fixture.wait_finished().await;
        let message = &fixture.messages("hook")[0];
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

    let rows = fixture.store.rows("tea_pots_outbox").await;
    let ids = Vec::from_iter(rows.iter().map(|row| row.get_str("_id").unwrap()));
    assert_eq!(ids, [TEXT, "🙂"]);
    assert_eq!(
        json!([rows[0].get("event"), rows[0].get("headers")]),
        json!([{ "name": TEXT, "payload": TEXT, "key": TEXT }, { TEXT: TEXT }])
    );
    eventually(TIMEOUT, "the due row is finished", async || {
        let finished = "SELECT count(*) FROM tea_pots_outbox WHERE state = 3";
        fixture.sql().count(finished).await == 1
    })
    .await;
    assert_eq!(received.try_recv().unwrap(), TEXT);
    let claims = format!("SELECT count(*) FROM inbox WHERE message_key LIKE '%{TEXT}%{TEXT}%'");
    assert_eq!(fixture.sql().count(&claims).await, 1);
    outbox.shutdown().await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn session_charset_does_not_alter_events() {
    let sessions: &[_] = match Engine::current() {
        Some(Engine::Postgres) => &[("", "SET client_encoding = 'LATIN1'")],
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
        if fixture.sql().engine == Engine::Postgres {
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

#[store_test(postgres, mysql, every_store)]
async fn latin1_database_stores_any_error() {
    let fixture = Fixture::empty().await.with_default_timers();
    let (name, engine) = (&fixture.name, fixture.sql().engine);
    if engine == Engine::Postgres {
        // The pool is lazy, so the database has no connections yet.
        let admin = Fixture::empty().await;
        admin.sql().execute(&format!("DROP DATABASE {name}")).await;
        let create =
            format!("CREATE DATABASE {name} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
        admin.sql().execute(&create).await;
    }
    let fixture = fixture.sibling("outbox").init().await;
    let fixture = fixture.with_sink("hook", "capture_response = true");
    if engine == Engine::MySql {
        let alter = "ALTER TABLE outbox MODIFY delivery mediumtext CHARACTER SET latin1; \
                     ALTER TABLE outbox_deliveries MODIFY error text CHARACTER SET latin1; \
                     ALTER TABLE outbox_meta MODIFY body longtext CHARACTER SET latin1 NOT NULL";
        fixture.sql().execute(alter).await;
    }
    fixture
        .hook
        .respond_with(|request| match request.header("toa-row") {
            "rejected" => Reply::body(422, format!("{TEXT}\0")),
            _ => Reply::body(500, TEXT),
        });
    fixture.insert(named_row("rejected")).await;
    let _sidecar = fixture.start();
    fixture.wait_listed_ids("--state dead", &["rejected"]).await;
    fixture.insert(named_row("failing")).await;
    fixture
        .wait_listed_ids("--state retrying", &["failing"])
        .await;
    fixture
        .run(&["sinks", "pause", "hook", "--reason", TEXT])
        .await;

    let status = fixture.run("status").await.stdout;
    assert!(status.contains(&format!("paused: {TEXT}")), "{status}");
    assert!(!status.contains("\\u"), "{status}");
    let row = fixture.run("show rejected").await.stdout;
    assert!(row.contains("response: Привет"), "{row}");
    // Compares the index of deliveries with the rows.
    fixture.run("check").await;
}
