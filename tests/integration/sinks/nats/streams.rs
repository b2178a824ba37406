//! Streams that refuse messages, and replies that are no acknowledgements.

use futures::StreamExt;
use serde_json::json;
use test_support::{Proxy, nats::Nats, sql::Engine};

use super::fixture::{Outbox, STREAM, SUBJECTS, event, payloads, server};

/// The stream calls the retry a duplicate with sequence 0, for as long as it remembers the id.
#[tokio::test]
#[ignore = "needs NATS"]
async fn message_refused_by_a_replicated_stream_is_stored_later() {
    let nats = Nats::cluster().await;
    let stream = json!({
        "subjects": SUBJECTS, "max_msgs": 1, "discard": "new",
        "duplicate_window": 3_600_000_000_000_u64,
    });
    nats.create_stream_with(STREAM, stream).await;
    let outbox = Outbox::new(&nats, "order = 'commit'").await;
    outbox.write([event("placed", 1), event("placed", 2)]).await;
    let _sidecar = outbox.start();
    let refusal: &[&str] = &["shop.orders.placed", "maximum messages exceeded"];
    outbox.wait_for_status(&[refusal]).await;
    nats.update_stream(STREAM, json!({ "max_msgs": 10 })).await;
    outbox.wait_listed("delivered", 2).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [1, 2]);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn small_message_does_not_overtake_a_refused_one() {
    let nats = Nats::start().await;
    let stream = json!({ "subjects": SUBJECTS, "max_bytes": 5000, "discard": "new" });
    nats.create_stream_with(STREAM, stream).await;
    let outbox = Outbox::new(&nats, "order = 'commit'").await;
    let expected = [json!(1), json!("x".repeat(6000)), json!(3)];
    outbox
        .write(expected.clone().map(|it| event("placed", it)))
        .await;
    let _sidecar = outbox.start();
    outbox.wait_for_status(&[&["maximum bytes exceeded"]]).await;
    assert_eq!(nats.count(STREAM).await, 1);
    nats.update_stream(STREAM, json!({ "max_bytes": -1 })).await;
    assert_eq!(payloads(&nats.wait_for(STREAM, 3).await), expected);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn commit_order_continues_after_a_dead_letter() {
    let nats = server().await;
    let outbox = Outbox::new(&nats, "order = 'commit'").await;
    let payload = |n| match n {
        3 => json!("x".repeat(2 << 20)),
        n => json!(n),
    };
    outbox
        .write((0..20).map(|n| event("placed", payload(n))))
        .await;
    let sidecar = outbox.start();
    outbox.wait_listed("dead", 1).await;
    let expected = Vec::from_iter((0..20).filter(|&n| n != 3));
    assert_eq!(payloads(&nats.wait_for(STREAM, 19).await), expected);
    assert_eq!(sidecar.logs("backing off"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs NATS"]
async fn reply_of_a_plain_subscriber_is_no_acknowledgement() {
    let nats = Nats::start().await;
    let client = async_nats::connect(nats.url()).await.unwrap();
    let mut requests = client.subscribe("shop.orders.*").await.unwrap();
    // A round trip, after which the subscription is active.
    client.request("$JS.API.INFO", "".into()).await.unwrap();
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            let reply = request.reply.unwrap();
            for body in ["".into(), "+OK".into(), "{}".into(), request.payload] {
                client.publish(reply.clone(), body).await.unwrap();
            }
        }
    });
    let outbox = Outbox::new(&nats, "").await;
    let payload = json!({ "stream": STREAM, "seq": 1 });
    outbox.write([event("placed", payload.clone())]).await;
    let _sidecar = outbox.start();
    let silence: &[&str] = &["shop.orders.placed", "a stream covers"];
    outbox.wait_for_status(&[silence]).await;
    outbox.wait_listed("delivered", 0).await;

    // The subscriber's replies do not hide the stream's either.
    nats.create_stream(STREAM, SUBJECTS).await;
    outbox.wait_listed("delivered", 1).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [payload]);
}

#[tokio::test]
#[ignore = "needs NATS"]
async fn retry_after_a_lost_acknowledgement_is_deduplicated() {
    let nats = server().await;
    let proxy = Proxy::start(nats.node().port()).await;
    let sink = format!(
        "url = 'nats://127.0.0.1:{}'\ncloud_events = true",
        proxy.port()
    );
    let outbox = Outbox::on(Some(Engine::Sqlite), "init", sink).await;
    let sidecar = outbox.start();
    outbox.write([event("placed", 1)]).await;
    outbox.wait_listed("delivered", 1).await;
    proxy.hold_responses();
    outbox.write([event("placed", 2)]).await;
    nats.wait_for(STREAM, 2).await;
    sidecar.kill();
    proxy.restore();
    let _sidecar = outbox.start();
    outbox.wait_listed("delivered", 2).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [1, 2]);
}
