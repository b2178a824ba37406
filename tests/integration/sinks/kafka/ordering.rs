//! No message overtakes a failed one, or arrives after it was abandoned.

use std::time::Duration;

use bson::{Bson, Document, doc};
use test_support::{TIMEOUT, eventually, kafka::shared, store_test, unique, with};
use toa_outbox::{BatchError, Format, Kafka, Message, Outcome, Sink, Template};

use super::{events, numbers, sorted_numbers, start, topic_of, with_sink};
use crate::{
    common::Library,
    sinks::{emit, numbered},
};

/// Returns 200 events. That with the number 150 is `poison`.
fn with_poison(poison: Document) -> Vec<Document> {
    let mut events = events("placed", 0..200);
    events[150] = poison;
    events
}

/// Asserts that `poison` blocks a topic with the setting `strict`, until it is set to `lenient`.
async fn assert_blocks(poison: Document, name: &str, strict: &str, lenient: &str) {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "order = 'commit'\nretry = 'forever'").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic_with(&topic, 3, &[(name, strict)]).await;
    let sidecar = start(&fixture).await;
    fixture.insert_all(with_poison(poison)).await;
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

#[store_test(mongodb, sql, nightly)]
async fn nothing_overtakes_an_oversized_message() {
    let poison = numbered("placed", "big", 150, 60_000);
    assert_blocks(poison, "max.message.bytes", "50000", "500000").await;
}

#[store_test(mongodb, nightly)]
async fn nothing_overtakes_an_invalid_record() {
    let poison = numbered("placed", Bson::Null, 150, 0);
    assert_blocks(poison, "cleanup.policy", "compact", "delete").await;
}

#[store_test(mongodb, sql, nightly)]
async fn dead_letter_keeps_the_order_of_the_rest() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "order = 'commit'\nretry = 'backoff'").await;
    // Also too small for a whole batch.
    let (topic, limit) = (
        topic_of(&fixture, "placed"),
        [("max.message.bytes", "5000")],
    );
    kafka.create_topic_with(&topic, 1, &limit).await;
    let _sidecar = start(&fixture).await;
    let poison = numbered("placed", "big", 150, 6000);
    fixture.insert_all(with_poison(poison)).await;
    let records = kafka.wait_for(&topic, 199).await;
    assert_eq!(numbers(&records), Vec::from_iter((0..150).chain(151..200)));
    fixture.wait_dead(1).await;
}

#[store_test(mongodb, nightly)]
async fn alternating_topics_share_batches_and_keep_their_order() {
    const NAMES: [&str; 2] = ["placed", "paid"];
    let kafka = shared().await;
    // With a request per message, this would take ten minutes.
    let keys = "order = 'commit'\nproperties = { 'linger.ms' = 300 }";
    let fixture = with_sink(&kafka.brokers(), keys).await;
    for name in NAMES {
        kafka.create_topic(&topic_of(&fixture, name), 1).await;
    }
    let _sidecar = start(&fixture).await;
    let events = (0..2000).map(|n| numbered(NAMES[n % 2], "k", n, 0));
    fixture.insert_all(events.collect()).await;
    for (first, name) in NAMES.into_iter().enumerate() {
        let records = kafka.wait_for(&topic_of(&fixture, name), 1000).await;
        assert_eq!(numbers(&records), Vec::from_iter((first..2000).step_by(2)));
    }
}

#[store_test(mongodb, nightly)]
async fn run_shares_requests_around_large_records() {
    let kafka = shared().await;
    // With a request per message, this would take two minutes.
    let keys = "order = 'key'\nretry = 'backoff'\nproperties = { 'linger.ms' = 300 }";
    let fixture = with_sink(&kafka.brokers(), keys).await;
    let topic = topic_of(&fixture, "placed");
    let limit = [("max.message.bytes", "150000")];
    kafka.create_topic_with(&topic, 1, &limit).await;
    let _sidecar = start(&fixture).await;
    let rows = (0..450).map(|n| {
        let padding = match n {
            390 => 140_000,
            400 => 160_000,
            _ => 0,
        };
        let fields = doc! { "lane": 3, "key": "k", "seq": n as i64 + 1 };
        with(numbered("placed", "k", n, padding), fields)
    });
    fixture.insert_all(rows.collect()).await;
    let records = kafka.wait_for(&topic, 449).await;
    assert_eq!(numbers(&records), Vec::from_iter((0..400).chain(401..450)));
    fixture.wait_dead(1).await;
}

