//! A sink is healthy only with evidence, and its state and issues say what is wrong.

use bson::doc;
use serde_json::{Value, json};
use test_support::{
    Fixture, OUTBOX, ReplicaSet, Sidecar, TIMEOUT, eventually,
    features::{seeded::change, writes::Writes},
    store_test,
};

use super::{wait_state, wait_status};

/// Waits until `status` shows `state` for the fixture's outbox, with an issue of this kind.
async fn wait_issue(fixture: &Fixture, state: &str, kind: &str) {
    wait_status(fixture, &format!("{state}: {kind}"), |line| {
        let mut issues = line["issues"].as_array().into_iter().flatten();
        line["outbox"] == fixture.outbox
            && line["state"] == state
            && issues.any(|issue| issue["kind"] == kind)
    })
    .await;
}

/// Waits until `status` shows `state` for a sink that has no outbox, and returns its first issue.
async fn wait_unattached(fixture: &Fixture, sink: &str, state: &str) -> Value {
    let what = format!("{sink} is {state}");
    let line = wait_status(fixture, &what, |line| {
        line["sink"] == sink && line["outbox"].is_null() && line["state"] == state
    });
    line.await["issues"][0].take()
}

/// Starts a sidecar, and makes one of its commands hang on one collection, for less than the
/// request timeout. The server is private, because clearing the fail point would wait that long.
async fn start_blocked(command: &str, collection: &str) -> (ReplicaSet, Fixture, Sidecar) {
    let mongo = ReplicaSet::start(1).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_sink("hook", "");
    fixture.write(1).await;
    let mut relay = fixture.clone();
    relay.url += "&appName=relay";
    let sidecar = relay.start();
    fixture.wait_published().await;
    wait_state(&fixture, "hook", "healthy").await;
    let data = doc! {
        "failCommands": [command], "namespace": format!("{}.{collection}", fixture.name),
        "appName": "relay", "blockConnection": true, "blockTimeMS": 29_000,
    };
    let fail_point = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(fail_point).await;
    (mongo, fixture, sidecar)
}

async fn assert_hang_is_reported(command: &str, kind: &str) {
    let (_mongo, stuck, sidecar) = start_blocked(command, OUTBOX).await;
    let other = stuck.sibling("cups_outbox");
    stuck.write(1).await;
    other.write(1).await;
    other.wait_published().await;
    wait_issue(&stuck, "down", kind).await;
    let (status, body) = sidecar.get("/readyz").await;
    assert!(status == 503 && body.contains("no progress"), "{body}");
    wait_state(&other, "hook", "healthy").await;
}

#[store_test(mongodb, nightly)]
async fn hanging_poll_is_reported() {
    assert_hang_is_reported("find", "poll_failing").await;
}

#[store_test(mongodb, nightly)]
async fn hanging_update_is_reported() {
    assert_hang_is_reported("update", "recording_failing").await;
}

#[store_test(mongodb, nightly)]
async fn instance_that_cannot_report_is_not_healthy() {
    let (_mongo, fixture, _sidecar) = start_blocked("findAndModify", "outbox_sinks").await;
    // Saves waiting for the report to expire.
    let reports = doc! { "health": { "$exists": true } };
    fixture.store.delete("outbox_sinks", reports, "").await;
    wait_issue(&fixture, "degraded", "unverified").await;
}

#[store_test(mongodb)]
async fn uri_options_do_not_affect_the_relay() {
    let options = [
        "readConcernLevel=local",
        "readConcernLevel=available&readPreference=secondary&retryReads=false",
        "readConcernLevel=linearizable&w=5&wTimeoutMS=1&retryWrites=false",
        "readConcernLevel=snapshot&w=1&journal=false&maxPoolSize=1",
    ];
    let runs = options.map(async |options| {
        // The relay creates its groups itself, with these options.
        let mut fixture = Fixture::empty().await.with_short_lease();
        fixture.add_sink("hook", "");
        fixture.add_sink("ledger", "order = 'commit'");
        fixture.url += &format!("&{options}");
        fixture.write(1).await;
        let sidecar = fixture.start();
        fixture.wait_published().await;
        fixture.write(1).await;
        fixture.wait_distinct("ledger", 2).await;
        fixture.wait_published().await;
        for command in ["init", "check", "status", "list"] {
            let output = fixture.try_run(command).await;
            assert_eq!(output.code, Some(0), "{options}: {output:?}");
        }
        assert!(sidecar.stop().await.success(), "{options}");
    });
    futures::future::join_all(runs).await;
}

/// On a SQL store, a relay does not start without a table.
#[store_test(mongodb)]
async fn sink_of_new_database_is_idle() {
    let fixture = Fixture::empty().await.with_short_lease();
    let fixture = fixture.with_sink("hook", "");
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    let issue = wait_unattached(&fixture, "hook", "idle").await;
    assert_eq!(issue["severity"], "note", "{issue}");
}

