//! The inboxes, with messages from SQS, directly and through SNS.

use serde_json::json;
use test_support::{aws::Emulator, store_test};
use toa_outbox::aws_sdk_sqs::Client;

use super::Relayed;
use crate::sinks::aws::{create_topic, sdk_config, subscribe, table};

#[store_test(mongodb, third_party)]
async fn inboxes_accept_messages_of_queues_and_topics() {
    let moto = Emulator::moto().await;
    let topic = create_topic(&moto, "shop").await;
    let mut sinks = table("topic", &topic, "");

    // Each reader has a queue of its own for each way that a message can take.
    let mut create_queues = async |reader: &str| {
        let direct = moto.create_queue(reader).await;
        let foreign = json!({ "QueueUrl": direct, "MessageBody": "{}" });
        moto.call("sqs", "send_message", foreign).await;
        sinks += &table(reader, &direct, "");

        let raw = subscribe(&moto, &topic, &format!("{reader}-raw"), true).await;
        let wrapped = subscribe(&moto, &topic, &format!("{reader}-wrapped"), false).await;
        [direct, raw, wrapped]
    };
    let rust_queues = create_queues("rust").await;
    let package_queues = create_queues("packages").await;
    let relayed = Relayed::with_settings(&sinks, moto.env()).await;

    let client = Client::new(&sdk_config(&moto.endpoint()).await);
    let mut messages = Vec::new();
    for queue in rust_queues {
        let request = client
            .receive_message()
            .queue_url(queue)
            .message_attribute_names("All")
            .visibility_timeout(3600);
        while let Some(batch) = request.clone().send().await.unwrap().messages
            && !batch.is_empty()
        {
            messages.extend(batch);
        }
    }
    assert!(messages.len() > 3 * super::EVENTS);
    relayed.assert_rust_inbox_accepts(&messages).await;

    let mut messages = Vec::new();
    for queue in package_queues {
        messages.extend(moto.receive(&queue).await);
    }
    let path = relayed.fixture.dir().join("messages.json");
    std::fs::write(&path, json!(messages).to_string()).unwrap();
    relayed
        .assert_packages_accept("aws", "", path.to_str().unwrap(), messages.len())
        .await;
}
