//! With default settings, a message that reaches no queue waits for its first consumer.

use std::collections::HashMap;

use bson::doc;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually,
    features::{
        amqp::{wait_depth, with_sink},
        sinks::wait_status,
    },
    id, now_millis, row, store_test, with,
};

use super::on_shared_broker;

const UNROUTABLE: &str = "--state skipped --reason unroutable";
const NO_ISSUES: &str = "No issues found";
const DAY_MILLIS: i64 = 86_400_000;

async fn with_defaults() -> Fixture {
    let fixture = Fixture::new().await.with_broker().await;
    fixture.with_default_timers()
}

/// Waits until `count` messages of the event `name` wait for a consumer.
async fn wait_waiting(fixture: &Fixture, name: &str, count: usize) {
    let filter = format!("--exchange {}", fixture.exchange(name));
    fixture.wait_listed(&filter, count).await;
}

#[store_test(mongodb, sql, core, every_store)]
async fn event_arrives_once_its_first_queue_is_bound() {
    let fixture = with_defaults().await;
    let bound = fixture.consumer("placed").await;
    let sidecar = fixture.start();
    fixture.emit("order_placed", 3).await;
    fixture.emit("placed", 1).await;
    wait_waiting(&fixture, "order_placed", 3).await;

    // Neither retention nor a restart ends the wait, or the warning.
    assert!(sidecar.stop().await.success());
    fixture.expire_rows().await;
    let sidecar = fixture.start().ready().await;
    let exchange = fixture.exchange("order_placed");
    let issue = format!("3 messages to {exchange} wait for a consumer, the oldest for ");
    let check = fixture.run("check").await;
    assert!(check.line(&issue).starts_with("warning"), "{check:?}");
    assert!(fixture.list("--state backlog").await.is_empty());
    let listed = fixture.run("list --state skipped").await.stdout;
    assert_eq!(
        listed.matches("waits for a consumer").count(),
        3,
        "{listed}"
    );

    let late = fixture.consumer("order_placed").await;
    late.wait_for(3, TIMEOUT).await;
    wait_status(&fixture, &[NO_ISSUES]).await;
    fixture.wait_listed("--state skipped", 0).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
    assert_eq!((late.count(), bound.count()), (3, 1));

    fixture.expire_rows().await;
    assert!(fixture.rows().await.is_empty());
}

#[store_test(mongodb, sql)]
async fn library_sends_what_an_earlier_run_left_waiting() {
    let library = on_shared_broker().await;
    let service = library.open().await;
    library.write(2).await;
    wait_waiting(&library, EVENT, 2).await;
    service.shutdown().await;

    let service = library.open().await;
    eventually(TIMEOUT, "the health report has the issue", async || {
        let health = service.health();
        health.issues().iter().any(|it| it.kind() == "unroutable") && health.is_ready()
    })
    .await;
    library.consumer(EVENT).await.wait_for(2, TIMEOUT).await;
    service.shutdown().await;
}

#[store_test(mongodb, sql)]
async fn program_that_exits_at_once_sends_what_waited_for_a_queue() {
    let mut library = on_shared_broker().await;
    // Leaves time for the probe on a busy machine.
    library.settings.shutdown_timeout = TIMEOUT;
    let service = library.open().await;
    library.write(3).await;
    wait_waiting(&library, EVENT, 3).await;
    service.shutdown().await;

    let consumer = library.consumer(EVENT).await;
    library.open().await.shutdown().await;
    consumer.wait_for(3, TIMEOUT).await;
}

/// More than one batch, of which each instance owns some lanes.
#[store_test(mongodb, postgres)]
async fn probes_change_no_row_and_two_instances_send_all() {
    const ROWS: usize = 2500;
    let fixture = Fixture::new().await.with_broker().await;
    let _sidecars = [fixture.start().ready().await, fixture.start().ready().await];
    fixture.write(ROWS).await;
    fixture.wait_published().await;
    let before = fixture.rows().await;

    // The probe of another exchange shows that a round has passed.
    fixture.emit("other", 1).await;
    wait_waiting(&fixture, "other", 1).await;
    fixture.consumer("other").await.wait_for(1, TIMEOUT).await;
    let after = fixture.rows().await;
    let after: HashMap<_, _> = after.iter().map(|row| (id(row), row)).collect();
    assert!(before.iter().all(|row| after[&id(row)] == row));

    fixture.consumer(EVENT).await.wait_for(ROWS, TIMEOUT).await;
}

#[store_test(mongodb, sql)]
async fn forget_ends_the_wait_now_and_in_future() {
    let fixture = with_defaults().await;
    let _sidecar = fixture.start();
    fixture.emit("viewed", 3).await;
    fixture.emit("wanted", 1).await;
    fixture.wait_listed(UNROUTABLE, 4).await;

    let forget = format!("sinks forget amqp {}", fixture.exchange("viewed"));
    wait_status(&fixture, &[&forget]).await;
    fixture.run(&forget).await;
    let status = fixture.run("status").await.stdout;
    assert!(!status.contains(&forget), "{status}");
    wait_waiting(&fixture, "viewed", 0).await;

    fixture.emit("viewed", 2).await;
    fixture.wait_listed(UNROUTABLE, 6).await;
    fixture.expire_rows().await;
    assert_eq!(fixture.rows().await.len(), 1);
    fixture.consumer("wanted").await.wait_for(1, TIMEOUT).await;
}

