//! The groups that divide the lanes: isolation from crash loops, and idle cost.

use std::{cell::Cell, collections::HashMap, time::Duration};

use bson::{Document, doc};
use test_support::{Fixture, Sidecar, TIMEOUT, eventually, store_test};
use tokio::time::{Instant, sleep};

/// The heartbeat of [`Fixture::with_short_lease`].
const HEARTBEAT: Duration = Duration::from_secs(1);

/// Replaces the configuration with the outbox's declaration and these sinks.
async fn with_sinks(mut fixture: Fixture, sinks: &[&str]) -> Fixture {
    fixture.config = fixture.declaration("");
    sinks.iter().for_each(|sink| fixture.add_sink(sink, ""));
    fixture
}

/// Starts a sidecar and kills it `uptime` after it has attached its outbox, forever.
async fn crash_loop(start: impl Fn() -> Sidecar, uptime: Duration, kills: &Cell<usize>) {
    loop {
        let sidecar = start();
        sidecar.wait_for_log("attached outboxes").await;
        sleep(uptime).await;
        sidecar.kill();
        kills.set(kills.get() + 1);
    }
}

/// Delivers rows to `hook` while a sidecar with `sink` for another outbox crashes more often than
/// its lease expires. Returns the healthy sidecar.
async fn deliver_during_crash_loop(sink: &str) -> Sidecar {
    let fixture = with_sinks(Fixture::new().await.with_short_lease(), &["hook"]).await;
    let other = with_sinks(fixture.sibling("mugs_outbox").init().await, &[sink]).await;
    let healthy = fixture.start();
    healthy.wait_for_log("acquired lanes").await;
    let kills = Cell::new(0);
    let deliver = async {
        for round in 1..=5 {
            eventually(TIMEOUT, "the next crash", async || kills.get() >= round).await;
            fixture.write(20).await;
            fixture.wait_distinct("hook", 20 * round).await;
        }
    };
    tokio::select! {
        () = crash_loop(|| other.start(), HEARTBEAT * 2, &kills) => {}
        () = deliver => {}
    }
    healthy
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn crash_loop_does_not_affect_other_sink() {
    let healthy = deliver_during_crash_loop("unrelated").await;
    let acquisitions = healthy.logs("acquired lanes");
    // On a busy machine, the healthy sidecar can lose its own lease.
    let expiries = healthy.logs("lease expired").len();
    assert!(acquisitions.len() <= 1 + expiries, "{acquisitions:#?}");
    assert!(healthy.stop().await.success());
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn crash_loop_does_not_stall_same_sink_of_other_outbox() {
    let healthy = deliver_during_crash_loop("hook").await;
    assert!(healthy.stop().await.success());
}

/// Counts the writes with the profiler.
#[store_test(mongodb)]
async fn idle_instance_writes_once_per_group_and_heartbeat() {
    let fixture = Fixture::new().await.with_short_lease();
    let fixture = with_sinks(fixture, &["first", "second"]).await;
    let (database, sidecar) = (fixture.mongo(), fixture.start());
    eventually(TIMEOUT, "both groups assign lanes", async || {
        sidecar.logs("acquired lanes").len() >= 2
    })
    .await;
    let start = Instant::now();
    database.run_command(doc! { "profile": 2 }).await.unwrap();
    let profile = database.collection::<Document>("system.profile");
    let filter = doc! {
        "ns": format!("{}.outbox_members", database.name()),
        "op": { "$ne": "query" },
    };
    let writes = eventually(TIMEOUT, "16 membership writes", async || {
        let writes = profile.count_documents(filter.clone()).await.unwrap();
        (writes >= 16).then_some(writes)
    })
    .await;
    // Each group may add one write at the edge of the window, and one for its last rebalance.
    let heartbeats = start.elapsed().div_duration_f64(HEARTBEAT) as u64;
    assert!(
        writes <= 2 * (heartbeats + 2),
        "{writes} writes in {heartbeats} heartbeats"
    );
    assert!(sidecar.stop().await.success());
}

/// Prints the delivery delay while one of three instances of a sink is killed every four seconds.
#[store_test(mongodb, postgres, mysql, mariadb, rotating)]
async fn measure_delay_during_crash_loop() {
    let fixture = with_sinks(Fixture::new().await.with_default_timers(), &["hook"]).await;
    let healthy = [fixture.start(), fixture.start()];
    for sidecar in &healthy {
        sidecar.wait_for_log("acquired lanes").await;
    }
    let (mut written, mut delays, kills) = (HashMap::new(), Vec::new(), Cell::new(0));
    let measure = async {
        while kills.get() < 12 || !written.is_empty() {
            assert!(kills.get() < 24, "delivery has stalled");
            if kills.get() < 12 {
                let (now, ids) = (Instant::now(), fixture.write(3).await);
                written.extend(ids.into_iter().map(|id| (id, now)));
            }
            sleep(Duration::from_millis(100)).await;
            let received = fixture.received("hook").into_iter();
            delays.extend(received.filter_map(|id| Some(written.remove(&id)?.elapsed())));
        }
    };
    tokio::select! {
        () = crash_loop(|| fixture.start(), Duration::from_secs(4), &kills) => {}
        () = measure => {}
    }
    delays.sort();
    let [p50, p99, max] = [50, 99, 100].map(|rank| delays[(delays.len() - 1) * rank / 100]);
    let rows = delays.len();
    println!("{rows} rows: p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}");
}
