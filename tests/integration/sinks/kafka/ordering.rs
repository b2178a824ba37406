//! No message overtakes a failed one, or arrives after it was abandoned.

use std::time::Duration;

use bson::{Bson, Document};
use test_support::{TIMEOUT, eventually, kafka::shared, state, unique};
use toa_outbox::{BatchError, Format, Kafka, Message, Outcome, Sink, Template};

use super::{Fixture, event, events, field, numbers, sorted_numbers};
use crate::sinks::{harness::SinkFixture, mongodb};

/// Returns 200 events. That with the number 150 is `poison`.
fn with_poison(poison: Document) -> Vec<Document> {
    let mut events = events("placed", 0..200);
    events[150] = poison;
    events
}

/// Asserts that `poison` blocks a topic with the setting `strict`, until it is set to `lenient`.
async fn assert_blocks(poison: Document, name: &str, strict: &str, lenient: &str) {
    let kafka = shared().await;
    let fixture = Fixture::new(&kafka.brokers(), "order = 'commit'\nretry = 'forever'").await;
    let topic = fixture.topic("placed");
    kafka.create_topic_with(&topic, 3, &[(name, strict)]).await;
    let sidecar = fixture.start().await;
    fixture.write(with_poison(poison)).await;
    sidecar.wait_for_log("ordered delivery is blocked").await;
    let records = kafka.read(&topic).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..150));
    assert_eq!(sidecar.logs("backing off"), [""; 0]);

    kafka.configure_topic(&topic, &[(name, lenient)]).await;
    let records = kafka.wait_for(&topic, 200).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..200));
    for partition in records.chunk_by(|a, b| a.partition == b.partition) {
        assert!(numbers(partition).is_sorted(), "{:?}", numbers(partition));
    }
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn nothing_overtakes_an_oversized_message() {
    let poison = event("placed", "big", 150, 60_000);
    assert_blocks(poison, "max.message.bytes", "50000", "500000").await;
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn nothing_overtakes_an_invalid_record() {
    let poison = event("placed", Bson::Null, 150, 0);
    assert_blocks(poison, "cleanup.policy", "compact", "delete").await;
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn dead_letter_keeps_the_order_of_the_rest() {
    let kafka = shared().await;
    let fixture = Fixture::new(&kafka.brokers(), "order = 'commit'\nretry = 'backoff'").await;
    // Also too small for a whole batch.
    let (topic, limit) = (fixture.topic("placed"), [("max.message.bytes", "5000")]);
    kafka.create_topic_with(&topic, 1, &limit).await;
    let _sidecar = fixture.start().await;
    let poison = event("placed", "big", 150, 6000);
    fixture.write(with_poison(poison)).await;
    let records = kafka.wait_for(&topic, 199).await;
    assert_eq!(numbers(&records), Vec::from_iter((0..150).chain(151..200)));
    eventually(TIMEOUT, "the message is dead-lettered", async || {
        state::dead(fixture.rows()).await.len() == 1
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Kafka"]
async fn alternating_topics_share_batches_and_keep_their_order() {
    const NAMES: [&str; 2] = ["placed", "paid"];
    let kafka = shared().await;
    // With a request per message, this would take ten minutes.
    let keys = "order = 'commit'\nproperties = { 'linger.ms' = 300 }";
    let fixture = Fixture::new(&kafka.brokers(), keys).await;
    for name in NAMES {
        kafka.create_topic(&fixture.topic(name), 1).await;
    }
    let _sidecar = fixture.start().await;
    let events = (0..2000).map(|n| event(NAMES[n % 2], "k", n, 0));
    fixture.write(events).await;
    for (first, name) in NAMES.into_iter().enumerate() {
        let records = kafka.wait_for(&fixture.topic(name), 1000).await;
        assert_eq!(numbers(&records), Vec::from_iter((first..2000).step_by(2)));
    }
}

/// Dead-letters the entity 0 if it fails, or if it takes longer than `patience`.
struct Impatient {
    kafka: Kafka,
    patience: Duration,
}

impl Sink for Impatient {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        if batch[0].key() != Some("0") {
            return self.kafka.send(batch).await;
        }
        let result = tokio::time::timeout(self.patience, self.kafka.send(batch)).await;
        Ok(vec![Outcome::Reject(format!("{result:?}"))])
    }

    fn format(&self) -> Format {
        self.kafka.format()
    }
}

/// Returns why the first message was abandoned.
async fn assert_abandoned(timeout: Duration, patience: Duration) -> String {
    let (cluster, topic) = (shared().await, unique("t"));
    let mut fixture = SinkFixture::new(&mongodb().await).await;
    fixture.settings.sink_timeout = TIMEOUT;
    // This keeps the message in the client's queue until the topic exists.
    let kafka = Kafka::builder(cluster.brokers())
        .property("topic.metadata.propagation.max.ms", "600000")
        .topic(Template::literal(&topic))
        .timeout(timeout);
    let kafka = kafka.build().unwrap();
    let sink = Impatient { kafka, patience };
    let builder = fixture
        .builder()
        .sink("subject", [fixture.label_pattern()], sink);
    let outbox = builder.open().await.unwrap();
    fixture.create_entities(&outbox, [0]).await;
    let dead = eventually(TIMEOUT, "the message is abandoned", async || {
        state::dead(&fixture.rows()).await.pop()
    });
    let reason = dead.await.error;

    cluster.create_topic(&topic, 1).await;
    fixture.create_entities(&outbox, [1]).await;
    assert_eq!(field(&cluster.wait_for(&topic, 1).await, "_id")[0], 1);
    outbox.shutdown().await;
    assert!(!field(&cluster.read(&topic).await, "_id").contains(&0));
    reason
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kafka"]
async fn message_of_a_dropped_send_is_never_sent() {
    let reason = assert_abandoned(TIMEOUT, Duration::from_secs(1)).await;
    assert!(reason.contains("Elapsed"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Kafka"]
async fn timed_out_message_is_never_sent() {
    let reason = assert_abandoned(Duration::from_secs(2), TIMEOUT).await;
    assert!(reason.contains("Unavailable"), "{reason}");
}
