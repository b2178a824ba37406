//! The failure of one subject or message, and of the whole server.

use bson::Document;
use serde_json::json;
use test_support::{
    features::sinks::{wait_output, wait_status},
    nats::{Nats, Options},
    store_test,
};

use super::{STREAM, event, initialized, server, with_sink};

const GOOD: usize = 300;

fn permissions(denied: &str) -> String {
    format!(
        "max_payload: 4096\nno_auth_user: relay\nauthorization {{ users: [\
         {{ user: relay, password: x, permissions: {{ publish: {{ deny: [{denied}] }} }} }}] }}"
    )
}

fn events(name: &str, count: usize) -> Vec<Document> {
    (0..count).map(|n| event(name, n)).collect()
}

#[store_test(mongodb, sqlite)]
async fn failing_subjects_and_messages_delay_nothing_else_and_are_named() {
    let nats = Nats::start_with(Options {
        config: permissions("shop.orders.denied"),
        ..Options::default()
    })
    .await;
    nats.create_stream(STREAM, &["shop.orders.good"]).await;
    nats.create_stream("denied", &["shop.orders.denied"]).await;
    let small = json!({ "subjects": ["shop.orders.small"], "max_msg_size": 1000 });
    nats.create_stream_with("small", small).await;
    // Nothing may depend on a timeout.
    let fixture = with_sink(&nats, "timeout = '1h'").await;
    let mut subscriber = nats.connect().await;
    subscriber.subscribe("shop.orders.silent").await;
    for name in ["missing", "denied", "silent"] {
        fixture.insert_all(events(name, 100)).await;
    }
    // The first fits without its headers.
    let oversized = [("good", 4000), ("small", 2000)];
    fixture
        .insert_all(
            oversized
                .map(|(name, size)| event(name, "x".repeat(size)))
                .into(),
        )
        .await;
    fixture.insert_all(events("good", GOOD)).await;
    let sidecar = fixture.start();
    nats.wait_for(STREAM, GOOD).await;
    let failures: &[&[&str]] = &[
        &["shop.orders.missing", "no stream covers"],
        &["shop.orders.denied", "permissions violation"],
        &["shop.orders.good", "`max_payload`"],
        &["shop.orders.small", "size exceeds maximum"],
    ];
    wait_output(&fixture, "status", failures).await;
    fixture.insert_all(events("good", GOOD)).await;
    nats.wait_for(STREAM, 2 * GOOD).await;

    nats.create_stream("missing", &["shop.orders.missing"])
        .await;
    nats.reload(&permissions("other"));
    nats.update_stream("small", json!({ "max_msg_size": -1 }))
        .await;
    nats.wait_for("small", 1).await;
    nats.wait_for("missing", 100).await;
    nats.wait_for("denied", 100).await;
    assert_eq!(sidecar.logs("connected to NATS").len(), 1);
}

#[store_test(sqlite)]
async fn outage_leaves_rows_unchanged_and_is_explained() {
    const ROWS: usize = 2000;
    let nats = server().await;
    let fixture = with_sink(&nats, "").await;
    let sidecar = fixture.start();
    fixture.insert(event("placed", 0)).await;
    fixture.wait_listed("--state delivered", 1).await;

    // The first rows are sent before the sink can know.
    nats.node().pause();
    fixture.insert_all(events("placed", 10)).await;
    let before = fixture.rows().await;
    wait_status(&fixture, &["not connected to NATS"]).await;
    assert_eq!(fixture.rows().await, before);

    nats.node().kill().await;
    let backlog = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO {} (name, payload) \
         SELECT 'placed', json_quote(hex(zeroblob(40000))) FROM n",
        fixture.outbox
    );
    fixture.sql().execute(&backlog).await;
    let refused: &[&str] = &["not connected to NATS", "refused"];
    wait_status(&fixture, refused).await;
    sidecar.wait_for_log("refused").await;
    let peak = sidecar.peak_memory();
    assert!(peak < 128 * 1024, "{peak} KiB");

    nats.node().restart().await;
    // `list` reads every payload, so polling it would compete with the relay.
    fixture.wait_published().await;
    fixture.wait_listed("--state delivered", 11 + ROWS).await;
    assert_eq!(nats.count(STREAM).await, 11 + ROWS);
}

#[store_test(sqlite)]
async fn next_server_is_used_if_one_is_down() {
    let (first, second) = (server().await, server().await);
    let urls = format!("url = '{},{}'", first.url(), second.url());
    let fixture = initialized("init", &urls).await;
    let _sidecar = fixture.start();
    fixture.insert(event("placed", 1)).await;
    first.wait_for(STREAM, 1).await;
    first.node().pause();
    fixture.insert(event("placed", 2)).await;
    fixture.wait_listed("--state delivered", 2).await;
    assert!(second.count(STREAM).await > 0);
}
