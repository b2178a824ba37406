//! Ordered sinks get what the outbox has, whatever the oplog or a read-ahead remembers.

use futures::TryStreamExt;
use mongodb::IndexModel;
use test_support::store_test;

use super::*;

async fn declared(options: &str) -> Fixture {
    let mut fixture = with_sink(options).await.with_default_timers();
    fixture.declare("");
    fixture
}

async fn write(fixture: &Fixture, ids: &[&str]) {
    let rows = ids.iter().map(|id| named_row(id));
    fixture.insert_all(rows.collect()).await;
}

/// Returns an outbox whose relay has delivered the row `first`, and is stopped.
async fn stopped(options: &str) -> Fixture {
    let fixture = declared(options).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(OWNER_LOG).await;
    write(&fixture, &["first"]).await;
    assert_received(&fixture, &["first"]).await;
    assert!(sidecar.stop().await.success());
    fixture
}

async fn assert_received(fixture: &Fixture, ids: &[&str]) {
    fixture.wait_received(SINK, &ids[ids.len() - 1..]).await;
    assert_eq!(fixture.received(SINK), ids);
}

/// Imitates `mongodump` and `mongorestore --drop`.
#[store_test(mongodb)]
async fn commit_sink_skips_rows_that_a_restore_undid() {
    let fixture = stopped(COMMIT).await;
    write(&fixture, &["kept0", "kept1"]).await;
    let mut dump = Vec::new();
    for name in [&fixture.outbox, "outbox_sinks"] {
        let collection = fixture.mongo().collection(name);
        let indexes = collection.list_indexes().await.unwrap();
        let indexes: Vec<IndexModel> = indexes.try_collect().await.unwrap();
        let documents = collection.find(doc! {}).await.unwrap();
        let documents: Vec<Document> = documents.try_collect().await.unwrap();
        dump.push((documents, indexes, collection));
    }
    fixture.emit("undone", 10).await;
    for (documents, indexes, collection) in dump {
        collection.drop().await.unwrap();
        collection.insert_many(documents).await.unwrap();
        collection.create_indexes(indexes).await.unwrap();
    }
    write(&fixture, &["later"]).await;

    let _sidecar = fixture.start();
    assert_received(&fixture, &["first", "kept0", "kept1", "later"]).await;
}

#[store_test(mongodb, sql, every_store)]
async fn audit_sink_gets_rows_as_they_are_stored() {
    let fixture = stopped(AUDIT).await;
    write(&fixture, &["edited", "deleted", "reused", "kept"]).await;
    let (fields, assignment) = (
        doc! { "event.payload": "redacted" },
        "payload = '\"redacted\"'",
    );
    edit_row(&fixture, &named_row("edited"), fields, assignment).await;
    delete_rows(&fixture, &["deleted", "reused"]).await;
    let reused = with(named_row("reused"), doc! { "pending": 1_i64 });
    fixture.insert_all(vec![reused, named_row("last")]).await;

    let _sidecar = fixture.start();
    assert_received(&fixture, &["first", "edited", "kept", "reused", "last"]).await;
    assert_eq!(fixture.messages(SINK)[1]["data"]["payload"], "redacted");
}

#[store_test(mongodb, sql, every_store)]
async fn rows_deleted_behind_a_failing_row_are_not_sent() {
    let fixture = declared(&format!("{COMMIT}\nretry = 'forever'")).await;
    let hook = &fixture.hook;
    hook.respond_with(|_| Reply::status(500));
    write(&fixture, &["row0", "row1", "row2", "row3"]).await;
    let _sidecar = fixture.start();
    let wait_for_attempt = async || {
        let before = hook.requests().len();
        let has_failed = async || hook.requests().len() > before;
        eventually(TIMEOUT, "the first row fails", has_failed).await;
    };
    wait_for_attempt().await;
    delete_rows(&fixture, &["row1", "row2"]).await;
    // The attempt after this one begins after the deletion.
    wait_for_attempt().await;
    hook.respond_with(|_| Reply::status(204));
    assert_received(&fixture, &["row0", "row3"]).await;
}
