//! What arrives, and in which order.

use bson::doc;
use serde_json::{Value, json};
use test_support::{nats::Nats, sql::Engine, store_test};
use toa_outbox::{Component, Label};

use super::fixture::{Event, OUTBOX, Outbox, STREAM, SUBJECTS, event, payloads, server};
use crate::sinks::{harness::SinkFixture, mongodb};

/// The subjects alternate, so an order must hold across partitions.
#[store_test(mongodb, sql)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_order_delivers() {
    const EVENTS: u64 = 30;
    let run = async |order: &str| {
        let (nats, engine) = (server().await, Engine::current());
        let init = match (order, engine) {
            ("key", Some(_)) => "init --ordered",
            _ => "init",
        };
        let sink = format!("url = '{}'\norder = '{order}'", nats.url());
        let outbox = Outbox::on(engine, init, sink).await;
        let _sidecar = outbox.start();
        let events = (0..EVENTS).map(|n| Event {
            id: format!("row-{n:02}"),
            ..event(["placed", "paid", "paid"][n as usize % 3], n)
        });
        outbox.write(events).await;
        let messages = nats.wait_for(STREAM, EVENTS as usize).await;
        let mut rows = Vec::from_iter(messages.iter().map(|it| it.header("toa-row").unwrap()));
        if order == "none" {
            rows.sort_unstable();
        }
        let expected = Vec::from_iter((0..EVENTS).map(|n| format!("row-{n:02}")));
        assert_eq!(rows, expected, "{order}");
        outbox.wait_listed("delivered", EVENTS as usize).await;
    };
    tokio::join!(run("none"), run("key"), run("commit"), run("audit"));
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn message_has_payload_and_metadata() {
    let nats = server().await;
    let sink = format!(
        "url = '{}'\nsubject = 'shop.orders.{{payload.country}}'\ncloud_events = true\n\
         headers = {{ id = '{{key}}', Nats-Expected-Stream = '{STREAM}' }}",
        nats.url()
    );
    let outbox = Outbox::on(Some(Engine::Sqlite), "init --ordered", sink).await;
    let payload = json!({ "country": "de" });
    let event = Event {
        id: "a b".into(),
        headers: json!({ "tenant": "Zürich 1", "toa-row": "forged", "ce-type": "forged" }),
        ..event("placed", payload.clone())
    };
    outbox.write([event]).await;
    let _sidecar = outbox.start();
    let messages = nats.wait_for(STREAM, 1).await;
    assert_eq!(payloads(&messages), [payload]);
    assert_eq!(messages[0].subject, "shop.orders.de");
    for (name, value) in [
        ("content-type", "application/json"),
        ("toa-row", "a%20b"),
        ("toa-label", "placed"),
        ("toa-component", "shop.orders"),
        ("toa-key", "k"),
        ("toa-seq", "1"),
        ("id", "k"),
        ("tenant", "Zürich 1"),
        ("ce-specversion", "1.0"),
        ("ce-type", "shop.orders.placed"),
        ("ce-datacontenttype", "application/json"),
        ("ce-tenant", "Z%C3%BCrich%201"),
    ] {
        assert_eq!(messages[0].header(name), Some(value), "{name}");
    }
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn event_headers_cannot_control_the_server() {
    let nats = Nats::start().await;
    let stream = json!({ "subjects": SUBJECTS, "allow_rollup_hdrs": true });
    nats.create_stream_with(STREAM, stream).await;
    let outbox = Outbox::new(&nats, "order = 'commit'").await;
    let headers = [
        json!({ "Nats-Msg-Id": "same" }),
        json!({ "Nats-Msg-Id": "same" }),
        json!({ "Nats-Rollup": "all", "nats-rollup": "all" }),
        json!({ "Nats-Expected-Stream": "other" }),
        json!({ "a": "b\r\nNats-Rollup: all", "x\r\nNats-Rollup": "all" }),
        json!({ "größe": "1", "a: b": "2", "": "3" }),
    ];
    let events = headers.into_iter().zip(0..).map(|(headers, n)| Event {
        headers,
        ..event("placed", n)
    });
    outbox.write(events).await;
    let sidecar = outbox.start();
    outbox.wait_listed("delivered", 6).await;
    let messages = nats.read(STREAM).await;
    assert_eq!(payloads(&messages), [0, 1, 2, 3, 4, 5]);
    assert_eq!(messages[4].header("a"), Some("b%0D%0ANats-Rollup: all"));
    assert_eq!(messages[5].header("gr%C3%B6%C3%9Fe"), Some("1"));
    assert_eq!(messages[5].header("a%3A%20b"), Some("2"));
    assert_eq!(sidecar.logs("connected to NATS").len(), 1);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn subjects_from_events_cannot_control_the_server() {
    let nats = server().await;
    let outbox = Outbox::new(&nats, "subject = '{payload}'\nretry = 'backoff'").await;
    let invalid = [
        format!("$JS.API.STREAM.DELETE.{STREAM}"),
        "_INBOX.someone".into(),
        "shop.orders.*".into(),
        "shop.orders.>".into(),
        "shop.orders..a".into(),
        "shop.orders.".into(),
        "shop.orders.a b".into(),
        "shop.orders.a 0\r\n\r\nPUB shop.orders.b".into(),
        format!("shop.orders.{}", "x".repeat(1024)),
    ];
    let subjects = invalid.iter().map(String::as_str).chain(["shop.orders.ü"]);
    outbox.write(subjects.map(|it| event("placed", it))).await;
    let sidecar = outbox.start();
    outbox.wait_listed("dead", invalid.len()).await;
    assert_eq!(payloads(&nats.wait_for(STREAM, 1).await), ["shop.orders.ü"]);
    assert_eq!(sidecar.logs("connected to NATS").len(), 1);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn replays_and_reused_ids_are_not_deduplicated() {
    let nats = server().await;
    let write = async |outbox: &Outbox| {
        let id = "1".into();
        outbox
            .write([Event {
                id,
                ..event("placed", 1)
            }])
            .await;
    };
    let outbox = Outbox::new(&nats, "").await;
    let _sidecar = outbox.start();
    write(&outbox).await;
    for count in [2, 3] {
        outbox.wait_listed("delivered", 1).await;
        let replay = outbox.run("replay --sink bus --state delivered");
        replay.await.assert_code(0);
        nats.wait_for(STREAM, count).await;
    }
    outbox.wait_listed("delivered", 1).await;
    outbox.sql().execute(&format!("DELETE FROM {OUTBOX}")).await;
    write(&outbox).await;
    nats.wait_for(STREAM, 4).await;

    let other_database = Outbox::new(&nats, "").await;
    let _sidecar = other_database.start();
    write(&other_database).await;
    nats.wait_for(STREAM, 5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn labels_and_sinks_that_share_a_subject_are_not_deduplicated() {
    let nats = server().await;
    let mut fixture = SinkFixture::new(&mongodb().await).await;
    let component: Component = fixture.component.clone();
    fixture.component = component.labels([Label::new("first"), Label::new("second")]);
    let sink = |name: &str| {
        let sink = toa_outbox::Nats::builder(nats.url()).header("sink", name.parse().unwrap());
        let sink = sink.subject("shop.orders.all".parse().unwrap());
        sink.build().unwrap()
    };
    let builder = fixture.builder().sink("subject", ["*"], sink("a"));
    let outbox = builder.sink("sibling", ["*"], sink("b")).open().await;
    let outbox = outbox.unwrap();
    outbox.create(doc! { "_id": 1 }, doc! {}).await.unwrap();
    let payloads: Vec<Value> = payloads(&nats.wait_for(STREAM, 4).await);
    assert_eq!(payloads.len(), 4);
    outbox.shutdown().await;
}
