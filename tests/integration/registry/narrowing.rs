//! Events that no running instance of a sink selects are kept until `sinks narrow` drops them.

use bson::{Bson, DateTime, doc};
use serde_json::json;
use test_support::{
    Fixture, TIMEOUT, event, eventually,
    features::{
        issues::{wait_issue, wait_no_issue},
        registry::{count_received, new_fixture, register_sinks, start_ready, stop},
    },
    now_millis, store_test, with,
};
use toa_outbox::Component;

use crate::common::{Library, Service};

const PLACED: &str = "['*.placed']";

#[derive(Clone, Copy)]
enum Scope {
    Discovered,
    Declared,
}

/// Returns a configuration in which `hook` selects `events`, and `log` selects everything.
fn config(fixture: &Fixture, scope: Scope, events: &str) -> String {
    let sinks = fixture.sink("hook", &format!("events = {events}")) + &fixture.sink("log", "");
    match scope {
        Scope::Discovered => sinks,
        Scope::Declared => fixture.declaration("") + &sinks,
    }
}

/// Waits for the issue of this `kind`, and asserts that `status` suggests only narrowing.
async fn assert_narrowing_is_suggested(fixture: &Fixture, sink: &str, kind: &str) {
    let command = format!("`toa-outbox sinks narrow {sink}`");
    eventually(TIMEOUT, "`status` suggests narrowing", async || {
        let status = fixture.try_run("status").await.stdout;
        let is_suggested = status.matches(&command).count() == 1;
        let is_alone = !status.contains("sinks remove");
        (is_suggested && is_alone).then_some(()).ok_or(status)
    })
    .await;

    let issue = wait_issue(fixture, sink, kind).await;
    let remedy = issue["remedy"].as_str().unwrap();
    assert!(remedy.ends_with(&command), "{remedy}");
    assert_eq!(issue["severity"], "warning", "{issue}");
}

async fn assert_listed(fixture: &Fixture, filter: &str, ids: &[String]) {
    let ids: Vec<_> = ids.iter().map(String::as_str).collect();
    fixture.wait_listed_ids(filter, &ids).await;
}

/// Narrows `hook` from `events` to `*.placed`, while it has a backlog of `placed` and `paid`.
async fn assert_only_unselected_events_are_dropped(scope: Scope, events: &str) {
    let mut fixture = new_fixture().await;
    let mut delivered = fixture.emit("paid", 1).await;
    delivered.extend(fixture.emit("placed", 1).await);
    let wide = start_ready(&fixture, &config(&fixture, scope, events)).await;
    fixture.wait_published().await;
    stop(wide).await;

    fixture.pause("hook").await;
    fixture.config = config(&fixture, scope, PLACED);
    let _narrow = fixture.start().ready().await;
    let paid = fixture.emit("paid", 3).await;
    let placed = fixture.emit("placed", 2).await;
    fixture.wait_recorded("log").await;
    assert_narrowing_is_suggested(&fixture, "hook", "orphaned").await;

    let id = doc! { "sink": "hook" };
    let before = fixture.store.records(&id).await;
    let dry_run = fixture.narrow_sink("hook --dry-run").await;
    let unconfirmed = fixture.try_run("sinks narrow hook").await.assert_code(2);
    assert!(unconfirmed.stderr.contains("pass --yes"), "{unconfirmed:?}");
    for preview in [dry_run, unconfirmed] {
        preview.line("deliveries of 3 backlog rows would be dropped");
    }
    assert_eq!(fixture.store.records(&id).await, before);
    assert_eq!(fixture.unpublished().await, 5);
    assert!(fixture.list("--state skipped").await.is_empty());

    let narrowed = fixture.narrow_sink("hook --yes").await;
    narrowed.line("deliveries of 3 backlog rows will be dropped");
    fixture.resume("hook").await;
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "hook", &placed), 2);
    assert_eq!(count_received(&fixture, "hook", &paid), 0);
    wait_no_issue(&fixture, "hook", "orphaned").await;

    // The first row was delivered through a pattern that is now removed.
    delivered.extend(placed);
    assert_listed(&fixture, "--state delivered --sink hook", &delivered).await;
    assert_listed(&fixture, "--state skipped", &paid).await;
    let shown = fixture.run(&["show", &delivered[0]]).await.stdout;
    assert!(shown.contains("hook/paid: delivered"), "{shown}");

    let later = fixture.emit("paid", 3).await;
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "hook", &later), 0);
    let repeated = fixture.narrow_sink("hook").await;
    repeated.line("nothing to narrow");
}

#[store_test(mongodb, sql, every_store)]
async fn discovering_sink_drops_a_pattern() {
    assert_only_unselected_events_are_dropped(Scope::Discovered, "['*.placed', '*.paid']").await;
}

#[store_test(mongodb, sql)]
async fn discovering_sink_narrows_a_pattern() {
    assert_only_unselected_events_are_dropped(Scope::Discovered, "['*']").await;
}

#[store_test(mongodb, sql)]
async fn declared_sink_narrows_a_pattern() {
    assert_only_unselected_events_are_dropped(Scope::Declared, "['*']").await;
}

#[store_test(mongodb, sql)]
async fn discovering_sink_drops_an_outbox() {
    let mut fixture = new_fixture().await;
    let cups = fixture.writable("cups_outbox").await;
    register_sinks(&fixture, &config(&fixture, Scope::Discovered, "['*']")).await;

    let events = format!("['{}']", fixture.exchange("*"));
    fixture.config = config(&fixture, Scope::Discovered, &events);
    let _narrow = fixture.start().ready().await;
    let dropped = cups.write(3).await;
    let mut kept = fixture.write(2).await;
    fixture.wait_published().await;
    cups.wait_recorded("log").await;
    assert_narrowing_is_suggested(&fixture, "hook", "unserved").await;

    let narrowed = fixture.narrow_sink("hook --yes").await;
    let line = narrowed.line("deliveries of 3 backlog rows will be dropped");
    assert!(line.contains(&cups.component()), "{line}");
    cups.wait_published().await;
    wait_no_issue(&fixture, "hook", "unserved").await;

    kept.extend(fixture.write(2).await);
    fixture.wait_received("hook", &kept).await;
    assert_eq!(count_received(&fixture, "hook", &dropped), 0);
}

