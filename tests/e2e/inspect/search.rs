//! Searches of the history by key or event, with and without `init --key-index`.

use std::time::Duration;

use bson::{Bson, DateTime, Document, doc, oid::ObjectId};
use futures::TryStreamExt;
use test_support::{
    Fixture, event,
    features::seeded::{keyed, published},
    now_millis, row,
    sql::{Client, Engine, SqlServer},
    state, store_test, with,
};

const BY_KEY: &str = "--state all --key pot-7";

/// Inserts finished rows, each with a key and a time of its own.
async fn insert_history(fixture: &Fixture, rows: i64) {
    let now = now_millis();
    let rows = (0..rows).map(|n| {
        let row = keyed(event("brewed", doc! {}), format!("pot-{n}"));
        with(row, state::published_fields(DateTime::from_millis(now - n)))
    });
    fixture.insert_all(rows.collect()).await;
}

async fn add_key_index(fixture: &Fixture) {
    fixture.run(&["init", &fixture.outbox, "--key-index"]).await;
}

#[store_test(mongodb, sql, core, every_store)]
async fn key_index_is_created_once_and_passes_check() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    insert_history(&fixture, 10).await;
    let outbox = &fixture.outbox;
    if fixture.store.is_mongo() {
        add_key_index(&fixture).await;
    } else {
        let printed = fixture.run(&["init", outbox, "--key-index", "--print"]);
        let script = printed.await.stdout;
        assert!(script.contains(&format!("{outbox}_history")), "{script}");
        fixture.execute(&script).await;
    }
    add_key_index(&fixture).await;
    let report = fixture.run("check").await.text();
    assert!(!report.contains("_history"), "{report}");
    assert_eq!(fixture.list(BY_KEY).await.len(), 1);
    if !fixture.store.is_mongo() {
        // A second index would have taken this name.
        let create = format!("CREATE INDEX {outbox}_history_2 ON {outbox} (lane)");
        fixture.execute(&create).await;
    }
}

/// An open transaction that has written to the outbox keeps the build waiting.
#[store_test(postgres, every_store)]
async fn key_index_is_built_beside_writers_and_after_an_interruption() {
    let fixture = Fixture::new().await;
    let outbox = &fixture.outbox;
    fixture.run(&["init", outbox]).await;
    let writer = Client::connect(Engine::Postgres, &fixture.url).await;
    let mut writer = writer.unwrap();
    let write = format!("BEGIN; LOCK {outbox} IN ROW EXCLUSIVE MODE");
    writer.execute(&write).await.unwrap();

    let init = tokio::spawn(fixture.try_run(&["init", outbox, "--key-index"]));
    let build = "pg_stat_progress_create_index WHERE datname = current_database() \
        AND phase = 'waiting for writers before build'";
    fixture.wait_count_sql(build, 1).await;
    fixture.insert_sql("during").await;
    let second = format!("init {outbox} --key-index");
    fixture.assert_fails(&second, "is still building").await;
    let interrupt = format!("DO $$ BEGIN PERFORM pg_cancel_backend(pid) FROM {build}; END $$");
    fixture.execute(&interrupt).await;
    assert_ne!(init.await.unwrap().code, Some(0));
    writer.execute("COMMIT").await.unwrap();

    add_key_index(&fixture).await;
    let indexes = "pg_index WHERE indexrelid::regclass::text LIKE '%history%'";
    assert_eq!(fixture.count_sql(indexes).await, 1);
    let valid = format!("{indexes} AND indisvalid");
    assert_eq!(fixture.count_sql(&valid).await, 1);
}

#[store_test(postgres, every_store)]
async fn key_index_leaves_an_invalid_index_of_the_user() {
    let fixture = Fixture::new().await;
    let outbox = &fixture.outbox;
    fixture.run(&["init", outbox]).await;
    let invalid = format!(
        "CREATE INDEX theirs ON {outbox} (msg_key, done_at, id); \
         UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'theirs'::regclass"
    );
    fixture.execute(&invalid).await;
    add_key_index(&fixture).await;
    let indexes = "pg_indexes WHERE indexdef LIKE '%(msg_key, done_at, id)%'";
    assert_eq!(fixture.count_sql(indexes).await, 2);
}

