//! What is delivered and reported while one shard is down.

use bson::doc;
use test_support::{Sidecar, TIMEOUT, eventually, rewinds};

use crate::sharding::fixture::{Fixture, Hook, private_cluster};

const UNORDERED: Hook = Hook::new("hook", "pots", "none");
const ORDERED: Hook = Hook::new("ledger", "pots", "commit");

/// Enough rows for a hashed key to use both shards.
const ROWS: i32 = 20;

const STALL: &str = "change stream";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_outage_is_reported_and_delivery_recovers() {
    let cluster = private_cluster().await;
    let sharded = Fixture::new(&cluster, &[UNORDERED]).await;
    let outbox = sharded.rows("pots").namespace();
    cluster.shard(&outbox, doc! { "_id": "hashed" }).await;
    let unsharded = Fixture::new(&cluster, &[UNORDERED, ORDERED]).await;
    let (sharded_relay, unsharded_relay) = (sharded.spawn(), unsharded.spawn());
    let rows = sharded.insert("pots", ROWS).await;
    sharded.wait_received(UNORDERED.name, &rows).await;
    let before = unsharded.insert("pots", 1).await;
    unsharded.wait_received(ORDERED.name, &before).await;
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
        let status = sharded.cli(&["status"]).await;
        assert!(!status.is_success, "{status:?}");
        assert!(status.text.contains(&outbox.coll), "{status:?}");
    };
    let unsharded_stall = async {
        let rows = unsharded.insert("pots", ROWS).await;
        unsharded.wait_received(UNORDERED.name, &rows).await;
        eventually(TIMEOUT * 2, "/readyz reports the stall", async || {
            let (_, body) = unsharded_relay.get("/readyz").await;
            body.contains(STALL).then_some(()).ok_or(body)
        })
        .await;
        eventually(TIMEOUT * 2, "`status` reports the stall", async || {
            let text = unsharded.cli(&["status"]).await.text;
            text.contains(STALL).then_some(()).ok_or(text)
        })
        .await;
        let received = unsharded.received(ORDERED.name);
        assert!(rows.iter().all(|row| !received.contains(row)));
        rows
    };
    let ((), (), stalled) = tokio::join!(sharded_readiness, sharded_status, unsharded_stall);

    cluster.shards[1].restart(0).await;

    unsharded.wait_received(ORDERED.name, &stalled).await;
    let received = unsharded.received(ORDERED.name);
    // Panics if a row was skipped. Repeats are allowed after a fault.
    rewinds(&received, &[before, stalled].concat());
    wait_healthy(&unsharded, &unsharded_relay).await;
    wait_healthy(&sharded, &sharded_relay).await;
    let rows = sharded.insert("pots", ROWS).await;
    sharded.wait_received(UNORDERED.name, &rows).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_starts_while_a_shard_is_down() {
    let cluster = private_cluster().await;
    let other = Hook::new("other", "cups", "none");
    let fixture = Fixture::new(&cluster, &[UNORDERED, other]).await;
    let outbox = fixture.rows("pots").namespace();
    cluster.shard(&outbox, doc! { "_id": "hashed" }).await;
    let stranded = fixture.insert("pots", ROWS).await;
    let available = fixture.insert("cups", ROWS).await;

    cluster.shards[1].kill(0).await;
    let relay = fixture.spawn();
    eventually(TIMEOUT * 2, "the unsharded outbox is relayed", async || {
        fixture.received(other.name).len() >= available.len()
    })
    .await;
    cluster.shards[1].restart(0).await;
    fixture.wait_received(UNORDERED.name, &stranded).await;
    wait_healthy(&fixture, &relay).await;
}

/// Waits until neither `/readyz` nor `status` reports a problem.
async fn wait_healthy(fixture: &Fixture, sidecar: &Sidecar) {
    eventually(TIMEOUT * 2, "no problem is reported", async || {
        let (code, body) = sidecar.get("/readyz").await;
        let status = fixture.cli(&["status"]).await;
        let report = format!("{body}\n{}", status.text);
        let is_healthy = code == 200 && status.is_success && !report.contains(STALL);
        is_healthy.then_some(()).ok_or(report)
    })
    .await;
}
