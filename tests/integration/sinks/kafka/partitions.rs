//! A Kafka partition that accepts nothing delays no other.
//!
//! The sinks wait for an acknowledgement for longer than the tests do, so a delay fails a test.

use std::ops::Range;

use bson::{Bson, doc};
use test_support::{
    Fixture, TIMEOUT, eventually, features::sinks::wait_output, kafka::Kafka as Cluster,
    store_test, with,
};

use super::{events, numbers, sorted_numbers, start, topic_of, with_sink};
use crate::sinks::numbered;

const PARTITIONS: u32 = 12;
const STALLED: u32 = 7;
const PATIENT: &str = "timeout = '10m'";

/// The node that fails.
const VICTIM: u8 = 2;

/// Creates the topic `label`. Node 0 has all its partitions, except for [`STALLED`].
async fn create_topic(kafka: &Cluster, fixture: &Fixture, label: &str, stalled: &[u8]) -> String {
    let mut replicas = [&[0, 1][..stalled.len()]; PARTITIONS as usize];
    replicas[STALLED as usize] = stalled;
    let (topic, in_sync) = (topic_of(fixture, label), stalled.len().to_string());
    let config = [("min.insync.replicas", &*in_sync)];
    kafka.create_topic_on(&topic, &replicas, &config).await;
    topic
}

/// Returns how many of the [`events`] with these numbers belong to the other partitions.
async fn count_unaffected(kafka: &Cluster, numbers: Range<usize>) -> u64 {
    let keys = Vec::from_iter(numbers.map(|n| n.to_string()));
    let partitions = kafka.java_partitions(&keys, PARTITIONS).await;
    partitions.iter().filter(|it| **it != STALLED).count() as u64
}

/// Asserts that `status` names the stalled partition, and neither an outage nor the concurrency.
async fn assert_named(fixture: &Fixture, topic: &str, cause: &str) {
    let name = format!("partition {STALLED} of topic {topic}");
    let status = wait_output(fixture, "status", &[&[&name, cause]]).await;
    let is_misleading = status.contains("concurrency") || status.contains(" down ");
    assert!(!is_misleading, "{status}");
}

async fn assert_complete(kafka: &Cluster, fixture: &Fixture, topic: &str, count: usize) {
    eventually(TIMEOUT * 3, "the backlog drains", async || {
        fixture.unpublished().await == 0
    })
    .await;
    let mut numbers = sorted_numbers(&kafka.read(topic).await);
    numbers.dedup();
    assert_eq!(numbers, Vec::from_iter(0..count));
}

#[store_test(mongodb, nightly)]
async fn partition_without_a_leader_delays_no_other() {
    let kafka = Cluster::start_with(3, &[]).await;
    let fixture = with_sink(&kafka.brokers(), PATIENT).await;
    let topic = create_topic(&kafka, &fixture, "placed", &[VICTIM]).await;
    create_topic(&kafka, &fixture, "paid", &[VICTIM]).await;
    create_topic(&kafka, &fixture, "keyless", &[VICTIM]).await;
    kafka.nodes()[VICTIM as usize].stop().await;

    // More than the relay has in flight, and sent before the producer knows the topics.
    for name in ["placed", "paid"] {
        fixture.insert_all(events(name, 0..3000)).await;
    }
    let keyless = (0..500).map(|n| numbered("keyless", Bson::Null, n, 0));
    fixture.insert_all(keyless.collect()).await;
    let sidecar = start(&fixture).await;
    let waiting = 2 * (3000 - count_unaffected(&kafka, 0..3000).await);
    fixture.wait_unpublished(waiting).await;
    assert_named(&fixture, &topic, "has no leader").await;
    assert_eq!(sidecar.get("/readyz").await.0, 200);

    fixture.insert_all(events("placed", 3000..3200)).await;
    let waiting = waiting + 200 - count_unaffected(&kafka, 3000..3200).await;
    fixture.wait_unpublished(waiting).await;
    assert_eq!(fixture.failed().await.len(), 0);

    kafka.nodes()[VICTIM as usize].restart().await;
    assert_complete(&kafka, &fixture, &topic, 3200).await;
    eventually(TIMEOUT, "the issue ends", async || {
        !fixture.try_run("status").await.stdout.contains("leader")
    })
    .await;
}

