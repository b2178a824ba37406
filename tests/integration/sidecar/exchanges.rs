//! Isolation and reporting of a failing exchange or queue.

use std::time::Duration;

use lapin::ExchangeKind;
use test_support::{BrokerAdmin, Sidecar, TIMEOUT, eventually, servers};
use tokio::{
    process::Command,
    time::{Instant, sleep, sleep_until},
};

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

/// Starts a sidecar with the health server enabled.
fn start(fixture: &Fixture) -> Sidecar {
    let mut settings = fixture.settings();
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    Sidecar::start(&settings)
}

/// Waits until the response to `GET path` contains `text`.
async fn wait_for_body(sidecar: &Sidecar, path: &str, text: &str) {
    eventually(TIMEOUT, &format!("{path} contains {text:?}"), async || {
        sidecar.get(path).await.1.contains(text)
    })
    .await;
}

/// Runs a CLI command and returns its stdout.
async fn cli(fixture: &Fixture, args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.args(args).env("TOA_ATOMICITY_INTERVAL", "300");
    command
        .env("TOA_OUTBOX_MONGODB", &fixture.mongodb)
        .env("TOA_OUTBOX_AMQP", &fixture.amqp);
    let output = command.output().await.unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test]
async fn hung_queue_does_not_block_others() {
    let rabbit = &servers().await.rabbit;
    let fixture = Fixture::with_servers(servers().await.mongo, &rabbit.uri()).await;
    let fixture = fixture.with_slow_timers();
    let healthy = fixture.consumer().await;
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let stuck = admin.queue(&fixture.exchange("updated")).await;
    fixture.write(1).await;
    fixture.update(1).await;
    let sidecar = fixture.sidecar();
    fixture.wait_published().await;

    rabbit.suspend_queue(&stuck).await;
    // Keep writing for longer than the broker tolerates a connection stalled on the hung queue.
    let rounds = 60;
    let mut slowest = Duration::ZERO;
    for round in 1..=rounds {
        fixture.update(50).await;
        let start = Instant::now();
        fixture.write(5).await;
        healthy.wait_for(1 + round * 5, TIMEOUT / 4).await;
        slowest = slowest.max(start.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    println!("the slowest round took {slowest:?}");
    assert!(healthy.duplicates().is_empty());

    rabbit.resume_queue(&stuck).await;
    fixture.wait_published().await;
    assert!(admin.depth(&stuck).await as usize > rounds * 50);
    assert!(sidecar.stop().await.success());
}

/// A row has two messages. One goes to a hung queue, and the other is nacked by a full queue.
#[tokio::test]
async fn nacked_message_retries_while_sibling_hangs() {
    let rabbit = &servers().await.rabbit;
    let fixture = WebhookFixture::with_base(
        Fixture::with_servers(servers().await.mongo, &rabbit.uri()).await,
    )
    .await;
    let base = &fixture.base;
    let admin = BrokerAdmin::connect(&rabbit.uri()).await;
    let full = admin.bounded_queue(&base.exchange("created"), 1).await;
    let stuck = admin.queue(&base.exchange("sync")).await;
    let sidecar = fixture.start_with_broker(&fixture.component("\"created\", \"sync\"", ""));
    // The first message fills the queue.
    base.write(1).await;
    base.wait_published().await;
    rabbit.suspend_queue(&stuck).await;
    base.write(1).await;
    eventually(TIMEOUT, "the nack is logged", async || {
        !sidecar.logs(&base.exchange("created")).is_empty()
    })
    .await;

    let healthy = base.consumer().await;
    admin.delete_queue(&full).await;
    healthy.wait_for(1, TIMEOUT / 4).await;
    rabbit.resume_queue(&stuck).await;
    base.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn full_queue_does_not_flood_other_queues() {
    let fixture = Fixture::shared().await.with_slow_timers();
    let healthy = fixture.consumer().await;
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    let full = admin.bounded_queue(&fixture.exchange("created"), 10).await;
    let total = 400;
    fixture.write(total).await;
    let mut settings = fixture.settings();
    settings.push(("MAX_IN_FLIGHT", "10".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.wait_for_lanes(&sidecar).await;
    // Count the redeliveries to the healthy queue during 10 s of nacks.
    sleep_until(Instant::now() + Duration::from_secs(10)).await;
    let (count, max_repeats) = (healthy.count(), healthy.max_deliveries());
    println!("{count} deliveries, at most {max_repeats} of one message");
    assert!(
        count <= total + 50 && max_repeats <= 8,
        "{count} deliveries, at most {max_repeats} of one message"
    );

    admin.delete_queue(&full).await;
    fixture.wait_published().await;
    healthy.wait_for(total, TIMEOUT).await;
    assert_eq!(healthy.distinct(), total);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn full_queue_is_reported_as_destination_failure() {
    let fixture = Fixture::shared().await;
    let healthy = fixture.consumer().await;
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    let full = admin.bounded_queue(&fixture.exchange("created"), 1).await;
    fixture.write(5).await;
    let sidecar = start(&fixture);
    healthy.wait_for(5, TIMEOUT).await;
    let mut failure = String::new();
    eventually(TIMEOUT, "status lists the failure", async || {
        let output = cli(&fixture, &["status"]).await;
        let line = output
            .lines()
            .skip_while(|line| !line.starts_with("DELIVERIES"))
            .find(|line| line.contains("nack"));
        failure = line.unwrap_or_default().to_owned();
        !failure.is_empty()
    })
    .await;
    assert!(failure.contains("destination"), "{failure}");
    admin.delete_queue(&full).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn unbound_exchange_is_logged_once() {
    let fixture = Fixture::shared().await;
    fixture.write(100).await;
    let exchange = fixture.exchange("created");
    let sidecar = start(&fixture);
    fixture.wait_published().await;
    fixture.write(100).await;
    fixture.wait_published().await;
    let warning = format!("exchange {exchange} has no queue, messages are dropped");
    sidecar.wait_for_log(&warning).await;
    assert_eq!(sidecar.logs(&warning).len(), 1);
    let gauge = format!("toa_outbox_exchange_without_queue{{exchange=\"{exchange}\"}}");
    wait_for_body(&sidecar, "/metrics", &format!("{gauge} 1")).await;
    wait_for_body(&sidecar, "/readyz", &exchange).await;

    let consumer = fixture.consumer().await;
    fixture.write(1).await;
    consumer.wait_for(1, TIMEOUT).await;
    wait_for_body(&sidecar, "/metrics", &format!("{gauge} 0")).await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn check_and_show_report_unbound_exchange() {
    let fixture = Fixture::shared().await;
    let ids = fixture.write(1).await;
    let sidecar = start(&fixture);
    fixture.wait_published().await;
    let prefix = format!("exchange {}", fixture.exchange("created"));
    eventually(TIMEOUT, "`check` reports the exchange", async || {
        let output = cli(&fixture, &["check"]).await;
        output
            .lines()
            .any(|line| line.contains(&prefix) && line.contains("no queue"))
    })
    .await;
    let output = cli(&fixture, &["show", &ids[0]]).await;
    assert!(
        output.contains(&format!("{prefix}: it has no queue")),
        "{output}"
    );
    assert!(sidecar.stop().await.success());
}

/// Creates a fixture whose `updated` exchange already exists with the wrong type.
async fn with_wrong_exchange() -> (Fixture, BrokerAdmin) {
    let fixture = Fixture::shared().await;
    let admin = BrokerAdmin::connect(&fixture.amqp).await;
    let exchange = fixture.exchange("updated");
    admin.declare_exchange(&exchange, ExchangeKind::Topic).await;
    (fixture, admin)
}

#[tokio::test]
async fn failing_exchange_is_reported_and_isolated() {
    let (fixture, admin) = with_wrong_exchange().await;
    let created = fixture.consumer().await;
    fixture.update(50).await;
    fixture.write(50).await;
    let sidecar = start(&fixture);
    created.wait_for(50, TIMEOUT).await;
    let exchange = fixture.exchange("updated");
    let gauge = format!("toa_outbox_circuit_open{{sink=\"amqp\",partition=\"{exchange}\"}}");
    wait_for_body(&sidecar, "/metrics", &format!("{gauge} 1")).await;
    wait_for_body(&sidecar, "/readyz", &exchange).await;
    let line = sidecar.wait_for_log("delivery failed, backing off").await;
    assert!(
        line.contains(&exchange) && line.contains("durable fanout"),
        "{line}"
    );

    admin.delete_exchange(&exchange).await;
    fixture.wait_published().await;
    wait_for_body(&sidecar, "/metrics", &format!("{gauge} 0")).await;
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn status_reports_failing_exchange() {
    let (fixture, _admin) = with_wrong_exchange().await;
    fixture.update(1).await;
    let sidecar = start(&fixture);
    let exchange = fixture.exchange("updated");
    wait_for_body(&sidecar, "/readyz", &exchange).await;
    eventually(TIMEOUT, "`status` reports the exchange", async || {
        let output = cli(&fixture, &["status"]).await;
        let is_match = |line: &str| line.contains(&exchange) && line.contains("durable fanout");
        output.lines().any(is_match)
    })
    .await;
    assert!(sidecar.stop().await.success());
}

/// At trace level, lapin logs every frame as a list of bytes, including the credentials.
#[tokio::test]
async fn password_is_not_logged_at_trace_level() {
    let fixture = Fixture::shared().await;
    let consumer = fixture.consumer().await;
    fixture.write(1).await;
    let mut settings = fixture.settings();
    let filter = "info,lapin=trace,lapin::io_loop=trace,lapin::frames=trace,amq_protocol=trace";
    settings.push(("LOG_LEVEL", filter.into()));
    let sidecar = Sidecar::start(&settings);
    consumer.wait_for(1, TIMEOUT).await;
    let password_bytes: Vec<String> = b"guest".iter().map(u8::to_string).collect();
    let lines = sidecar.logs(&password_bytes.join(", "));
    assert!(lines.is_empty(), "{lines:#?}");
    assert!(sidecar.logs("lapin").is_empty());
    assert!(sidecar.stop().await.success());
}
