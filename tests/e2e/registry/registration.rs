//! Rows are kept for a registered sink, even while none of its instances runs.

use std::time::Duration;

use bson::doc;
use rustix::process::Signal;
use test_support::{
    Fixture, exclusive_mongo,
    features::registry::{count_received, new_fixture, start_ready, stop},
    state, store_test,
};
use tokio::time::sleep;

/// Leaves the sink `stopped` registered, after it has delivered a row.
async fn with_stopped_sink() -> Fixture {
    let fixture = new_fixture().await.with_default_timers();
    fixture.write(1).await;
    let sidecar = start_ready(&fixture, &fixture.sink("stopped", "")).await;
    fixture.wait_published().await;
    stop(sidecar).await;
    fixture
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn stopped_sink_receives_rows_of_new_outboxes() {
    let fixture = with_stopped_sink().await;
    let _running = start_ready(&fixture, &fixture.sink("running", "")).await;
    let (mut outboxes, mut ids) = (Vec::new(), Vec::new());
    for name in ["a_outbox", "b_outbox", "c_outbox"] {
        let outbox = fixture.writable(name).await;
        ids.extend(outbox.write(20).await);
        outboxes.push(outbox);
    }
    for outbox in &outboxes {
        outbox.wait_recorded("running").await;
    }
    assert_eq!(count_received(&fixture, "running", &ids), 60);

    let _restarted = start_ready(&fixture, &fixture.sink("stopped", "")).await;
    for outbox in &outboxes {
        outbox.wait_published().await;
    }
    assert_eq!(count_received(&fixture, "stopped", &ids), 60);
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn frozen_sidecar_restores_deleted_registration() {
    let fixture = with_stopped_sink().await;
    let frozen = start_ready(&fixture, &fixture.sink("running", "")).await;
    fixture.write(1).await;
    fixture.wait_distinct("running", 1).await;
    fixture.wait_recorded("running").await;

    frozen.signal(Signal::STOP);
    let stopped = doc! { "sink": "stopped" };
    assert!(fixture.store.delete_records(&stopped).await > 0);
    let ids = fixture.write(20).await;
    // Longer than any lease, registry snapshot or propagation delay.
    sleep(Duration::from_secs(50)).await;
    frozen.signal(Signal::CONT);
    fixture.wait_recorded("running").await;
    let is_restored = fixture.is_registered("stopped").await;

    let _restarted = start_ready(&fixture, &fixture.sink("stopped", "")).await;
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "stopped", &ids), 20);
    assert!(is_restored, "the running sidecar should restore the sink");
}

/// Registry writes are slow, so a sidecar that does not wait for them is ready too early.
#[store_test(mongodb)]
async fn sidecar_registers_before_it_is_ready_without_any_outbox() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_short_lease();
    let mut data = state::registry_writes(fixture.mongo());
    data.extend(doc! { "blockConnection": true, "blockTimeMS": 1000 });
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;
    let hook = fixture.sink("hook", "");
    let sidecar = start_ready(&fixture, &hook).await;
    assert!(fixture.is_registered("hook").await);
    let line = sidecar.wait_for_log("sink is active").await;
    assert!(line.contains("hook"), "{line}");
    sidecar.kill();
    mongo.clear_fail_point().await;
    let names = fixture.store.tables().await;
    let has_outbox = names.iter().any(|name| name.ends_with("_outbox"));
    assert!(!has_outbox, "{names:?}");

    let _other = start_ready(&fixture, &fixture.sink("log", "")).await;
    let ids = fixture.write(5).await;
    fixture.wait_recorded("log").await;
    let _restarted = start_ready(&fixture, &hook).await;
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "hook", &ids), 5);
}
