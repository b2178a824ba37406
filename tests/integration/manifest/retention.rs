//! Rows are deleted only by a known retention.

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{TIMEOUT, eventually, store_test};

use super::fixture::{Fixture, OUTBOX, Store, collection};

const COPY: &str = "archived_outbox";
const CONTROL: &str = "control_outbox";

/// Returns `true` once the rows of `outbox` that finished long ago are deleted. MongoDB does that
/// only once a minute, so there a TTL index counts.
async fn expires(fixture: &Fixture, outbox: &str) -> bool {
    match &fixture.store {
        Store::Mongo(database) => {
            let indexes = collection(database, outbox).list_indexes().await.unwrap();
            let indexes: Vec<_> = indexes.try_collect().await.unwrap();
            let mut options = indexes.iter().filter_map(|index| index.options.as_ref());
            options.any(|options| options.expire_after.is_some())
        }
        Store::Sql(_) => fixture.rows(outbox).await.is_empty(),
    }
}

/// Waits until a running relay has attached `outbox` and has had time to delete from it: it has
/// deleted from another outbox twice since.
async fn assert_kept(fixture: &Fixture, outbox: &str, finished: usize) {
    let ids = fixture.insert(outbox, 1).await;
    fixture.wait_received("all", &ids).await;
    if let Store::Sql(_) = fixture.store {
        fixture.run(&["init", CONTROL, "--retention", "1h"]).await;
        for _ in 0..2 {
            fixture.insert(CONTROL, 1).await;
            fixture.finish_long_ago(CONTROL).await;
            wait_expired(fixture, CONTROL).await;
        }
    }
    assert!(!expires(fixture, outbox).await);
    assert_eq!(fixture.rows(outbox).await.len(), finished + 1);
}

async fn wait_expired(fixture: &Fixture, outbox: &str) {
    let description = format!("{outbox} expires");
    eventually(TIMEOUT, &description, async || {
        expires(fixture, outbox).await
    })
    .await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn copy_expires_only_once_adopted() {
    let fixture = Fixture::empty().await;
    if let Store::Sql(_) = fixture.store {
        // Like a restored dump: complete tables that the registry does not know.
        fixture.run(&["init", COPY]).await;
        fixture.lose_metadata().await;
    }
    fixture.run(&["init", OUTBOX]).await;
    fixture.insert(COPY, 101).await;
    fixture.finish_long_ago(COPY).await;

    let sidecar = fixture.start_with(&[("RETENTION", "1h")]);
    assert_kept(&fixture, COPY, 101).await;
    sidecar
        .wait_for_log("toa-outbox init archived_outbox")
        .await;
    for command in ["status", "check"] {
        let output = fixture.try_run(&[command]).await;
        assert!(output.line("none of its rows expire").contains(COPY));
    }
    if let Store::Mongo(_) = fixture.store {
        fixture.run(&["init", "--retention", "1h"]).await;
        assert!(!expires(&fixture, COPY).await, "it was not selected");
    }
    let output = fixture.run(&["init", COPY]).await;
    output.line("kept until you run");

    fixture.run(&["init", COPY, "--retention", "1h"]).await;
    fixture.finish_long_ago(COPY).await;
    wait_expired(&fixture, COPY).await;
    let status = fixture.try_run(&["status"]).await;
    assert!(!status.stdout.contains("none of its rows expire"));
}

#[store_test(sql)]
#[tokio::test]
async fn discovery_does_not_complete_a_copied_table() {
    let fixture = Fixture::new().await;
    let ids = fixture.insert(OUTBOX, 3).await;
    let copy = format!("CREATE TABLE {COPY} AS SELECT * FROM {OUTBOX}");
    fixture.sql().execute(&copy).await;
    let (tables, rows) = (fixture.collections().await, fixture.rows(COPY).await);

    let sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
    sidecar
        .wait_for_log("skipping outbox archived_outbox")
        .await;
    assert_eq!(fixture.collections().await, tables);
    assert_eq!(fixture.rows(COPY).await, rows);
}

#[store_test(sql)]
#[tokio::test]
async fn printed_ddl_stores_name_and_retention() {
    let fixture = Fixture::empty().await;
    let print = async |options: &[&str]| {
        let output = fixture
            .run(&[&["init", OUTBOX, "--print"], options].concat())
            .await;
        fixture.sql().execute(&output.stdout).await;
    };
    print(&[
        "--retention",
        "1h",
        "--name",
        "shop.sales",
        "--migration",
        "1",
    ])
    .await;
    print(&["--retention", "forever"]).await;
    let ddl = fixture.run(&["init", OUTBOX, "--print"]).await.stdout;
    fixture.sql().execute(&ddl).await;
    fixture.insert(OUTBOX, 5).await;
    fixture.finish_long_ago(OUTBOX).await;

    let _sidecar = fixture.start();
    assert_kept(&fixture, OUTBOX, 5).await;
    fixture.run(&["status"]).await.line("shop.sales");
    fixture
        .try_run(&["init", "--print", "--migration", "2"])
        .await
        .assert_code(2);
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn running_relay_restores_the_manifest() {
    let fixture = Fixture::empty().await;
    fixture
        .run(&[
            "init",
            OUTBOX,
            "--retention",
            "forever",
            "--name",
            "shop.sales",
        ])
        .await;
    let (ids, sidecar) = (fixture.insert(OUTBOX, 5).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    fixture.finish_long_ago(OUTBOX).await;

    fixture.lose_metadata().await;
    let chosen = |record: Document| {
        (
            record.get("name").cloned(),
            record.get("retention").cloned(),
        )
    };
    let expected = Some(chosen(
        doc! { "name": "shop.sales", "retention": "forever" },
    ));
    eventually(TIMEOUT, "the manifest is restored", async || {
        fixture.record("outbox", OUTBOX).await.map(chosen) == expected
    })
    .await;
    assert_kept(&fixture, OUTBOX, 5).await;

    // Without a relay to restore it, the retention is unknown.
    assert!(sidecar.stop().await.success());
    fixture.lose_metadata().await;
    if let Store::Sql(database) = &fixture.store {
        database
            .execute(&fixture.run(&["init", OUTBOX, "--print"]).await.stdout)
            .await;
    }
    fixture.run(&["init", OUTBOX]).await;
    let _sidecar = fixture.start();
    assert_kept(&fixture, OUTBOX, 6).await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn relay_restores_the_retention_that_it_has_just_stored() {
    let fixture = Fixture::new().await;
    fixture.insert(OUTBOX, 1).await;
    let sidecar = fixture.start_with(&[("RETENTION", "forever"), ("INTERVAL", "5s")]);
    sidecar.wait_for_log("attached outboxes").await;

    fixture.lose_metadata().await;
    let record = eventually(TIMEOUT, "the manifest is restored", async || {
        fixture.record("outbox", OUTBOX).await
    });
    assert_eq!(record.await.get_str("retention").ok(), Some("forever"));
}
