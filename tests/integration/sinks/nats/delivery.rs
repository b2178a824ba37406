//! What arrives, and in which order.

use bson::{Document, doc};
use serde_json::json;
use test_support::{Fixture, nats::Nats, sql::Engine, store_test, with};
use toa_outbox::Label;

use super::{STREAM, SUBJECTS, event, initialized, payloads, server, url_key, with_sink};

use crate::common::Library;

/// Like [`with_sink`], with a SQL outbox that numbers its rows. On MongoDB, the writer does.
async fn ordered(nats: &Nats, keys: &str) -> Fixture {
    let init = Engine::current().map_or("init", |_| "init --ordered");
    initialized(init, &(url_key(nats) + keys)).await
}

fn in_sequence(row: Document, seq: usize) -> Document {
    with(row, doc! { "lane": 3, "key": "k", "seq": seq as i64 })
}

/// The subjects alternate, so an order must hold across partitions.
#[store_test(mongodb, sql, workers = 2)]
async fn every_order_delivers() {
    const EVENTS: usize = 30;
    let run = async |order: &str| {
        let (nats, keys) = (server().await, format!("order = '{order}'"));
        let fixture = match order {
            "key" => ordered(&nats, &keys).await,
            _ => with_sink(&nats, &keys).await,
        };
        let _sidecar = fixture.start();
        let row = |n| in_sequence(event(["placed", "paid", "paid"][n % 3], n), n + 1);
        let expected = fixture.insert_all((0..EVENTS).map(row).collect()).await;
        let messages = nats.wait_for(STREAM, EVENTS).await;
        let mut rows = Vec::from_iter(messages.iter().map(|it| it.header("toa-row").unwrap()));
        if order == "none" {
            // The ids ascend.
            rows.sort_unstable();
        }
        assert_eq!(rows, expected, "{order}");
        fixture.wait_listed("--state delivered", EVENTS).await;
    };
    tokio::join!(run("none"), run("key"), run("commit"), run("audit"));
}

#[store_test(mongodb, sql, nightly)]
async fn message_has_payload_and_metadata() {
    let nats = server().await;
    let keys = format!(
        "subject = 'shop.orders.{{payload.country}}'\ncloud_events = true\n\
         headers = {{ id = '{{key}}', Nats-Expected-Stream = '{STREAM}' }}"
    );
    let fixture = ordered(&nats, &keys).await;
    let payload = json!({ "country": "de" });
    let headers = doc! { "tenant": "Zürich 1", "toa-row": "forged", "ce-type": "forged" };
    let row = in_sequence(event("placed", payload.clone()), 1);
    fixture
        .insert(with(row, doc! { "_id": "a b", "headers": headers }))
        .await;
    let _sidecar = fixture.start();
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

#[store_test(sqlite, nightly)]
async fn event_headers_cannot_control_the_server() {
    let nats = Nats::start().await;
    let stream = json!({ "subjects": SUBJECTS, "allow_rollup_hdrs": true });
    nats.create_stream_with(STREAM, stream).await;
    let fixture = with_sink(&nats, "order = 'commit'").await;
    let headers = [
        doc! { "Nats-Msg-Id": "same" },
        doc! { "Nats-Msg-Id": "same" },
        doc! { "Nats-Rollup": "all", "nats-rollup": "all" },
        doc! { "Nats-Expected-Stream": "other" },
        doc! { "a": "b\r\nNats-Rollup: all", "x\r\nNats-Rollup": "all" },
        doc! { "größe": "1", "a: b": "2", "": "3" },
    ];
    let row = |(headers, n)| with(event("placed", n), doc! { "headers": headers });
    let rows = headers.into_iter().zip(0..).map(row);
    fixture.insert_all(rows.collect()).await;
    let sidecar = fixture.start();
    fixture.wait_listed("--state delivered", 6).await;
    let messages = nats.read(STREAM).await;
    assert_eq!(payloads(&messages), [0, 1, 2, 3, 4, 5]);
    assert_eq!(messages[4].header("a"), Some("b%0D%0ANats-Rollup: all"));
    assert_eq!(messages[5].header("gr%C3%B6%C3%9Fe"), Some("1"));
    assert_eq!(messages[5].header("a%3A%20b"), Some("2"));
    assert_eq!(sidecar.logs("connected to NATS").len(), 1);
}

#[store_test(sqlite, nightly)]
async fn subjects_from_events_cannot_control_the_server() {
    let nats = server().await;
    let fixture = with_sink(&nats, "subject = '{payload}'\nretry = 'backoff'").await;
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
    fixture
        .insert_all(subjects.map(|it| event("placed", it)).collect())
        .await;
    let sidecar = fixture.start();
    fixture.wait_listed("--state dead", invalid.len()).await;
    assert_eq!(payloads(&nats.wait_for(STREAM, 1).await), ["shop.orders.ü"]);
    assert_eq!(sidecar.logs("connected to NATS").len(), 1);
}

#[store_test(mongodb, sql, nightly)]
async fn replays_and_reused_ids_are_not_deduplicated() {
    let nats = server().await;
    let write = async |fixture: &Fixture| {
        fixture
            .insert(with(event("placed", 1), doc! { "_id": "1" }))
            .await;
    };
    let fixture = with_sink(&nats, "").await;
    let _sidecar = fixture.start();
    write(&fixture).await;
    for count in [2, 3] {
        fixture.wait_listed("--state delivered", 1).await;
        fixture.run("replay --sink bus --state delivered").await;
        nats.wait_for(STREAM, count).await;
    }
    fixture.wait_listed("--state delivered", 1).await;
    fixture.expire_rows().await;
    write(&fixture).await;
    nats.wait_for(STREAM, 4).await;

    let other_database = with_sink(&nats, "").await;
    let _sidecar = other_database.start();
    write(&other_database).await;
    nats.wait_for(STREAM, 5).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn labels_and_sinks_that_share_a_subject_are_not_deduplicated() {
    let nats = server().await;
    let mut fixture = Library::new().await;
    fixture.component = fixture
        .component
        .labels([Label::new("first"), Label::new("second")]);
    let sink = |name: &str| {
        let sink = toa_outbox::Nats::builder(nats.url()).header("sink", name.parse().unwrap());
        let sink = sink.subject("shop.orders.all".parse().unwrap());
        sink.build().unwrap()
    };
    let builder = fixture.builder().sink("a", &["*"], sink("a"));
    let outbox = builder.sink("b", &["*"], sink("b")).open().await.unwrap();
    outbox
        .mongo()
        .create(doc! { "_id": 1 }, doc! {})
        .await
        .unwrap();
    assert_eq!(payloads(&nats.wait_for(STREAM, 4).await).len(), 4);
    outbox.shutdown().await;
}

#[store_test(sqlite)]
async fn copied_row_keeps_its_content_type() {
    let nats = server().await;
    let fixture = with_sink(&nats, "order = 'none'").await;
    fixture
        .execute("CREATE TABLE legacy (payload text, ct text)")
        .await;
    let init = "init --from legacy --header Content-Type=ct \
                --column id=none,aggregatetype=none,aggregateid=none,type=none";
    fixture.run(init).await;
    fixture
        .execute("INSERT INTO legacy VALUES ('1', 'a/b')")
        .await;
    let _sidecar = fixture.start();
    let message = &nats.wait_for(STREAM, 1).await[0];
    for name in ["Content-Type", "content-type"] {
        assert_eq!(message.header(name), Some("a/b"));
    }
}
