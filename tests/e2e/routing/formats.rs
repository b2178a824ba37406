//! Each sink addresses and encodes the events of one outbox in its own way.

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use bson::doc;
use serde_json::{Value, json};
use test_support::{EVENT, Fixture, event, features::routing::keyed, store_test, with};

#[store_test(mongodb, sql)]
async fn sinks_of_one_outbox_have_their_own_encoding_and_headers() {
    let mut fixture = Fixture::new().await;
    let path = fixture.dir().join("events.jsonl");
    fixture.add_sink("json", "encoding = 'json'");
    fixture.add_sink("msgpack", "encoding = 'msgpack'");
    fixture.config += &format!(
        "[[sink]]\nname = 'file'\nkind = 'file'\npath = {path:?}\nencoding = 'bson'\n\
         headers = {{ x-origin = '{{component}}/{{id}}' }}\n"
    );
    let payload = doc! { "tenant": "t1" };
    fixture.insert(keyed("a", EVENT, "k", &payload)).await;
    let _sidecar = fixture.start();
    fixture.wait_listed("--state delivered", 1).await;

    let [json, msgpack] = ["json", "msgpack"].map(|sink| fixture.requests(sink).remove(0));
    assert_eq!(json.header("content-type"), "application/json");
    assert_eq!((json.json(), json.header("x-origin")), (json!(payload), ""));
    assert_eq!(msgpack.header("content-type"), "application/msgpack");
    assert_eq!(msgpack.body, rmp_serde::to_vec(&json!(payload)).unwrap());
    let lines = std::fs::read_to_string(path).unwrap();
    let line: Value = lines.lines().next().unwrap().parse().unwrap();
    let origin = format!("{}/a", fixture.component());
    assert_eq!(line["headers"], json!({ "x-origin": origin }));
    assert_eq!(line["body"], BASE64.encode(payload.to_vec().unwrap()));
}

#[store_test(mongodb, sql)]
async fn webhook_url_and_headers_follow_the_event() {
    let mut fixture = Fixture::new().await;
    let url = fixture.hook.url("/{payload.tenant}/{label}?key={key}");
    fixture.config += &format!(
        "[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n\
         headers = {{ idempotency-key = '{{id}}.{{label}}', x-plan = '{{payload.plan}}' }}\n"
    );
    for (id, payload) in [
        ("a", doc! { "tenant": "t1", "plan": "gold" }),
        ("b", doc! { "tenant": "../x?y", "plan": null }),
        ("c", doc! { "plan": "gold" }),
    ] {
        fixture.insert(keyed(id, EVENT, "k", payload)).await;
    }
    let _sidecar = fixture.start();
    fixture.wait_listed("--state delivered", 2).await;

    let failed = fixture.wait_listed("--state retrying", 1).await.remove(0);
    assert_eq!(failed["id"], "c");
    let error = "url: `payload.tenant` is missing";
    assert!(failed.to_string().contains(error), "{failed}");
    for request in fixture.hook.requests() {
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

#[store_test(mongodb, sql)]
async fn row_headers_reach_webhooks() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("batched", "batch_size = 100");
    fixture.add_sink("single", "");
    fixture.add_sink("cloud", "cloud_events = true");
    let sidecar = fixture.start();
    let headers =
        doc! { "traceparent": "00-0af7-b7ad-01", "x-tenant": "t1", "Host": "evil", "n": 7 };
    let row = with(event(EVENT, 1), doc! { "headers": headers });
    fixture.insert(row).await;
    fixture.wait_published().await;

    let [batch, single, cloud] =
        ["batched", "single", "cloud"].map(|sink| fixture.requests(sink).remove(0));
    assert_eq!(batch.json()[0]["headers"]["x-tenant"], "t1");
    assert_eq!(batch.json()[0]["headers"]["n"], 7);
    assert_eq!(single.header("traceparent"), "00-0af7-b7ad-01");
    assert_eq!(single.header("x-tenant"), "t1");
    assert_ne!(single.header("host"), "evil");
    assert_eq!(cloud.json()["xtenant"], "t1");
    assert_eq!(cloud.json()["traceparent"], "00-0af7-b7ad-01");
    assert!(sidecar.stop().await.success());
}
