//! What is delivered and reported while one shard is down.

use bson::doc;
use test_support::{Sidecar, TIMEOUT, eventually, rewinds, store_test};

use crate::sharding::app::{App, Hook, private_cluster};

const UNORDERED: Hook = Hook::new("hook", "pots", "none");
const ORDERED: Hook = Hook::new("ledger", "pots", "commit");

/// Enough rows for a hashed key to use both shards.
const ROWS: usize = 20;

const STALL: &str = "change stream";

#[store_test(mongodb, nightly, workers = 2)]
async fn shard_outage_is_reported_and_delivery_recovers() {
    let cluster = private_cluster().await;
    let sharded = App::new(&cluster, &[UNORDERED]).await;
    let outbox = sharded.collection().namespace();
    cluster.shard(&outbox, doc! { "_id": "hashed" }).await;
    let unsharded = App::new(&cluster, &[UNORDERED, ORDERED]).await;
    let (sharded_relay, unsharded_relay) = (sharded.start(), unsharded.start());
    let rows = sharded.write(ROWS).await;
    sharded.wait_sent(UNORDERED.name, &rows).await;
    let before = unsharded.write(1).await;
    unsharded.wait_sent(ORDERED.name, &before).await;
    wait_healthy(&sharded, &sharded_relay).await;
    wait_healthy(&unsharded, &unsharded_relay).await;

    // The unsharded collections of both databases are on the other shard.
    cluster.shards[1].kill(0).await;

    let sharded_readiness = eventually(TIMEOUT * 2, "/readyz fails", async || match sharded_relay
        .get("/readyz")
        .await
    {
        (503, body) if body.contains(&outbox.coll) => Ok(()),
        (_, body) => Err(body),
    });
    let sharded_status = async {
        let status = sharded.try_run("status").await;
        assert_ne!(status.code, Some(0), "{status:?}");
        assert!(status.text().contains(&outbox.coll), "{status:?}");
    };
    let unsharded_stall = async {
        let rows = unsharded.write(ROWS).await;
        unsharded.wait_sent(UNORDERED.name, &rows).await;
        eventually(TIMEOUT * 2, "/readyz reports the stall", async || {
            let (_, body) = unsharded_relay.get("/readyz").await;
            body.contains(STALL).then_some(()).ok_or(body)
        })
        .await;
        eventually(TIMEOUT * 2, "`status` reports the stall", async || {
            let text = unsharded.try_run("status").await.text();
            text.contains(STALL).then_some(()).ok_or(text)
        })
        .await;
        let received = unsharded.sent(ORDERED.name);
        assert!(rows.iter().all(|row| !received.contains(row)));
        rows
    };
    let ((), (), stalled) = tokio::join!(sharded_readiness, sharded_status, unsharded_stall);

    cluster.shards[1].restart(0).await;

    unsharded.wait_sent(ORDERED.name, &stalled).await;
    let received = unsharded.sent(ORDERED.name);
    // Panics if a row was skipped. Repeats are allowed after a fault.
    rewinds(&received, &[before, stalled].concat());
    wait_healthy(&unsharded, &unsharded_relay).await;
    wait_healthy(&sharded, &sharded_relay).await;
    let rows = sharded.write(ROWS).await;
    sharded.wait_sent(UNORDERED.name, &rows).await;
}

#[store_test(mongodb, nightly, workers = 2)]
async fn relay_starts_while_a_shard_is_down() {
    let cluster = private_cluster().await;
    let other = Hook::new("other", "cups", "none");
    let app = App::new(&cluster, &[UNORDERED, other]).await;
    let outbox = app.collection().namespace();
    cluster.shard(&outbox, doc! { "_id": "hashed" }).await;
    let stranded = app.write(ROWS).await;
    let available = app.outbox("cups").write(ROWS).await;

    cluster.shards[1].kill(0).await;
    let relay = app.start();
    eventually(TIMEOUT * 2, "the unsharded outbox is relayed", async || {
        app.sent(other.name).len() >= available.len()
    })
    .await;
    cluster.shards[1].restart(0).await;
    app.wait_sent(UNORDERED.name, &stranded).await;
    wait_healthy(&app, &relay).await;
}

/// Waits until neither `/readyz` nor `status` reports a problem.
async fn wait_healthy(app: &App, sidecar: &Sidecar) {
    eventually(TIMEOUT * 2, "no problem is reported", async || {
        let (code, body) = sidecar.get("/readyz").await;
        let status = app.try_run("status").await;
        let report = format!("{body}\n{}", status.text());
        let is_healthy = code == 200 && status.code == Some(0) && !report.contains(STALL);
        is_healthy.then_some(()).ok_or(report)
    })
    .await;
}
