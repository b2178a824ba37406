//! The console's counts and searches agree with the CLI and the database.

use bson::{DateTime, doc};
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, Reply, event, eventually, features::seeded::due, state, store_test,
};

use super::{
    Browser, Console, TIMEOUT, events,
    paging::{assert_once, list_pages},
};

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

#[store_test(mongodb, sql, nightly)]
async fn pages_have_no_ceiling() {
    let console = Console::new().await;
    console.publish_row().await;
    let published = state::published_fields(DateTime::now());
    let ids = console.insert_with(events(10_200), published).await;
    let listed = list_pages(&console, "state=delivered", async || {}).await;
    assert_once(&listed, &ids);
}

/// Starts the sink `shop`, and `billing`, whose filter takes only orders from Germany. Returns the
/// ids of a delivered row from there, and of one from France.
async fn deliver_through_filter() -> (Console, [String; 2]) {
    let filter = r#"filter = 'payload.country == "de"'"#;
    let fixture = Fixture::new().await.with_sink("shop", "");
    let console = Console::start(fixture.with_sink("billing", filter)).await;

    let order = |country| event(EVENT, doc! { "country": country });
    let german = console.publish(order("de")).await;
    let french = console.publish(order("fr")).await;
    (console, [german, french])
}

#[store_test(mongodb, sql, core)]
async fn every_state_applies_the_filters_of_list() {
    let (console, [german, _]) = deliver_through_filter().await;
    console.seed_dead(1).await;
    let ids = list_pages(&console, "state=delivered&sink=billing", async || {}).await;
    assert!(ids.contains(&german) && ids.len() == 1, "{ids:?}");

    for state in ["delivered", "skipped", "dead", "unreadable", "all"] {
        for (name, value) in [
            ("sink", "billing"),
            ("reason", "filtered"),
            ("event", "other"),
        ] {
            let query = format!("state={state}&{name}={value}");
            let mut shown = list_pages(&console, &query, async || {}).await;
            let options = format!("--state {state} --{name} {value}");
            let mut listed = console.list_ids(&options).await;
            shown.sort();
            listed.sort();
            assert_eq!(shown, listed, "{query}");
        }
    }
}

#[store_test(mongodb, sqlite, core)]
async fn parameter_that_would_be_ignored_is_an_error() {
    let console = Console::new().await;
    console.publish_row().await;
    for (query, name) in [
        ("state=delivered&sink=shoq", "sink"),
        ("state=backlog&sink=shoq", "sink"),
        ("state=delivered&outbox=none", "outbox"),
        ("state=delivered&sinc=shop", "sinc"),
        ("state=delivered&page=2", "page"),
        ("state=delivered&scan=none", "scan"),
        ("state=delivered&sink=shop&sink=billing", "sink"),
        ("state=delivered&dead_letter=a|b|c/d", "dead_letter"),
    ] {
        for path in ["/api/rows", "/rows"] {
            let path = format!("{path}?{}", query.replace('|', "%7C"));
            let (status, body) = console.sidecar.get(&path).await;
            assert_eq!(status, 400, "{path}: {body}");
            assert!(body.contains(name), "{path}: {body}");
        }
    }
}

#[store_test(mongodb, sql, core)]
async fn row_that_one_filter_excluded_is_delivered() {
    let (console, [_, french]) = deliver_through_filter().await;
    for (options, state) in [
        ("", "delivered"),
        ("--sink shop", "delivered"),
        ("--sink billing", "skipped"),
    ] {
        let rows = console.list(&format!("{french} {options}")).await;
        assert_eq!(rows[0]["state"], state, "{options}");
    }

    assert!(console.list("--state skipped").await.is_empty());
    for options in ["--sink billing", "--reason filtered"] {
        let options = format!("--state skipped {options}");
        assert_eq!(console.list_ids(&options).await, [&*french]);
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn delivered_page_applies_the_sink_and_shows_no_row_as_skipped() {
    let (console, [german, french]) = deliver_through_filter().await;
    let browser = console.browse("/rows?state=delivered").await;
    assert_eq!(browser.row_ids().await, [french, german.clone()]);
    assert_eq!(browser.texts("main .badge").await, ["delivered"; 2]);

    let billing = console.page("/rows?state=delivered&sink=billing");
    browser.open(&billing).await;
    assert_eq!(browser.row_ids().await, [german]);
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
