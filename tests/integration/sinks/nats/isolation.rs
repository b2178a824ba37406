//! The failure of one subject or message, and of the whole server.

use serde_json::json;
use test_support::nats::{Nats, Options};

use super::fixture::{Event, OUTBOX, Outbox, STREAM, event, server};

const GOOD: usize = 300;

fn permissions(denied: &str) -> String {
    format!(
        "max_payload: 4096\nno_auth_user: relay\nauthorization {{ users: [\
         {{ user: relay, password: x, permissions: {{ publish: {{ deny: [{denied}] }} }} }}] }}"
    )
}

fn events(name: &str, count: usize) -> impl Iterator<Item = Event> {
    (0..count).map(move |n| event(name, n))
}

#[tokio::test]
#[ignore = "needs NATS"]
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
    let outbox = Outbox::new(&nats, "timeout = '1h'").await;
    let mut subscriber = nats.connect().await;
    subscriber.subscribe("shop.orders.silent").await;
    for name in ["missing", "denied", "silent"] {
        outbox.write(events(name, 100)).await;
    }
    // The first fits without its headers.
    let oversized = [("good", 4000), ("small", 2000)];
    outbox
        .write(oversized.map(|(name, size)| event(name, "x".repeat(size))))
        .await;
    outbox.write(events("good", GOOD)).await;
    let sidecar = outbox.start();
    nats.wait_for(STREAM, GOOD).await;
    outbox
        .wait_for_status(&[
            &["shop.orders.missing", "no stream covers"],
            &["shop.orders.denied", "permissions violation"],
            &["shop.orders.good", "`max_payload`"],
            &["shop.orders.small", "size exceeds maximum"],
        ])
        .await;
    outbox.write(events("good", GOOD)).await;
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

#[tokio::test]
#[ignore = "needs NATS"]
async fn outage_leaves_rows_unchanged_and_is_explained() {
    const ROWS: usize = 2000;
    let nats = server().await;
    let outbox = Outbox::new(&nats, "").await;
    let sidecar = outbox.start();
    outbox.write([event("placed", 0)]).await;
    outbox.wait_listed("delivered", 1).await;

    // The first rows are sent before the sink can know.
    nats.node().pause();
    outbox.write(events("placed", 10)).await;
    let before = outbox.sql().rows(OUTBOX).await.unwrap();
    outbox.wait_for_status(&[&["not connected to NATS"]]).await;
    assert_eq!(outbox.sql().rows(OUTBOX).await.unwrap(), before);

    nats.node().kill().await;
    let backlog = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) \
         INSERT INTO {OUTBOX} (name, payload) \
         SELECT 'placed', json_quote(hex(zeroblob(40000))) FROM n"
    );
    outbox.sql().execute(&backlog).await;
    let refused: &[&str] = &["not connected to NATS", "refused"];
    outbox.wait_for_status(&[refused]).await;
    sidecar.wait_for_log("refused").await;
    let peak = sidecar.peak_memory();
    assert!(peak < 128 * 1024, "{peak} KiB");

    nats.node().restart().await;
    outbox.wait_listed("delivered", 11 + ROWS).await;
    assert_eq!(nats.count(STREAM).await, 11 + ROWS);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn next_server_is_used_if_one_is_down() {
    let (first, second) = (server().await, server().await);
    let mut outbox = Outbox::new(&first, "").await;
    outbox.sink = format!("url = '{},{}'", first.url(), second.url());
    let _sidecar = outbox.start();
    outbox.write([event("placed", 1)]).await;
    first.wait_for(STREAM, 1).await;
    first.node().pause();
    outbox.write([event("placed", 2)]).await;
    outbox.wait_listed("delivered", 2).await;
    assert!(second.count(STREAM).await > 0);
}
