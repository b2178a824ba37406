//! Rows are deleted only by a known retention.

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use test_support::{
    Fixture, OUTBOX, Store, TIMEOUT, eventually,
    features::restore::{apply_ddl, empty_fixture, initialized, manifest, new_fixture},
    now_millis,
    sql::{Engine, SqlServer},
    store_test,
};

const COPY: &str = "archived_outbox";

async fn lose_metadata(fixture: &Fixture) {
    match &fixture.store {
        Store::Mongo(database) => {
            let registry = database.collection::<Document>("outbox_sinks");
            registry.drop().await.unwrap();
        }
        Store::Sql(database) => database.execute("DELETE FROM outbox_meta").await,
    }
}

/// Makes every row one that finished two days ago.
async fn finish_long_ago(fixture: &Fixture) {
    let (outbox, at) = (&fixture.outbox, now_millis() - 2 * 86_400_000);
    if let Store::Sql(database) = &fixture.store {
        let update = format!("UPDATE {outbox} SET state = 3, delivery = '{{}}', done_at = {at}");
        return database.execute(&update).await;
    }
    let update = doc! { "$set": { "published": true, "publishedAt": DateTime::from_millis(at) } };
    let rows = fixture.collection();
    rows.update_many(doc! {}, update).await.unwrap();
}

/// Returns `true` once the rows that finished long ago are deleted. MongoDB does that only once a
/// minute, so there a TTL index counts.
async fn expires(fixture: &Fixture) -> bool {
    if !fixture.store.is_mongo() {
        return fixture.rows().await.is_empty();
    }
    let indexes = fixture.collection().list_indexes().await.unwrap();
    let indexes: Vec<_> = indexes.try_collect().await.unwrap();
    let mut options = indexes.iter().filter_map(|index| index.options.as_ref());
    options.any(|options| options.expire_after.is_some())
}

async fn assert_expires(fixture: &Fixture) {
    finish_long_ago(fixture).await;
    let description = format!("{} expires", fixture.outbox);
    eventually(TIMEOUT, &description, async || expires(fixture).await).await;
}

/// Waits until a running relay has attached the outbox and has had time to delete from it: it has
/// deleted from another outbox twice since.
async fn assert_kept(fixture: &Fixture, finished: usize) {
    fixture.wait_received("all", &fixture.write(1).await).await;
    if !fixture.store.is_mongo() {
        let control = fixture.sibling("control_outbox");
        control.run("init control_outbox --retention 1h").await;
        for _ in 0..2 {
            control.write(1).await;
            assert_expires(&control).await;
        }
    }
    assert!(!expires(fixture).await);
    assert_eq!(fixture.rows().await.len(), finished + 1);
}

#[store_test(mongodb, sql, every_store)]
async fn copy_expires_only_once_adopted() {
    let copy = empty_fixture().await.sibling(COPY);
    if !copy.store.is_mongo() {
        // Like a restored dump: complete tables that the registry does not know.
        copy.run(&["init", COPY]).await;
        lose_metadata(&copy).await;
    }
    copy.run(&["init", OUTBOX]).await;
    copy.write(101).await;
    finish_long_ago(&copy).await;

    let sidecar = copy.clone().with("RETENTION", "1h").start();
    assert_kept(&copy, 101).await;
    let hint = "toa-outbox init archived_outbox";
    sidecar.wait_for_log(hint).await;
    for command in ["status", "check"] {
        let output = copy.try_run(command).await;
        assert!(output.line("none of its rows expire").contains(COPY));
    }
    if copy.store.is_mongo() {
        copy.run("init --retention 1h").await;
        assert!(!expires(&copy).await, "it was not selected");
    }
    copy.run(&["init", COPY]).await.line("kept until you run");

    copy.run(&["init", COPY, "--retention", "1h"]).await;
    assert_expires(&copy).await;
    let status = copy.try_run("status").await;
    assert!(!status.stdout.contains("none of its rows expire"));
}

