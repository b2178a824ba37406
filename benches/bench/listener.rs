//! Change stream throughput of a sidecar while a writer inserts at full speed.

use std::time::{Duration, Instant};

use bson::{RawDocumentBuf, doc};
use futures::{StreamExt, stream};

use crate::{
    Scale,
    broker::{Publisher, Queue, broker},
    destination::Destination,
    mongo::{Mongo, row_id},
    progress::Progress,
    report::{Metric, micros_per_row},
    sidecar::Launch,
    store::{Db, Store},
    workload::Event,
};

/// Times the first insert to the last completion. The baseline is the slower of reading a bare
/// change stream under the same writer and publishing as many messages.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let (store, rabbit) = (Mongo::start().await, &broker().await.rabbit);
    let cpu_time = || [store.server.cpu_time(), rabbit.cpu_time()];
    let rows = size.rows(50_000, 50_000);
    let rate = |elapsed: Duration| rows as f64 / elapsed.as_secs_f64();
    let (mut pairs, mut limits) = (Vec::new(), Vec::new());
    let (mut costs, mut peak) = (Vec::new(), 0.0_f64);
    for _ in 0..size.pairs() {
        let db = store.create_db(&Launch::new()).await;
        let sidecar = Launch::new().start(db.url()).await;
        sidecar.wait_for_lanes().await;
        // Deliver one row first, so that the change stream is open before timing starts.
        db.insert().await;
        sidecar.wait_completed(1).await;
        let (before, own_cpu) = (cpu_time(), sidecar.cpu_time());
        let start = Instant::now();
        let (_, end) = tokio::join!(db.seed(rows), sidecar.wait_completed(rows + 1));
        let ours = end - start;
        let (after, own_cpu) = (cpu_time(), sidecar.cpu_time() - own_cpu);
        costs.push([after[0] - before[0], after[1] - before[1], own_cpu]);
        peak = peak.max(sidecar.peak_memory());
        drop(sidecar);
        db.delete().await;

        let read = measure_watch(&store, rows, false).await;
        let published = measure_publish(rows).await;
        pairs.push((rate(ours), rate(read.max(published))));
        let (watched, published) =
            tokio::join!(measure_watch(&store, rows, true), measure_publish(rows));
        limits.push((rate(ours), rate(watched.max(published))));
    }
    let limit = Metric::from_pairs("", "rows/s", &limits);
    let [mongo, broker, own_cpu] = micros_per_row(&costs, rows);
    let metric = Metric::from_pairs("tail", "rows/s", &pairs)
        .note(limit.limit_note("inserting, watching, marking and publishing"))
        .note(format!(
            "CPU µs per row: MongoDB {mongo:.0} (including the insert), broker {broker:.0}, sidecar {own_cpu:.0}"
        ))
        .note(format!("peak memory {peak:.0} MiB"));
    vec![metric]
}

/// Inserts `rows` rows at full speed while reading them from a change stream. Returns the time
/// from the first insert to the last event, or to the last update if `is_marked`.
async fn measure_watch(store: &Mongo, rows: usize, is_marked: bool) -> Duration {
    let db = store.create_db(&Launch::new()).await;
    let inserts = [doc! { "$match": { "operationType": "insert" } }];
    let stream = db.rows().watch().pipeline(inserts).await.unwrap();
    let events = stream.with_type::<RawDocumentBuf>().take(rows);
    let ids = events.map(|event| row_id(event.unwrap().get_document("fullDocument").unwrap()));
    let start = Instant::now();
    let reader = async {
        if is_marked {
            db.mark(ids, &Progress::default()).await;
        } else {
            ids.for_each(async |_| {}).await;
        }
        start.elapsed()
    };
    let ((), elapsed) = tokio::join!(db.seed(rows), reader);
    db.delete().await;
    elapsed
}

/// Publishes `count` messages, pipelined, and returns the time until the last confirm.
async fn measure_publish(count: usize) -> Duration {
    let queue = Queue::create("raw.orders".into()).await;
    let publisher = Publisher::new(&queue).await;
    let messages = Vec::from_iter((0..count).map(|number| Event::new(number).into()));
    let start = Instant::now();
    let publish = |message| publisher.publish(message);
    stream::iter(messages)
        .for_each_concurrent(Queue::WINDOW, publish)
        .await;
    let elapsed = start.elapsed();
    queue.delete().await;
    elapsed
}
