//! Discovery, also beside sidecars that declare the outbox.

use bson::doc;
use test_support::{
    Fixture, OUTBOX, Reply, Sidecar, TIMEOUT, eventually, exclusive_mongo,
    features::{
        registry::{count_received, new_fixture},
        seeded::{named_row, published},
    },
    store_test,
};

use super::start_serving;

const LOG_SINK: &str = "[[sink]]\nname = 'log'\nkind = 'stdout'\nevents = ['*']\n";
const PLACED: &str = "events = ['shop.sales.placed']";
const START_NOW: &str = "order = 'commit'\nstart = 'now'";

/// Returns a fixture whose outbox is named `shop.sales`. Discovery would derive another name.
async fn shop_sales() -> Fixture {
    let fixture = Fixture::empty().await;
    fixture.run(&["init", OUTBOX, "--name", "shop.sales"]).await;
    fixture
}

/// Starts a sidecar that declares [`shop_sales`], with these options for the sink `hook`.
async fn start_declared(fixture: &Fixture, options: &str) -> Sidecar {
    let component =
        format!("[[component]]\nnamespace = 'shop'\nname = 'sales'\noutbox = '{OUTBOX}'\n");
    start_serving(fixture, &(component + &fixture.sink("hook", options))).await
}

/// Starts and stops a sidecar while there is no row to find.
async fn run_without_rows(fixture: &Fixture, config: &str) {
    let sidecar = fixture.start_with(config);
    sidecar.wait_for_log("no outboxes to relay").await;
    sidecar.stop().await;
}

async fn assert_delivered(fixture: &Fixture, ids: &[String]) {
    fixture.wait_published().await;
    let count = count_received(fixture, "hook", ids);
    assert_eq!(count, ids.len(), "{}", fixture.config);
}

async fn assert_backlog_arrives(fixture: &Fixture) {
    let (ids, _sidecar) = (fixture.write(20).await, fixture.start());
    assert_delivered(fixture, &ids).await;
}

async fn assert_first_rows_arrive(options: &str) {
    let fixture = new_fixture().await.init().await.with_sink("hook", options);
    let sidecar = fixture.start();
    sidecar.wait_for_log("it is empty").await;
    assert_delivered(&fixture, &fixture.write(20).await).await;
}

#[store_test(mongodb, sql)]
async fn webhook_policy_delivers_first_rows_of_empty_outbox() {
    assert_first_rows_arrive("retry = 'webhook'").await;
}

#[store_test(mongodb, sql)]
async fn start_now_delivers_first_rows_of_empty_outbox() {
    assert_first_rows_arrive(START_NOW).await;
}

