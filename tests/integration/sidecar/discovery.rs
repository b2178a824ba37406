//! Discovery, and sidecars that know one outbox under different component names.

use std::time::Duration;

use bson::doc;
use test_support::{ReplicaSet, Reply, Sidecar, TIMEOUT, WebhookServer, eventually, state};

use crate::sidecar::fixture::Fixture;

fn webhook(hook: &WebhookServer, pattern: &str) -> String {
    let url = hook.url("/");
    format!("[[sink]]\nname = 'hook'\nkind = 'http'\nevents = ['{pattern}']\nurl = '{url}'\n")
}

/// Starts a sidecar that declares the outbox as `shop.orders`. Discovery derives another name.
async fn start_declared(fixture: &Fixture, sink: &str) -> Sidecar {
    let collection = &fixture.collection;
    let sidecar = fixture.sidecar_with_config(&format!(
        "[[component]]\nnamespace = 'shop'\nname = 'orders'\ncollection = '{collection}'\n{sink}"
    ));
    fixture.wait_for_lanes(&sidecar).await;
    sidecar
}

fn count_delivered(hook: &WebhookServer, ids: &[String]) -> usize {
    let requests = hook.requests_with_status(204);
    let is_delivered = |id: &&String| requests.iter().any(|request| request.text().contains(*id));
    ids.iter().filter(is_delivered).count()
}

/// Waits until a sidecar has recorded a result in every row, and none is outstanding for `log`.
async fn wait_for_log_sink(fixture: &Fixture) {
    let outstanding = doc! {
        "published": false,
        "$or": [{ state::DELIVERIES: null }, { state::DELIVERIES: { "$elemMatch": { "sink": "log" } } }],
    };
    eventually(TIMEOUT, "the log sink is up to date", async || {
        let rows = fixture.rows();
        rows.count_documents(outstanding.clone()).await.unwrap() == 0
    })
    .await;
}

const LOG_SINK: &str = "[[sink]]\nname = 'log'\nkind = 'stdout'\nevents = ['*']\n";

async fn assert_first_rows_arrive(sink_option: &str) {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    fixture.cli(&["init", fixture.rows().name()], &[]).await;
    let sidecar = fixture.sidecar_with_config(&(webhook(&hook, "*") + sink_option));
    sidecar.wait_for_log("it is empty").await;
    let ids = fixture.emit("placed", 20).await;
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 20);
}

#[tokio::test]
async fn webhook_policy_delivers_first_rows_of_empty_outbox() {
    assert_first_rows_arrive("retry = 'webhook'").await;
}

#[tokio::test]
async fn start_now_delivers_first_rows_of_empty_outbox() {
    assert_first_rows_arrive("start = 'now'").await;
}

#[tokio::test]
async fn webhook_policy_delivers_backlog() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    let ids = fixture.emit("placed", 20).await;
    let _sidecar = fixture.sidecar_with_config(&(webhook(&hook, "*") + "retry = 'webhook'"));
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 20);
}

#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_stopped_sink() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    let sink = webhook(&hook, "shop.orders.placed");
    start_declared(&fixture, &sink).await.stop().await;

    let _discovering = fixture.sidecar_with_config(LOG_SINK);
    let ids = fixture.emit("placed", 50).await;
    fixture.emit("paid", 5).await;
    wait_for_log_sink(&fixture).await;
    assert_eq!(
        fixture.unpublished().await,
        50,
        "only `placed` is outstanding"
    );

    let _declared = start_declared(&fixture, &sink).await;
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_unavailable_sink() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    hook.respond_with(|_| Reply::status(503));
    let _declared = start_declared(&fixture, &webhook(&hook, "shop.orders.placed")).await;
    let discovering = fixture.sidecar_with_config(LOG_SINK);
    fixture.wait_for_lanes(&discovering).await;
    let ids = fixture.emit("placed", 50).await;
    wait_for_log_sink(&fixture).await;

    hook.respond_with(|_| Reply::status(204));
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

#[tokio::test]
async fn discovering_sidecar_keeps_dead_letters_of_other_sink() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    hook.respond_with(|_| Reply::status(400));
    run_without_rows(&fixture, LOG_SINK).await;
    let _declared = start_declared(&fixture, &webhook(&hook, "shop.orders.placed")).await;
    fixture.emit("placed", 3).await;
    eventually(TIMEOUT, "the rows are dead-lettered", async || {
        state::dead(&fixture.rows()).await.len() == 3
    })
    .await;

    let _discovering = fixture.sidecar_with_config(LOG_SINK);
    fixture.wait_published().await;
    assert_eq!(state::dead(&fixture.rows()).await.len(), 3);
}

/// The pattern matches `placed` under the declared name, but not under the discovered one.
#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_shared_sink() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    let sink = webhook(&hook, "*.orders.placed");
    start_declared(&fixture, &sink).await.stop().await;

    let discovering = fixture.sidecar_with_config(&(sink.clone() + LOG_SINK));
    let ids = fixture.emit("placed", 5).await;
    wait_for_log_sink(&fixture).await;
    discovering.stop().await;

    let _declared = start_declared(&fixture, &sink).await;
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 5);
}

