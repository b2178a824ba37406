//! Isolation and reporting of a failing exchange or queue.

use std::time::Duration;

use bson::doc;
use test_support::{
    BrokerAdmin, EVENT, Fixture, Sidecar, TIMEOUT, eventually,
    features::sinks::{wait_output, wait_status},
    row, shared_rabbit, store_test,
};
use tokio::time::sleep;

/// Returns a fixture with the default sink, and an administrator of its broker.
async fn with_broker(interval_ms: u64) -> (Fixture, BrokerAdmin) {
    let fixture = Fixture::empty().await.with_broker().await;
    let fixture = fixture.with("INTERVAL", interval_ms);
    fixture.create_table().await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    (fixture, admin)
}

async fn wait_gauge(sidecar: &Sidecar, gauge: &str, value: u8) {
    let line = format!("{gauge} {value}");
    sidecar.wait_page("/metrics", 200, &line).await;
}

#[store_test(mongodb)]
async fn hung_queue_does_not_block_others() {
    let rabbit = shared_rabbit().await;
    let (fixture, admin) = with_broker(2000).await;
    let healthy = fixture.consumer(EVENT).await;
    let stuck = admin.queue(&fixture.exchange("paid")).await;
    fixture.write(1).await;
    fixture.emit("paid", 1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;

    rabbit.suspend_queue(&stuck).await;
    // Keep writing for longer than the broker tolerates a connection stalled on the hung queue.
    let rounds = 60;
    for round in 1..=rounds {
        fixture.emit("paid", 50).await;
        fixture.write(5).await;
        healthy.wait_for(1 + round * 5, TIMEOUT / 4).await;
        sleep(Duration::from_millis(100)).await;
    }
    assert!(healthy.duplicates().is_empty());

    rabbit.resume_queue(&stuck).await;
    fixture.wait_published().await;
    assert!(admin.depth(&stuck).await as usize > rounds * 50);
    assert!(sidecar.stop().await.success());
}

/// A row has two messages. One goes to a hung queue, and the other is nacked by a full queue.
#[store_test(mongodb)]
async fn nacked_message_retries_while_sibling_hangs() {
    let rabbit = shared_rabbit().await;
    let (fixture, admin) = with_broker(500).await;
    let full = admin.bounded_queue(&fixture.exchange("created"), 1).await;
    let stuck = admin.queue(&fixture.exchange("sync")).await;
    let sidecar = fixture.start_with(&fixture.declaration("labels = ['created', 'sync']"));
    // The first message fills the queue.
    fixture.insert(row(doc! {})).await;
    fixture.wait_published().await;
    rabbit.suspend_queue(&stuck).await;
    fixture.insert(row(doc! {})).await;
    sidecar.wait_for_log(&fixture.exchange("created")).await;

    let healthy = fixture.consumer("created").await;
    admin.delete_queue(&full).await;
    healthy.wait_for(1, TIMEOUT / 4).await;
    rabbit.resume_queue(&stuck).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sqlite)]