#[store_test(mongodb, sql)]
async fn sink_that_nothing_serves_is_shown() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let issue = wait_unattached(&fixture, "hook", "down").await;
    assert_eq!(issue["kind"], "unregistered", "{issue}");
}

#[store_test(mongodb, sql, every_store)]
async fn entity_labels_are_not_shown() {
    let mut fixture = Fixture::new().await.with_sink("all", "");
    fixture.run(&["init", OUTBOX, "--name=shop.orders"]).await;
    fixture.add_sink("some", "events = ['shop.orders.pl*']");
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_finished().await;
    for (sink, events) in [("all", "*"), ("some", "pl*")] {
        let line = wait_state(&fixture, sink, "healthy").await;
        assert_eq!(line["events"], json!([events]), "{line}");
    }
    let metrics = sidecar.wait_page("/metrics", 200, "event=\"placed\"").await;
    if fixture.store.is_mongo() {
        fixture.insert(change("pot", 0)).await;
        let events = json!(["*", "created", "deleted", "updated"]);
        assert_eq!(
            wait_state(&fixture, "all", "healthy").await["events"],
            events
        );
    } else {
        assert!(!metrics.contains("event=\"created\""), "{metrics}");
    }
}

#[store_test(mongodb, sql)]
async fn kind_is_shown_without_the_configuration() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.write(1).await;
    let _sidecar = fixture.start();
    let line = wait_state(&fixture.unconfigured(), "hook", "healthy").await;
    assert_eq!(line["kind"], "http", "{line}");
}

#[store_test(mongodb, sql)]
async fn unmatched_pattern_is_an_issue_on_every_surface() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("partner", "events = ['shop.orders.*']");
    fixture.write(1).await;
    let cause = "pattern \"shop.orders.*\" matches no event of any outbox";
    fixture.run("status").await.line(cause);

    let sidecar = fixture.start();
    let text = "matches no event of any outbox";
    sidecar.wait_page("/", 200, text).await;
    let series = "toa_outbox_issues{kind=\"unmatched\",severity=\"warning\"} 1";
    sidecar.wait_page("/metrics", 200, series).await;
    let check = fixture.run("check").await;
    assert!(check.line(cause).starts_with("warning"), "{check:?}");

    // The registry knows the pattern too.
    fixture.config.clear();
    let issue = wait_unattached(&fixture, "partner", "idle").await;
    assert_eq!(issue["kind"], "unmatched", "{issue}");
    eventually(TIMEOUT, "the outbox has no sink", async || {
        let status = fixture.run("status").await.stdout;
        let is_shown = status.contains(&format!(
            "warning: {}: no sink gets its events",
            fixture.component()
        ));
        is_shown.then_some(()).ok_or(status)
    })
    .await;
}

#[store_test(sql, every_store)]
async fn sql_quickstart_and_webhook_example_combine() {
    let quickstart = include_str!("../../../docs/start/sql.md");
    let line = |start: &str| quickstart.lines().find(|it| it.starts_with(start)).unwrap();
    let webhooks = include_str!("../../../docs/sinks/webhooks.md");
    let (_, sink) = webhooks.split_once("```toml\n").unwrap();
    let (sink, _) = sink.split_once("```").unwrap();
    let mut fixture = Fixture::empty()
        .await
        .sibling("outbox")
        .with_default_timers();
    let url = fixture.hook.url("/hook");
    fixture.config = sink
        .replace("https://hooks.example/orders", &url)
        .replace("${HOOK_TOKEN}", "token");
    let (_, init) = line("toa-outbox init").split_once(' ').unwrap();
    fixture.run(init).await;
    let _sidecar = fixture.start();
    fixture.execute(line("INSERT")).await;
    fixture.wait_finished().await;
    assert_eq!(fixture.distinct("hook"), 1);
    wait_state(&fixture, "hook", "healthy").await;
}

#[store_test(mongodb, sql, every_store)]
async fn failing_updates_are_not_cleared_by_polls_or_another_outbox() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let cups = fixture.sibling("cups_outbox").init().await;
    let ids = fixture.write(1).await;
    cups.write(1).await;
    let updates = Writes::updates();
    updates.refuse(&fixture).await;
    let sidecar = fixture.start();
    fixture.wait_received("hook", &ids).await;

    wait_state(&cups, "hook", "healthy").await;
    let sink = wait_state(&fixture, "hook", "down").await;
    let (issue, is_mongo) = (&sink["issues"][0], fixture.store.is_mongo());
    let cause = if is_mongo { "validation" } else { "refused" };
    assert_eq!(issue["kind"], "recording_failing", "{sink}");
    assert!(issue["cause"].to_string().contains(cause), "{sink}");
    let page = sidecar.wait_page("/readyz", 503, OUTBOX).await;
    assert!(!page.contains(cause), "{page}");
    sidecar.wait_for_log(cause).await;

    updates.allow(&fixture).await;
    wait_state(&fixture, "hook", "healthy").await;
    sidecar.wait_page("/readyz", 200, "lanes: ok: 128").await;
}
