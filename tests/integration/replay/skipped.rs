//! Deliveries that ended without reaching their sink are shown as skipped, and can be replayed.

use std::collections::BTreeSet;

use bson::doc;
use lapin::ExchangeKind;
use serde_json::Value;
use test_support::{
    BrokerAdmin, Fixture, TIMEOUT, eventually,
    features::seeded::{created, due},
    row, store_test, with,
};
use toa_outbox::{Amqp, ExchangeType, Label, Template};

use crate::common::{Behavior, Library, MockSink};

/// The id of the only row in most tests.
const ID: &str = "pot";

async fn replay(fixture: &Fixture, filter: &str) {
    let output = fixture.run(&format!("replay {filter}")).await;
    output.line("replayed 1 row (1 delivery");
}

/// Inserts the row, and waits until nothing is outstanding.
async fn publish(fixture: &Fixture) {
    fixture.insert(created(fixture, ID, 0)).await;
    fixture.wait_published().await;
}

/// Waits until `show` reports this state and replay count for the sink's delivery.
async fn wait_shown(fixture: &Fixture, sink: &str, state: &str, replays: u32) -> Value {
    let description = format!("{sink} is {state} after {replays} replays");
    eventually(TIMEOUT, &description, async || {
        let row = fixture.run(&["show", ID, "--json"]).await.json().remove(0);
        let mut messages = row["messages"].as_array().unwrap().iter();
        let message = messages.find(|message| {
            message["delivery"]["sink"] == sink && message["delivery"]["label"] == "created"
        });
        let delivery = &message.unwrap()["delivery"];
        let is_expected = delivery["state"] == state && delivery["replays"] == replays;
        is_expected.then(|| delivery.clone()).ok_or(row.to_string())
    })
    .await
}

async fn list(fixture: &Fixture, state: &str, sink: &str) -> Vec<Value> {
    fixture
        .list(&format!("--state {state} --sink {sink}"))
        .await
}

async fn assert_skipped(fixture: &Fixture, sink: &str, reason: &str) {
    let delivery = wait_shown(fixture, sink, "skipped", 0).await;
    assert_eq!(delivery["skipReason"], reason);
    let rows = list(fixture, "skipped", sink).await;
    let mut skipped = rows[0]["skipped"].as_array().unwrap().iter();
    assert!(
        skipped.any(|entry| entry["sink"] == sink && entry["reason"] == reason),
        "{rows:?}"
    );
    let delivered = list(fixture, "delivered", sink).await;
    assert!(delivered.is_empty(), "{delivered:?}");
    let output = fixture
        .run(&format!("list --state all --sink {sink}"))
        .await;
    let line = output.line(&format!("skipped: {sink}/created ({reason})"));
    assert!(!line.contains("delivered"), "{line}");
}