async fn full_queue_does_not_flood_other_queues() {
    let (fixture, admin) = with_broker(2000).await;
    let fixture = fixture.with("MAX_IN_FLIGHT", 10);
    let healthy = fixture.consumer(EVENT).await;
    let full = admin.bounded_queue(&fixture.exchange(EVENT), 10).await;
    let total = 400;
    fixture.write(total).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("acquired lanes").await;
    // Count the redeliveries to the healthy queue during 10 s of nacks.
    sleep(Duration::from_secs(10)).await;
    let (count, max_repeats) = (healthy.count(), healthy.max_deliveries());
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

#[store_test(mongodb, sql)]
async fn full_queue_is_reported_as_destination_failure() {
    let (fixture, admin) = with_broker(500).await;
    let healthy = fixture.consumer(EVENT).await;
    let full = admin.bounded_queue(&fixture.exchange(EVENT), 1).await;
    fixture.write(5).await;
    let sidecar = fixture.start();
    healthy.wait_for(5, TIMEOUT).await;
    let failure = eventually(TIMEOUT, "status lists the failure", async || {
        let output = fixture.try_run("status").await.stdout;
        let (_, details) = output.split_once("nack")?;
        details
            .contains("likely cause: ")
            .then(|| details.to_owned())
    })
    .await;
    assert!(failure.contains("likely cause: destination"), "{failure}");
    admin.delete_queue(&full).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn unbound_exchange_is_logged_once() {
    let (fixture, _) = with_broker(500).await;
    fixture.write(100).await;
    let exchange = fixture.exchange(EVENT);
    let sidecar = fixture.start();
    fixture.wait_published().await;
    fixture.write(100).await;
    fixture.wait_published().await;
    let warning = sidecar.wait_for_log("messages wait for one").await;
    assert!(warning.contains(&exchange), "{warning}");
    let component = exchange.strip_suffix(&format!(".{EVENT}")).unwrap();
    let gauge =
        format!("toa_outbox_sink_waiting_messages{{component=\"{component}\",sink=\"amqp\"}}");
    wait_gauge(&sidecar, &gauge, 200).await;

    let consumer = fixture.consumer(EVENT).await;
    consumer.wait_for(200, TIMEOUT).await;
    wait_gauge(&sidecar, &gauge, 0).await;
    assert_eq!(sidecar.logs("messages wait for one").len(), 1);
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn check_and_show_report_unbound_exchange() {
    let (fixture, _) = with_broker(500).await;
    let ids = fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    let issue = format!("1 message to {} waits", fixture.exchange(EVENT));
    wait_output(&fixture, "check", &[&[&issue, "bind a queue"]]).await;
    let output = fixture.run(&["show", &ids[0]]).await;
    output.line("no queue was bound; the message waits for one");
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql)]
async fn failing_exchange_is_reported_and_isolated() {
    let (fixture, admin) = with_broker(500).await;
    let exchange = fixture.exchange("paid");
    admin.declare_internal(&exchange).await;
    let healthy = fixture.consumer(EVENT).await;
    fixture.emit("paid", 50).await;
    fixture.write(50).await;
    let sidecar = fixture.start();
    healthy.wait_for(50, TIMEOUT).await;
    let gauge = format!("toa_outbox_circuit_open{{sink=\"amqp\",partition=\"{exchange}\"}}");
    wait_gauge(&sidecar, &gauge, 1).await;
    sidecar.wait_page("/readyz", 200, "deliveries fail").await;
    let line = sidecar.wait_for_log("delivery failed, backing off").await;
    assert!(
        line.contains(&exchange) && line.contains("internal exchange"),
        "{line}"
    );
    wait_status(&fixture, &[&exchange, "internal exchange"]).await;

    admin.delete_exchange(&exchange).await;
    admin.declare_fanout(&exchange).await;
    fixture.wait_published().await;
    wait_gauge(&sidecar, &gauge, 0).await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sqlite)]
async fn declaration_that_overlaps_a_deletion_is_repeated() {
    // RabbitMQ sets this parameter during a deletion, and ignores declarations while it is set.
    const DELETING: &str = "exchange-delete-in-progress";
    let rabbit = shared_rabbit().await;
    let (fixture, _) = with_broker(500).await;
    let exchange = fixture.exchange(EVENT);
    let start_deletion = ["set_parameter", DELETING, &exchange, "true"];
    rabbit.ctl(&start_deletion).await.unwrap();
    fixture.write(1).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("delivery failed, backing off").await;

    let end_deletion = ["clear_parameter", DELETING, &exchange];
    rabbit.ctl(&end_deletion).await.unwrap();
    fixture.wait_published().await;

    let consumer = fixture.consumer(EVENT).await;
    consumer.wait_for(1, TIMEOUT).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb)]
async fn password_is_not_logged_at_trace_level() {
    let (fixture, _) = with_broker(500).await;
    let consumer = fixture.consumer(EVENT).await;
    fixture.write(1).await;
    let filter = "info,lapin=trace,lapin::io_loop=trace,lapin::frames=trace,amq_protocol=trace";
    let sidecar = fixture.with("LOG_LEVEL", filter).start();
    consumer.wait_for(1, TIMEOUT).await;
    let password_bytes: Vec<String> = b"guest".iter().map(u8::to_string).collect();
    let lines = sidecar.logs(&password_bytes.join(", "));
    assert!(lines.is_empty(), "{lines:#?}");
    assert!(sidecar.logs("lapin").is_empty());
    assert!(sidecar.stop().await.success());
}
