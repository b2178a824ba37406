//! Health endpoints and metrics while the broker, an exchange or the store is failing.

use bson::doc;
use test_support::{
    BrokerAdmin, EVENT, Fixture, Proxy, Sidecar, TIMEOUT, TestConsumer, eventually,
    exclusive_mongo, exclusive_rabbit, features::health::metric, row, shared_rabbit, store_test,
};
use tokio::time::{Instant, timeout};

const AMQP_READY: &str = "sink amqp: ok: ready";
const BACKLOG: &str = "toa_outbox_backlog_rows{";
const AGE: &str = "toa_outbox_backlog_age_seconds{";

/// Waits until the first series that starts with `prefix` is as expected, and returns its value.
async fn wait_metric(sidecar: &Sidecar, prefix: &str, is_expected: impl Fn(f64) -> bool) -> f64 {
    eventually(TIMEOUT, prefix, async || {
        let value = metric(&sidecar.get("/metrics").await.1, prefix);
        let expected = value.filter(|value| is_expected(*value));
        expected.ok_or(format!("found {value:?}"))
    })
    .await
}

/// Starts a sidecar that has published one row to the broker at `uri`.
async fn start(uri: &str) -> (Fixture, TestConsumer, Sidecar) {
    let fixture = Fixture::new().await.with("AMQP", uri);
    let fixture = fixture.with_timers(2000, 2000);
    // Without a queue, publishing the row would leave a warning about dropped messages.
    let consumer = fixture.consumer(EVENT).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    (fixture, consumer, sidecar)
}

#[store_test(mongodb, nightly)]
async fn broker_outage_fails_readiness_but_not_liveness() {
    let rabbit = exclusive_rabbit().await;
    // Missed AMQP heartbeats would reveal the outage only after the wait below has timed out.
    let (_fixture, _consumer, sidecar) = start(&(rabbit.uri() + "?heartbeat=60")).await;
    sidecar.wait_page("/readyz", 200, AMQP_READY).await;
    rabbit.kill().await;
    let cause = "sink amqp: failed: not connected";
    sidecar.wait_page("/readyz", 503, cause).await;
    assert_eq!(sidecar.get("/livez").await.0, 200);
    rabbit.restart().await;
    sidecar.wait_page("/readyz", 200, AMQP_READY).await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, nightly)]
