//! Throughput to Kafka, and the sidecar's memory while the broker is down.

mod topic;

use std::time::Duration;

use test_support::{eventually, kafka};
use tokio::time::sleep;

pub use self::topic::Topic;
use crate::{
    Scale, TIMEOUT,
    destination::Destination,
    drain::{self, Plan},
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
};

const NAME: &str = "kafka-drain";

/// Longer than the sink's default `timeout`, so that the messages in flight expire.
const FROZEN_DURATION: Duration = Duration::from_secs(35);

/// Two poll intervals.
const KILLED_DURATION: Duration = Duration::from_secs(10);

pub async fn run<S: Store>(size: &Scale, rows: usize) -> Vec<Metric> {
    let plan = Plan {
        name: NAME,
        extras: &["commit"],
    };
    let mut metrics = drain::run::<S, Topic>(&plan, size, rows).await;
    if drain::is_selected("broker-down") {
        // By default, the payloads alone are several times what the sidecar may buffer.
        metrics.push(outage_memory::<S>(3 * rows).await);
    }
    metrics
}

/// Measures the peak memory of a sidecar whose backlog grows to `rows` during an outage.
///
/// The broker is frozen before it is killed. The sink cannot tell that from a slow broker, so it
/// fills its window, whereas it would send nothing to a broker that refuses connections.
async fn outage_memory<S: Store>(rows: usize) -> Metric {
    let (store, sink) = tokio::join!(S::start(), Topic::sink(None));
    let launch = Launch::with_sinks(vec![sink]);
    let db = store.create_db_for::<Topic>(&launch).await;
    let (topic, broker) = (db.destination(), kafka::shared().await.node());
    let wait_for = async |count: usize| {
        let has_arrived = async || topic.len().await >= count;
        eventually(TIMEOUT, "the events are delivered", has_arrived).await;
    };
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    db.seed(1).await;
    wait_for(1).await;

    broker.pause();
    db.seed(rows).await;
    sleep(FROZEN_DURATION).await;
    broker.kill().await;
    sleep(KILLED_DURATION).await;
    let peak = sidecar.peak_memory();

    broker.restart().await;
    wait_for(1 + rows).await;
    let recovery = sidecar.peak_memory();
    drop(sidecar);
    db.delete().await;
    let name = format!("{}{NAME}-broker-down", S::PREFIX);
    let note = format!("{rows} rows; peak memory {recovery:.0} MiB including the recovery");
    let metric = Metric::from_samples(name, "MiB", vec![peak]);
    metric.note(note)
}
