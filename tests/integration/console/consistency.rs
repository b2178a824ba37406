//! The console's counts and searches agree with the CLI and the database.

use bson::DateTime;
use serde_json::{Value, json};
use test_support::{Reply, eventually, state, store_test};

use super::{Browser, Console, TIMEOUT, events};
use crate::common::seeded::due;

#[store_test(mongodb, sql, nightly)]
async fn console_cli_and_database_agree() {
    let console = Console::new().await;
    console.hook.respond_with(|request| {
        if request.text().contains("clay") {
            Reply::status(400)
        } else {
            Reply::status(500)
        }
    });
    // A fifth failure would open the circuit breaker. Its health issue is stored asynchronously and
    // changes the failure groups, so the console and the CLI could see different states.
    console.write(4).await;
    console
        .insert_all(["a", "b", "c"].map(|id| due(id, 0)).into())
        .await;
    eventually(
        TIMEOUT,
        "3 deliveries are dead and 4 are retrying",
        async || {
            let failed = console.failed().await;
            let dead = failed.iter().filter(|delivery| delivery.is_dead).count();
            (failed.len() - dead, dead) == (4, 3)
        },
    )
    .await;
    assert_eq!(console.unpublished().await, 4);

    // The console caches the status and the failures at startup, and they expire independently.
    let status = eventually(TIMEOUT, "the status is up to date", async || {
        let status = console.json("/api/status").await;
        let is_current = status["sinks"][0]["dead"] == 3;
        is_current.then_some(status)
    })
    .await;
    let cli = console.unconfigured().run("status --json").await.json();
    for (field, count) in [("backlog", 4), ("dead", 3), ("deliveredOrSkipped", 0)] {
        assert_eq!(status["outboxes"][0][field], count, "{status}");
        assert_eq!(cli[0][field], count, "{cli:?}");
    }
    for (field, count) in [("backlog", 4), ("retrying", 4), ("dead", 3)] {
        assert_eq!(status["sinks"][0][field], count, "{status}");
        assert_eq!(cli[1][field], count, "{cli:?}");
    }
    let failures = eventually(TIMEOUT, "the failures are up to date", async || {
        let failures = console.json("/api/failures").await["failures"].take();
        let is_current = failures[1]["deliveries"] == 3;
        is_current.then_some(failures)
    })
    .await;
    let cli = console.unconfigured().run("status --json").await.json();
    let cli: Vec<Value> = cli
        .iter()
        .filter_map(|line| line.get("failure").cloned())
        .collect();
    let summarize = |failures: &[Value]| -> Vec<(Value, Value, Value)> {
        let fields = failures.iter().map(|failure| {
            let field = |name: &str| failure[name].clone();
            (field("deliveries"), field("state"), field("reason"))
        });
        fields.collect()
    };
    let failures = summarize(failures.as_array().unwrap());
    assert_eq!(failures, summarize(&cli));
    let counts: Vec<&Value> = failures.iter().map(|(count, ..)| count).collect();
    assert_eq!(counts, [4, 3], "{failures:?}");
    for (state, count) in [
        ("backlog", 4),
        ("retrying", 4),
        ("dead", 3),
        ("delivered", 0),
    ] {
        let page = console.json(&format!("/api/rows?state={state}")).await;
        assert_eq!(page["rows"].as_array().unwrap().len(), count, "{state}");
    }
}

/// Each count is capped at 10,000.
#[store_test(mongodb, nightly)]
async fn capped_counts_are_marked() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(5001).await;
    let mut fields = state::dead_fields(["shop/*"]);
    let dead = fields.get_array_mut("dead").unwrap()[0].as_document_mut();
    dead.unwrap().insert("error", "out of stock");
    console.insert_with(events(5001), fields).await;
    let browser = console.browse("/").await;
    browser.wait_for("5\u{202f}001+ dead").await;
    browser.wait_for("10\u{202f}000+").await;
    // The failures page splits the capped count between the two errors.
    browser.open(&console.page("/failures")).await;
    browser.wait_for("5\u{202f}001+").await;
    browser.wait_for("4\u{202f}999+").await;
    browser.wait_for("may have further causes").await;
}

/// An API client requests pages until `hasMore` is false, so repeating a page would loop forever.
#[store_test(mongodb, sql, nightly)]
async fn pagination_never_repeats_a_page() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(150).await;
    let published = state::published_fields(DateTime::now());
    console.insert_with(events(10_200), published).await;
    let page = console.json("/api/rows?state=dead&page=2").await;
    assert_eq!(page["rows"].as_array().unwrap().len(), 50);
    assert_eq!(page["hasMore"], false);

    let last_page = "/rows?state=delivered&page=100";
    let page = console.json(&format!("/api{last_page}")).await;
    assert_eq!(page["hasMore"], true);
    let (_, body) = console
        .sidecar
        .get("/api/rows?state=delivered&page=101")
        .await;
    let past_end: Value = serde_json::from_str(&body).unwrap();
    let error = past_end["error"].as_str().expect("an error message");
    assert!(error.contains("toa-outbox list"), "{error}");
    console
        .sidecar
        .wait_page(last_page, 200, "Narrow the search")
        .await;
}

/// A delivered row no longer records which sinks received it.
#[store_test(mongodb, sqlite, nightly)]
async fn published_search_ignores_sink_filter() {
    let console = Console::new().await;
    let id = console.publish_row().await;
    let browser = console
        .browse("/rows?state=delivered&sink=shop&label=created")
        .await;
    browser
        .wait_for("filters are ignored for delivered rows")
        .await;
    assert_eq!(browser.row_ids().await, [id]);
}

/// If resubmitting the search dropped the filter, "Discard all matching" would include other sinks.
#[store_test(mongodb, sqlite, nightly)]
async fn search_keeps_filter_for_removed_sink() {
    let console = Console::new().await;
    console.publish_row().await;
    console.insert_dead(events(1), "gone/*").await;
    let browser = console.browse("/rows?state=dead&sink=gone").await;
    browser.wait_for("placed").await;
    assert_eq!(selected_sink(&browser).await, Some(json!("gone")));
}

#[store_test(mongodb, sqlite, nightly)]
async fn retry_count_links_to_rows_of_sink() {
    let console = Console::new().await;
    console.publish_row().await;
    let browser = console.browse("/sinks").await;
    browser.wait_for("Retrying").await;
    let script = "document.querySelector('td[data-label=\"Retrying\"] a').click()";
    browser.eval(script).await;
    browser.wait_for("No matching rows.").await;
    assert_eq!(selected_sink(&browser).await, Some(json!("shop")));
}

/// Returns the sink selected in the search form.
async fn selected_sink(browser: &Browser) -> Option<Value> {
    let script = "document.querySelector('main [name=sink]').value";
    browser.eval(script).await
}

/// `toa-outbox console` serves deployments that embed the library and have no sidecar.
#[store_test(mongodb, sqlite, nightly)]
async fn standalone_console_shows_status() {
    let console = Console::new().await;
    console.write(3).await;
    console.wait_published().await;
    let (_process, browser) = super::standalone(&console).await;
    browser.wait_for("No issues found.").await;
    browser.wait_for("healthy").await;
}
