//! A failing topic or message delays nothing else on an unordered sink.

use std::time::{Duration, Instant};

use bson::{Bson, Document, doc};
use test_support::{
    Fixture,
    features::sinks::wait_status,
    kafka::{Kafka as Cluster, shared},
    store_test, unique,
};

use super::{events, sorted_numbers, start, topic_of, with_login, with_sink};
use crate::sinks::numbered;

/// Far below the 30 seconds for which librdkafka holds messages by default.
const MAX_DELAY: Duration = Duration::from_secs(15);

/// Writes 200 good events for the topic `placed`, with `bad` ones in between. Asserts that the good
/// ones arrive promptly and once, and that none of them has to wait in the outbox.
async fn assert_isolated(kafka: &Cluster, fixture: &Fixture, bad: impl Fn(usize) -> Vec<Document>) {
    let good = events("placed", 0..200).into_iter().zip(0..);
    let mixed: Vec<Document> = good
        .flat_map(|(it, n)| bad(n).into_iter().chain([it]))
        .collect();
    // Postponing a row stores an error in it.
    let is_good =
        doc! { "fullDocument.event.payload.n": { "$lt": 200 }, "operationType": "update" };
    let rows = fixture.collection();
    let updates = rows.watch().pipeline([doc! { "$match": is_good }]);
    let lookup = mongodb::options::FullDocumentType::UpdateLookup;
    let mut updates = updates.full_document(lookup).await.unwrap();
    let started_at = Instant::now();
    fixture.insert_all(mixed).await;
    let records = kafka.wait_for(&topic_of(fixture, "placed"), 200).await;
    assert!(
        started_at.elapsed() < MAX_DELAY,
        "{:?}",
        started_at.elapsed()
    );
    assert_eq!(sorted_numbers(&records), Vec::from_iter(0..200));
    for _ in 0..200 {
        let update = futures::StreamExt::next(&mut updates).await.unwrap();
        let fields = update.unwrap().update_description.unwrap().updated_fields;
        assert_eq!(fields.get_bool("published").ok(), Some(true), "{fields}");
    }
}

#[store_test(mongodb)]
async fn missing_topic_delays_nothing_else() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    let missing = topic_of(&fixture, "missing");
    kafka.create_topic(&topic_of(&fixture, "placed"), 3).await;
    let _sidecar = start(&fixture).await;
    // More than the relay has in flight.
    let bad = |n| events("missing", 1000 + n * 10..1010 + n * 10);
    assert_isolated(kafka, &fixture, bad).await;
    let reason = format!("topic {missing} does not exist");
    wait_status(&fixture, &[&reason]).await;
    assert_eq!(fixture.failed().await.len(), 0);

    kafka.create_topic(&missing, 1).await;
    let records = kafka.wait_for(&missing, 2000).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(1000..3000));
}

#[store_test(mongodb)]
async fn forbidden_topic_delays_nothing_else() {
    let kafka = shared().await;
    let fixture = with_login(kafka).await;
    let secret = topic_of(&fixture, "secret");
    kafka.create_topic(&secret, 1).await;
    let _sidecar = start(&fixture).await;
    // The producer already knows the topic when the permission is revoked.
    fixture.insert_all(events("secret", 999..1000)).await;
    kafka.wait_for(&secret, 1).await;
    kafka.forbid(&secret).await;
    kafka.create_topic(&topic_of(&fixture, "placed"), 3).await;
    assert_isolated(kafka, &fixture, |n| events("secret", 1000 + n..1001 + n)).await;
    let reason = format!("not authorized to write to topic {secret}");
    wait_status(&fixture, &[&reason]).await;

    kafka.allow(&secret).await;
    let records = kafka.wait_for(&secret, 201).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(999..1200));
}

#[store_test(mongodb)]
async fn oversized_message_delays_nothing_else() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    let (topic, limit) = (
        topic_of(&fixture, "placed"),
        [("max.message.bytes", "50000")],
    );
    kafka.create_topic_with(&topic, 3, &limit).await;
    let _sidecar = start(&fixture).await;
    let bad = |n| match n {
        // For the client, and only for the broker.
        20 => vec![numbered("placed", "a", 1000, 2_000_000)],
        50 | 51 | 150 => vec![numbered("placed", n.to_string(), 1000, 60_000)],
        _ => Vec::new(),
    };
    assert_isolated(kafka, &fixture, bad).await;
    let reason = format!("too large for topic {topic}");
    wait_status(&fixture, &[&reason]).await;
    assert!(fixture.dead().await.is_empty());
}

#[store_test(mongodb)]
async fn null_key_on_a_compacted_topic_delays_nothing_else() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    let (topic, compacted) = (
        topic_of(&fixture, "placed"),
        [("cleanup.policy", "compact")],
    );
    kafka.create_topic_with(&topic, 3, &compacted).await;
    let _sidecar = start(&fixture).await;
    let bad = |n| Vec::from_iter((n % 40 == 7).then(|| numbered("placed", Bson::Null, 1000, 0)));
    assert_isolated(kafka, &fixture, bad).await;
    wait_status(&fixture, &[&topic, "without a key"]).await;
}

#[store_test(mongodb, sqlite)]
async fn illegal_topic_is_rejected() {
    let kafka = shared().await;
    let mut fixture = with_sink(&kafka.brokers(), "retry = 'backoff'").await;
    let (template, good) = (topic_of(&fixture, "{label}"), unique("t"));
    fixture.config = fixture.config.replace(&template, "{key}");
    kafka.create_topic(&good, 1).await;
    let topics = ["a b", "a\0b", "..", &"x".repeat(250), &good];
    fixture
        .insert_all(topics.map(|it| numbered("placed", it, 0, 0)).into())
        .await;
    let _sidecar = start(&fixture).await;
    kafka.wait_for(&good, 1).await;
    for dead in fixture.wait_dead(4).await {
        assert!(dead.error.contains("illegal topic name"), "{dead:?}");
    }
}

#[store_test(mongodb)]
async fn recreated_topic_loses_nothing() {
    let kafka = shared().await;
    let fixture = with_sink(&kafka.brokers(), "").await;
    let topic = topic_of(&fixture, "placed");
    kafka.create_topic(&topic, 3).await;
    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..20)).await;
    kafka.wait_for(&topic, 20).await;
    kafka.delete_topic(&topic).await;
    // The deletion is complete once a later topic is known.
    kafka.create_topic(&unique("t"), 1).await;
    fixture.insert_all(events("placed", 20..40)).await;
    wait_status(&fixture, &[&format!("{topic} does not exist")]).await;
    kafka.create_topic(&topic, 2).await;
    let records = kafka.wait_for(&topic, 20).await;
    assert_eq!(sorted_numbers(&records), Vec::from_iter(20..40));
}
