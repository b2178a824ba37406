//! User code, expressions and strangers on the listener cannot stop the relay.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use bson::doc;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually, features::delivery::webhook_fixture, store_test,
    with,
};
use toa_outbox::{
    BatchError, HealthIssue, Message, Outcome, Settings, Severity, Sink, SinkOptions,
};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::library;

/// Records what it receives. Its `partition` panics on the row `poison`, and its `health` always.
#[derive(Clone, Default)]
struct PanickingSink(Arc<Mutex<BTreeSet<String>>>);

impl Sink for PanickingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let ids = batch.iter().map(|message| message.row_id().to_owned());
        self.0.lock().unwrap().extend(ids);
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn partition<'a>(&self, message: &'a Message) -> Cow<'a, str> {
        assert!(message.row_id() != "poison", "no tenant");
        message.row_id().into()
    }

    fn health(&self) -> Vec<HealthIssue> {
        panic!("no status")
    }
}

#[store_test(mongodb, sql)]
async fn panicking_partition_fails_only_its_message() {
    let mut fixture = library().await;
    fixture.component = fixture.bare_component().ordered(true);
    fixture.settings = Settings::default();
    fixture.run(&["init", &fixture.outbox, "--ordered"]).await;
    for id in ["first", "poison", "then"] {
        let keyed = doc! { "name": EVENT, "key": id, "payload": {} };
        let fields = doc! { "_id": id, "event": keyed, "key": id, "seq": 1_i64 };
        fixture.insert(with(event(EVENT, 1), fields)).await;
    }
    let sinks = <[PanickingSink; 4]>::default();
    let [none, key, commit, audit] = sinks.clone();
    let builder = fixture
        .builder()
        .sink("none", &["*"], none)
        .sink_with("key", &["*"], key, SinkOptions::key_order())
        .sink_with("commit", &["*"], commit, SinkOptions::commit_order())
        .sink_with("audit", &["*"], audit, SinkOptions::audit());
    let outbox = builder.open().await.unwrap();

    // Audit order never skips a row.
    let expected = ["first then", "first then", "first then", "first"];
    eventually(TIMEOUT, "the other rows arrive", async || {
        let received = sinks.each_ref().map(|sink| {
            let ids = sink.0.lock().unwrap().clone();
            Vec::from_iter(ids).join(" ")
        });
        (received == expected)
            .then_some(())
            .ok_or(format!("{received:?}"))
    })
    .await;
    let cause = "the sink's `partition` panicked: no tenant";
    for filter in [
        "retrying --sink none",
        "retrying --sink key",
        "dead --sink commit",
    ] {
        let rows = fixture.wait_listed(&format!("--state {filter}"), 1).await;
        assert!(rows[0].to_string().contains(cause), "{filter}: {rows:?}");
    }
    eventually(TIMEOUT, "the panics are warnings", async || {
        let report = outbox.health();
        let has_warning = |sink, cause| {
            let mut issues = report.issues().iter().filter(|it| it.sink() == Some(sink));
            issues.any(|it| it.severity() == Severity::Warning && it.cause().contains(cause))
        };
        let is_expected = report.is_ready()
            && has_warning("audit", cause)
            && has_warning("none", "`health` panicked: no status");
        is_expected.then_some(()).ok_or(format!("{report:#?}"))
    })
    .await;
    outbox.shutdown().await;
    assert_eq!(outbox.health().issues()[0].kind(), "draining");
}

#[store_test(mongodb, sql)]
async fn dead_relay_task_is_an_issue() {
    let fixture = library().await;
    let builder = fixture.builder().consume("billing", "*", async |_| Ok(()));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let outbox = runtime.spawn(builder.open()).await.unwrap().unwrap();
    eventually(TIMEOUT, "there is no issue", async || {
        outbox.health().issues().is_empty()
    })
    .await;

    runtime.shutdown_background();
    let report = eventually(TIMEOUT, "the relay has crashed", async || {
        Some(outbox.health()).filter(|it| it.issues().iter().any(|it| it.kind() == "crashed"))
    })
    .await;
    assert!(!report.is_ready());
    assert!(report.issues()[0].remedy().starts_with("restart"));

    let polled = outbox.run_once().await;
    let subscribed = outbox.subscribe("*").await.map(drop);
    for error in [polled.unwrap_err(), subscribed.unwrap_err()] {
        assert!(error.to_string().contains("runtime"), "{error}");
        assert!(!error.is_retryable());
    }
}

#[store_test(mongodb, sqlite)]
async fn expression_refuses_an_event_with_too_many_values() {
    let mut fixture = Fixture::new().await.with_default_timers();
    fixture.add_sink("hook", "filter = 'payload.isWanted'");
    let text = doc! { "isWanted": true, "text": "0,".repeat(300_000) };
    let values = doc! { "isWanted": true, "values": vec![0; 300_000] };
    let text = fixture.insert(event(EVENT, text)).await;
    fixture.insert(event(EVENT, values)).await;

    let _sidecar = fixture.start();
    fixture.wait_received("hook", &[text]).await;
    let failed = fixture.wait_listed("--state retrying", 1).await.remove(0);
    assert!(failed.to_string().contains("250000 values"), "{failed}");
}

#[store_test(mongodb, sqlite)]
async fn expression_over_its_budget_fails_only_its_message() {
    let mut fixture = Fixture::new().await.with_default_timers();
    let linear = "filter = '!payload.items.exists(i, has(payload.vip) && i.qty > 5)'";
    let nested = "filter = 'payload.items.all(a, payload.items.all(b, a.qty == b.qty))'";
    fixture.add_sink("linear", linear);
    fixture.add_sink("nested", nested);
    let item = doc! { "qty": 1, "sku": "a".repeat(24) };
    for (id, count) in [("large", 10_000), ("small", 2)] {
        let row = event(EVENT, doc! { "items": vec![item.clone(); count] });
        fixture.insert(with(row, doc! { "_id": id })).await;
    }
    let sidecar = fixture.start();
    fixture.wait_received("linear", &["large"]).await;
    fixture.wait_received("nested", &["small"]).await;
    let failed = fixture.wait_listed("--state retrying", 1).await.remove(0);
    assert!(
        failed.to_string().contains("exceeds its budget"),
        "{failed}"
    );
    assert_eq!(sidecar.get("/livez").await.0, 200);
}

#[store_test(mongodb, sql)]
async fn idle_connections_stop_neither_delivery_nor_probes() {
    let fixture = webhook_fixture(&["hook"]).await;
    let sidecar = fixture.start();
    #[cfg(target_os = "linux")]
    sidecar.limit_open_files(1024);
    let (address, mut clients) = (sidecar.address().await, Vec::new());
    let requests = [
        "",
        "GET /livez HT",
        "GET /livez HTTP/1.1\r\nHost: here\r\n\r\n",
        "POST /login HTTP/1.1\r\nHost: here\r\nContent-Length: 9\r\n\r\nslow",
    ];
    for request in requests.iter().cycle().take(1100) {
        let mut client = TcpStream::connect(&address).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        clients.push(client);
    }
    fixture.wait_received("hook", &fixture.write(1).await).await;
    assert_eq!(sidecar.get("/livez").await.0, 200);
    assert_eq!(sidecar.logs("Too many open files"), [""; 0]);
}
