//! With default settings, a failure delays only what shares its cause, and waiting is cheap.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use bson::doc;
use futures::future::join_all;
use serde_json::json;
use test_support::{
    EVENT, Fixture, Reply, event,
    features::sinks::{in_sequence, number_rows, wait_status},
    store_test,
};

async fn with_webhook(options: &str) -> Fixture {
    let fixture = Fixture::new().await.with_default_timers();
    fixture.with_sink("hook", options)
}

#[store_test(mongodb, sql)]
async fn failing_event_delays_no_other() {
    let check = async |status: u16| {
        let fixture = with_webhook("").await;
        fixture.hook.respond_with(move |request| {
            let is_busy = request.header("toa-label") == "busy";
            Reply::status(if is_busy { status } else { 204 })
        });
        fixture.emit("busy", 1500).await;
        let sidecar = fixture.start();
        sidecar.wait_for_log("backing off").await;

        for count in 1..=10 {
            fixture.emit("busy", 20).await;
            fixture.emit("rare", 1).await;
            fixture.wait_distinct("hook", count).await;
        }
        let failures = fixture.hook.requests_with_status(status).len();
        assert!(failures < 100, "{failures} times HTTP {status}");
        wait_status(&fixture, &[&fixture.exchange("busy"), "HTTP"]).await;

        fixture.hook.respond_with(|_| Reply::status(204));
        fixture.wait_published().await;
    };
    join_all([500, 503].map(check)).await;
}

#[store_test(mongodb, sql)]
async fn delay_for_one_message_blocks_only_its_key() {
    let fixture = with_webhook("order = 'key'").await;
    number_rows(&fixture).await;
    fixture.hook.respond_with(|request| {
        if request.json()["key"] != 0 {
            return Reply::status(204);
        }
        let id = request.header("webhook-id");
        let entry = json!({ "id": id, "disposition": "retry", "retry_after": 3600 });
        Reply::body(200, json!({ "dispositions": [entry] }).to_string())
    });
    let row = |key: usize, seq| in_sequence(event(EVENT, doc! { "key": key as i32 }), key, seq);

    fixture.insert_all(vec![row(0, 1), row(0, 2)]).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("disposition `retry`").await;
    let others = (1..=100).map(|key| row(key, 1));
    fixture.insert_all(others.collect()).await;

    fixture.wait_unpublished(2).await;
    assert_eq!(fixture.hook.requests_with_status(200).len(), 1);
}

#[store_test(mongodb, sql)]
async fn keys_behind_a_failing_event_wait_and_then_keep_their_order() {
    let fixture = with_webhook("order = 'key'").await;
    number_rows(&fixture).await;
    fixture.hook.respond_with(|request| {
        let is_busy = request.header("toa-label") == "busy";
        Reply::status(if is_busy { 500 } else { 204 })
    });
    let row = |name, key, seq| in_sequence(event(name, doc! { "seq": seq }), key, seq);
    let blocked = (0..100).flat_map(|key| [row("busy", key, 1), row("rare", key, 2)]);
    fixture.insert_all(blocked.collect()).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("backing off").await;

    fixture.insert(row("rare", 100, 1)).await;
    fixture.wait_unpublished(200).await;
    assert_eq!(fixture.distinct("hook"), 1);

    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.wait_published().await;
    let mut started = Vec::new();
    for message in fixture.messages("hook") {
        if message["data"]["seq"] == 1 {
            started.push(message["entity"].clone());
        }
        assert!(started.contains(&message["entity"]), "{message}");
    }
}

#[store_test(mongodb, sql)]
async fn urls_of_a_template_share_the_concurrency() {
    const LATENCY: Duration = Duration::from_millis(100);
    let mut fixture = Fixture::new().await.with_default_timers();
    let url = fixture.hook.url("/{payload.tenant}");
    fixture.config += &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n");
    fixture.config += "concurrency = 4\n";

    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let log = arrivals.clone();
    fixture.hook.respond_with(move |_| {
        let mut log = log.lock().unwrap();
        log.push(Instant::now());
        let status = if log.len() % 5 == 0 { 503 } else { 204 };
        Reply::Delayed(LATENCY, Reply::status(status).into())
    });
    let rows = (0..150).map(|n| event(EVENT, doc! { "tenant": n % 20 }));
    fixture.insert_all(rows.collect()).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;

    // A fifth request can start only after one of the four before it has been answered.
    let arrivals = arrivals.lock().unwrap();
    assert!(arrivals.windows(5).all(|it| it[4] - it[0] >= LATENCY));
}
