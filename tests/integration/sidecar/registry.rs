//! Registration, restoration and removal of the sinks of discovering sidecars.

use std::time::{Duration, Instant};

use bson::doc;
use rustix::process::Signal;
use test_support::{ReplicaSet, Reply, TIMEOUT, eventually, state};
use tokio::time::sleep;

use crate::sidecar::{fixture::Fixture, fleet::ALL, webhook::WebhookFixture};

/// Creates a fixture without a broker on a private server, for tests that set a fail point.
async fn private_fixture() -> (ReplicaSet, WebhookFixture) {
    let mongo = ReplicaSet::start(1).await;
    let base = Fixture::with_servers(&mongo, "amqp://127.0.0.1:1").await;
    (mongo, WebhookFixture::with_base(base).await)
}

#[tokio::test]
async fn stopped_sink_receives_rows_of_new_outboxes() {
    let fixture = WebhookFixture::with_default_timers().await;
    let [running, stopped] = ["running", "stopped"].map(|name| fixture.sink_for(name, ALL, ""));
    fixture.base.write(1).await;
    let sidecar = fixture.start_ready(&stopped).await;
    fixture.base.wait_published().await;
    assert!(sidecar.stop().await.success());

    let _running = fixture.start_ready(&running).await;
    let outboxes = [(); 3].map(|()| fixture.base.sibling());
    let mut ids = Vec::new();
    for outbox in &outboxes {
        ids.extend(outbox.write(20).await);
    }
    for outbox in &outboxes {
        outbox.wait_recorded("running").await;
    }
    assert_eq!(fixture.count_received("running", &ids), 60);

    let _restarted = fixture.start_ready(&stopped).await;
    for outbox in &outboxes {
        outbox.wait_published().await;
    }
    assert_eq!(fixture.count_received("stopped", &ids), 60);
}

#[tokio::test]
async fn frozen_sidecar_restores_deleted_registration() {
    let fixture = WebhookFixture::with_default_timers().await;
    let base = &fixture.base;
    let [running, stopped] = ["running", "stopped"].map(|name| fixture.sink_for(name, ALL, ""));
    base.write(1).await;
    let sidecar = fixture.start_ready(&stopped).await;
    base.wait_published().await;
    assert!(sidecar.stop().await.success());
    let frozen = fixture.start_ready(&running).await;
    base.write(1).await;
    fixture.wait_for("running", 1).await;
    base.wait_recorded("running").await;

    frozen.signal(Signal::STOP);
    state::delete_registrations(&base.database, "stopped").await;
    let ids = base.write(20).await;
    // Longer than any lease, registry snapshot or propagation delay.
    sleep(Duration::from_secs(50)).await;
    frozen.signal(Signal::CONT);
    base.wait_recorded("running").await;
    let is_restored = state::is_registered(&base.database, "stopped").await;

    let _restarted = fixture.start_ready(&stopped).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("stopped", &ids), 20);
    assert!(is_restored, "the running sidecar should restore the sink");
}

/// Registry writes are slow, so a sidecar that does not wait for them is ready too early.
#[tokio::test]
async fn sidecar_registers_before_it_is_ready_without_any_outbox() {
    let (mongo, fixture) = private_fixture().await;
    let base = &fixture.base;
    let mut data = state::registry_writes(&base.database);
    data.extend(doc! { "blockConnection": true, "blockTimeMS": 1000 });
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;
    let hook = fixture.sink_for("hook", ALL, "");
    let sidecar = fixture.start_ready(&hook).await;
    assert!(state::is_registered(&base.database, "hook").await);
    let line = sidecar.wait_for_log("sink is active").await;
    assert!(line.contains("hook"), "{line}");
    sidecar.kill();
    mongo.clear_fail_point().await;
    let names = base.database.list_collection_names().await.unwrap();
    let has_outbox = names.iter().any(|name| name.ends_with("_outbox"));
    assert!(!has_outbox, "{names:?}");

    let _other = fixture.start_ready(&fixture.sink_for("log", ALL, "")).await;
    let ids = base.write(5).await;
    base.wait_recorded("log").await;
    let _restarted = fixture.start_ready(&hook).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &ids), 5);
}

#[tokio::test]
async fn removal_covers_later_outboxes_and_is_not_undone() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let sidecar = fixture.start_ready(&fixture.sink_for("old", ALL, "")).await;
    assert!(sidecar.stop().await.success());
    let _running = fixture.start_ready(&fixture.sink_for("log", ALL, "")).await;
    base.write(5).await;
    base.wait_recorded("log").await;
    assert_eq!(base.unpublished().await, 5);

    fixture.remove_sink(&["old"]).await;
    base.wait_published().await;
    // The running sidecar reloads the registry for each outbox that it attaches.
    for _ in 0..3 {
        let later = base.sibling();
        later.write(5).await;
        later.wait_published().await;
    }
    base.write(5).await;
    base.wait_published().await;
    assert_eq!(fixture.distinct("log"), 25);
    assert!(!state::is_registered(&base.database, "old").await);
}