/// No instance attaches the outbox, so none has routed its rows.
#[store_test(mongodb, sql)]
async fn narrowing_cancels_the_rows_of_an_outbox_that_loses_its_only_sink() {
    let fixture = new_fixture().await;
    let cups = fixture.writable("cups_outbox").await;
    register_sinks(&fixture, &fixture.sink("hook", "")).await;

    let events = format!("events = ['{}']", fixture.exchange("*"));
    let _narrow = start_ready(&fixture, &fixture.sink("hook", &events)).await;
    let dropped = cups.write(3).await;
    let due = now_millis() + 3_600_000;
    let schedule = doc! { "pending": due, "notBefore": DateTime::from_millis(due) };
    cups.insert(with(event("paid", 1), schedule)).await;

    let narrowed = fixture.narrow_sink("hook --yes").await;
    narrowed.line("deliveries of 3 backlog rows and 1 scheduled row will be dropped");
    assert_listed(&fixture, "--state skipped --reason cancelled", &dropped).await;
}

/// Waits until the instances have joined or left their group, and asserts that narrowing fails.
async fn assert_refused(fixture: &Fixture, cause: &str) {
    eventually(TIMEOUT, cause, async || {
        let output = fixture.try_run("sinks narrow hook --dry-run").await.text();
        output.contains(cause).then_some(()).ok_or(output)
    })
    .await;

    let id = doc! { "sink": "hook" };
    let before = fixture.store.records(&id).await;
    let output = fixture.try_run("sinks narrow hook --yes").await;
    assert!(output.assert_code(1).stderr.contains(cause));
    assert_eq!(fixture.store.records(&id).await, before);
}

#[store_test(mongodb, sql)]
async fn narrowing_needs_a_running_instance() {
    for scope in [Scope::Discovered, Scope::Declared] {
        let fixture = new_fixture().await;
        for events in ["['*']", PLACED] {
            register_sinks(&fixture, &config(&fixture, scope, events)).await;
        }
        assert_refused(&fixture, "no instance runs it").await;
    }
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn narrowing_needs_instances_that_agree() {
    for scope in [Scope::Discovered, Scope::Declared] {
        let fixture = new_fixture().await;
        fixture.write(1).await;
        let wide = start_ready(&fixture, &config(&fixture, scope, "['*']")).await;
        let _narrow = start_ready(&fixture, &config(&fixture, scope, PLACED)).await;
        assert_refused(&fixture, "finish the rollout first").await;

        stop(wide).await;
        let narrowed = fixture.narrow_sink("hook --yes").await;
        narrowed.line("narrowed to");
    }
}

async fn open_handler(library: &Library, event: &str) -> Service {
    let pattern = library.exchange(event);
    let builder = library
        .builder()
        .consume("billing", &pattern, async |_| Ok(()));
    builder.open().await.unwrap()
}

#[store_test(mongodb, sql)]
async fn narrowing_a_handler_leaves_a_stopped_service_alone() {
    let library = Library::new().await;
    let mut cups = library.clone();
    cups.base = library.sibling(&format!("{}_cups_outbox", library.name));
    cups.component = Component::new(&library.name, "cups");
    for service in [&cups, &library] {
        open_handler(service, "*").await.shutdown().await;
        service.emit("paid", 3).await;
    }
    let id = cups.registration_id("billing");
    let registration = cups.store.record(&id).await;

    let service = open_handler(&library, "placed").await;
    let placed = library.emit("placed", 2).await;
    library.wait_outstanding(3, &["billing/*"]).await;
    wait_issue(&library, "billing", "orphaned").await;
    let narrowed = library.narrow_sink("billing --yes").await;
    let line = narrowed.line("deliveries of 3 backlog rows will be dropped");
    assert!(line.contains(&library.component()), "{line}");
    library.wait_published().await;
    assert_listed(&library, "--state delivered --sink billing", &placed).await;
    service.shutdown().await;

    assert_eq!(cups.store.record(&id).await, registration);
    assert_eq!(cups.unpublished().await, 3);
}

#[store_test(mongodb, workers = 2)]
async fn narrowing_drops_labels() {
    let mut library = Library::new().await.with_cli_timers().with_broker().await;
    library.open().await.shutdown().await;
    let variable = format!("TOA_EVENTS_{}_POTS", library.name.to_uppercase());
    library
        .settings
        .events
        .insert(variable, vec!["created".into()]);
    let service = library.open_mongo().await;
    for _ in 0..5 {
        service.create(doc! {}, Bson::Null).await.unwrap();
    }
    let routes = ["amqp/updated", "amqp/deleted"];
    library.wait_outstanding(5, &routes).await;

    assert_narrowing_is_suggested(&library, "amqp", "orphaned").await;
    let status = library.run("status").await;
    status.line("no instance serves events deleted, updated");
    assert!(status.stdout.contains("degraded"), "{status:?}");

    let narrowed = library.narrow_sink("amqp --yes").await;
    narrowed.line("deliveries of 5 backlog rows will be dropped");
    library.wait_published().await;
    assert_eq!(library.rows().await.len(), 5);
    let sink = library.sink_status("amqp").await;
    assert_eq!(sink["events"], json!(["created"]), "{sink}");
    service.shutdown().await;
}