#[store_test(mongodb, sqlite)]
async fn mandatory_false_ends_the_wait() {
    let fixture = Fixture::new().await.with_broker().await;
    let sidecar = fixture.start();
    fixture.write(2).await;
    wait_waiting(&fixture, EVENT, 2).await;
    assert!(sidecar.stop().await.success());

    let fixture = fixture.with("MANDATORY", false);
    let _sidecar = fixture.start();
    wait_waiting(&fixture, EVENT, 0).await;
    wait_status(&fixture, &[NO_ISSUES]).await;
    fixture.expire_rows().await;
    assert!(fixture.rows().await.is_empty());
}

#[store_test(mongodb, sql)]
async fn wait_of_seven_days_is_an_error() {
    let fixture = with_defaults().await;
    let aged = |name, days| {
        let pending = now_millis() - days * DAY_MILLIS;
        with(event(name, 1), doc! { "pending": pending })
    };
    fixture.insert(aged("recent", 6)).await;
    fixture.insert(aged("old", 8)).await;
    let sidecar = fixture.start();
    fixture.wait_listed(UNROUTABLE, 2).await;

    let check = fixture.try_run("check").await.assert_code(1);
    let line = |name| check.line(&format!("to {} waits", fixture.exchange(name)));
    assert!(line("recent").starts_with("warning"), "{check:?}");
    assert!(line("old").starts_with("error"), "{check:?}");

    eventually(TIMEOUT, "the metric has the age", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        let mut lines = metrics.lines();
        let line = lines.find(|it| it.starts_with("toa_outbox_sink_waiting_age_seconds{"))?;
        let seconds: f64 = line.rsplit_once(' ')?.1.parse().ok()?;
        (seconds > 8.0 * 86_399.0).then_some(())
    })
    .await;
    sidecar.wait_page("/readyz", 200, "").await;
}

#[store_test(mongodb, sql)]
async fn other_sink_has_the_event_and_does_not_get_it_again() {
    let mut fixture = Fixture::new().await.with_broker().await;
    fixture.add_sink("hook", "");
    let _sidecar = fixture.start().ready().await;
    let ids = fixture.write(3).await;
    wait_waiting(&fixture, EVENT, 3).await;
    fixture
        .wait_listed("--state delivered --sink hook", 3)
        .await;
    assert_eq!(fixture.list("--state all").await.len(), 3);

    fixture.run(&["discard", &ids[0]]).await;
    fixture.consumer(EVENT).await.wait_for(2, TIMEOUT).await;
    fixture
        .wait_listed("--state delivered --sink amqp", 2)
        .await;
    assert_eq!(fixture.received("hook").len(), 3);
}

#[store_test(mongodb)]
async fn each_label_of_a_change_waits_for_its_own_consumer() {
    let mut fixture = Fixture::new().await.with_broker().await;
    fixture.declare("labels = ['created', 'sync']");
    let _sidecar = fixture.start();
    fixture.insert_all(vec![row(doc! {}), row(doc! {})]).await;
    wait_waiting(&fixture, "sync", 2).await;

    fixture.consumer("created").await.wait_for(2, TIMEOUT).await;
    wait_waiting(&fixture, "created", 0).await;
    fixture.wait_published().await;
    fixture.expire_rows().await;
    fixture.consumer("sync").await.wait_for(2, TIMEOUT).await;
}

#[store_test(mongodb, sql)]
async fn waiting_messages_follow_a_new_exchange_and_pattern() {
    let (mut fixture, admin) = with_sink("").await;
    let sidecar = fixture.start();
    fixture.write(3).await;
    wait_waiting(&fixture, EVENT, 3).await;
    assert!(sidecar.stop().await.success());

    let exchange = fixture.exchange("moved");
    let queue = admin.queue(&exchange).await;
    fixture.config += &format!("exchange = '{exchange}'\nevents = ['*.{EVENT}']\n");
    let _sidecar = fixture.start();
    wait_depth(&admin, &queue, 3).await;
    fixture.wait_listed("--state skipped", 0).await;
}

#[store_test(mongodb, sql)]
async fn removing_the_sink_counts_and_cancels_its_waiting_messages() {
    let fixture = Fixture::new().await.with_broker().await;
    let sidecar = fixture.start();
    fixture.write(3).await;
    wait_waiting(&fixture, EVENT, 3).await;
    assert!(sidecar.stop().await.success());

    fixture
        .assert_fails("sinks remove amqp --force", "3 rows would never be sent")
        .await;
    fixture.run("sinks remove amqp --force --yes").await;
    let cancelled = fixture.list("--state skipped --reason cancelled").await;
    assert_eq!(cancelled.len(), 3);
    fixture.expire_rows().await;
    assert!(fixture.rows().await.is_empty());
}