#[store_test(postgres, every_store)]
async fn key_index_covers_each_partition_once() {
    let fixture = Fixture::new().await;
    let outbox = &fixture.outbox;
    fixture.run(&["init", outbox]).await;
    let partition = format!(
        r#"ALTER TABLE {outbox} RENAME TO template;
        CREATE TABLE {outbox} (LIKE template INCLUDING ALL EXCLUDING INDEXES, PRIMARY KEY (id))
            PARTITION BY RANGE (id);
        CREATE SCHEMA "Old rows";
        CREATE TABLE "Old rows"."Part" PARTITION OF {outbox} FOR VALUES FROM (0) TO (10);
        CREATE TABLE rest PARTITION OF {outbox} DEFAULT;
        DROP TABLE template, {outbox}_deliveries;
        CREATE UNIQUE INDEX ON {outbox} (event_id, id)"#
    );
    fixture.execute(&partition).await;
    add_key_index(&fixture).await;
    let indexes = "pg_indexes WHERE indexdef LIKE '%(msg_key, done_at, id)%'";
    assert_eq!(fixture.count_sql(indexes).await, 3);
}

#[store_test(mongodb, core)]
async fn key_index_finds_keys_of_every_type() {
    let fixture = Fixture::new().await;
    let (object_id, uuid) = (ObjectId::new(), bson::Uuid::new());
    let keys: [(String, Bson); 5] = [
        ("pot".into(), "pot".into()),
        ("7".into(), 7.0.into()),
        (object_id.to_hex(), object_id.into()),
        (uuid.to_string(), uuid.into()),
        (r#"{"shop":1}"#.into(), doc! { "shop": 1 }.into()),
    ];
    for (text, key) in &keys {
        let rows = [
            row(doc! { "_id": key }),
            row(doc! { "id": key }),
            keyed(event("brewed", doc! {}), key),
            with(row(doc! {}), doc! { "key": text, "seq": 1 }),
        ];
        fixture.insert_all(rows.map(published).into()).await;
    }
    for _ in 0..2 {
        for (text, _) in &keys {
            let rows = fixture.list(&format!("--state all --key {text}")).await;
            assert_eq!(rows.len(), 4, "{text}");
        }
        add_key_index(&fixture).await;
    }
}

#[store_test(mongodb, nightly)]
async fn each_request_examines_a_bounded_number_of_rows() {
    let fixture = Fixture::new().await;
    insert_history(&fixture, 25_000).await;
    let database = fixture.mongo();
    let profile = database.collection::<Document>("system.profile");
    for max in [10_010, 20] {
        database.run_command(doc! { "profile": 2 }).await.unwrap();
        assert_eq!(fixture.list(BY_KEY).await.len(), 1);
        database.run_command(doc! { "profile": 0 }).await.unwrap();
        let filter = doc! { "ns": fixture.collection().namespace().to_string() };
        let cursor = profile.find(filter).await.unwrap();
        let queries: Vec<Document> = cursor.try_collect().await.unwrap();
        assert!(!queries.is_empty());
        for query in queries {
            for field in ["keysExamined", "docsExamined"] {
                assert!(query.get_i32(field).unwrap_or(0) < max, "{query}");
            }
        }
        profile.drop().await.unwrap();
        add_key_index(&fixture).await;
    }
}

#[store_test(postgres, nightly)]
async fn server_sends_only_the_matching_rows() {
    let options = ["--shared_preload_libraries=pg_stat_statements"];
    let server = SqlServer::start_with(Engine::Postgres, &options).await;
    let fixture = Fixture::on_sql_server(&server).await.init().await;
    fixture.execute("CREATE EXTENSION pg_stat_statements").await;
    insert_history(&fixture, 25_000).await;
    let total = async |filter: &str, column: &str| {
        let reset = "DO $$ BEGIN PERFORM pg_stat_statements_reset(); END $$";
        fixture.execute(reset).await;
        fixture.list(filter).await;
        let query = format!(
            "SELECT sum({column})::bigint FROM pg_stat_statements WHERE query LIKE 'SELECT id,%'"
        );
        fixture.sql().count(&query).await
    };
    for filter in [BY_KEY, "--state all --event spilled"] {
        let rows = total(filter, "rows").await;
        assert!(rows < 10, "{filter}: {rows} rows");
    }
    add_key_index(&fixture).await;
    let pages = total(BY_KEY, "shared_blks_hit + shared_blks_read").await;
    assert!(pages < 100, "{pages} pages");
}

#[store_test(postgres, nightly)]
async fn long_search_reports_progress_on_stderr() {
    let mut fixture = Fixture::new().await;
    insert_history(&fixture, 10_001).await;
    let proxy = fixture.proxy_store().await;
    proxy.delay(Duration::from_millis(300));
    let output = fixture.run(&format!("list --json {BY_KEY}")).await;
    assert!(output.stderr.contains("searched 10000 rows"), "{output:#?}");
    assert_eq!(output.json().len(), 1);
}
