//! Which MongoDB collections count as outboxes, and which of their documents may expire.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, options::IndexOptions};
use test_support::{
    Fixture, Proxy, TIMEOUT, eventually,
    features::registry::{new_fixture, stop, write_changes},
    now_millis, row, shared_rabbit, store_test, with,
};

/// Creates an unrelated collection named like an outbox, with documents "published" a week ago.
async fn seed_mails(fixture: &Fixture) -> Collection<Document> {
    let mails = fixture.mongo().collection("mail_outbox");
    let week_ago = DateTime::from_millis(now_millis() - 7 * 86_400_000);
    let mail =
        |n: i32| doc! { "_id": n, "to": "someone", "published": true, "publishedAt": week_ago };
    mails.insert_many((0..100).map(mail)).await.unwrap();
    mails
}

async fn ttl_index(fixture: &Fixture) -> Option<IndexOptions> {
    let indexes = fixture.collection().list_indexes().await.unwrap();
    let indexes: Vec<_> = indexes.try_collect().await.unwrap();
    let mut options = indexes.into_iter().filter_map(|index| index.options);
    options.find(|options| options.expire_after.is_some())
}

/// Waits for two passes of MongoDB's TTL monitor, so that at least one runs from start to end.
async fn wait_for_ttl_pass(fixture: &Fixture) {
    let passes = async || {
        let admin = fixture.mongo().client().database("admin");
        let status = admin.run_command(doc! { "serverStatus": 1 }).await.unwrap();
        let metrics = status.get_document("metrics").unwrap();
        let ttl = metrics.get_document("ttl").unwrap();
        ttl.get_i64("passes").unwrap()
    };
    let before = passes().await;
    eventually(TIMEOUT, "the TTL monitor runs twice", async || {
        passes().await >= before + 2
    })
    .await;
}

#[store_test(mongodb)]
async fn non_outbox_with_outbox_name_is_untouched() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let mails = seed_mails(&fixture).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    wait_for_ttl_pass(&fixture).await;
    assert_eq!(mails.count_documents(doc! {}).await.unwrap(), 100);
    assert_eq!(mails.list_index_names().await.unwrap(), ["_id_"]);
    let line = sidecar.wait_for_log("skipping outbox mail_outbox:").await;
    assert!(line.contains("not outbox rows"), "{line}");
    // Give discovery time to run again.
    for _ in 0..3 {
        fixture.write(1).await;
        fixture.wait_published().await;
    }
    assert_eq!(sidecar.logs("mail_outbox"), [line]);
    stop(sidecar).await;
}

#[store_test(mongodb)]
async fn cli_skips_non_outbox_collections() {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let (mails, database) = (seed_mails(&fixture).await, fixture.mongo());
    database.create_collection("parcel_outbox").await.unwrap();
    fixture.write(1).await;
    for (command, expected) in [("status", 1), ("check", 1), ("list", 0)] {
        let output = fixture.try_run(command).await.text();
        for (name, reason) in [
            ("mail_outbox", "not outbox rows"),
            ("parcel_outbox", "it is empty"),
        ] {
            let lines = Vec::from_iter(output.lines().filter(|line| line.contains(name)));
            assert_eq!(lines.len(), expected, "{command}: {output}");
            let is_skipped = |line: &str| line.contains("skipped") && line.contains(reason);
            assert!(lines.into_iter().all(is_skipped), "{output}");
        }
    }
    let output = fixture.try_run("list --outbox mail_outbox").await.text();
    assert!(output.contains("skipped"), "{output}");
    assert!(output.contains("not outbox rows"), "{output}");
    let output = fixture.try_run("init mail_outbox").await.text();
    assert!(output.contains("not outbox rows"), "{output}");
    let inserted = mails.insert_one(doc! { "to": "someone" }).await;
    inserted.expect("no validator should be installed");
    assert_eq!(mails.list_index_names().await.unwrap(), ["_id_"]);
}

/// Without a retention setting, neither an existing TTL nor `forever` is changed.
#[store_test(mongodb)]
async fn retention_is_kept_unless_configured() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let expiry = async || ttl_index(&fixture).await?.expire_after;
    for (retention, expected) in [("forever", None), ("604800", Some(604_800))] {
        fixture.clone().with("RETENTION", retention).init().await;
        fixture.write(1).await;
        let sidecar = fixture.start();
        fixture.wait_published().await;
        stop(sidecar).await;
        fixture.clone().init().await;
        assert_eq!(expiry().await, expected.map(Duration::from_secs));
    }
    let sidecar = fixture.clone().with("RETENTION", 3600).start();
    sidecar.wait_for_log("attached outboxes").await;
    assert_eq!(expiry().await, Some(Duration::from_secs(3600)));
    stop(sidecar).await;
}

/// A non-partial TTL index would also delete unrelated documents and reopened rows.
#[store_test(mongodb)]
async fn only_published_rows_expire() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let (rows, long_ago) = (fixture.collection(), DateTime::from_millis(0));
    let non_row = doc! { "_id": "not a row", "publishedAt": long_ago };
    let reopened = doc! { "publishedAt": long_ago, "pending": now_millis() + 3_600_000 };
    let old = doc! { "published": true, "publishedAt": long_ago };
    let sidecar = fixture.start();
    fixture.write(1).await;
    eventually(TIMEOUT, "the TTL index is partial", async || {
        let index = ttl_index(&fixture).await;
        index.and_then(|it| it.partial_filter_expression) == Some(doc! { "published": true })
    })
    .await;
    let [reopened, old_row] = [reopened, old.clone()].map(|fields| with(row(doc! {}), fields));
    fixture.insert_all(vec![non_row, reopened, old_row]).await;
    eventually(TIMEOUT, "the old published row expires", async || {
        rows.count_documents(old.clone()).await.unwrap() == 0
    })
    .await;
    wait_for_ttl_pass(&fixture).await;
    let remaining = rows.count_documents(doc! { "publishedAt": long_ago });
    assert_eq!(remaining.await.unwrap(), 2, "only one row should expire");
    stop(sidecar).await;
}

/// A reopened row is outstanding despite its old `publishedAt`. Retention restarts when it is
/// published again.
#[store_test(mongodb)]
async fn manually_reopened_row_is_resent_and_retained() {
    let fixture = new_fixture().await.with_broker().await;
    let (rows, created) = (fixture.collection(), fixture.consumer("created").await);
    let proxy = Proxy::start(shared_rabbit().await.port()).await;
    let uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let fixture = fixture.with("AMQP", uri).with("INTERVAL", 2000);
    write_changes(&fixture, "created", 3).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    proxy.disconnect();
    let reopen = doc! { "$set": { "published": false, "publishedAt": DateTime::from_millis(0) } };
    rows.update_many(doc! {}, reopen).await.unwrap();
    wait_for_ttl_pass(&fixture).await;
    assert_eq!(fixture.unpublished().await, 3, "reopened rows expired");
    proxy.restore();
    eventually(TIMEOUT, "the rows are resent", async || {
        created.count() == 6
    })
    .await;
    fixture.wait_published().await;
    wait_for_ttl_pass(&fixture).await;
    assert_eq!(fixture.rows().await.len(), 3, "republished rows expired");
    stop(sidecar).await;
}
