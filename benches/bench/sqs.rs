//! Throughput to SQS against a bare SDK loop, and the sidecar's memory while the queue is down.
//!
//! Both sides send to the same ElasticMQ. The bare loop neither reads nor marks rows, whereas the
//! sidecar shares the CPU with the database.

use std::time::Duration;

use bson::DateTime;
use serde_json::json;
use test_support::{aws::Emulator, eventually, unique};
use toa_outbox::{
    aws_config::{self, BehaviorVersion, Region, retry::RetryConfig},
    aws_sdk_sqs::{
        Client,
        config::Credentials,
        types::{MessageAttributeValue, SendMessageBatchRequestEntry},
    },
};
use tokio::{task::JoinSet, time::sleep};
use uuid::Uuid;

use crate::{
    Scale, TIMEOUT, drain,
    progress::Progress,
    report::Metric,
    sidecar::{Launch, Sink},
    store::{Db, Store, database_name},
    workload::{Event, Keys},
};

/// The sink's defaults.
const CONCURRENCY: usize = 32;
const BATCH_SIZE: usize = 10;

/// Enables the optimizing compiler, and makes room for the largest backlog.
const JVM_OPTIONS: [&str; 2] = ["-XX:TieredStopAtLevel=4", "-Xmx2g"];

/// Longer than the sink's default `timeout`, so that the requests in flight expire.
const FROZEN_DURATION: Duration = Duration::from_secs(15);

/// Two poll intervals.
const KILLED_DURATION: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Standard,
    /// In key order.
    Fifo,
}

pub async fn run<S: Store>(size: &Scale) -> Vec<Metric> {
    let rows = size.rows(30_000, 100_000);
    let (store, emulator) = tokio::join!(S::start(), Emulator::elasticmq_with(&JVM_OPTIONS));

    let mut metrics = Vec::new();
    for (case, kind) in [("plain", Kind::Standard), ("key", Kind::Fifo)] {
        if !drain::is_selected(case) {
            continue;
        }

        // Warm up the JVM.
        drain_bare(&emulator, kind, rows).await;

        let mut pairs = Vec::new();
        for round in 0..size.pairs() {
            let bare = drain_bare(&emulator, kind, rows).await;
            let ours = drain_with_sidecar(&store, &emulator, kind, rows).await;
            eprintln!("  round {round}, {case}: {ours:.0} events/s, bare {bare:.0}");
            pairs.push((ours, bare));
        }

        let name = format!("{}sqs-{case}", S::PREFIX);
        metrics.push(Metric::from_pairs(name, "events/s", &pairs));
    }

    if drain::is_selected("queue-down") {
        // By default, the payloads alone exceed the target of 100 MiB.
        metrics.push(outage_memory(&store, &emulator, 5 * rows).await);
    }
    metrics
}

/// Returns the rate at which a sidecar drains a backlog of `rows`.
async fn drain_with_sidecar(
    store: &impl Store,
    emulator: &Emulator,
    kind: Kind,
    rows: usize,
) -> f64 {
    let queue = Queue::create(emulator, kind).await;
    let launch = queue.launch();
    let db = store.create_db(&launch).await;
    drain::prepare_backlog(&db, &launch, rows, Keys::Standard).await;

    let sidecar = launch.start(db.url()).await;
    sidecar.wait_completed(rows).await;
    let rate = sidecar.completed().rate(rows);
    // A failed attempt also completes a row, and would inflate the rate.
    assert_eq!(queue.len().await, rows, "messages in the queue");

    drop(sidecar);
    db.delete().await;
    queue.delete().await;
    rate
}

/// Returns the rate at which [`CONCURRENCY`] tasks send `rows` messages in full batches.
async fn drain_bare(emulator: &Emulator, kind: Kind, rows: usize) -> f64 {
    let queue = Queue::create(emulator, kind).await;
    let client = client(emulator).await;
    let progress = Progress::default();

    let mut tasks = JoinSet::new();
    for batches in batches_by_task(kind, rows) {
        let client = client.clone();
        let progress = progress.clone();
        let url = queue.url.clone();
        tasks.spawn(async move {
            for batch in batches {
                let request = client.send_message_batch().queue_url(&url);
                let response = request.set_entries(Some(batch)).send().await.unwrap();
                assert_eq!(response.failed(), []);
                progress.add(response.successful().len());
            }
        });
    }
    tasks.join_all().await;

    queue.delete().await;
    progress.rate(rows)
}

async fn client(emulator: &Emulator) -> Client {
    let config = aws_config::defaults(BehaviorVersion::latest())
        .credentials_provider(Credentials::new("test", "test", None, None, "bench"))
        .region(Region::from_static("us-east-1"))
        .endpoint_url(emulator.endpoint())
        .retry_config(RetryConfig::disabled())
        .load()
        .await;
    Client::new(&config)
}

