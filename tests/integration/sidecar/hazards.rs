//! Whatever lets the database delete unfinished rows is an error on every surface.

use bson::{Document, doc};
use mongodb::Database;
use test_support::{Sidecar, TIMEOUT, WebhookServer, eventually, sql::Engine, store_test};

use super::any_store::{AnyStore, OUTBOX, Rows};

async fn with_sink(engine: Option<Engine>) -> (AnyStore, WebhookServer) {
    let (mut store, hook) = (AnyStore::new(engine).await, WebhookServer::start().await);
    let url = hook.url("/");
    store.config += &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n");
    (store, hook)
}

fn mongo(store: &AnyStore) -> Database {
    let Rows::Mongo(rows) = &store.rows else {
        panic!("expected MongoDB");
    };
    rows.client().database(&rows.namespace().db)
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
async fn assert_reported(store: &AnyStore, remedy: &str) {
    let init = store.run("init").await.assert_code(1);
    assert!(init.stderr.contains(remedy), "{init:#?}");
    let check = store.run("check").await.assert_code(1);
    assert!(check.line(remedy).starts_with("error"), "{check:#?}");
    assert!(!check.stdout.contains("are valid"), "{check:#?}");
    let status = store.run("status").await;
    assert!(status.stdout.contains(remedy), "{status:#?}");
}

async fn wait_for_metric(sidecar: &Sidecar, count: u32) {
    let series = format!("toa_outbox_issues{{kind=\"rows_at_risk\",severity=\"error\"}} {count}");
    eventually(TIMEOUT, &series, async || {
        sidecar.get("/metrics").await.1.contains(&series)
    })
    .await;
}

#[tokio::test]
async fn ttl_index_added_to_a_running_relay_is_an_error_until_it_is_dropped() {
    let (store, _hook) = with_sink(None).await;
    let (database, sidecar) = (mongo(&store), store.start());
    sidecar.wait_for_log("acquired lanes").await;
    // Dead letters are published too.
    let create = create_ttl_index("createdAt", doc! { "published": true });
    database.run_command(create).await.unwrap();
    assert_reported(&store, "dropIndex(\"cleanup\")").await;
    wait_for_metric(&sidecar, 1).await;
    let init = toa_outbox::init(&database, OUTBOX, None).await;
    assert!(init.unwrap_err().to_string().contains("cleanup"));

    let rows = database.collection::<Document>(OUTBOX);
    rows.drop_index("cleanup").await.unwrap();
    let create = create_ttl_index("createdAt", doc! { "publishedAt": { "$exists": true } });
    database.run_command(create).await.unwrap();
    store.run("init").await.assert_code(0);
    wait_for_metric(&sidecar, 0).await;
}

#[tokio::test]
async fn capped_or_expiring_collection_is_an_error() {
    let (store, _hook) = with_sink(None).await;
    let database = mongo(&store);
    let capped = doc! { "create": OUTBOX, "capped": true, "size": 4096 };
    let clustered = doc! {
        "create": OUTBOX,
        "clusteredIndex": { "key": { "_id": 1 }, "unique": true },
        "expireAfterSeconds": 60,
    };
    for (create, remedy) in [(capped, "uncapped"), (clustered, "collMod")] {
        let rows = database.collection::<Document>(OUTBOX);
        rows.drop().await.unwrap();
        database.run_command(create).await.unwrap();
        assert_reported(&store, remedy).await;
    }
}

#[store_test(sql)]
#[tokio::test]
async fn cascading_foreign_key_is_an_error() {
    let (store, _hook) = with_sink(Engine::current()).await;
    let Rows::Sql(database) = &store.rows else {
        panic!("expected SQL");
    };
    let cascade = "REFERENCES orders (id) ON DELETE CASCADE";
    let column = match Engine::current() {
        Some(Engine::Sqlite) => format!("order_id integer {cascade}"),
        _ => format!("order_id integer, ADD FOREIGN KEY (order_id) {cascade}"),
    };
    database
        .execute("CREATE TABLE orders (id integer PRIMARY KEY)")
        .await;
    database
        .execute(&format!("ALTER TABLE {OUTBOX} ADD COLUMN {column}"))
        .await;
    assert_reported(&store, "ON DELETE SET NULL").await;
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn table_that_is_not_crash_safe_is_an_error() {
    let (store, _hook) = with_sink(Engine::current()).await;
    let Rows::Sql(database) = &store.rows else {
        panic!("expected SQL");
    };
    let (options, change, remedy) = match Engine::current() {
        Some(Engine::Postgres) => (" INCLUDING ALL", "SET UNLOGGED", "SET LOGGED"),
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
        database.execute(&statement).await;
    }
    assert_reported(&store, remedy).await;
}

#[store_test(postgres, sqlite)]
#[tokio::test]
async fn trigger_that_deletes_unfinished_rows_is_an_error() {
    let (store, _hook) = with_sink(Engine::current()).await;
    let Rows::Sql(database) = &store.rows else {
        panic!("expected SQL");
    };
    let create = |condition: &str| {
        let trigger = format!("TRIGGER cleanup AFTER INSERT ON {OUTBOX} FOR EACH ROW");
        let delete = format!("DELETE FROM {OUTBOX} WHERE {condition}");
        match Engine::current() {
            // The query makes the connection reload a schema that another one has changed.
            Some(Engine::Sqlite) => format!(
                "SELECT count(*) FROM sqlite_master; DROP TRIGGER IF EXISTS cleanup; \
                 CREATE {trigger} BEGIN {delete}; END"
            ),
            _ => format!(
                "CREATE OR REPLACE FUNCTION cleanup() RETURNS trigger LANGUAGE plpgsql \
                 AS 'BEGIN {delete}; RETURN NULL; END'; \
                 CREATE OR REPLACE {trigger} EXECUTE FUNCTION cleanup()"
            ),
        }
    };
    database.execute(&create("id = NEW.id")).await;
    assert_reported(&store, "drop that trigger").await;
    database.execute(&create("state = 3")).await;
    store.run("init").await.assert_code(0);
}

#[store_test(postgres)]
#[tokio::test]
async fn rule_that_discards_rows_is_an_error() {
    let (store, _hook) = with_sink(Engine::current()).await;
    let Rows::Sql(database) = &store.rows else {
        panic!("expected SQL");
    };
    let delete = format!("ALSO DELETE FROM {OUTBOX} WHERE event_id = NEW.event_id");
    for action in ["INSTEAD NOTHING", delete.as_str()] {
        let rule = format!("CREATE OR REPLACE RULE cleanup AS ON INSERT TO {OUTBOX} DO {action}");
        database.execute(&rule).await;
        assert_reported(&store, "drop that rule").await;
    }
}
