//! Each sink addresses and encodes the events of one outbox in its own way.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bson::doc;
use serde_json::{Value, json};
use test_support::{WebhookServer, sql::Engine, store_test};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows, named_row};

async fn emit(store: &AnyStore, id: &str, payload: Value) {
    match &store.rows {
        Rows::Mongo(rows) => {
            let (mut row, payload) = (named_row(id), bson::serialize_to_bson(&payload).unwrap());
            let event = doc! { "name": "placed", "key": "k", "payload": payload };
            row.insert("event", event);
            rows.insert_one(row).await.unwrap();
        }
        Rows::Sql(database) => {
            let insert = format!(
                "INSERT INTO {OUTBOX} (event_id, name, msg_key, payload) \
                 VALUES ('{id}', 'placed', 'k', '{payload}')"
            );
            database.execute(&insert).await;
        }
    }
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn sinks_of_one_outbox_have_their_own_encoding_and_headers() {
    let mut store = AnyStore::new(Engine::current()).await;
    let (hook, file) = (WebhookServer::start().await, tempfile::tempdir().unwrap());
    let path = file.path().join("events.jsonl");
    for encoding in ["json", "msgpack"] {
        let url = hook.url(&format!("/{encoding}"));
        store.config += &format!(
            "[[sink]]\nname = '{encoding}'\nkind = 'http'\nurl = '{url}'\nencoding = '{encoding}'\n"
        );
    }
    store.config += &format!(
        "[[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\nencoding = 'bson'\n\
         headers = {{ x-origin = '{{component}}/{{id}}' }}\n"
    );
    let payload = json!({ "tenant": "t1" });
    emit(&store, "a", payload.clone()).await;
    let _sidecar = store.start();
    store.wait_listed("--state delivered", 1).await;

    let request = |path: &str| {
        let mut requests = hook.requests().into_iter();
        requests.find(|it| it.request_line.contains(path)).unwrap()
    };
    let (json, msgpack) = (request("/json"), request("/msgpack"));
    assert_eq!(json.header("content-type"), "application/json");
    assert_eq!(
        (json.json(), json.header("x-origin")),
        (payload.clone(), "")
    );
    assert_eq!(msgpack.header("content-type"), "application/msgpack");
    assert_eq!(msgpack.body, rmp_serde::to_vec(&payload).unwrap());
    let lines = std::fs::read_to_string(path).unwrap();
    let line: Value = lines.lines().next().unwrap().parse().unwrap();
    assert_eq!(line["headers"], json!({ "x-origin": "shop.orders/a" }));
    let bson = doc! { "tenant": "t1" }.to_vec().unwrap();
    assert_eq!(line["body"], BASE64.encode(bson));
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn webhook_url_and_headers_follow_the_event() {
    let mut store = AnyStore::new(Engine::current()).await;
    let hook = WebhookServer::start().await;
    let url = hook.url("/{payload.tenant}/{label}?key={key}");
    store.config += &format!(
        "[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n\
         headers = {{ idempotency-key = '{{id}}.{{label}}', x-plan = '{{payload.plan}}' }}\n"
    );
    emit(&store, "a", json!({ "tenant": "t1", "plan": "gold" })).await;
    emit(&store, "b", json!({ "tenant": "../x?y", "plan": null })).await;
    emit(&store, "c", json!({ "plan": "gold" })).await;
    let _sidecar = store.start();
    store.wait_listed("--state delivered", 2).await;

    let failed = store.wait_listed("--state retrying", 1).await.remove(0);
    assert_eq!(failed["id"], "c");
    let error = "url: `payload.tenant` is missing";
    assert!(failed.to_string().contains(error), "{failed}");
    for request in hook.requests() {
        let (path, plan) = match request.header("idempotency-key") {
            "a.placed" => ("t1", Some("gold")),
            "b.placed" => ("..%2Fx%3Fy", None),
            other => panic!("unexpected request for {other:?}"),
        };
        let expected = format!("POST /{path}/placed?key=k HTTP/1.1");
        assert_eq!(request.request_line, expected);
        assert_eq!(request.headers.get("x-plan").map(String::as_str), plan);
    }
}
