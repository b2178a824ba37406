//! Discovery, and sidecars that know one outbox under different component names.

use std::time::Duration;

use bson::doc;

use crate::{
    process::{PATIENCE, Sidecar},
    support::{Hook, Reply, eventually, state},
    town::Town,
};

fn webhook(hook: &Hook, pattern: &str) -> String {
    let url = hook.url("/");
    format!(
        "[[sink]]\nname = 'hook'\nkind = 'http'\nevents = ['{pattern}']\nurl = '{url}'\n\
         secret = 'hunter2'\n"
    )
}

/// Starts a sidecar that declares the outbox as `shop.orders`. Discovery derives another name.
async fn start_declared(town: &Town, sink: &str) -> Sidecar {
    let collection = &town.pots;
    let sidecar = town.sidecar_with_config(&format!(
        "[[component]]\nnamespace = 'shop'\nname = 'orders'\ncollection = '{collection}'\n{sink}"
    ));
    town.owned(&sidecar).await;
    sidecar
}

fn count_delivered(hook: &Hook, ids: &[String]) -> usize {
    let requests = hook.answered(204);
    let is_delivered = |id: &&String| requests.iter().any(|request| request.text().contains(*id));
    ids.iter().filter(is_delivered).count()
}

/// Waits until a sidecar has recorded a result in every row, and none is outstanding for `log`.
async fn wait_for_log_sink(town: &Town) {
    let outstanding = doc! {
        "published": false,
        "$or": [{ state::OWED: null }, { state::OWED: { "$elemMatch": { "sink": "log" } } }],
    };
    eventually(PATIENCE, "the log sink is up to date", async || {
        let rows = town.rows();
        rows.count_documents(outstanding.clone()).await.unwrap() == 0
    })
    .await;
}

const LOG_SINK: &str = "[[sink]]\nname = 'log'\nkind = 'stdout'\nevents = ['*']\n";

async fn assert_first_rows_arrive(sink_option: &str) {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    town.cli(&["init", town.rows().name()], &[]).await;
    let sidecar = town.sidecar_with_config(&(webhook(&hook, "*") + sink_option));
    sidecar.says("it is empty").await;
    let ids = town.emit("placed", 20).await;
    town.settled().await;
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
    let (town, hook) = (Town::shared().await, Hook::start().await);
    let ids = town.emit("placed", 20).await;
    let _sidecar = town.sidecar_with_config(&(webhook(&hook, "*") + "retry = 'webhook'"));
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 20);
}

#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_stopped_sink() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    let sink = webhook(&hook, "shop.orders.placed");
    start_declared(&town, &sink).await.stop().await;

    let _discovering = town.sidecar_with_config(LOG_SINK);
    let ids = town.emit("placed", 50).await;
    town.emit("paid", 5).await;
    wait_for_log_sink(&town).await;
    assert_eq!(town.unpublished().await, 50, "only `placed` is outstanding");

    let _declared = start_declared(&town, &sink).await;
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_unavailable_sink() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    hook.answers(|_| Reply::status(503));
    let _declared = start_declared(&town, &webhook(&hook, "shop.orders.placed")).await;
    let discovering = town.sidecar_with_config(LOG_SINK);
    town.owned(&discovering).await;
    let ids = town.emit("placed", 50).await;
    wait_for_log_sink(&town).await;

    hook.answers(|_| Reply::status(204));
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

#[tokio::test]
async fn discovering_sidecar_keeps_dead_letters_of_other_sink() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    hook.answers(|_| Reply::status(400));
    state::register(&town.rows(), "log/*", false).await;
    let _declared = start_declared(&town, &webhook(&hook, "shop.orders.placed")).await;
    town.emit("placed", 3).await;
    eventually(PATIENCE, "the rows are dead-lettered", async || {
        state::dead(&town.rows()).await.len() == 3
    })
    .await;

    let _discovering = town.sidecar_with_config(LOG_SINK);
    town.settled().await;
    assert_eq!(state::dead(&town.rows()).await.len(), 3);
}

