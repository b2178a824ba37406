//! Deliveries that ended without reaching their sink are shown as skipped, and can be replayed.

use std::{collections::BTreeSet, time::Duration};

use bson::{Bson, doc};
use lapin::ExchangeKind;
use serde_json::Value;
use test_support::{BrokerAdmin, TestConsumer, eventually};
use toa_outbox::{Amqp, Component, ExchangeType, Label, Outbox, Settings, Template};

use crate::commands::{
    fixture::{Fixture, row, with},
    service::{Behavior, MockSink, TIMEOUT, create_pots},
};

async fn list(fixture: &Fixture, filter: &str) -> Vec<Value> {
    let args = format!("list --json --limit 0 --state {filter}");
    let output = fixture.run_fast(&Vec::from_iter(args.split(' '))).await;
    output.assert_code(0).json()
}

async fn replay(fixture: &Fixture, filter: &str) {
    let args = format!("replay {filter}");
    let output = fixture.run_fast(&Vec::from_iter(args.split(' '))).await;
    output.assert_code(0).line("replayed 1 rows (1 deliveries");
}

/// Creates a pot, waits until nothing is outstanding, and returns the id of its row.
async fn publish_one(fixture: &Fixture, service: &Outbox) -> String {
    create_pots(service, 1).await;
    fixture.wait_for_rows(1, doc! { "published": true }).await;
    list(fixture, "all").await[0]["id"].as_str().unwrap().into()
}

/// Waits until `show` reports this state and replay count for the sink's `created` label.
async fn wait_shown(fixture: &Fixture, id: &str, sink: &str, state: &str, replays: u32) -> Value {
    let delivery = async || {
        let output = fixture.run_fast(&["show", id, "--json"]).await;
        let row = output.assert_code(0).json().remove(0);
        let mut messages = row["messages"].as_array().unwrap().iter();
        let message = messages.find(|message| message["route"] == format!("{sink}/created"));
        message.unwrap()["delivery"].clone()
    };
    let description = format!("{sink} is {state} after {replays} replays");
    eventually(TIMEOUT, &description, async || {
        let delivery = delivery().await;
        delivery["state"] == state && delivery["replays"] == replays
    })
    .await;
    delivery().await
}

async fn assert_skipped(fixture: &Fixture, id: &str, sink: &str, reason: &str) {
    let delivery = wait_shown(fixture, id, sink, "skipped", 0).await;
    assert_eq!(delivery["skipReason"], reason);
    let rows = list(fixture, &format!("skipped --sink {sink}")).await;
    let mut skipped = rows[0]["skipped"].as_array().unwrap().iter();
    assert!(
        skipped.any(|entry| entry["sink"] == sink && entry["reason"] == reason),
        "{rows:?}"
    );
    let delivered = list(fixture, &format!("delivered --sink {sink}")).await;
    assert!(delivered.is_empty(), "{delivered:?}");
    let output = fixture
        .run_fast(&["list", "--state", "all", "--sink", sink])
        .await;
    let output = output.assert_code(0);
    let line = output.line(&format!("skipped: {sink}/created ({reason})"));
    assert!(!line.contains("delivered"), "{line}");
}

