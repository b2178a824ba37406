//! Sinks that no instance serves, and their removal.

use std::time::Duration;

use bson::DateTime;
use test_support::{
    TIMEOUT, event, eventually,
    features::registry::{count_received, new_fixture, register_sinks, start_ready, stop},
    now_millis, state, store_test,
};
use toa_outbox::{Component, Retention};

use super::{issues::run_remedy, pausing::wait_paused};
use crate::common::{Library, MockSink};

#[store_test(mongodb, sql)]
async fn removal_covers_later_outboxes_and_is_not_undone() {
    let fixture = new_fixture().await;
    register_sinks(&fixture, &fixture.sink("stopped", "")).await;
    let _running = start_ready(&fixture, &fixture.sink("log", "")).await;
    fixture.write(5).await;
    fixture.wait_recorded("log").await;
    assert_eq!(fixture.unpublished().await, 5);

    fixture.remove_sink("stopped").await;
    fixture.wait_published().await;
    // The running sidecar reloads the registry for each outbox that it attaches.
    for name in ["a_outbox", "b_outbox", "c_outbox"] {
        let later = fixture.writable(name).await;
        later.write(5).await;
        later.wait_published().await;
    }
    fixture.write(5).await;
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("log"), 25);
    assert!(!fixture.is_registered("stopped").await);
}

/// The sink never attaches the empty outbox, so registering must be enough to lift its removal.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn sink_restarted_after_removal_receives_rows_of_empty_outbox() {
    let fixture = new_fixture().await.init().await;
    let hook = fixture.sink("hook", "");
    register_sinks(&fixture, &hook).await;
    fixture.remove_sink("hook").await;
    assert!(!fixture.is_registered("hook").await);

    register_sinks(&fixture, &hook).await;
    let _other = start_ready(&fixture, &fixture.sink("log", "")).await;
    let ids = fixture.write(5).await;
    fixture.wait_recorded("log").await;

    let _restarted = start_ready(&fixture, &hook).await;
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "hook", &ids), 5);
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn rows_missed_while_removed_from_an_outbox_are_shown_as_skipped() {
    let fixture = new_fixture().await;
    let hook = fixture.sink("hook", "");
    let sidecar = start_ready(&fixture, &hook).await;
    fixture.write(2).await;
    fixture.wait_published().await;
    stop(sidecar).await;
    fixture.remove_sink("hook --outbox orders_outbox").await;
    let _other = start_ready(&fixture, &fixture.sink("log", "")).await;
    fixture.write(5).await;
    fixture.wait_published().await;

    let _restarted = start_ready(&fixture, &hook).await;
    for (state, count) in [("delivered", 2), ("skipped", 5)] {
        let rows = fixture.list(&format!("--sink hook --state {state}")).await;
        assert_eq!(rows.len(), count, "{state}");
    }
}

/// Waits until no instance serves the sink. One that fails to leave its group in time counts as
/// alive for up to a lease.
async fn wait_orphaned(library: &Library, sink: &str) {
    eventually(TIMEOUT, "the sink is orphaned", async || {
        library.sink_status(sink).await["isServed"] == false
    })
    .await;
}

#[store_test(mongodb, sql, workers = 2)]
async fn removing_orphaned_sink_releases_its_rows() {
    let (library, mock) = (Library::new().await.with_cli_timers(), MockSink::default());
    library.service(&[("till", &mock)]).await.shutdown().await;
    // The next deployment replaces the sink with a different one.
    let service = library.service(&[("ledger", &mock)]).await;
    library.write(30).await;
    library.wait_outstanding(30, &["till/*"]).await;
    wait_orphaned(&library, "till").await;
    assert_eq!(library.sink_status("till").await["backlog"], 30);
    let check = library.try_run("check").await;
    let line = check.line("no instance serves this sink; 30 backlog rows");
    let hint = format!("sinks remove till --outbox {} --yes", library.component());
    assert!(line.contains(&hint), "{check:?}");
    assert!(line.contains("rows are kept for it"), "{line}");

    let served = library.try_run("sinks remove ledger --yes").await;
    assert!(served.assert_code(1).stderr.contains("is served by"));
    let preview = library.run("sinks remove ledger --dry-run").await;
    assert!(preview.stderr.contains("is served by"), "{preview:?}");
    let dry_run = library.run("sinks remove till --dry-run").await;
    assert!(!dry_run.stderr.contains("is served by"), "{dry_run:?}");
    dry_run.line("30 backlog rows would be dropped");
    let unconfirmed = library.try_run("sinks remove till").await.assert_code(2);
    assert!(unconfirmed.stderr.contains("pass --yes"), "{unconfirmed:?}");
    assert_eq!(library.sink_status("till").await["backlog"], 30);
    library.run("sinks remove till --yes").await.line("removed");
    assert_eq!(library.unpublished().await, 0);
    assert_eq!(library.rows().await.len(), 30);
    // A relay checks the rows again once every instance has had time to see the tombstone.
    eventually(2 * TIMEOUT, "the removal is cleaned up", async || {
        library.is_cleaned_up("till").await
    })
    .await;
    service.shutdown().await;
}

