//! What `check` says about queues and topics.

use test_support::{Reply, WebhookServer, aws::Emulator, store_test};

use super::{create_topic, scripted::addresses, subscribe, table, with_sinks};

#[store_test(mongodb, sqlite, nightly)]
async fn check_finds_missing_destinations_and_subscribers() {
    let moto = Emulator::moto().await;
    let queue = moto.create_queue("other").await.replace("other", "orders");
    let topic = create_topic(&moto, "other")
        .await
        .replace("other", "orders");
    let sinks = table("queue", &queue, "")
        + &table("topic", &topic, "")
        + &table("each", &format!("{topic}-{{payload.country}}"), "");
    let fixture = with_sinks(&moto.endpoint(), &sinks).await;

    let output = fixture.try_run("check").await.assert_code(1);
    for remedy in [
        "create the queue",
        "create the topic",
        "depends on the event",
    ] {
        assert!(output.stdout.contains(remedy), "{}", output.stdout);
    }

    moto.create_queue("orders").await;
    create_topic(&moto, "orders").await;
    let output = fixture.run("check").await;
    assert!(output.line("sink queue,").contains("exists"));
    assert!(
        output
            .line("sink topic,")
            .contains("no confirmed subscription")
    );

    subscribe(&moto, &topic, "billing", false).await;
    let output = fixture.run("check").await;
    assert!(output.line("sink topic,").contains("exists"));
}

#[store_test(sqlite, nightly)]
async fn check_passes_with_only_the_permission_to_send() {
    let server = WebhookServer::start().await;
    server.respond_with(|_| Reply::body(403, r#"{"__type": "AccessDeniedException"}"#));
    let fixture = with_sinks(&server.url(""), &table("bus", &addresses("orders")[0], "")).await;

    let output = fixture.run("check").await;
    assert!(
        output.stdout.contains("sqs:GetQueueAttributes"),
        "{}",
        output.stdout
    );
}