#[tokio::test]
async fn running_sidecar_keeps_deliveries_of_new_sink() {
    let (mut fixture, hook) = (
        Fixture::shared().await.with_slow_timers(),
        WebhookServer::start().await,
    );
    // The default, with which the registry is refreshed only every four seconds.
    fixture.interval = Duration::from_secs(5);
    fixture.emit("paid", 1).await;
    let _running = fixture.sidecar_with_config(LOG_SINK);
    fixture.wait_published().await;

    // Register the sink directly, so that the rows are written before the next refresh.
    state::register(&fixture.rows(), "hook/*:placed", false).await;
    let ids = fixture.emit("placed", 50).await;
    wait_for_log_sink(&fixture).await;
    assert_eq!(fixture.unpublished().await, 50);

    let _declared = start_declared(&fixture, &webhook(&hook, "shop.orders.placed")).await;
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

/// Starts and stops a sidecar while there is no row to find.
async fn run_without_rows(fixture: &Fixture, sink: &str) {
    let sidecar = fixture.sidecar_with_config(sink);
    sidecar.wait_for_log("no outboxes found").await;
    sidecar.stop().await;
}

async fn assert_rows_written_while_stopped_arrive(
    fixture: &Fixture,
    hook: &WebhookServer,
    sink: &str,
) {
    let ids = fixture.emit("placed", 20).await;
    let _sidecar = fixture.sidecar_with_config(sink);
    fixture.wait_published().await;
    assert_eq!(count_delivered(hook, &ids), 20, "{sink}");
}

#[tokio::test]
async fn start_now_survives_restart_before_first_row() {
    for order in ["none", "commit"] {
        let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
        fixture.cli(&["init", fixture.rows().name()], &[]).await;
        let sink = webhook(&hook, "*") + &format!("start = 'now'\norder = '{order}'");
        run_without_rows(&fixture, &sink).await;
        assert_rows_written_while_stopped_arrive(&fixture, &hook, &sink).await;
    }
}

#[tokio::test]
async fn start_now_delivers_first_rows_of_emptied_outbox() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    fixture.emit("placed", 1).await;
    let mistyped = fixture.sidecar_with_config(&(webhook(&hook, "typo.*") + "start = 'now'"));
    mistyped.wait_for_log("component has no routes").await;
    mistyped.stop().await;
    fixture.rows().drop().await.unwrap();

    let sink = webhook(&hook, "*") + "start = 'now'";
    run_without_rows(&fixture, &sink).await;
    assert_rows_written_while_stopped_arrive(&fixture, &hook, &sink).await;
}

#[tokio::test]
async fn start_now_survives_deleted_registry() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    let sink = webhook(&hook, "*") + "start = 'now'";
    let sidecar = fixture.sidecar_with_config(&sink);
    sidecar.wait_for_log("no outboxes found").await;
    state::restore_registry(&fixture.database, Vec::new()).await;
    eventually(TIMEOUT, "the registration is restored", async || {
        state::is_registered(&fixture.database, "hook").await
    })
    .await;
    sidecar.stop().await;
    assert_rows_written_while_stopped_arrive(&fixture, &hook, &sink).await;
}

#[tokio::test]
async fn removed_sink_starts_now_again() {
    let (fixture, hook) = (Fixture::shared().await, WebhookServer::start().await);
    fixture.cli(&["init", fixture.rows().name()], &[]).await;
    let sink = webhook(&hook, "*") + "start = 'now'";
    run_without_rows(&fixture, &sink).await;
    // The creator of a group cannot leave it at once, so it counts as alive for up to a lease.
    let output = eventually(TIMEOUT, "the sink is no longer served", async || {
        let args = ["sinks", "remove", "hook", "--yes"];
        let output = fixture.cli(&args, &[]).await;
        (!output.contains("is served by")).then_some(output)
    })
    .await;

    let ids = fixture.emit("placed", 5).await;
    let _sidecar = fixture.sidecar_with_config(&sink);
    fixture.wait_published().await;
    assert_eq!(count_delivered(&hook, &ids), 0, "{output}");
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn unreadable_collection_is_reported_and_blocks_no_other() {
    let (mongo, hook) = tokio::join!(ReplicaSet::start(1), WebhookServer::start());
    let fixture = Fixture::with_servers(&mongo, "").await;
    let config = format!("listen = '127.0.0.1:0'\n{}", webhook(&hook, "*"));
    let sidecar = fixture.sidecar_with_config(&config);
    sidecar.wait_for_log("no outboxes found").await;
    let unreadable = fixture.sibling();
    let namespace = unreadable.rows().namespace().to_string();
    let data = doc! { "failCommands": ["find"], "namespace": &namespace, "errorCode": 8 };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    unreadable.write(1).await;
    fixture.write(1).await;

    fixture.wait_published().await;
    let is_reported = async || sidecar.get("/readyz").await.1.contains(&namespace);
    eventually(TIMEOUT, "/readyz names the collection", is_reported).await;
    mongo.clear_fail_point().await;
    unreadable.wait_published().await;
    eventually(TIMEOUT, "the report ends", async || !is_reported().await).await;
}