#[store_test(sql, every_store)]
async fn discovery_does_not_complete_a_copied_table() {
    let fixture = new_fixture().await;
    let (ids, store) = (fixture.write(3).await, &fixture.store);
    let copy = format!("CREATE TABLE {COPY} AS SELECT * FROM {OUTBOX}");
    fixture.sql().execute(&copy).await;
    let before = (store.tables().await, store.rows(COPY).await);

    let sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
    let skipped = "skipping outbox archived_outbox";
    sidecar.wait_for_log(skipped).await;
    assert_eq!((store.tables().await, store.rows(COPY).await), before);
}

#[store_test(sql, every_store)]
async fn printed_ddl_stores_name_and_retention() {
    let fixture = empty_fixture().await;
    let first = "--retention 1h --name shop.sales --migration 1";
    for options in [first, "--retention forever", ""] {
        apply_ddl(&fixture, &format!("{OUTBOX} {options}")).await;
    }
    fixture.write(5).await;
    finish_long_ago(&fixture).await;

    let _sidecar = fixture.start();
    assert_kept(&fixture, 5).await;
    let status = fixture.run("status").await.stdout;
    assert!(status.contains("\nshop.sales "), "{status}");
    let unknown = fixture.try_run("init --print --migration 1000");
    unknown.await.assert_code(2);
}

#[store_test(mongodb, sql, every_store)]
async fn running_relay_restores_the_manifest() {
    let fixture = initialized("--retention forever --name shop.sales").await;
    let fixture = fixture.with_short_lease();
    let (ids, sidecar) = (fixture.write(5).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    finish_long_ago(&fixture).await;

    lose_metadata(&fixture).await;
    eventually(TIMEOUT, "the manifest is restored", async || {
        let record = manifest(&fixture).await.unwrap_or_default();
        let chosen = ["name", "retention"].map(|field| record.get_str(field).ok());
        chosen == [Some("shop.sales"), Some("forever")]
    })
    .await;
    assert_kept(&fixture, 5).await;

    // Without a relay to restore it, the retention is unknown.
    assert!(sidecar.stop().await.success());
    lose_metadata(&fixture).await;
    apply_ddl(&fixture, OUTBOX).await;
    let fixture = fixture.init().await;
    let _sidecar = fixture.start();
    assert_kept(&fixture, 6).await;
}

#[store_test(mongodb, sql)]
async fn relay_restores_the_retention_that_it_has_just_stored() {
    let fixture = new_fixture().await.with("RETENTION", "forever");
    let fixture = fixture.with_short_lease();
    fixture.write(1).await;
    let sidecar = fixture.clone().with("INTERVAL", "5s").start();
    sidecar.wait_for_log("attached outboxes").await;

    lose_metadata(&fixture).await;
    let record = eventually(TIMEOUT, "the manifest is restored", async || {
        manifest(&fixture).await
    });
    assert_eq!(record.await.get_str("retention").ok(), Some("forever"));
}

#[store_test(postgres)]
async fn expiry_does_not_read_the_whole_registry_for_each_outbox() {
    const OUTBOXES: usize = 30;
    let server = SqlServer::start_with(Engine::Postgres, &["--log_statement=all"]).await;
    let fixture = Fixture::on_sql_server(&server).await.with_default_timers();
    let fixture = fixture.with_sink("hook", "");
    let mut outboxes = Vec::new();
    for index in 0..OUTBOXES {
        let outbox = fixture.writable(&format!("orders{index}_outbox")).await;
        outbox.write(1).await;
        finish_long_ago(&outbox).await;
        outboxes.push(outbox);
    }

    let count_reads = || server.output().matches("kind = 'registry' )").count();
    let before = count_reads();
    let _sidecar = fixture.start();
    for outbox in &outboxes {
        outbox.wait_count_sql(&outbox.outbox, 0).await;
    }

    let reads = count_reads() - before;
    assert!((1..OUTBOXES).contains(&reads), "{reads} reads");
}