/// Dead-letters the message 0 if it fails, or if it takes longer than `patience`.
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
        Ok(vec![Outcome::Reject(format!("{result:?}").into())])
    }

    fn format(&self) -> Format {
        self.kafka.format()
    }
}

/// Returns why the first message was abandoned.
async fn assert_abandoned(timeout: Duration, patience: Duration) -> String {
    let (cluster, topic) = (shared().await, unique("t"));
    let mut fixture = Library::new().await;
    fixture.settings.sink_timeout = TIMEOUT;
    // This keeps the message in the client's queue until the topic exists.
    let kafka = Kafka::builder(cluster.brokers())
        .property("topic.metadata.propagation.max.ms", "600000")
        .topic(Template::literal(&topic))
        .timeout(timeout);
    let kafka = kafka.build().unwrap();
    let sink = Impatient { kafka, patience };
    let builder = fixture.builder().sink("subject", &["*"], sink);
    let outbox = builder.open().await.unwrap();
    emit(&outbox, 0..1).await;
    let reason = fixture.wait_dead(1).await.remove(0).error;

    cluster.create_topic(&topic, 1).await;
    emit(&outbox, 1..2).await;
    assert_eq!(numbers(&cluster.wait_for(&topic, 1).await)[0], 1);
    outbox.shutdown().await;
    assert!(!numbers(&cluster.read(&topic).await).contains(&0));
    reason
}

#[store_test(mongodb, nightly, workers = 2)]
async fn message_of_a_dropped_send_is_never_sent() {
    let reason = assert_abandoned(TIMEOUT, Duration::from_secs(1)).await;
    assert!(reason.contains("Elapsed"), "{reason}");
}

#[store_test(mongodb, nightly, workers = 2)]
async fn timed_out_message_is_never_sent() {
    let reason = assert_abandoned(Duration::from_secs(2), TIMEOUT).await;
    assert!(reason.contains("Unavailable"), "{reason}");
}

/// Single events and runs go through different producers, which learn of the partitions apart.
#[store_test(mongodb, nightly)]
async fn key_moves_once_when_partitions_are_added() {
    const KEYS: usize = 20;
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "order = 'key'").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 2).await;
    let _sidecar = start(&fixture).await;

    let mut written = 0;
    let mut send = async |per_key: usize| {
        let rows = (written..written + per_key * KEYS).map(|n| {
            let (key, seq) = ((n % KEYS).to_string(), (n / KEYS) as i64 + 1);
            let row = numbered("placed", &key, n, 0);
            with(row, doc! { "lane": 3, "key": key, "seq": seq })
        });
        written += fixture.insert_all(rows.collect()).await.len();
        fixture.wait_published().await;
        kafka.read(&topic).await
    };
    send(1).await;
    kafka.grow_topic(&topic, 8).await;
    send(5).await;

    let keys: Vec<_> = (0..KEYS).map(|key| key.to_string()).collect();
    let targets = kafka.java_partitions(&keys, 8).await;
    eventually(TIMEOUT, "every key has moved", async || {
        send(1).await;
        let records = send(5).await;
        let partitions = records.iter().map(|record| record.partition);
        let mut placed: Vec<_> = numbers(&records).into_iter().zip(partitions).collect();
        placed.sort_unstable();

        (0..KEYS).all(|key| {
            let of_key = placed.iter().filter(|(n, _)| n % KEYS == key);
            let mut visited: Vec<_> = of_key.map(|(_, partition)| *partition).collect();
            visited.dedup();
            assert!(visited.len() <= 2, "key {key} was in {visited:?}");
            visited.last() == Some(&targets[key])
        })
    })
    .await;
}
