//! A rolling deploy, with old and new configurations running side by side.

use std::{
    collections::BTreeSet,
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bson::doc;
use test_support::{
    Fixture, OUTBOX, Progress, Reply, TIMEOUT, eventually,
    features::registry::{new_fixture, stop, write_changes},
    store_test,
};

use super::start_serving;

/// Writes rows one by one. Awaiting the result stops that, and returns the ids of the `created` and
/// the `updated` rows.
fn start_writer(fixture: &Fixture) -> impl Future<Output = [Vec<String>; 2]> + use<> {
    let is_stopped = Arc::new(AtomicBool::new(false));
    let (fixture, stop) = (fixture.clone(), is_stopped.clone());
    let task = tokio::spawn(async move {
        let (mut created, mut updated) = (Vec::new(), Vec::new());
        while !is_stopped.load(Relaxed) {
            created.extend(write_changes(&fixture, "created", 1).await);
            updated.extend(write_changes(&fixture, "updated", 1).await);
        }
        [created, updated]
    });
    async move {
        stop.store(true, Relaxed);
        task.await.unwrap()
    }
}

/// Waits until at least `min_rows` more rows have been written. Fails only if the writer stalls.
async fn wait_for_writes(fixture: &Fixture, min_rows: u64) {
    let count = || fixture.store.count(OUTBOX, doc! {}, "1 = 1");
    let expected = count().await + min_rows;
    eventually(TIMEOUT, "rows are written", async || {
        Progress::count(count().await.min(expected), expected)
    })
    .await;
}

/// Sidecars are replaced one at a time. Old ones must leave unknown routes outstanding.
async fn assert_deploy_loses_nothing() {
    let fixture = new_fixture().await.with_short_lease().with_broker().await;
    write_changes(&fixture, "created", 1).await;
    let old = fixture.sink("hook", "events = ['*.created']");
    // The new configuration adds a label to the webhook, and a file sink.
    let start_new = async |instance: &str| {
        let hook = fixture.sink("hook", "events = ['*.created', '*.updated']");
        let path = fixture.dir().join(instance);
        let log = format!("[[sink]]\nname = 'log'\nkind = 'file'\npath = {path:?}\n");
        start_serving(&fixture, &(hook + &log)).await
    };
    let consumer = fixture.consumer("created").await;
    let first = start_serving(&fixture, &old).await;
    let second = start_serving(&fixture, &old).await;
    let writer = start_writer(&fixture);
    wait_for_writes(&fixture, 200).await;
    stop(first).await;
    let first = start_new("c").await;
    let [before, _] = writer.await;
    // The new routes are now registered. With the webhook down and a new sidecar killed, their
    // deliveries survive only if they are recorded in the rows.
    fixture.hook.respond_with(|_| Reply::status(503));
    let writer = start_writer(&fixture);
    wait_for_writes(&fixture, 600).await;
    first.kill();
    wait_for_writes(&fixture, 600).await;
    let first = start_new("d").await;
    stop(second).await;
    let second = start_new("e").await;
    fixture.hook.respond_with(|_| Reply::status(204));
    wait_for_writes(&fixture, 200).await;
    let [created, updated] = writer.await;
    fixture.wait_published().await;

    let received = BTreeSet::from_iter(fixture.received("hook"));
    let count_missing = |ids: &[String]| ids.iter().filter(|id| !received.contains(*id)).count();
    assert_eq!(count_missing(&before), 0, "rows from before the deploy");
    assert_eq!(count_missing(&created), 0, "the old label lost rows");
    assert_eq!(count_missing(&updated), 0, "the new label lost rows");
    let logs = ["c", "d", "e"].map(|it| fs::read_to_string(fixture.dir().join(it)).unwrap());
    let ids = created.iter().chain(&updated);
    let missing = ids.filter(|id| !logs.iter().any(|log| log.contains(*id)));
    assert_eq!(missing.count(), 0, "the new sink lost rows");
    let written = before.len() + created.len();
    consumer.wait_for(written, TIMEOUT).await;
    stop(first).await;
    stop(second).await;
}

#[store_test(mongodb)]
async fn rolling_deploy_loses_nothing_for_new_routes() {
    assert_deploy_loses_nothing().await;
}

#[store_test(postgres, mysql, mariadb, nightly)]
async fn rolling_deploy_loses_nothing_for_new_routes_on_sql() {
    assert_deploy_loses_nothing().await;
}
