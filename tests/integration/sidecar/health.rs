//! Health endpoints and metrics while the broker, an exchange or MongoDB is failing.

use std::time::Duration;

use bson::doc;
use test_support::{
    BrokerAdmin, Proxy, Rabbit, ReplicaSet, Sidecar, TIMEOUT, TestConsumer, eventually, servers,
};
use tokio::time::Instant;

use crate::sidecar::fixture::Fixture;

/// Creates a fixture with a private broker and one row.
async fn setup() -> (Rabbit, Fixture) {
    let rabbit = Rabbit::start().await;
    let fixture = Fixture::with_servers(servers().await.mongo, &rabbit.uri())
        .await
        .with_slow_timers();
    fixture.write(1).await;
    (rabbit, fixture)
}

fn start(fixture: &Fixture) -> Sidecar {
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    Sidecar::start(&settings)
}

/// Waits until `/readyz` returns `status` with `text` in its body.
async fn wait_for_readyz(sidecar: &Sidecar, status: u16, text: &str) {
    eventually(
        TIMEOUT,
        &format!("/readyz is {status}, {text}"),
        async || {
            let (actual, body) = sidecar.get("/readyz").await;
            if actual == status && body.contains(text) {
                Ok(())
            } else {
                Err(format!("{actual} {body:?}"))
            }
        },
    )
    .await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn broker_outage_fails_readiness_but_not_liveness() {
    let (rabbit, mut fixture) = setup().await;
    // Without a queue, publishing the row would leave a warning about dropped messages.
    let _consumer = fixture.consumer().await;
    // Missed AMQP heartbeats would reveal the outage only after the wait below has timed out.
    fixture.amqp.push_str("?heartbeat=60");
    let sidecar = start(&fixture);
    fixture.wait_published().await;
    wait_for_readyz(&sidecar, 200, "sink amqp: ok: ready").await;
    rabbit.kill().await;
    wait_for_readyz(&sidecar, 503, "sink amqp: failed: not connected").await;
    assert_eq!(sidecar.get("/livez").await.0, 200);
    rabbit.restart().await;
    wait_for_readyz(&sidecar, 200, "sink amqp: ok: ready").await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn blocked_broker_is_reported_with_bounded_memory() {
    let (rabbit, fixture) = setup().await;
    let consumer = fixture.consumer().await;
    let sidecar = start(&fixture);
    fixture.wait_published().await;
    rabbit.block().await;
    fixture.write(100).await;
    wait_for_readyz(&sidecar, 503, "sink amqp: failed: RabbitMQ is blocking").await;
    let before = sidecar.memory();
    for _ in 0..20 {
        fixture.write(1000).await;
    }
    eventually(
        TIMEOUT,
        "metrics report the backlog and the blocked broker",
        async || {
            let (_, metrics) = sidecar.get("/metrics").await;
            let is_backlog = |line: &str| {
                line.starts_with("toa_outbox_unpublished_rows{") && line.ends_with(" 20100")
            };
            metrics.lines().any(is_backlog) && metrics.contains("toa_outbox_blocked 1")
        },
    )
    .await;
    let growth = sidecar.memory().saturating_sub(before);
    assert!(growth < 32 * 1024, "{growth} KiB more for 20 000 rows");
    let groups = fixture
        .database
        .collection::<bson::Document>("outbox_members");
    let group = groups
        .find_one(doc! { "_id": "amqp" })
        .await
        .unwrap()
        .unwrap();
    let members = group.get_array("members").unwrap();
    let routes = members[0]
        .as_document()
        .unwrap()
        .get_array("routes")
        .unwrap();
    assert!(
        members.len() == 1 && !routes.is_empty(),
        "the sidecar should keep its membership: {group}"
    );
    rabbit.unblock().await;
    wait_for_readyz(&sidecar, 200, "sink amqp: ok: ready").await;
    consumer.wait_for(20_101, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn deleted_exchange_does_not_delay_others() {
    let (mongo, rabbit) = (servers().await.mongo, &servers().await.rabbit);
    let proxy = Proxy::start(rabbit.port()).await;
    let proxy_uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port());
    let good = Fixture {
        // A lease expiry on a busy machine would cause a reconnect and fail the test.
        heartbeat: Duration::from_secs(2),
        ..Fixture::with_servers(mongo, &proxy_uri).await
    };
    // Share the database, so that one sidecar relays both outboxes.
    let bad = Fixture {
        database: good.database.clone(),
        mongodb: good.mongodb.clone(),
        ..Fixture::with_servers(mongo, &proxy_uri).await
    };
    let exchange = bad.exchange("created");
    bad.write(1).await;
    good.write(1).await;
    let consumer = good.consumer_at(&rabbit.uri()).await;
    let sidecar = start(&good);
    consumer.wait_for(1, TIMEOUT).await;
    for fixture in [&good, &bad] {
        fixture.wait_published().await;
    }

    proxy.hold_responses();
    good.write(100).await;
    // Further batches wait, because opening their channels needs a response too.
    consumer.wait_for(2, TIMEOUT).await;
    assert_eq!(
        good.unpublished().await,
        100,
        "rows should still be unconfirmed"
    );
    BrokerAdmin::connect(&rabbit.uri())
        .await
        .delete_exchange(&exchange)
        .await;
    let start = Instant::now();
    bad.write(20).await;
    good.write(100).await;
    proxy.release_responses();
    consumer.wait_for(201, TIMEOUT).await;
    good.wait_published().await;
    // Meanwhile, polls keep retrying the rows for the deleted exchange.
    for round in 1..=10 {
        good.write(10).await;
        let sent = 201 + round * 10;
        consumer.wait_for(sent, TIMEOUT).await;
    }
    assert!(sidecar.logs("lost the connection").is_empty());
    assert_eq!(
        bad.unpublished().await,
        20,
        "rows for the deleted exchange should stay outstanding"
    );
    eventually(TIMEOUT, "the missing exchange is logged", async || {
        sidecar
            .logs(&exchange)
            .iter()
            .any(|line| line.contains("NOT_FOUND"))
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
    let (closed, allowed) = (
        rabbit.missing_exchange_errors(&exchange),
        8 + 3 + 2 * start.elapsed().as_secs(),
    );
    assert!(
        closed > 0 && closed as u64 <= allowed,
        "{closed} in {:?}",
        start.elapsed()
    );
    assert!(sidecar.stop().await.success());
}

/// Alerts depend on the backlog age, so it must keep growing without indexes, broker or database.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn backlog_age_is_reported_without_index_or_mongodb() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, "amqp://127.0.0.1:1").await;
    fixture.write(3).await;
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    settings.push(("AUTO_MIGRATE", "0".into()));
    let sidecar = Sidecar::start(&settings);
    eventually(TIMEOUT, "the backlog is three rows", async || {
        let backlog = metric(&sidecar, "toa_outbox_unpublished_rows{").await;
        backlog == Some(3.0)
    })
    .await;
    let age = async || metric(&sidecar, "toa_outbox_oldest_unpublished_seconds{").await;
    eventually(TIMEOUT, "the backlog age exceeds 1 s", async || {
        age().await.is_some_and(|age| age > 1.0)
    })
    .await;
    mongo.pause(0);
    let before = age().await.unwrap();
    eventually(TIMEOUT, "the backlog age keeps growing", async || {
        age().await.is_some_and(|age| age > before + 15.0)
    })
    .await;
    mongo.resume(0);
}

/// An unreadable backlog must not be reported as empty: a row may have been written right after the
/// last successful query.
#[tokio::test]
#[ignore = "starts its own servers"]
async fn backlog_age_grows_while_mongodb_is_unresponsive() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    fixture.write(1).await;
    let sidecar = start(&fixture);
    fixture.wait_published().await;
    let age = async || metric(&sidecar, "toa_outbox_oldest_unpublished_seconds{").await;
    eventually(TIMEOUT, "the backlog age is 0", async || {
        age().await == Some(0.0)
    })
    .await;
    mongo.pause(0);
    eventually(TIMEOUT, "the backlog age exceeds 15 s", async || {
        age().await.is_some_and(|age| age > 15.0)
    })
    .await;
    let (_, metrics) = sidecar.get("/metrics").await;
    assert!(metrics.contains("state=\"healthy\"} 0"), "{metrics}");
    mongo.resume(0);
    eventually(TIMEOUT, "the backlog age drops below 1 s", async || {
        age().await.is_some_and(|age| age < 1.0)
    })
    .await;
}

async fn metric(sidecar: &Sidecar, name: &str) -> Option<f64> {
    let (_, metrics) = sidecar.get("/metrics").await;
    let line = metrics.lines().find(|line| line.starts_with(name))?;
    line.rsplit_once(' ')?.1.parse().ok()
}

#[tokio::test]
async fn failing_polls_fail_readiness() {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::with_servers(&mongo, &servers().await.rabbit.uri()).await;
    fixture.write(1).await;
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.wait_published().await;
    let is_ready = async || sidecar.get("/readyz").await.0 == 200;
    eventually(TIMEOUT, "the sidecar is ready", async || is_ready().await).await;

    let namespace = fixture.rows().namespace().to_string();
    let data = doc! { "failCommands": ["find"], "namespace": &namespace, "errorCode": 8 };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;
    // A late heartbeat can fail readiness too, so wait for this cause.
    eventually(TIMEOUT, "/readyz reports the failing poll", async || {
        let (status, body) = sidecar.get("/readyz").await;
        status == 503 && body.contains("relay: failed") && body.contains(&namespace)
    })
    .await;
    assert_eq!(sidecar.get("/livez").await.0, 200);

    mongo.clear_fail_point().await;
    eventually(TIMEOUT, "the sidecar recovers", async || is_ready().await).await;
}