async fn blocked_broker_is_reported_with_bounded_memory() {
    let rabbit = exclusive_rabbit().await;
    let (fixture, consumer, sidecar) = start(&rabbit.uri()).await;
    rabbit.block().await;
    fixture.write(100).await;
    sidecar.wait_page("/readyz", 503, "sink amqp: failed").await;
    let cause = "RabbitMQ is blocking";
    sidecar.wait_page("/api/status", 200, cause).await;
    let before = sidecar.memory();
    for _ in 0..20 {
        fixture.write(1000).await;
    }
    wait_metric(&sidecar, BACKLOG, |rows| rows == 20_100.0).await;
    wait_metric(&sidecar, "toa_outbox_blocked ", |it| it == 1.0).await;
    let growth = sidecar.memory().saturating_sub(before);
    assert!(growth < 32 * 1024, "{growth} KiB more for 20 000 rows");
    let group = fixture.store.groups().await.remove(0);
    let members = group.get_array("members").unwrap();
    let routes = members[0].as_document().unwrap().get_array("routes");
    assert!(
        members.len() == 1 && !routes.unwrap().is_empty(),
        "the sidecar should keep its membership: {group}"
    );
    rabbit.unblock().await;
    sidecar.wait_page("/readyz", 200, AMQP_READY).await;
    consumer.wait_for(20_101, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn deleted_exchange_does_not_delay_others() {
    let rabbit = shared_rabbit().await;
    let proxy = Proxy::start(rabbit.port()).await;
    let proxy_uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let good = Fixture::empty().await;
    let (bad, good) = (good.sibling("cups_outbox"), good.with("AMQP", proxy_uri));
    let write = async |fixture: &Fixture, count| {
        let rows = (0..count).map(|_| row(doc! { "material": "glass" }));
        fixture.insert_all(rows.collect()).await;
    };
    let exchange = bad.exchange("created");
    write(&bad, 1).await;
    write(&good, 1).await;
    let consumer = TestConsumer::bind(&rabbit.uri(), &good.exchange("created")).await;
    // The relay would recreate an exchange that has never had a consumer.
    let early_consumer = TestConsumer::bind(&rabbit.uri(), &exchange).await;
    let sidecar = good.start();
    consumer.wait_for(1, TIMEOUT).await;
    early_consumer.wait_for(1, TIMEOUT).await;
    for fixture in [&good, &bad] {
        fixture.wait_published().await;
    }

    proxy.hold_responses();
    write(&good, 100).await;
    // Further batches wait, because opening their channels needs a response too.
    consumer.wait_for(2, TIMEOUT).await;
    assert_eq!(good.unpublished().await, 100, "nothing is confirmed");
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    admin.delete_exchange(&exchange).await;
    let start = Instant::now();
    write(&bad, 20).await;
    write(&good, 100).await;
    proxy.release_responses();
    consumer.wait_for(201, TIMEOUT).await;
    good.wait_published().await;
    // Meanwhile, polls keep retrying the rows for the deleted exchange.
    for round in 1..=10 {
        write(&good, 10).await;
        consumer.wait_for(201 + round * 10, TIMEOUT).await;
    }
    assert!(sidecar.logs("lost the connection").is_empty());
    assert_eq!(bad.unpublished().await, 20);
    eventually(TIMEOUT, "the missing exchange is logged", async || {
        sidecar.logs(&exchange).concat().contains("NOT_FOUND")
    })
    .await;

    // Hold the retries, because the exchange drops messages until its queue is bound.
    proxy.blackhole();
    let late_consumer = TestConsumer::bind(&rabbit.uri(), &exchange).await;
    proxy.restore();
    late_consumer.wait_for(20, TIMEOUT).await;
    bad.wait_published().await;
    // Up to eight concurrent batches fail before the breaker opens. Its backoff then admits three
    // probes in the first second, and two in each further one.
    let (closed, elapsed) = (rabbit.missing_exchange_errors(&exchange), start.elapsed());
    let allowed = 1..=8 + 3 + 2 * elapsed.as_secs() as usize;
    assert!(allowed.contains(&closed), "{closed} in {elapsed:?}");
    assert!(sidecar.stop().await.success());
}

/// Alerts depend on the backlog age, so it must keep growing without indexes, broker or database.
#[store_test(mongodb, nightly)]
async fn backlog_age_is_reported_without_index_or_mongodb() {
    let fixture = Fixture::empty().await.with_short_lease();
    let mut fixture = fixture.with("AUTO_MIGRATE", 0);
    let proxy = fixture.proxy_store().await;
    fixture.write(3).await;
    let sidecar = fixture.with("AMQP", "amqp://127.0.0.1:1").start();
    wait_metric(&sidecar, BACKLOG, |rows| rows == 3.0).await;
    wait_metric(&sidecar, AGE, |age| age > 1.0).await;
    proxy.blackhole();
    let before = wait_metric(&sidecar, AGE, |_| true).await;
    wait_metric(&sidecar, AGE, |age| age > before + 15.0).await;
}

/// An unreadable backlog must not be reported as empty: a row may have been written right after the
/// last successful query.
#[store_test(mongodb, postgres, mysql, mariadb, nightly)]
async fn backlog_age_grows_while_the_store_is_unresponsive() {
    let mut fixture = Fixture::new().await.with_short_lease();
    fixture.add_sink("hook", "");
    let proxy = fixture.proxy_store().await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    wait_metric(&sidecar, AGE, |age| age == 0.0).await;
    proxy.blackhole();
    wait_metric(&sidecar, AGE, |age| age > 15.0).await;
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(metrics.contains("state=\"healthy\"} 0"), "{metrics}");
    proxy.restore();
    wait_metric(&sidecar, AGE, |age| age < 1.0).await;
}

#[store_test(mongodb)]
async fn failing_polls_fail_readiness() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_sink("hook", "");
    fixture.write(1).await;
    let sidecar = fixture.start().ready().await;
    fixture.wait_published().await;

    let namespace = fixture.collection().namespace().to_string();
    let data = doc! { "failCommands": ["find"], "namespace": &namespace, "errorCode": 8 };
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;
    // A late heartbeat can fail readiness too, so wait for this cause.
    eventually(TIMEOUT, "/readyz reports the failing poll", async || {
        let (status, body) = sidecar.get("/readyz").await;
        status == 503 && body.contains("relay: failed") && body.contains(&namespace)
    })
    .await;
    assert_eq!(sidecar.get("/livez").await.0, 200);

    mongo.clear_fail_point().await;
    sidecar.ready().await;
}

/// Resolvers answer for `.invalid` without asking a server.
#[tokio::test]
async fn probes_answer_while_the_store_name_does_not_resolve() {
    let settings = vec![
        ("STORE", "mongodb+srv://db.nowhere.invalid/shop".to_owned()),
        ("LISTEN", "127.0.0.1:0".to_owned()),
    ];
    let sidecar = Sidecar::start_with_config(settings, "[[sink]]\nname = 'log'\nkind = 'stdout'");
    sidecar.wait_for_log("waiting for the database").await;

    let live = timeout(TIMEOUT, sidecar.get("/livez")).await;
    assert_eq!(live.expect("no response").0, 200);
    sidecar.wait_page("/readyz", 503, "nowhere.invalid").await;
    sidecar
        .wait_page("/", 503, "waiting for the database")
        .await;
    assert!(sidecar.stop().await.success());
}