/// The sink never attaches the empty outbox, so registering must be enough to lift its removal.
#[tokio::test]
async fn sink_restarted_after_removal_receives_rows_of_empty_outbox() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let hook = fixture.sink_for("hook", ALL, "");
    base.cli(&["init", base.rows().name()], &[]).await;
    let sidecar = fixture.start_ready(&hook).await;
    assert!(sidecar.stop().await.success());
    fixture.remove_sink(&["hook"]).await;
    assert!(!state::is_registered(&base.database, "hook").await);

    let sidecar = fixture.start_ready(&hook).await;
    assert!(sidecar.stop().await.success());
    let _other = fixture.start_ready(&fixture.sink_for("log", ALL, "")).await;
    let ids = base.write(5).await;
    base.wait_recorded("log").await;

    let _restarted = fixture.start_ready(&hook).await;
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &ids), 5);
}

#[tokio::test]
async fn rows_missed_while_removed_from_an_outbox_are_shown_as_skipped() {
    let fixture = WebhookFixture::new().await;
    let (base, hook) = (&fixture.base, fixture.sink_for("hook", ALL, ""));
    let sidecar = fixture.start_ready(&hook).await;
    base.write(2).await;
    base.wait_published().await;
    assert!(sidecar.stop().await.success());
    let rows = base.rows();
    fixture
        .remove_sink(&["hook", "--outbox", rows.name()])
        .await;
    let _other = fixture.start_ready(&fixture.sink_for("log", ALL, "")).await;
    base.write(5).await;
    base.wait_published().await;

    let _restarted = fixture.start_ready(&hook).await;
    for (state, count) in [("delivered", 2), ("skipped", 5)] {
        let args = ["list", "--sink", "hook", "--state", state];
        assert_eq!(
            fixture.cli_unconfigured(&args).await.len(),
            count,
            "{state}"
        );
    }
}

/// Returns `true` if `status` reports a label of the sink `hook` as orphaned.
async fn has_orphaned_label(fixture: &WebhookFixture) -> bool {
    let status = fixture.cli_unconfigured(&["status"]).await;
    let sink = status.iter().find(|line| line["sink"] == "hook").unwrap();
    !sink["orphaned"].as_array().unwrap().is_empty()
}

/// Narrows the sink's `events` from `old_events` to `*.placed`, which drops the pattern `dropped`.
async fn assert_orphaned_until_removed(old_events: &str, dropped: &str) {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let [old, new] =
        [old_events, "\"*.placed\""].map(|events| fixture.sink_for("hook", events, ""));
    let sidecar = fixture.start_ready(&old).await;
    assert!(sidecar.stop().await.success());

    let _narrowed = fixture.start_ready(&new).await;
    let mut paid = base.emit("paid", 3).await;
    let mut placed = base.emit("placed", 3).await;
    fixture.wait_for("hook", 3).await;
    assert!(has_orphaned_label(&fixture).await);
    let rows = base.rows();
    let outstanding = rows.count_documents(doc! { "published": false, "event.name": "paid" });
    assert_eq!(outstanding.await.unwrap(), 3);

    fixture.remove_sink(&["hook", "--events", dropped]).await;
    paid.extend(base.emit("paid", 3).await);
    placed.extend(base.emit("placed", 3).await);
    base.wait_published().await;
    assert_eq!(fixture.count_received("hook", &placed), 6);
    assert_eq!(fixture.count_received("hook", &paid), 0);
    // The remaining label also counts as orphaned while the sidecar's heartbeat is overdue.
    eventually(TIMEOUT, "no label is orphaned", async || {
        !has_orphaned_label(&fixture).await
    })
    .await;
}

#[tokio::test]
async fn dropped_pattern_is_orphaned_until_removed() {
    assert_orphaned_until_removed("\"*.placed\", \"*.paid\"", "*.paid").await;
}

#[tokio::test]
async fn narrowed_pattern_is_orphaned_until_removed() {
    assert_orphaned_until_removed(ALL, "*").await;
}

/// Returns how many commands have ever hit the `failCommand` fail point.
async fn fail_point_hits(fixture: &Fixture) -> i64 {
    let name = "failpoint.failCommand";
    let admin = fixture.database.client().database("admin");
    let reply = admin.run_command(doc! { "getParameter": 1, name: 1 }).await;
    let fail_point = reply.unwrap().get_document(name).unwrap().clone();
    fail_point.get_i64("timesEntered").unwrap()
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn failed_pause_write_is_retried_with_backoff() {
    let (mongo, fixture) = private_fixture().await;
    let base = &fixture.base;
    base.write(1).await;
    let _sidecar = fixture.start_ready(&fixture.sink("hook", "")).await;
    base.wait_published().await;

    let mut data = state::registry_writes(&base.database);
    data.insert("errorCode", 8);
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;
    fixture.hook.respond_with(|_| Reply::status(410));
    base.write(1).await;
    let before = eventually(TIMEOUT, "the pause write is retried", async || {
        let hits = fail_point_hits(base).await;
        let is_gone = !fixture.hook.requests_with_status(410).is_empty();
        (is_gone && hits >= 2).then_some(hits)
    })
    .await;
    // An upper bound on a rate, which a busy machine can only lower.
    let started = Instant::now();
    sleep(Duration::from_secs(3)).await;
    let writes = fail_point_hits(base).await - before;
    let elapsed = started.elapsed();
    let per_second = writes as f64 / elapsed.as_secs_f64();
    assert!(per_second < 5.0, "{writes} registry writes in {elapsed:?}");

    mongo.clear_fail_point().await;
    let pause = eventually(TIMEOUT, "the pause is stored", async || {
        state::pause_state(&base.database, "hook").await
    })
    .await;
    assert!(pause.reason.contains("410"), "{pause:?}");
    assert_eq!(base.unpublished().await, 1);
}
