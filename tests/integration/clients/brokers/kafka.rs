//! The inboxes, with the Kafka clients.

use futures::{StreamExt, TryStreamExt};
use rdkafka::{
    ClientConfig, Offset, TopicPartitionList,
    consumer::{Consumer, StreamConsumer},
    message::{BorrowedMessage, Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord},
};
use test_support::{TIMEOUT, kafka, store_test, unique};

use super::{EVENTS, Relayed};

#[store_test(mongodb, third_party)]
async fn inboxes_accept_messages_of_every_client() {
    let kafka = kafka::shared().await;
    let (address, topic) = (&kafka.brokers()[0], &unique("inbox"));
    kafka.create_topic(topic, 1).await;
    let sink = format!(
        "kind = 'kafka'\norder = 'none'\nevents = ['*']\nbrokers = ['{address}']\ntopic = '{topic}'"
    );
    let relayed = Relayed::to(&format!(
        "[[sink]]\nname = 'plain'\n{sink}\n[[sink]]\nname = 'cloud'\ncloud_events = true\n{sink}"
    ))
    .await;
    // The writers pass on the key of an unordered event too.
    for record in kafka.wait_for(topic, 2 * EVENTS).await {
        assert_eq!(record.key.as_deref(), Some("clé 7"));
    }

    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", address);
    let producer: FutureProducer = config.create().unwrap();
    let mut headers = OwnedHeaders::new();
    for (key, value) in relayed.repeated_headers() {
        let value = Some(&value);
        headers = headers.insert(Header { key, value });
    }
    let foreign = || FutureRecord::<(), _>::to(topic).payload("{}");
    for record in [foreign(), foreign().headers(headers)] {
        producer.send(record, TIMEOUT).await.unwrap();
    }
    let count = kafka.read(topic).await.len();

    let consumer: StreamConsumer = config.set("group.id", "unused").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions
        .add_partition_offset(topic, 0, Offset::Beginning)
        .unwrap();
    consumer.assign(&partitions).unwrap();
    let borrowed = consumer.stream().take(count).try_collect::<Vec<_>>();
    let borrowed = tokio::time::timeout(TIMEOUT, borrowed)
        .await
        .unwrap()
        .unwrap();
    let owned = Vec::from_iter(borrowed.iter().map(BorrowedMessage::detach));
    relayed.assert_rust_inbox_accepts(&borrowed).await;
    relayed.assert_rust_inbox_accepts(&owned).await;
    relayed
        .assert_packages_accept("kafka", address, topic, count)
        .await;
}
