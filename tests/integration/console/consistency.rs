//! The console's counts and searches agree with the CLI and the database.

use std::process::Stdio;

use bson::{DateTime, doc};
use serde_json::{Value, json};
use test_support::{Reply, eventually, state};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::{
    console::{
        browser::Browser,
        fixture::{ConsoleFixture, TIMEOUT},
    },
    sidecar::fixture::row,
};

/// Runs a CLI command with `--json` and parses one document per line.
async fn cli_json(fixture: &ConsoleFixture, args: &[&str]) -> Vec<Value> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.args(args).arg("--json");
    command.env("TOA_OUTBOX_MONGODB", &fixture.base.mongodb);
    let output = command.output().await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let lines = text.lines().map(serde_json::from_str);
    lines.collect::<Result<_, _>>().unwrap()
}

async fn get_json(browser: &Browser, fixture: &ConsoleFixture, path: &str) -> Value {
    browser.open(&fixture.page(path)).await;
    serde_json::from_str(&browser.text().await).expect("JSON")
}

#[tokio::test]
async fn console_cli_and_database_agree() {
    let fixture = ConsoleFixture::new().await;
    let browser = Browser::start().await;
    fixture.hook.respond_with(|request| {
        if request.text().contains("clay") {
            Reply::status(400)
        } else {
            Reply::status(500)
        }
    });
    // A fifth failure would open the circuit breaker. Its health issue is stored asynchronously and
    // changes the failure groups, so the console and the CLI could see different states.
    fixture.base.write(4).await;
    let rows = fixture.base.rows();
    let clay = (0..3).map(|_| row(doc! { "material": "clay" }).1);
    rows.insert_many(clay).await.unwrap();
    eventually(
        TIMEOUT,
        "3 deliveries are dead and 4 are retrying",
        async || {
            let failed = state::failed(&rows).await;
            let dead = failed.iter().filter(|delivery| delivery.is_dead).count();
            (failed.len() - dead, dead) == (4, 3)
        },
    )
    .await;
    let outstanding = rows.count_documents(doc! { "published": false });
    assert_eq!(outstanding.await.unwrap(), 4);

    // The console caches the status and the failures at startup, and they expire independently.
    let status = eventually(TIMEOUT, "the status is up to date", async || {
        let status = get_json(&browser, &fixture, "/api/status").await;
        let is_current = status["sinks"][0]["dead"] == 3;
        is_current.then_some(status)
    })
    .await;
    let cli = cli_json(&fixture, &["status"]).await;
    for (field, count) in [("unpublished", 4), ("published", 3)] {
        assert_eq!(status["outboxes"][0][field], count, "{status}");
        assert_eq!(cli[0][field], count, "{cli:?}");
    }
    for (field, count) in [("outstanding", 4), ("retrying", 4), ("dead", 3)] {
        assert_eq!(status["sinks"][0][field], count, "{status}");
        assert_eq!(cli[1][field], count, "{cli:?}");
    }
    let failures = eventually(TIMEOUT, "the failures are up to date", async || {
        let failures = get_json(&browser, &fixture, "/api/failures").await;
        let is_current = failures[1]["deliveries"] == 3;
        is_current.then_some(failures)
    })
    .await;
    let cli = cli_json(&fixture, &["status"]).await;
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
        ("outstanding", 4),
        ("retrying", 4),
        ("dead", 3),
        ("delivered", 0),
    ] {
        let page = get_json(&browser, &fixture, &format!("/api/rows?state={state}")).await;
        assert_eq!(page["rows"].as_array().unwrap().len(), count, "{state}");
    }
}

/// Each count is capped at 10,000.
#[tokio::test]
async fn capped_counts_are_marked() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let dead_row = |_| {
        let (_, mut row) = row(doc! {});
        row.extend(state::dead_fields(["shop/created"]));
        row
    };
    rows.insert_many((0..5001).map(dead_row)).await.unwrap();
    let others = (0..5001).map(|_| row(doc! {}).1).collect();
    state::insert_dead(&rows, others, "shop/created").await;
    let browser = Browser::start().await;
    browser.open(&fixture.page("/")).await;
    browser
        .wait_for("10000 or more deliveries are dead-lettered")
        .await;
    browser.wait_for("10\u{202f}000+").await;
    // The failures page splits the capped count between the two errors.
    browser.open(&fixture.page("/failures")).await;
    browser.wait_for("5\u{202f}001+").await;
    browser.wait_for("4\u{202f}999+").await;
}

/// An API client requests pages until `hasMore` is false, so repeating a page would loop forever.
#[tokio::test]
async fn pagination_never_repeats_a_page() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let dead = (0..150).map(|_| row(doc! {}).1).collect();
    state::insert_dead(&rows, dead, "shop/created").await;
    let published_row = |_| {
        let (_, mut row) = row(doc! {});
        row.extend(state::published_fields(DateTime::now()));
        row
    };
    rows.insert_many((0..10_200).map(published_row))
        .await
        .unwrap();
    let browser = Browser::start().await;
    let page = get_json(&browser, &fixture, "/api/rows?state=dead&page=2").await;
    assert_eq!(page["rows"].as_array().unwrap().len(), 50);
    assert_eq!(page["hasMore"], false);

    let last_page = "/rows?state=delivered&page=100";
    let page = get_json(&browser, &fixture, &format!("/api{last_page}")).await;
    assert_eq!(page["hasMore"], true);
    let past_end = get_json(&browser, &fixture, "/api/rows?state=delivered&page=101").await;
    let error = past_end["error"].as_str().expect("an error message");
    assert!(error.contains("toa-outbox list"), "{error}");
    browser.open(&fixture.page(last_page)).await;
    browser.wait_for("Narrow the search").await;
}

/// A delivered row no longer records which sinks received it.
#[tokio::test]
async fn published_search_ignores_sink_filter() {
    let fixture = ConsoleFixture::new().await;
    let id = fixture.publish_row().await;
    let browser = Browser::start().await;
    let search = "/rows?state=delivered&sink=shop&label=created";
    browser.open(&fixture.page(search)).await;
    browser
        .wait_for("filters are ignored for delivered rows")
        .await;
    browser.wait_for(&id).await;
}

/// If resubmitting the search dropped the filter, "Discard all matching" would include other sinks.
#[tokio::test]
async fn search_keeps_filter_for_removed_sink() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let dead = vec![row(doc! {}).1];
    state::insert_dead(&fixture.base.rows(), dead, "gone/created").await;
    let browser = Browser::start().await;
    browser
        .open(&fixture.page("/rows?state=dead&sink=gone"))
        .await;
    browser.wait_for("gone/created").await;
    assert_eq!(selected_sink(&browser).await, Some(json!("gone")));
}

#[tokio::test]
async fn retry_count_links_to_rows_of_sink() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let browser = Browser::start().await;
    browser.open(&fixture.page("/sinks")).await;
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
#[tokio::test]
async fn standalone_console_shows_status() {
    let fixture = ConsoleFixture::new().await;
    fixture.base.write(3).await;
    fixture.base.wait_published().await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.args(["console", "--listen", "0"]);
    command.env("TOA_OUTBOX_MONGODB", &fixture.base.mongodb);
    command.stderr(Stdio::piped()).kill_on_drop(true);
    let mut console = command.spawn().unwrap();
    let mut lines = BufReader::new(console.stderr.take().unwrap()).lines();
    let line = lines.next_line().await.unwrap().unwrap();
    let (_, address) = line.split_once("console listening on ").expect(&line);
    let browser = Browser::start().await;
    browser.open(address).await;
    browser.wait_for("No issues found.").await;
    browser.wait_for("healthy").await;
}