/// Another outbox has the same label registered and outstanding. Its service may only be down
/// temporarily, so its rows must be kept.
#[store_test(mongodb, sql)]
async fn suggested_discard_affects_only_that_collection() {
    let fixture = new_fixture().await.with_sink("hook", "");
    let cups = fixture.writable("cups_outbox").await;
    for outbox in [&fixture, &cups] {
        let fields = state::outstanding_fields(["hook/boiled"]);
        outbox.insert_with(vec![event("boiled", 1)], fields).await;
    }
    cups.register("hook/boiled").await;
    let check = fixture.try_run("check").await;
    let line = check.line("1 row is in the backlog of hook/boiled, which is not registered");
    assert!(line.contains("`toa-outbox discard "), "{line}");
    run_remedy(&fixture, line).await;
    fixture.wait_published().await;
    assert_eq!(fixture.rows().await.len(), 1);
    assert_eq!(cups.unpublished().await, 1);
}

#[store_test(mongodb, sql, workers = 2)]
async fn pause_longer_than_retention_loses_nothing() {
    let (mut library, mock) = (Library::new().await.with_cli_timers(), MockSink::default());
    library.settings.retention = Some(Retention::For(Duration::from_secs(1)));
    let service = library.service(&[("till", &mock), ("log", &mock)]).await;
    library.run("sinks pause till").await;
    wait_paused(&library, "log").await;
    library.write(9).await;
    library.wait_outstanding(10, &["till/*"]).await;
    // When this expired row disappears, retention has run.
    let past = DateTime::from_millis(now_millis() - 5000);
    let fields = state::published_fields(past);
    library.insert_with(vec![event("done", 1)], fields).await;
    eventually(2 * TIMEOUT, "the expired row is deleted", async || {
        library.rows().await.len() <= 10
    })
    .await;
    assert_eq!(library.unpublished().await, 10);
    let sink = library.sink_status("till").await;
    assert_eq!(sink["backlog"], 10);
    assert!(sink["oldest"]["seconds"].as_i64().unwrap() >= 0, "{sink}");
    service.shutdown().await;
    wait_orphaned(&library, "till").await;
    let removed = library.run("sinks remove till --yes").await;
    removed.line("10 backlog rows will be dropped");
    library.wait_published().await;
    assert!(!library.is_registered("till").await);
    let paused = library.pause_state("till").await;
    assert!(paused.is_none(), "removing a sink should clear its pause");
    let status = library.run("status --json").await.json();
    assert!(status.iter().all(|it| it["sink"] != "till"), "{status:?}");
}

/// Two other services have the sink in their registry snapshots: one on another outbox, and a
/// write-only one on the same outbox.
#[store_test(mongodb, postgres, mysql, mariadb, workers = 2)]
async fn other_services_do_not_restore_removed_sink() {
    let (mut library, mock) = (Library::new().await.with_cli_timers(), MockSink::default());
    let service = library.service(&[("till", &mock)]).await;
    let mut cups = library.clone();
    cups.component = Component::new(&library.name, "cups");
    let cups = cups.service(&[("ledger", &mock)]).await;
    let variable = format!("TOA_EVENTS_{}_POTS", library.name.to_uppercase());
    library.settings.events.insert(variable, Vec::new());
    let writer = library.open().await;
    service.shutdown().await;
    library.remove_sink("till").await;
    assert!(!library.is_registered("till").await);
    // Let the other services refresh the registry several times.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!library.is_registered("till").await);
    cups.shutdown().await;
    writer.shutdown().await;
}
