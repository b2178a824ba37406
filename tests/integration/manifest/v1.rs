//! Databases in format version 1, as a relay of that version left them.
//!
//! Never edit or regenerate the files in `v1/`: every later release must pass this test with them.
//! Each has the ordered outbox `shop.orders`, the sinks `billing` and `shipping`, and rows whose ids
//! name their states.

use bson::Document;
use test_support::{TIMEOUT, eventually, sql::Engine, store_test};

use super::fixture::{Fixture, OUTBOX, Store};

/// Returns a version 1 database, and a configuration with its sinks.
pub async fn load() -> Fixture {
    let mut fixture = Fixture::empty().await;
    fixture.config.clear();
    fixture.add_sink("billing", "");
    fixture.add_sink("shipping", "order = 'key'");
    match &fixture.store {
        Store::Mongo(database) => {
            let commands: Vec<Document> =
                serde_json::from_str(include_str!("v1/mongodb.json")).unwrap();
            for command in commands {
                let reply = database.run_command(command).await.unwrap();
                assert!(!reply.contains_key("writeErrors"), "{reply}");
            }
        }
        Store::Sql(database) => {
            let dump = match database.engine {
                Engine::Postgres => include_str!("v1/postgres.sql"),
                Engine::MySql | Engine::MariaDb => include_str!("v1/mysql.sql"),
                Engine::Sqlite => include_str!("v1/sqlite.sql"),
            };
            database.execute(dump).await;
        }
    }
    fixture
}

async fn list(fixture: &Fixture, state: &str) -> Vec<String> {
    let rows = fixture
        .run(&["list", "--json", "--state", state])
        .await
        .json();
    let ids = rows
        .iter()
        .map(|row| row["id"].as_str().unwrap().to_owned());
    ids.collect()
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn rows_in_every_state_are_delivered() {
    let fixture = load().await;
    fixture.run(&["init", OUTBOX, "--ordered"]).await;

    // Long leases, because the test counts deliveries.
    let _sidecar = fixture.start_with(&[("HEARTBEAT", "3000")]);
    eventually(TIMEOUT, "no row is outstanding", async || {
        list(&fixture, "outstanding").await.is_empty()
    })
    .await;
    let mut billing = fixture.received("billing");
    billing.sort();
    assert_eq!(billing, ["due", "key-3", "new", "replayed"]);
    let (keyed, mut others): (Vec<_>, Vec<_>) = fixture
        .received("shipping")
        .into_iter()
        .partition(|id| id.starts_with("key-"));
    others.sort();
    assert_eq!(keyed, ["key-1", "key-2", "key-3"]);
    assert_eq!(others, ["due", "new", "retrying"]);
    for (state, id) in [
        ("dead", "dead"),
        ("skipped", "discarded"),
        ("scheduled", "scheduled"),
    ] {
        assert_eq!(list(&fixture, state).await, [id]);
    }

    fixture.run(&["replay", "dead"]).await;
    let names = fixture.wait_received("billing", &["dead".into()]).await;
    assert_eq!(names, ["shop.orders.placed"]);
    let request = fixture.hook.requests().pop().unwrap();
    assert_eq!(request.json(), serde_json::json!({ "order": "dead" }));
    assert_eq!(fixture.rows(OUTBOX).await.len(), 11, "retention is forever");
    fixture.run(&["check"]).await;
}