/// Divides the workload among the tasks by key, which keeps each key in order.
fn batches_by_task(kind: Kind, rows: usize) -> Vec<Vec<Vec<SendMessageBatchRequestEntry>>> {
    let component = format!("{}.orders", database_name());
    let batch = |events: &[Event]| {
        events
            .iter()
            .map(|event| entry(event, &component, kind))
            .collect()
    };

    let mut shares: Vec<Vec<Event>> = (0..CONCURRENCY).map(|_| Vec::new()).collect();
    for event in (0..rows).map(Event::new) {
        shares[event.key_number % CONCURRENCY].push(event);
    }

    shares
        .into_iter()
        .map(|mut events| {
            // Like the sink, send one message of a key per request.
            events.sort_by_key(|event| event.seq);
            events.chunks(BATCH_SIZE).map(batch).collect()
        })
        .collect()
}

/// Returns `event` with the body and attributes that the sink sends.
fn entry(event: &Event, component: &str, kind: Kind) -> SendMessageBatchRequestEntry {
    let row = Uuid::now_v7().simple().to_string();
    let mut meta = json!({
        "row": row,
        "label": event.name,
        "component": component,
        "time": DateTime::now().try_to_rfc3339_string().unwrap(),
        "content_type": "application/json",
    });

    let mut entry = SendMessageBatchRequestEntry::builder()
        .id(event.order.number.to_string())
        .message_body(event.json());
    if kind == Kind::Fifo {
        meta["key"] = json!(event.key);
        meta["seq"] = json!(event.seq);
        entry = entry
            .message_group_id(&event.key)
            .message_deduplication_id(row);
    }

    let attribute = |text: String| {
        let builder = MessageAttributeValue::builder().data_type("String");
        builder.string_value(text).build().unwrap()
    };
    let name = format!("{component}.{}", event.name);
    entry
        .message_attributes("toa-event", attribute(name))
        .message_attributes("toa-meta", attribute(meta.to_string()))
        .build()
        .unwrap()
}

/// Measures the peak memory of a sidecar whose backlog grows to `rows` during an outage.
///
/// The emulator is frozen before it is killed, so that the sink first fills its window.
async fn outage_memory<S: Store>(store: &S, emulator: &Emulator, rows: usize) -> Metric {
    let queue = Queue::create(emulator, Kind::Standard).await;
    let launch = queue.launch();
    let db = store.create_db(&launch).await;
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    db.seed(1).await;
    sidecar.wait_completed(1).await;

    emulator.node().pause();
    db.seed(rows).await;
    sleep(FROZEN_DURATION).await;
    emulator.node().kill().await;
    sleep(KILLED_DURATION).await;
    let peak = sidecar.peak_memory();

    // The restart loses the queue.
    emulator.node().restart().await;
    emulator.create_queue(&queue.name).await;
    eventually(TIMEOUT, "the backlog is delivered", async || {
        queue.len().await >= rows
    })
    .await;
    let recovery = sidecar.peak_memory();

    drop(sidecar);
    db.delete().await;

    let name = format!("{}sqs-queue-down", S::PREFIX);
    let note = format!("{rows} rows; peak memory {recovery:.0} MiB including the recovery");
    Metric::from_samples(name, "MiB", vec![peak]).note(note)
}

/// The queue of one measurement.
struct Queue<'a> {
    emulator: &'a Emulator,
    kind: Kind,
    name: String,
    url: String,
}

impl<'a> Queue<'a> {
    async fn create(emulator: &'a Emulator, kind: Kind) -> Self {
        let name = match kind {
            Kind::Standard => unique("bench"),
            Kind::Fifo => unique("bench") + ".fifo",
        };
        Self {
            emulator,
            kind,
            url: emulator.create_queue(&name).await,
            name,
        }
    }

    /// Returns a sidecar with a sink for this queue.
    fn launch(&self) -> Launch {
        Launch::with_sinks(vec![Sink::Sqs {
            queue_url: self.url.clone(),
            env: self.emulator.env(),
            order: (self.kind == Kind::Fifo).then_some("key"),
        }])
    }

    async fn len(&self) -> usize {
        const COUNT: &str = "ApproximateNumberOfMessages";

        let arguments = json!({ "QueueUrl": self.url, "AttributeNames": [COUNT] });
        let response = self
            .emulator
            .call("sqs", "get_queue_attributes", arguments)
            .await;
        let count = response["Attributes"][COUNT].as_str().expect(COUNT);
        count.parse().expect(COUNT)
    }

    async fn delete(self) {
        let arguments = json!({ "QueueUrl": self.url });
        self.emulator.call("sqs", "delete_queue", arguments).await;
    }
}
