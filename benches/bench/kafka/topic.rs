//! A Kafka topic as the destination of a drain, and the bare producer as a baseline.

use std::{
    cell::Cell,
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use bson::DateTime;
use rdkafka::{
    ClientConfig, Message as _, Offset, TopicPartitionList,
    consumer::{BaseConsumer, Consumer, StreamConsumer},
    message::{Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord},
    util::Timeout,
};
use test_support::{eventually, kafka};
use tokio::task::spawn_blocking;

use crate::{
    TIMEOUT,
    destination::{Consumable, Destination, Message},
    sidecar::Sink,
    workload::Event,
};

const PARTITIONS: usize = 6;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The topic that a sink with default settings uses for one component.
pub struct Topic {
    name: String,
    /// Only queries offsets. The Java client would take too much CPU time from the drain.
    consumer: Arc<BaseConsumer>,
    /// The end offset of each partition at the last purge.
    purged: Cell<[u64; PARTITIONS]>,
}

impl Topic {
    async fn client_config() -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", Self::address().await);
        config
    }

    /// Retries, because a restarted broker takes a while to lead its partitions.
    async fn end_offsets(&self) -> [u64; PARTITIONS] {
        eventually(TIMEOUT, "the broker reports the offsets", async || {
            let (consumer, name) = (self.consumer.clone(), self.name.clone());
            let query = spawn_blocking(move || query_end_offsets(&consumer, &name));
            query.await.unwrap()
        })
        .await
    }
}

/// Queries all partitions with one request. Blocks.
fn query_end_offsets(consumer: &BaseConsumer, topic: &str) -> Option<[u64; PARTITIONS]> {
    let mut list = TopicPartitionList::new();
    list.add_partition_range(topic, 0, PARTITIONS as i32 - 1);
    list.set_all_offsets(Offset::End).unwrap();
    let list = consumer.offsets_for_times(list, REQUEST_TIMEOUT).ok()?;
    let mut offsets = [0; PARTITIONS];
    for entry in list.elements() {
        offsets[entry.partition() as usize] = entry.offset().to_raw()?.try_into().ok()?;
    }
    Some(offsets)
}

fn count_between(start: [u64; PARTITIONS], end: [u64; PARTITIONS]) -> usize {
    (end.iter().sum::<u64>() - start.iter().sum::<u64>()) as usize
}

/// Returns the headers that the sink sends.
fn headers<'a>(
    row: &'a str,
    label: &'a str,
    component: &'a str,
    time: &'a str,
) -> [(&'static str, &'a str); 5] {
    [
        ("content-type", "application/json"),
        ("toa-row", row),
        ("toa-label", label),
        ("toa-component", component),
        ("toa-time", time),
    ]
}

impl Destination for Topic {
    /// The most that the sink's defaults allow. The relay's `max_in_flight` is a quarter of it.
    const WINDOW: usize = 4000;

    const IS_KEYED: bool = true;

    async fn address() -> String {
        kafka::shared().await.brokers().join(",")
    }

    async fn sink(order: Option<&'static str>) -> Sink {
        let brokers = Self::address().await;
        Sink::Kafka { brokers, order }
    }

    async fn broker_cpu_time() -> Duration {
        kafka::shared().await.node().cpu_time()
    }

    async fn create(component: String) -> Self {
        let kafka = kafka::shared().await;
        kafka.create_topic(&component, PARTITIONS as u32).await;
        Self {
            name: component,
            consumer: Arc::new(Self::client_config().await.create().unwrap()),
            purged: Cell::default(),
        }
    }

    fn component(&self) -> &str {
        &self.name
    }

    async fn len(&self) -> usize {
        count_between(self.purged.get(), self.end_offsets().await)
    }

    async fn purge(&self) -> usize {
        let end = self.end_offsets().await;
        count_between(self.purged.replace(end), end)
    }

    /// Reads with the Java client, and checks each record's key, partition and headers.
    async fn verify(&self, count: usize) {
        let (kafka, purged) = (kafka::shared().await, self.purged.get());
        let mut records = kafka.read(&self.name).await;
        records.retain(|record| record.offset >= purged[record.partition as usize]);
        let (mut numbers, mut keys) = (BTreeSet::new(), Vec::new());
        for record in &records {
            let event = Event::verify(&record.body);
            assert_eq!(record.key.as_ref(), Some(&event.key));
            let [row, time] = ["toa-row", "toa-time"].map(|name| record.header(name).expect(name));
            let actual = record.headers.iter().map(|it| (&*it.0, &*it.1));
            let expected = headers(row, event.name, &self.name, time);
            assert_eq!(Vec::from_iter(actual), expected);
            numbers.insert(event.order.number as usize);
            keys.push(event.key);
        }
        assert!(numbers.into_iter().eq(0..count), "events were lost");
        let expected = kafka.java_partitions(&keys, PARTITIONS as u32).await;
        let partitions = records.iter().map(|record| record.partition);
        assert!(partitions.eq(expected), "keys are on the wrong partitions");
    }

    async fn sender(&self) -> impl AsyncFn(Message) {
        let mut config = Self::client_config().await;
        config.set("acks", "all").set("enable.idempotence", "true");
        config.set("partitioner", "murmur2_random");
        // A poller sends single messages, so only the producer can batch them.
        config.set("linger.ms", "10");
        let producer: FutureProducer = config.create().unwrap();
        async move |message: Message| {
            let time = DateTime::from_millis(message.created_at.expect("a time"));
            let time = time.try_to_rfc3339_string().unwrap();
            let pairs = headers(&message.id, &message.name, &self.name, &time);
            let mut headers = OwnedHeaders::new_with_capacity(pairs.len());
            for (key, value) in pairs {
                let value = Some(value);
                headers = headers.insert(Header { key, value });
            }
            let record = FutureRecord::to(&self.name).key(message.key.as_ref().expect("a key"));
            let record = record.payload(&message.body).headers(headers);
            producer.send(record, Timeout::Never).await.unwrap();
        }
    }

    async fn delete(&self) {
        kafka::shared().await.delete_topic(&self.name).await;
    }
}

impl Consumable for Topic {
    async fn receive(&self, count: usize) -> HashMap<usize, Instant> {
        let mut config = Self::client_config().await;
        // The client requires a group even for assigned partitions.
        config.set("group.id", &self.name);
        config.set("enable.auto.commit", "false");
        let consumer: StreamConsumer = config.create().unwrap();

        let mut partitions = TopicPartitionList::new();
        for (partition, offset) in (0..).zip(self.purged.get()) {
            let offset = Offset::Offset(offset as i64);
            let added = partitions.add_partition_offset(&self.name, partition, offset);
            added.unwrap();
        }
        consumer.assign(&partitions).unwrap();

        let mut arrivals = HashMap::new();
        while arrivals.len() < count {
            let record = consumer.recv().await.unwrap();
            let now = Instant::now();
            let number = Event::number(record.payload().expect("a body"));
            arrivals.entry(number).or_insert(now);
        }
        arrivals
    }
}