/// The pattern matches `placed` under the declared name, but not under the discovered one.
#[tokio::test]
async fn discovering_sidecar_keeps_deliveries_of_shared_sink() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    let sink = webhook(&hook, "*.orders.placed");
    start_declared(&town, &sink).await.stop().await;

    let discovering = town.sidecar_with_config(&(sink.clone() + LOG_SINK));
    let ids = town.emit("placed", 5).await;
    wait_for_log_sink(&town).await;
    discovering.stop().await;

    let _declared = start_declared(&town, &sink).await;
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 5);
}

#[tokio::test]
async fn running_sidecar_keeps_deliveries_of_new_sink() {
    let (mut town, hook) = (Town::shared().await.unhurried(), Hook::start().await);
    // The default, with which the registry is refreshed only every four seconds.
    town.interval = Duration::from_secs(5);
    town.emit("paid", 1).await;
    let _running = town.sidecar_with_config(LOG_SINK);
    town.settled().await;

    // Register the sink directly, so that the rows are written before the next refresh.
    state::register(&town.rows(), "hook/*:placed", false).await;
    let ids = town.emit("placed", 50).await;
    wait_for_log_sink(&town).await;
    assert_eq!(town.unpublished().await, 50);

    let _declared = start_declared(&town, &webhook(&hook, "shop.orders.placed")).await;
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 50);
}

/// Starts and stops a sidecar while there is no row to find.
async fn run_without_rows(town: &Town, sink: &str) {
    let sidecar = town.sidecar_with_config(sink);
    sidecar.says("there is no outbox collection yet").await;
    sidecar.stop().await;
}

async fn assert_rows_written_while_stopped_arrive(town: &Town, hook: &Hook, sink: &str) {
    let ids = town.emit("placed", 20).await;
    let _sidecar = town.sidecar_with_config(sink);
    town.settled().await;
    assert_eq!(count_delivered(hook, &ids), 20, "{sink}");
}

#[tokio::test]
async fn start_now_survives_restart_before_first_row() {
    for order in ["none", "commit"] {
        let (town, hook) = (Town::shared().await, Hook::start().await);
        town.cli(&["init", town.rows().name()], &[]).await;
        let sink = webhook(&hook, "*") + &format!("start = 'now'\norder = '{order}'");
        run_without_rows(&town, &sink).await;
        assert_rows_written_while_stopped_arrive(&town, &hook, &sink).await;
    }
}

#[tokio::test]
async fn start_now_delivers_first_rows_of_emptied_outbox() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    town.emit("placed", 1).await;
    let mistyped = town.sidecar_with_config(&(webhook(&hook, "typo.*") + "start = 'now'"));
    mistyped.says("no label of it is consumed").await;
    mistyped.stop().await;
    town.rows().drop().await.unwrap();

    let sink = webhook(&hook, "*") + "start = 'now'";
    run_without_rows(&town, &sink).await;
    assert_rows_written_while_stopped_arrive(&town, &hook, &sink).await;
}

#[tokio::test]
async fn start_now_survives_deleted_registry() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    let sink = webhook(&hook, "*") + "start = 'now'";
    let sidecar = town.sidecar_with_config(&sink);
    sidecar.says("there is no outbox collection yet").await;
    let registry = town.database.collection::<bson::Document>("outbox_sinks");
    registry.drop().await.unwrap();
    eventually(PATIENCE, "the first start is restored", async || {
        state::is_known(&town.database, "hook").await
    })
    .await;
    sidecar.stop().await;
    assert_rows_written_while_stopped_arrive(&town, &hook, &sink).await;
}

#[tokio::test]
async fn removing_sink_forgets_its_first_start() {
    let (town, hook) = (Town::shared().await, Hook::start().await);
    town.cli(&["init", town.rows().name()], &[]).await;
    let sink = webhook(&hook, "*") + "start = 'now'";
    run_without_rows(&town, &sink).await;
    state::register(&town.rows(), "hook/*", false).await;
    let output = town.cli(&["sinks", "remove", "hook", "--yes"], &[]).await;

    let ids = town.emit("placed", 5).await;
    let _sidecar = town.sidecar_with_config(&sink);
    town.settled().await;
    assert_eq!(count_delivered(&hook, &ids), 0, "{output}");
}
