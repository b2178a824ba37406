//! Ordered sinks get what the outbox has, whatever the oplog or a read-ahead remembers.

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, IndexModel};
use test_support::{Reply, Request, TIMEOUT, WebhookServer, eventually, sql::Engine, store_test};

use super::any_store::{AnyStore, OUTBOX, Rows, named_row};

struct Fixture {
    store: AnyStore,
    hook: WebhookServer,
}

impl Fixture {
    async fn new(engine: Option<Engine>, order: &str) -> Self {
        let (mut store, hook) = (AnyStore::new(engine).await, WebhookServer::start().await);
        store.config += &format!(
            "[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{}'\norder = '{order}'\n",
            hook.url("/")
        );
        Self { store, hook }
    }

    /// Returns a MongoDB outbox whose relay has delivered `first0`, and is stopped.
    async fn stopped(order: &str) -> (Self, Collection<Document>) {
        let fixture = Self::new(None, order).await;
        let sidecar = fixture.store.start();
        sidecar.wait_for_log("acquired the cursor").await;
        fixture.store.write("first", 1).await;
        fixture.received_until("first0").await;
        assert!(sidecar.stop().await.success());
        let Rows::Mongo(rows) = &fixture.store.rows else {
            unreachable!()
        };
        let rows = rows.clone();
        (fixture, rows)
    }

    /// Waits until the webhook has accepted the row `last`, and returns all ids in arrival order.
    async fn received_until(&self, last: &str) -> Vec<String> {
        eventually(TIMEOUT, &format!("{last} arrives"), async || {
            let requests = self.hook.requests_with_status(204);
            let messages = requests.iter().flat_map(Request::messages);
            let ids = Vec::from_iter(messages.map(|it| it["row"].as_str().unwrap().to_owned()));
            ids.iter().any(|id| id == last).then_some(ids)
        })
        .await
    }
}

async fn documents(collection: &Collection<Document>) -> Vec<Document> {
    let cursor = collection.find(doc! {}).await.unwrap();
    cursor.try_collect().await.unwrap()
}

/// Imitates `mongodump` and `mongorestore --drop`.
#[tokio::test]
async fn commit_sink_skips_rows_that_a_restore_undid() {
    let (fixture, rows) = Fixture::stopped("commit").await;
    fixture.store.write("kept", 2).await;
    let database = rows.client().database(&rows.namespace().db);
    let mut dump = Vec::new();
    for name in [OUTBOX, "outbox_sinks"] {
        let collection = database.collection::<Document>(name);
        let indexes = collection.list_indexes().await.unwrap();
        let indexes: Vec<IndexModel> = indexes.try_collect().await.unwrap();
        dump.push((documents(&collection).await, indexes, collection));
    }
    fixture.store.write("undone", 10).await;
    for (documents, indexes, collection) in dump {
        collection.drop().await.unwrap();
        collection.insert_many(documents).await.unwrap();
        collection.create_indexes(indexes).await.unwrap();
    }
    fixture.store.write("later", 1).await;

    let _sidecar = fixture.store.start();
    let received = fixture.received_until("later0").await;
    assert_eq!(received, ["first0", "kept0", "kept1", "later0"]);
}

#[tokio::test]
async fn audit_sink_gets_rows_as_they_are_stored() {
    let (fixture, rows) = Fixture::stopped("audit").await;
    let inserted = ["edited", "deleted", "reused", "kept"].map(named_row);
    rows.insert_many(inserted).await.unwrap();
    let edit = doc! { "$set": { "event.payload": "redacted" } };
    let edit = rows.update_one(doc! { "_id": "edited" }, edit);
    edit.await.unwrap();
    let filter = doc! { "_id": { "$in": ["deleted", "reused"] } };
    rows.delete_many(filter).await.unwrap();
    let mut reused = named_row("reused");
    reused.insert("pending", 1_i64);
    rows.insert_many([reused, named_row("last")]).await.unwrap();

    let _sidecar = fixture.store.start();
    let received = fixture.received_until("last").await;
    assert_eq!(received, ["first0", "edited", "kept", "reused", "last"]);
    let requests = fixture.hook.requests();
    assert!(requests.iter().any(|it| it.text().contains("redacted")));
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn rows_deleted_behind_a_failing_row_are_not_sent() {
    let Fixture { mut store, hook } = Fixture::new(Engine::current(), "commit").await;
    store.config += "retry = 'forever'\n";
    let fixture = Fixture { store, hook };
    let (store, hook) = (&fixture.store, &fixture.hook);
    hook.respond_with(|_| Reply::status(500));
    store.write("row", 4).await;
    let _sidecar = store.start();
    let wait_for_attempts = async |count| {
        let expected = hook.requests().len() + count;
        let has_failed = async || hook.requests().len() >= expected;
        eventually(TIMEOUT, "the first row fails", has_failed).await;
    };
    wait_for_attempts(1).await;
    match &store.rows {
        Rows::Mongo(rows) => {
            let filter = doc! { "_id": { "$in": ["row1", "row2"] } };
            rows.delete_many(filter).await.unwrap();
        }
        Rows::Sql(database) => {
            let delete = format!("DELETE FROM {OUTBOX} WHERE event_id IN ('row1', 'row2')");
            database.execute(&delete).await;
        }
    }
    // The attempt after this one begins after the deletion.
    wait_for_attempts(1).await;
    hook.respond_with(|_| Reply::status(204));
    assert_eq!(fixture.received_until("row3").await, ["row0", "row3"]);
}
