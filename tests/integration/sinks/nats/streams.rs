//! Streams that refuse messages, and replies that are no acknowledgements.

use futures::StreamExt;
use serde_json::json;
use test_support::{Proxy, features::sinks::wait_status, nats::Nats, store_test};

use super::{STREAM, SUBJECTS, event, initialized, payloads, server, with_sink};

/// The stream calls the retry a duplicate with sequence 0, for as long as it remembers the id.
#[store_test(sqlite, nightly)]
async fn message_refused_by_a_replicated_stream_is_stored_later() {
    let nats = Nats::cluster().await;
    let stream = json!({
        "subjects": SUBJECTS, "max_msgs": 1, "discard": "new",
        "duplicate_window": 3_600_000_000_000_u64,
    });
    nats.create_stream_with(STREAM, stream).await;
    let fixture = with_sink(&nats, "order = 'commit'").await;
    fixture
        .insert_all(vec![event("placed", 1), event("placed", 2)])
        .await;
    let _sidecar = fixture.start();
    let refusal: &[&str] = &["shop.orders.placed", "maximum messages exceeded"];
    wait_status(&fixture, refusal).await;
    nats.update_stream(STREAM, json!({ "max_msgs": 10 })).await;
    fixture.wait_listed("--state delivered", 2).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [1, 2]);
}

#[store_test(mongodb, sql, nightly)]
async fn small_message_does_not_overtake_a_refused_one() {
    let nats = Nats::start().await;
    let stream = json!({ "subjects": SUBJECTS, "max_bytes": 5000, "discard": "new" });
    nats.create_stream_with(STREAM, stream).await;
    let fixture = with_sink(&nats, "order = 'commit'").await;
    let expected = [json!("x".repeat(1000)), json!("x".repeat(4000)), json!(3)];
    fixture
        .insert_all(expected.clone().map(|it| event("placed", it)).into())
        .await;
    let _sidecar = fixture.start();
    wait_status(&fixture, &["maximum bytes exceeded"]).await;
    assert_eq!(nats.count(STREAM).await, 1);
    nats.update_stream(STREAM, json!({ "max_bytes": -1 })).await;
    assert_eq!(payloads(&nats.wait_for(STREAM, 3).await), expected);
}

#[store_test(mongodb, sql, nightly)]
async fn commit_order_continues_after_a_dead_letter() {
    let nats = server().await;
    let fixture = with_sink(&nats, "order = 'commit'").await;
    let payload = |n| match n {
        3 => json!("x".repeat(2 << 20)),
        n => json!(n),
    };
    fixture
        .insert_all((0..20).map(|n| event("placed", payload(n))).collect())
        .await;
    let sidecar = fixture.start();
    fixture.wait_listed("--state dead", 1).await;
    let expected = Vec::from_iter((0..20).filter(|&n| n != 3));
    assert_eq!(payloads(&nats.wait_for(STREAM, 19).await), expected);
    assert_eq!(sidecar.logs("backing off"), [""; 0]);
}

#[store_test(sqlite, nightly, workers = 2)]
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
    let fixture = with_sink(&nats, "").await;
    let payload = json!({ "stream": STREAM, "seq": 1 });
    fixture.insert(event("placed", payload.clone())).await;
    let _sidecar = fixture.start();
    let silence: &[&str] = &["shop.orders.placed", "a stream covers"];
    wait_status(&fixture, silence).await;
    fixture.wait_listed("--state delivered", 0).await;

    // The subscriber's replies do not hide the stream's either.
    nats.create_stream(STREAM, SUBJECTS).await;
    fixture.wait_listed("--state delivered", 1).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [payload]);
}

#[store_test(mongodb, sql, nightly)]
async fn retry_after_a_lost_acknowledgement_is_deduplicated() {
    let nats = server().await;
    let proxy = Proxy::start(nats.node().port()).await;
    let sink = format!(
        "url = 'nats://127.0.0.1:{}'\ncloud_events = true",
        proxy.port()
    );
    let fixture = initialized("init", &sink).await;
    let sidecar = fixture.start();
    fixture.insert(event("placed", 1)).await;
    fixture.wait_listed("--state delivered", 1).await;
    // The sink may first ask for the stream's limits, and needs that response.
    proxy.hold_responses_after("HPUB shop.orders.placed");
    fixture.insert(event("placed", 2)).await;
    nats.wait_for(STREAM, 2).await;
    sidecar.kill();
    proxy.restore();
    let _sidecar = fixture.start();
    fixture.wait_listed("--state delivered", 2).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [1, 2]);
}
