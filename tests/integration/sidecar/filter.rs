//! A sink's `filter`, on every store and in every ordering mode.

use std::sync::{Arc, Mutex};

use bson::{Document, doc};
use serde_json::Value;
use sqlx::SqlitePool;
use test_support::{Sidecar, TIMEOUT, WebhookServer, eventually, sql::Engine, store_test};
use toa_outbox::{BatchError, Component, Message, Outcome, Settings, Sink, SinkOptions, SqlOutbox};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

/// The ordering modes. Each has a sink of its name.
const ORDERS: [&str; 4] = ["none", "key", "commit", "audit"];

const FILTERED: &str = "--state skipped --reason filtered";

/// An ordered outbox whose rows all have the same key.
struct Fixture {
    store: AnyStore,
    hook: WebhookServer,
    component: String,
    written: i64,
}

impl Fixture {
    async fn new(engine: Option<Engine>) -> Self {
        let store = AnyStore::new(engine).await;
        store.run("init --ordered").await.assert_code(0);
        Self {
            component: store.config.clone(),
            store,
            hook: WebhookServer::start().await,
            written: 0,
        }
    }

    fn start(&mut self, filter: &str) -> Sidecar {
        let sinks = ORDERS.map(|order| {
            let url = self.hook.url(&format!("/{order}"));
            format!(
                "[[sink]]\nname = '{order}'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n\
                 filter = {filter:?}\n"
            )
        });
        self.store.config = self.component.clone() + &sinks.concat();
        self.store.start()
    }

    /// Writes the named event `placed`.
    async fn emit(&mut self, id: &str, payload: Document) {
        match &self.store.rows {
            Rows::Mongo(_) => {
                let event = doc! { "name": "placed", "key": "k", "payload": payload };
                self.insert(id, event).await;
            }
            Rows::Sql(database) => {
                let payload = serde_json::to_string(&payload).unwrap();
                let insert = format!(
                    "INSERT INTO {OUTBOX} (event_id, name, msg_key, payload) \
                     VALUES ('{id}', 'placed', 'k', '{payload}')"
                );
                database.execute(&insert).await;
            }
        }
    }

    async fn insert(&mut self, id: &str, event: Document) {
        let Rows::Mongo(rows) = &self.store.rows else {
            panic!("expected MongoDB");
        };
        self.written += 1;
        let mut row = named_row(id);
        row.extend(doc! { "event": event, "key": "k", "seq": self.written });
        rows.insert_one(row).await.unwrap();
    }

    /// Waits until every sink has the `expected` rows, and asserts that it has no others. Only the
    /// unordered sink may get them in another order.
    async fn assert_received(&self, expected: &[&str]) {
        for order in ORDERS {
            let what = format!("the sink {order} has {expected:?}");
            let mut ids = eventually(TIMEOUT, &what, async || {
                let ids = self.received(order);
                let is_complete = expected.iter().all(|id| ids.iter().any(|it| it == id));
                is_complete.then(|| ids.clone()).ok_or(format!("{ids:?}"))
            })
            .await;
            let mut expected = expected.to_vec();
            if order == "none" {
                ids.sort();
                expected.sort_unstable();
            }
            assert_eq!(ids, expected, "{order}");
        }
    }