#[store_test(mongodb, nightly)]
async fn partition_that_acknowledges_nothing_delays_no_other() {
    // The cluster does not notice the frozen broker, which therefore stays a leader.
    let kafka = Cluster::start_with(3, &["broker.session.timeout.ms=600000"]).await;
    let fixture = with_sink(&kafka.brokers(), PATIENT).await;
    let topic = create_topic(&kafka, &fixture, "placed", &[VICTIM]).await;
    let _sidecar = start(&fixture).await;
    fixture.insert_all(events("placed", 0..100)).await;
    fixture.wait_unpublished(0).await;

    kafka.nodes()[VICTIM as usize].pause();
    fixture.insert_all(events("placed", 100..5000)).await;
    let waiting = 4900 - count_unaffected(&kafka, 100..5000).await;
    fixture.wait_unpublished(waiting).await;
    assert_named(&fixture, &topic, "broker 2").await;

    kafka.nodes()[VICTIM as usize].resume();
    assert_complete(&kafka, &fixture, &topic, 5000).await;
}

#[store_test(mongodb, nightly)]
async fn partition_with_too_few_replicas_delays_no_other_with_any_partitioner() {
    let kafka = Cluster::start_with(3, &[]).await;
    let mut cases = Vec::new();
    for partitioner in ["murmur2", "consistent_random", "fnv1a"] {
        let keys = format!("{PATIENT}\nproperties.partitioner = '{partitioner}'");
        let fixture = with_sink(&kafka.brokers(), &keys).await;
        let topic = create_topic(&kafka, &fixture, "placed", &[0, VICTIM]).await;
        let sidecar = start(&fixture).await;
        // The same keys follow, so these show which of them will wait.
        fixture.insert_all(events("placed", 0..300)).await;
        let records = kafka.wait_for(&topic, 300).await;
        let waiting = records.iter().filter(|it| it.partition == STALLED).count();
        cases.push((fixture, topic, waiting as u64, sidecar));
    }
    kafka.nodes()[VICTIM as usize].stop().await;
    for (fixture, topic, waiting, _) in &cases {
        fixture.insert_all(events("placed", 0..300)).await;
        fixture.wait_unpublished(*waiting).await;
        assert_named(fixture, topic, "in-sync replicas").await;
    }
    kafka.nodes()[VICTIM as usize].restart().await;
    for (fixture, topic, ..) in &cases {
        assert_complete(&kafka, fixture, topic, 300).await;
    }
}

#[store_test(mongodb, nightly)]
async fn ordered_sinks_name_a_partition_without_a_leader_and_keep_their_order() {
    const KEYS: usize = 60;
    const EVENTS: usize = KEYS * 10;
    let kafka = Cluster::start_with(3, &[]).await;
    let mut cases = Vec::new();
    for order in ["key", "commit"] {
        let keys = format!("{PATIENT}\norder = '{order}'");
        let fixture = with_sink(&kafka.brokers(), &keys).await;
        let topic = create_topic(&kafka, &fixture, "placed", &[VICTIM]).await;
        cases.push((start(&fixture).await, fixture, topic));
    }
    kafka.nodes()[VICTIM as usize].stop().await;
    for (_, fixture, topic) in &cases {
        let rows = (0..EVENTS).map(|n| {
            let (key, seq) = ((n % KEYS).to_string(), (n / KEYS) as i64 + 1);
            let row = numbered("placed", &key, n, 0);
            with(row, doc! { "lane": 3, "key": key, "seq": seq })
        });
        fixture.insert_all(rows.collect()).await;
        let name = format!("partition {STALLED} of topic {topic}");
        wait_output(fixture, "status", &[&[&name, "has no leader"]]).await;
    }
    let waiting = 10 * (KEYS as u64 - count_unaffected(&kafka, 0..KEYS).await);
    cases[0].1.wait_unpublished(waiting).await;

    kafka.nodes()[VICTIM as usize].restart().await;
    for (_, fixture, topic) in &cases {
        assert_complete(&kafka, fixture, topic, EVENTS).await;
        // An event may be repeated, but none may be skipped.
        let mut next = Vec::from_iter(0..KEYS);
        for n in numbers(&kafka.read(topic).await) {
            assert!(n <= next[n % KEYS], "{n} is early in {topic}");
            next[n % KEYS] = next[n % KEYS].max(n + KEYS);
        }
    }
}