async fn assert_replayed(fixture: &Fixture, id: &str, sink: &str) {
    wait_shown(fixture, id, sink, "delivered", 1).await;
    assert!(
        list(fixture, &format!("skipped --sink {sink}"))
            .await
            .is_empty()
    );
    assert_eq!(
        list(fixture, &format!("delivered --sink {sink}"))
            .await
            .len(),
        1
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarded_dead_letter_is_skipped_and_replayable() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Reject));
    let created = TestConsumer::bind(&fixture.amqp, &fixture.exchange("created")).await;
    let service = fixture.service(&[("till", &mock)]).await;
    let id = publish_one(&fixture, &service).await;
    fixture.run_fast(&["discard", &id]).await.assert_code(0);
    service.shutdown().await;
    mock.set(Behavior::Accept);
    let service = fixture.service(&[("till", &mock)]).await;

    assert_skipped(&fixture, &id, "till", "discarded").await;
    replay(&fixture, &id).await;
    assert_replayed(&fixture, &id, "till").await;
    created.wait_for(1, TIMEOUT).await;
    assert_eq!((mock.replays(), created.count()), (1, 1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unroutable_message_is_skipped_and_replayable() {
    let fixture = Fixture::new().await;
    let service = fixture.service(&[]).await;
    let id = publish_one(&fixture, &service).await;
    service.shutdown().await;
    let service = fixture.service(&[]).await;
    assert_skipped(&fixture, &id, "amqp", "unroutable").await;

    let canary = ["replay", "--state", "skipped", "--canary"];
    let output = fixture.run_fast(&canary).await.assert_code(1);
    assert!(
        output.stderr.contains("was skipped: unroutable"),
        "{output:?}"
    );

    let created = TestConsumer::bind(&fixture.amqp, &fixture.exchange("created")).await;
    replay(&fixture, "--state skipped --reason unroutable --canary").await;
    created.wait_for(1, TIMEOUT).await;
    wait_shown(&fixture, &id, "amqp", "delivered", 2).await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_that_predates_a_sink_is_skipped_and_replayable() {
    let (fixture, late) = (Fixture::new().await, MockSink::default());
    let _created = TestConsumer::bind(&fixture.amqp, &fixture.exchange("created")).await;
    let service = fixture.service(&[]).await;
    let id = publish_one(&fixture, &service).await;
    service.shutdown().await;
    let service = fixture.service(&[("late", &late)]).await;
    assert_skipped(&fixture, &id, "late", "before start").await;

    // This moves `publishedAt` past the registration.
    replay(&fixture, &format!("{id} --sink amqp")).await;
    assert_replayed(&fixture, &id, "amqp").await;
    assert_skipped(&fixture, &id, "late", "before start").await;

    replay(&fixture, "--state skipped --sink late").await;
    assert_replayed(&fixture, &id, "late").await;
    assert_eq!(late.replays(), 1);
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_to_a_removed_sink_is_cancelled_and_replayable() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Fail));
    let service = fixture.service(&[("till", &mock)]).await;
    create_pots(&service, 1).await;
    fixture.wait_outstanding(1, &["till/created"]).await;
    service.shutdown().await;
    let remove = ["sinks", "remove", "till", "--force", "--yes"];
    fixture.run_fast(&remove).await.assert_code(0);
    let rows = list(&fixture, "all").await;
    let id = rows[0]["id"].as_str().unwrap();
    let delivery = wait_shown(&fixture, id, "till", "skipped", 0).await;
    assert_eq!(delivery["skipReason"], "cancelled");

    mock.set(Behavior::Accept);
    let service = fixture.service(&[("till", &mock)]).await;
    assert_skipped(&fixture, id, "till", "cancelled").await;
    replay(&fixture, &format!("{id} --sink till")).await;
    assert_replayed(&fixture, id, "till").await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replay_increments_the_count() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture.service(&[("till", &mock)]).await;
    let id = publish_one(&fixture, &service).await;
    let replay_until = async |behavior, state, replays| {
        mock.set(behavior);
        replay(&fixture, &format!("{id} --sink till")).await;
        wait_shown(&fixture, &id, "till", state, replays).await;
    };
    replay_until(Behavior::Accept, "delivered", 1).await;
    replay_until(Behavior::Accept, "delivered", 2).await;
    replay_until(Behavior::Reject, "dead", 3).await;
    replay_until(Behavior::Reject, "dead", 4).await;
    fixture.run_fast(&["discard", &id]).await.assert_code(0);
    wait_shown(&fixture, &id, "till", "skipped", 4).await;
    replay_until(Behavior::Accept, "delivered", 5).await;
    assert_eq!(mock.replays(), 3);
    service.shutdown().await;
}

/// The client library attaches returns to the confirms of other messages on the same channel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_returned_messages_are_skipped() {
    let fixture = Fixture::new().await;
    let exchange = fixture.exchange("all");
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    let queue = admin
        .bind_queue(&exchange, ExchangeKind::Topic, "bound")
        .await;
    let key = |number: u32| {
        if number.is_multiple_of(3) {
            "unbound"
        } else {
            "bound"
        }
    };
    let rows = (0..3000).map(|number| {
        let event = doc! { "origin": Bson::Null, "state": { "key": key(number) } };
        with(row(format!("{}-{number}", key(number)), 1), "event", event)
    });
    fixture.insert(rows).await;
    let component = Component::new(&fixture.namespace, "pots").labels([Label::created()]);
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        interval: Duration::from_millis(100),
        ..Settings::default()
    };
    let amqp = Amqp::start(&settings)
        .unwrap()
        .exchange(Template::literal(&exchange))
        .exchange_type(ExchangeType::Topic)
        .routing_key("{state.key}".parse().unwrap());
    let service = Outbox::builder(&fixture.database, component, settings);
    let service = service.amqp(&amqp).open().await.unwrap();
    fixture
        .wait_for_rows(3000, doc! { "published": true })
        .await;
    service.shutdown().await;

    let skipped = list(&fixture, "skipped").await;
    let ids = BTreeSet::from_iter(skipped.iter().map(|row| row["id"].as_str().unwrap()));
    assert!(ids.iter().all(|id| id.starts_with("unbound-")), "{ids:?}");
    assert_eq!(ids.len(), 1000);
    admin.delete_queue(&queue).await;
}