#[store_test(mongodb, sql)]
async fn webhook_policy_delivers_backlog() {
    assert_backlog_arrives(&new_fixture().await.with_sink("hook", "retry = 'webhook'")).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn discovering_sidecar_keeps_deliveries_of_stopped_sink() {
    let fixture = shop_sales().await;
    start_declared(&fixture, PLACED).await.stop().await;

    let _discovering = fixture.start_with(LOG_SINK);
    let ids = fixture.emit("placed", 50).await;
    fixture.emit("paid", 5).await;
    fixture.wait_recorded("log").await;
    let outstanding = fixture.unpublished().await;
    assert_eq!(outstanding, 50, "only `placed` is outstanding");

    let _declared = start_declared(&fixture, PLACED).await;
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn discovering_sidecar_keeps_deliveries_of_unavailable_sink() {
    let fixture = shop_sales().await;
    fixture.hook.respond_with(|_| Reply::status(503));
    let _declared = start_declared(&fixture, PLACED).await;
    let _discovering = start_serving(&fixture, LOG_SINK).await;
    let ids = fixture.emit("placed", 50).await;
    fixture.wait_recorded("log").await;

    fixture.hook.respond_with(|_| Reply::status(204));
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn discovering_sidecar_keeps_dead_letters_of_other_sink() {
    let fixture = shop_sales().await;
    fixture.hook.respond_with(|_| Reply::status(400));
    run_without_rows(&fixture, LOG_SINK).await;
    let _declared = start_declared(&fixture, PLACED).await;
    fixture.emit("placed", 3).await;
    fixture.wait_dead(3).await;

    let _discovering = fixture.start_with(LOG_SINK);
    fixture.wait_published().await;
    assert_eq!(fixture.dead().await.len(), 3);
}

/// The pattern matches `placed` under the stored name, but not under the derived one.
#[store_test(mongodb, sql)]
async fn discovering_sidecar_keeps_deliveries_of_shared_sink() {
    let (fixture, events) = (shop_sales().await, "events = ['*.sales.placed']");
    start_declared(&fixture, events).await.stop().await;

    let discovering = fixture.start_with(&(fixture.sink("hook", events) + LOG_SINK));
    let ids = fixture.emit("placed", 5).await;
    fixture.wait_recorded("log").await;
    discovering.stop().await;

    let _declared = start_declared(&fixture, events).await;
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn running_sidecar_keeps_deliveries_of_new_sink() {
    // With these, the registry is refreshed only every four seconds.
    let fixture = shop_sales().await.with_default_timers();
    fixture.emit("paid", 1).await;
    let _running = fixture.start_with(LOG_SINK);
    fixture.wait_published().await;

    // Register the sink directly, so that the rows are written before the next refresh.
    fixture.register("hook/*:placed").await;
    let ids = fixture.emit("placed", 50).await;
    fixture.wait_recorded("log").await;
    assert_eq!(fixture.unpublished().await, 50);

    let _declared = start_declared(&fixture, PLACED).await;
    assert_delivered(&fixture, &ids).await;
}

#[store_test(mongodb, sql)]
async fn start_now_survives_restart_before_first_row() {
    let fixture = new_fixture().await.init().await;
    let fixture = fixture.with_sink("hook", START_NOW);
    run_without_rows(&fixture, &fixture.config).await;
    assert_backlog_arrives(&fixture).await;
}

#[store_test(mongodb, sql, every_store)]
async fn start_now_delivers_first_rows_of_emptied_outbox() {
    let fixture = new_fixture().await.with_sink("hook", START_NOW);
    fixture.write(1).await;
    let mistyped = fixture.start_with(&format!("{}events = ['typo.*']", fixture.config));
    mistyped.wait_for_log("no sink selects the outbox").await;
    mistyped.stop().await;
    if fixture.store.is_mongo() {
        fixture.collection().drop().await.unwrap();
    } else {
        fixture.sql().execute("DELETE FROM orders_outbox").await;
    }

    run_without_rows(&fixture, &fixture.config).await;
    assert_backlog_arrives(&fixture).await;
}

#[store_test(mongodb, sql)]
async fn start_now_survives_deleted_registry() {
    let fixture = new_fixture().await.with_short_lease();
    let fixture = fixture.with_sink("hook", START_NOW);
    let sidecar = fixture.start();
    sidecar.wait_for_log("no outboxes to relay").await;
    fixture.store.restore_registry(Vec::new()).await;
    eventually(TIMEOUT, "the registration is restored", async || {
        fixture.is_registered("hook").await
    })
    .await;
    sidecar.stop().await;
    assert_backlog_arrives(&fixture).await;
}

#[store_test(mongodb, sql)]
async fn removed_sink_starts_now_again() {
    let mut fixture = new_fixture().await.init().await;
    fixture.add_sink("hook", START_NOW);
    run_without_rows(&fixture, &fixture.config).await;
    fixture.remove_sink("hook").await;

    let (ids, _sidecar) = (fixture.write(5).await, fixture.start());
    fixture.wait_published().await;
    assert_eq!(count_received(&fixture, "hook", &ids), 0);
}

#[store_test(mongodb)]
async fn unreadable_collection_is_reported_and_blocks_no_other() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_sink("hook", "");
    let sidecar = fixture.start();
    sidecar.wait_for_log("no outboxes to relay").await;
    let unreadable = fixture.sibling("unreadable_outbox");
    let namespace = unreadable.collection().namespace().to_string();
    let data = doc! { "failCommands": ["find"], "namespace": &namespace, "errorCode": 8 };
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;

    unreadable.write(1).await;
    fixture.write(1).await;

    fixture.wait_published().await;
    let summary = format!("cannot attach {}", unreadable.component());
    let is_reported = async || sidecar.get("/readyz").await.1.contains(&summary);
    eventually(TIMEOUT, "/readyz names the outbox", is_reported).await;
    let line = sidecar.wait_for_log(&summary).await;
    assert!(line.contains(&namespace), "{line}");
    mongo.clear_fail_point().await;
    unreadable.wait_published().await;
    eventually(TIMEOUT, "the report ends", async || !is_reported().await).await;
}

#[store_test(mongodb, sql)]
async fn outbox_with_another_name_is_an_error_until_it_is_declared() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    // On SQL, `outbox` is the default table.
    let is_mongo = fixture.store.is_mongo();
    let name = if is_mongo { "outbox" } else { "letters" };
    let mut declared = fixture.sibling(name);
    declared.declare("");
    declared.create_table().await;
    fixture.run("check").await;

    let ids = declared.write(2).await;
    let remedy = format!("[[component]] with `outbox = \"{name}\"`");
    fixture.assert_fails("check", &remedy).await;
    let status = fixture.run("status --json").await.json();
    let is_reported = status
        .iter()
        .filter(|line| line["issue"]["severity"] == "error")
        .filter_map(|line| line["issue"]["cause"].as_str())
        .any(|cause| cause.contains(&remedy));
    assert!(is_reported, "{status:#?}");

    let sidecar = declared.start();
    declared.wait_received("hook", &ids).await;
    assert!(sidecar.stop().await.success());

    // The registry now has a sink for it, even if the command lacks the declaration.
    declared.write(1).await;
    let output = fixture.try_run("check").await.text();
    assert!(!output.contains(&remedy), "{output}");
}

#[store_test(mongodb)]
async fn only_waiting_rows_make_another_collection_an_outbox() {
    let fixture = Fixture::empty().await;
    fixture.sibling("letters").write(1).await;
    let debezium = doc! { "_id": "a", "aggregatetype": "order", "type": "placed", "payload": {} };
    fixture.sibling("outbox").insert(debezium).await;
    let archive = fixture.sibling("archive");
    archive.insert(published(named_row("finished"))).await;
    archive.write(1).await;

    let status = fixture.run("status --json").await.json();
    let skipped: Vec<_> = status
        .iter()
        .filter(|line| line["skipReason"].is_string())
        .map(|line| line["outbox"].as_str())
        .collect();
    assert_eq!(skipped, [Some("letters")]);
}

#[store_test(mongodb, sqlite)]
async fn clearing_the_embedded_flag_creates_no_outbox() {
    let fixture = Fixture::new().await;
    let clear = "init --clear-embedded mistyped_outbox";
    fixture.assert_fails(clear, "no such outbox").await;

    let status = fixture.try_run("status --all").await.text();
    assert!(!status.contains("mistyped"), "{status}");
}
