//! Sinks declared in the configuration file, with and without a broker.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use bson::doc;
use test_support::{
    EVENT, Fixture, Reply, TIMEOUT,
    features::sinks::{assert_file_has, file_sink, with_slow_polls},
    row, store_test,
};

const START_NOW: &str = "order = 'commit'\nstart = 'now'\n";

fn delayed(delay: Duration) -> Reply {
    Reply::Delayed(delay, Box::new(Reply::status(204)))
}

/// Asserts that `sink` has delivered all of `ids`.
fn assert_received(fixture: &Fixture, sink: &str, ids: &[String]) {
    let received = fixture.received(sink);
    assert!(ids.iter().all(|id| received.contains(id)), "{received:?}");
}

#[store_test(mongodb, sql)]
async fn hung_webhook_does_not_delay_other_sinks() {
    let fixture = with_slow_polls().await.with_broker().await;
    fixture.create_table().await;
    let consumer = fixture.consumer(EVENT).await;
    let path = fixture.dir().join("orders.jsonl");
    fixture.hook.respond_with(|_| Reply::Hang);
    let config = fixture.sink("hook", "timeout = '1s'") + &file_sink(&path, "*");
    let sidecar = fixture.start_with(&config);
    let ids = fixture.write(300).await;
    assert_file_has(&path, &ids).await;
    consumer.wait_for(ids.len(), TIMEOUT).await;
    assert_eq!(fixture.unpublished().await, 300);
    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.wait_published().await;
    fixture.wait_received("hook", &ids).await;
    sidecar.stop().await;
}

/// Both collections share one change stream.
#[store_test(mongodb)]
async fn slow_webhook_does_not_delay_other_collections() {
    // No poll happens during the test, so only the change stream can feed the fast webhook.
    let fixture = Fixture::empty().await.with("INTERVAL", 600_000);
    let other = fixture.sibling("invoices_outbox");
    fixture.hook.respond_with(|request| {
        if request.request_line.contains("/slow") {
            delayed(Duration::from_secs(2))
        } else {
            Reply::status(204)
        }
    });
    let sink = |name, it: &Fixture| it.sink(name, &format!("events = ['{}']", it.exchange("*")));
    tokio::join!(fixture.write(1), other.write(1));
    let sidecar = fixture.start_with(&(sink("slow", &fixture) + &sink("quick", &other)));
    tokio::join!(fixture.wait_published(), other.wait_published());
    fixture.write(5000).await;
    for _ in 0..20 {
        other.wait_received("quick", &other.write(1).await).await;
    }
    let backlog = fixture.unpublished().await;
    assert!(backlog > 2500, "the slow webhook delayed the fast one");
    sidecar.stop().await;
}

/// A burst exceeds the in-flight limit, so the webhook falls behind the broker.
#[store_test(mongodb)]
async fn lagging_webhook_catches_up() {
    let fixture = with_slow_polls().await.with_broker().await;
    let fixture = fixture.with("MAX_IN_FLIGHT", 32);
    let created = fixture.consumer("created").await;
    fixture
        .hook
        .respond_with(|_| delayed(Duration::from_millis(50)));
    let sidecar = fixture.start_with(&fixture.sink("hook", "events = ['*.created']"));
    let rows = (0..200).map(|_| row(doc! { "material": "glass" }));
    let ids = fixture.insert_all(rows.collect()).await;
    created.wait_for(ids.len(), TIMEOUT).await;
    fixture.wait_published().await;
    // `received` omits delayed replies, and all of these accept the request.
    let requests = fixture.hook.requests();
    for id in &ids {
        assert!(requests.iter().any(|it| it.text().contains(id)), "{id}");
    }
    sidecar.stop().await;
}

/// One label of a row succeeds and the other fails. The results may be recorded in either order.
#[store_test(mongodb)]
async fn failed_label_is_retried_when_sibling_succeeds() {
    // The default interval. A longer one batches more results into each update.
    let mut fixture = Fixture::empty().await.with("INTERVAL", 5000);
    let failed: Mutex<BTreeSet<String>> = Mutex::default();
    fixture.hook.respond_with(move |request| {
        let is_created = request.header("toa-label") == "created";
        let row = request.header("toa-row").to_owned();
        let fails = is_created && failed.lock().unwrap().insert(row);
        Reply::status(if fails { 500 } else { 204 })
    });
    fixture.declare("labels = ['created', 'sync']");
    fixture.add_sink("hook", "batch_size = 1");
    let sidecar = fixture.start();
    sidecar.wait_for_log("acquired lanes").await;
    let rows = (0..30).map(|_| row(doc! { "material": "glass" }));
    let ids = fixture.insert_all(rows.collect()).await;
    fixture.wait_published().await;
    let messages = fixture.messages("hook");
    for id in &ids {
        for label in ["created", "sync"] {
            let is_delivered = messages
                .iter()
                .any(|it| it["row"] == *id && it["label"] == label);
            assert!(is_delivered, "{id} is published without {label}");
        }
    }
    assert!(sidecar.stop().await.success());
}

/// The sidecar starts before any outbox exists, so every row is newer than the sinks.
/// On a SQL store, it would not start.
#[store_test(mongodb)]
async fn start_now_delivers_first_events_of_database() {
    let fixture = Fixture::empty()
        .await
        .with_timers(2000, 2000)
        .with_broker()
        .await;
    let path = fixture.dir().join("orders.jsonl");
    let ordered = file_sink(&path, "*.placed") + START_NOW;
    let sidecar = fixture.start_with(&(fixture.sink("hook", START_NOW) + &ordered));
    sidecar.wait_for_log("no outboxes to relay").await;
    let ids = fixture.write(20).await;
    fixture.wait_published().await;
    assert_received(&fixture, "hook", &ids);
    assert_file_has(&path, &ids).await;
    sidecar.stop().await;
}

/// The sink has `start = "now"` and starts before the second outbox exists.
#[store_test(mongodb, sql)]
async fn webhook_receives_first_events_of_new_collection() {
    let fixture = with_slow_polls().await.with_broker().await;
    fixture.create_table().await;
    fixture.write(1).await;
    let sidecar = fixture.start_with(&fixture.sink("hook", START_NOW));
    fixture.wait_published().await;
    let other = fixture.sibling("invoices_outbox");
    other.create_table().await;
    let ids = other.write(3).await;
    other.wait_published().await;
    assert_received(&fixture, "hook", &ids);
    sidecar.stop().await;
}