    /// Returns the row ids in the order of their first arrival.
    fn received(&self, sink: &str) -> Vec<String> {
        let (path, mut ids) = (format!("POST /{sink} "), Vec::new());
        for request in self.hook.requests() {
            let id = request.header("toa-row").to_owned();
            if request.request_line.starts_with(&path) && !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids
    }

    async fn assert_filtered(&self, expected: &[&str]) {
        for order in ORDERS {
            let filter = format!("{FILTERED} --sink {order}");
            let rows = self.store.wait_listed(&filter, expected.len()).await;
            let mut ids = Vec::from_iter(rows.iter().map(|row| row["id"].as_str().unwrap()));
            ids.sort_unstable();
            assert_eq!(ids, expected, "{order}");
        }
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn filtered_event_is_skipped_until_it_is_replayed_under_a_wider_filter() {
    let mut fixture = Fixture::new(Engine::current()).await;
    for (id, total) in [("a", 1), ("b", 200), ("c", 50), ("d", 300)] {
        fixture.emit(id, doc! { "total": total }).await;
    }
    let sidecar = fixture.start("payload.total > 100");
    fixture.assert_received(&["b", "d"]).await;
    fixture.assert_filtered(&["a", "c"]).await;
    fixture.store.wait_listed("--state outstanding", 0).await;
    assert!(sidecar.stop().await.success());

    // The reason is stored, so commands need no filter to show it.
    fixture.store.config.clear();
    fixture.assert_filtered(&["a", "c"]).await;
    let shown = fixture.store.run("show a").await.assert_code(0).stdout;
    let count = shown.matches("the sink's filter does not match").count();
    assert_eq!(count, ORDERS.len(), "{shown}");

    let _sidecar = fixture.start("payload.total > 10");
    for order in ORDERS {
        let replay = format!("replay --sink {order} {FILTERED}");
        fixture.store.run(&replay).await.assert_code(0);
    }
    fixture.assert_received(&["b", "d", "c"]).await;
    fixture.store.wait_listed("--state outstanding", 0).await;
    fixture.assert_filtered(&["a"]).await;
}

#[tokio::test]
async fn filter_applies_to_changes() {
    let mut fixture = Fixture::new(None).await;
    let state = |total| doc! { "_id": "k", "total": total };
    let created = doc! { "origin": null, "state": state(200) };
    fixture.insert("a", created).await;
    for (id, before, after) in [("b", 200, 1), ("c", 1, 300)] {
        let updated = doc! { "origin": state(before), "state": state(after) };
        fixture.insert(id, updated).await;
    }
    let _sidecar = fixture.start("label == 'updated' && payload.total > 100");
    fixture.assert_received(&["c"]).await;
    fixture.assert_filtered(&["a", "b"]).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn failing_filter_keeps_the_event() {
    let mut fixture = Fixture::new(Engine::current()).await;
    fixture.emit("a", doc! {}).await;
    let sidecar = fixture.start("payload.total > 100");
    for order in ORDERS {
        eventually(TIMEOUT, &format!("{order} logs the failure"), async || {
            let lines = sidecar.logs("guard optional fields");
            let is_own = |line: &String| line.contains(&format!("sink={order:?}"));
            lines.iter().any(is_own)
        })
        .await;
    }
    // Commit order dead-letters a row that it cannot render. The other modes retry it.
    fixture.store.wait_listed("--state dead", 1).await;
    assert!(sidecar.stop().await.success());
    assert!(fixture.hook.requests().is_empty());
    assert_eq!(
        fixture.store.list("--state skipped").await,
        [Value::Null; 0]
    );

    let _sidecar = fixture.start("!has(payload.total) || payload.total > 100");
    let replay = fixture.store.run("replay --sink commit").await;
    replay.assert_code(0);
    fixture.assert_received(&["a"]).await;
}

/// Records the row id and the replay count of each message.
#[derive(Clone, Default)]
struct Recorder(Arc<Mutex<Vec<(String, u32)>>>);

impl Sink for Recorder {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let entries = batch.iter().map(|it| (it.row_id().into(), it.replays()));
        self.0.lock().unwrap().extend(entries);
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

#[tokio::test]
async fn library_filter_sees_the_key_and_the_replay_count() {
    let store = AnyStore::new(Some(Engine::Sqlite)).await;
    let Rows::Sql(database) = &store.rows else {
        panic!("expected a SQL store");
    };
    let insert = format!(
        "INSERT INTO {OUTBOX} (event_id, name, msg_key, payload) VALUES \
         ('a', 'placed', 'kept', '1'), ('b', 'placed', 'late', '1'), ('c', 'placed', NULL, '1')"
    );
    database.execute(&insert).await;
    let options = SinkOptions::new().filter(|message| match message.key() {
        Some(key) => Ok(key == "kept" || message.replays() == 2),
        None => Err("no key".into()),
    });
    let pool = SqlitePool::connect_lazy(&database.url).unwrap();
    let (component, recorder) = (Component::new("shop", "orders"), Recorder::default());
    let outbox = SqlOutbox::builder(&pool, component.outbox(OUTBOX), Settings::default())
        .sink_with("search", ["*"], recorder.clone(), options)
        .open();
    let outbox = outbox.await.unwrap();

    let failed = store.wait_listed("--state retrying", 1).await.remove(0);
    assert_eq!(failed["id"], "c");
    assert!(failed.to_string().contains("filter: no key"), "{failed}");
    for _ in 0..2 {
        assert_eq!(store.wait_listed(FILTERED, 1).await[0]["id"], "b");
        let replay = format!("replay --sink search {FILTERED}");
        store.run(&replay).await.assert_code(0);
    }
    store
        .wait_listed("--state delivered --sink search", 2)
        .await;
    let mut received = recorder.0.lock().unwrap().clone();
    received.dedup();
    assert_eq!(received, [("a".into(), 0), ("b".into(), 2)]);
    outbox.shutdown().await;
}