async fn assert_replayed(fixture: &Fixture, sink: &str) {
    wait_shown(fixture, sink, "delivered", 1).await;
    assert!(list(fixture, "skipped", sink).await.is_empty());
    assert_eq!(list(fixture, "delivered", sink).await.len(), 1);
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn discarded_dead_letter_is_skipped_and_replayable() {
    let library = Library::new().await.with_cli_timers();
    let (good, till) = (MockSink::default(), MockSink::new(Behavior::Reject));
    let sinks = [("good", &good), ("till", &till)];
    let service = library.service_for("*.created", &sinks).await;
    publish(&library).await;
    library.run(&["discard", ID]).await;
    service.shutdown().await;
    till.set(Behavior::Accept);
    let service = library.service_for("*.created", &sinks).await;

    assert_skipped(&library, "till", "discarded").await;
    replay(&library, ID).await;
    assert_replayed(&library, "till").await;
    assert_eq!((till.replays(), good.delivered()[ID]), (1, 1));
    service.shutdown().await;
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn unwanted_message_is_skipped_and_replayable() {
    let mut library = Library::new().await.with_cli_timers().with_broker().await;
    library.settings.mandatory = Some(false);
    let service = library.open().await;
    publish(&library).await;
    service.shutdown().await;
    let service = library.open().await;
    assert_skipped(&library, "amqp", "unroutable").await;

    let canary = library.try_run("replay --state skipped --canary");
    let output = canary.await.assert_code(1);
    assert!(
        output.stderr.contains("was skipped: unroutable"),
        "{output:?}"
    );

    let consumer = library.consumer("created").await;
    replay(&library, "--state skipped --reason unroutable --canary").await;
    consumer.wait_for(1, TIMEOUT).await;
    wait_shown(&library, "amqp", "delivered", 2).await;
    service.shutdown().await;
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn row_that_predates_a_sink_is_skipped_and_replayable() {
    let library = Library::new().await.with_cli_timers();
    let (early, late) = (MockSink::default(), MockSink::default());
    let sinks = [("early", &early), ("late", &late)];
    let service = library.service_for("*.created", &sinks[..1]).await;
    publish(&library).await;
    service.shutdown().await;
    let service = library.service_for("*.created", &sinks).await;
    assert_skipped(&library, "late", "before start").await;

    // The new sink counts only if it is named.
    assert!(library.list("--state skipped").await.is_empty());
    let listed = &library.list("--state all").await[0];
    assert_eq!(listed["state"], "delivered");
    assert!(!listed.to_string().contains("before start"), "{listed}");

    // This moves `publishedAt` past the registration.
    replay(&library, ID).await;
    assert_replayed(&library, "early").await;
    assert_skipped(&library, "late", "before start").await;

    replay(&library, &format!("{ID} --sink late")).await;
    assert_replayed(&library, "late").await;
    assert_eq!(late.replays(), 1);
    service.shutdown().await;
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn delivery_to_a_removed_sink_is_cancelled_and_replayable() {
    let library = Library::new().await.with_cli_timers();
    let (good, till) = (MockSink::default(), MockSink::new(Behavior::Fail));
    let sinks = [("good", &good), ("till", &till)];
    let service = library.service_for("*.created", &sinks).await;
    library.insert(created(&library, ID, 0)).await;
    library.wait_for_failed(1, 0).await;
    library.wait_recorded("good").await;
    for (sink, state) in [("good", "delivered"), ("till", "retrying")] {
        assert_eq!(list(&library, "all", sink).await[0]["state"], state);
    }
    service.shutdown().await;
    library.run("sinks remove till --force --yes").await;
    let delivery = wait_shown(&library, "till", "skipped", 0).await;
    assert_eq!(delivery["skipReason"], "cancelled");

    till.set(Behavior::Accept);
    let service = library.service_for("*.created", &sinks).await;
    assert_skipped(&library, "till", "cancelled").await;
    replay(&library, &format!("{ID} --sink till")).await;
    assert_replayed(&library, "till").await;
    service.shutdown().await;
}

#[store_test(mongodb, sql, core)]
async fn sink_can_be_paused_resumed_and_removed() {
    let fixture = Fixture::new().await;
    let mut fixture = fixture.with_sink("hook", "").with_sink("other", "");
    fixture.insert(due("first", 0)).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;

    fixture.run("sinks pause hook --reason maintenance").await;
    // A running relay gives no sign of having read the pause, but a new one starts with it.
    assert!(sidecar.stop().await.success());
    let sidecar = fixture.start();
    fixture.insert(due("held", 0)).await;
    fixture.wait_listed("--sink other", 0).await;
    assert_eq!(fixture.received("hook"), ["first"]);

    let status = fixture.run("status").await.stdout;
    let (_, rest) = status.split_once("--circuit ").expect(&status);
    let circuit: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
    let resume = format!("sinks resume hook --circuit {circuit}");
    fixture.run(&resume).await;
    fixture.wait_received("hook", &["held"]).await;
    assert!(sidecar.stop().await.success());

    fixture.config = fixture.sink("other", "");
    fixture.insert(due("orphaned", 0)).await;
    let _sidecar = fixture.start();
    fixture.wait_listed("--sink other", 0).await;
    fixture.assert_fails("sinks remove hook", "--yes").await;
    fixture.run("sinks remove hook --yes").await;
    fixture.wait_published().await;
    assert!(fixture.dead().await.is_empty());
    let cancelled = fixture.list_ids("--state skipped --reason cancelled");
    assert_eq!(cancelled.await, ["orphaned"]);
}

#[store_test(mongodb, sql, core, workers = 2)]
async fn every_replay_increments_the_count() {
    let (library, mock) = (Library::new().await.with_cli_timers(), MockSink::default());
    let service = library.service_for("*.created", &[("till", &mock)]).await;
    publish(&library).await;
    let replay_until = async |behavior, state, replays| {
        mock.set(behavior);
        replay(&library, &format!("{ID} --sink till")).await;
        wait_shown(&library, "till", state, replays).await;
    };
    replay_until(Behavior::Accept, "delivered", 1).await;
    replay_until(Behavior::Accept, "delivered", 2).await;
    replay_until(Behavior::Reject, "dead", 3).await;
    replay_until(Behavior::Reject, "dead", 4).await;
    library.run(&["discard", ID]).await;
    wait_shown(&library, "till", "skipped", 4).await;
    replay_until(Behavior::Accept, "delivered", 5).await;
    assert_eq!(mock.replays(), 3);
    service.shutdown().await;
}

/// The client library attaches returns to the confirms of other messages on the same channel.
#[store_test(mongodb, core, workers = 2)]
async fn only_returned_messages_are_skipped() {
    let mut library = Library::new().await.with_broker().await;
    library.component = library.bare_component().labels([Label::created()]);
    library.settings.mandatory = Some(false);
    let exchange = library.exchange("all");
    let admin = BrokerAdmin::connect(library.amqp()).await;
    let queue = admin.bind_queue(&exchange, ExchangeKind::Topic, "bound");
    let queue = queue.await;
    let rows = (0..3000).map(|number| {
        let key = ["unbound", "bound", "bound"][number % 3];
        let fields = doc! { "_id": format!("{key}-{number}"), "lane": 3 };
        with(row(doc! { "key": key }), fields)
    });
    library.insert_all(rows.collect()).await;
    let amqp = Amqp::start(&library.settings)
        .unwrap()
        .exchange(Template::literal(&exchange))
        .exchange_type(ExchangeType::Topic)
        .routing_key("{state.key}".parse().unwrap());
    let service = library.builder().amqp(&amqp).open().await.unwrap();
    library.wait_published().await;
    service.shutdown().await;

    let ids = BTreeSet::from_iter(library.list_ids("--state skipped").await);
    assert!(ids.iter().all(|id| id.starts_with("unbound-")), "{ids:?}");
    assert_eq!(ids.len(), 1000);
    admin.delete_queue(&queue).await;
}
