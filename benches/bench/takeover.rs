//! How long delivery takes to resume when a sidecar joins, stops, crashes or restarts.

use std::time::Instant;

use bson::{Document, doc};

use crate::{
    Scale,
    mongo::Mongo,
    report::Metric,
    sidecar::Launch,
    store::{Db, Store},
};

/// Enough rows to cover the lanes of both instances.
const ROWS: usize = 256;

pub async fn run(size: &Scale) -> Vec<Metric> {
    let store = Mongo::start().await;
    let (mut joins, mut stops, mut kills) = (Vec::new(), Vec::new(), Vec::new());
    let mut restarts = Vec::new();
    for _ in 0..size.pairs() {
        for (is_killed, samples) in [(false, &mut stops), (true, &mut kills)] {
            let (join, takeover) = hand_over(&store, is_killed).await;
            joins.push(join);
            samples.push(takeover);
        }
        restarts.push(restart(&store, size.rows(50_000, 500_000)).await);
    }
    vec![
        Metric::from_samples("takeover-join", "s", joins),
        Metric::from_samples("takeover-stop", "s", stops),
        Metric::from_samples("takeover-kill", "s", kills),
        Metric::from_samples("restart", "s", restarts),
    ]
}

/// Returns the seconds that a second sidecar takes to join, and then to replace the first.
async fn hand_over(store: &Mongo, is_killed: bool) -> (f64, f64) {
    let db = store.create_db(&Launch::new()).await;
    let first = Launch::new().start(db.url()).await;
    first.wait_for_lanes().await;
    let start = Instant::now();
    let second = Launch::new().start(db.url()).await;
    let join = second.wait_for_lanes().await - start;

    let start = Instant::now();
    if is_killed {
        drop(first);
    } else {
        first.stop().await;
    }
    db.seed(ROWS).await;
    let takeover = second.wait_completed(ROWS).await - start;
    second.stop().await;
    (join.as_secs_f64(), takeover.as_secs_f64())
}

/// Returns the seconds from a restart to the first delivery, after `writes` unrelated writes.
async fn restart(store: &Mongo, writes: usize) -> f64 {
    let db = store.create_db(&Launch::new()).await;
    let sidecar = Launch::new().start(db.url()).await;
    sidecar.wait_for_lanes().await;
    sidecar.stop().await;
    let unrelated = db.database.collection::<Document>("elsewhere");
    let documents = (0..writes).map(|n| doc! { "n": n as i64 });
    unrelated.insert_many(documents).await.unwrap();

    let start = Instant::now();
    let sidecar = Launch::new().start(db.url()).await;
    db.insert().await;
    let elapsed = sidecar.wait_completed(1).await - start;
    sidecar.stop().await;
    elapsed.as_secs_f64()
}
