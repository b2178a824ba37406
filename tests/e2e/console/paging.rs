//! Lists are complete while rows change.

use std::collections::HashMap;

use bson::{DateTime, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, event,
    features::seeded::{keyed, published},
    state, store_test,
};

use super::{Console, TIMEOUT, events};

/// Enough for three pages.
const ROWS: usize = 250;

/// Returns the ids on all pages of `query`, and runs `change` after each page but the last.
pub(super) async fn list_pages(
    console: &Console,
    query: &str,
    mut change: impl AsyncFnMut(),
) -> Vec<String> {
    let mut ids = Vec::new();
    let mut path = format!("/api/rows?{query}");
    loop {
        let page = console.json(&path).await;
        let rows = page["rows"].as_array().unwrap().iter();
        ids.extend(rows.map(|row| row["id"].as_str().unwrap().to_owned()));

        assert_eq!(page["hasMore"], page["next"].is_string(), "{path}");
        let Value::String(next) = &page["next"] else {
            return ids;
        };
        path = format!("/api/rows?{query}&after={next}");
        change().await;
    }
}

/// Asserts that each of `expected` is listed, and that no row is listed twice.
#[track_caller]
pub(super) fn assert_once(listed: &[String], expected: &[String]) {
    let mut counts = HashMap::new();
    for id in listed {
        *counts.entry(id).or_insert(0) += 1;
    }

    let repeated = counts.values().filter(|count| **count > 1).count();
    let missing = expected.iter().filter(|id| !counts.contains_key(id));
    assert_eq!((repeated, missing.count()), (0, 0), "(repeated, missing)");
}

/// Starts the sink `shop`, and registers `billing`, which no relay serves.
async fn with_two_sinks() -> Console {
    let console = Console::new().await;
    console.publish_row().await;
    console.register("billing/*").await;
    console
}

#[store_test(mongodb, sql, core, every_store)]
async fn pages_continue_while_events_are_delivered() {
    let console = Console::new().await;
    console.publish_row().await;
    let ids = console.insert_all(events(ROWS)).await;
    console.wait_published().await;

    for query in ["state=delivered", "state=delivered&sink=shop", "state=all"] {
        let deliver_more = async || {
            console.insert_all(events(30)).await;
            console.wait_published().await;
        };
        assert_once(&list_pages(&console, query, deliver_more).await, &ids);
    }
}

#[store_test(mongodb, sql, every_store)]
async fn backlog_is_paged_while_it_drains_to_a_broker() {
    let fixture = Fixture::new().await.with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let console = Console::start(fixture).await;
    console.publish_named(EVENT, "first").await;

    for query in ["state=all", "state=delivered&sink=shop", "key=pot-1"] {
        console.pause("amqp").await;
        let rows = events(ROWS).into_iter().map(|row| keyed(row, "pot-1"));
        let ids = console.insert_all(rows.collect()).await;
        console.wait_recorded("shop").await;

        let mut is_paused = true;
        let drain = async || {
            if std::mem::take(&mut is_paused) {
                console.resume("amqp").await;
            }
            console.wait_published().await;
        };
        assert_once(&list_pages(&console, query, drain).await, &ids);
    }
    consumer.wait_for(3 * ROWS + 1, TIMEOUT).await;
}

#[store_test(mongodb, sql, every_store)]
async fn backlog_is_paged_while_one_sink_takes_its_rows() {
    let console = with_two_sinks().await;
    console.pause("shop").await;
    let ids = console.insert_all(events(ROWS)).await;

    let mut is_paused = true;
    let deliver_to_shop = async || {
        if std::mem::take(&mut is_paused) {
            console.resume("shop").await;
        }
        console.wait_recorded("shop").await;
    };
    let listed = list_pages(&console, "state=backlog", deliver_to_shop).await;
    assert_once(&listed, &ids);
}

#[store_test(mongodb, sql, core, every_store)]
async fn dead_letters_are_paged_while_a_second_sink_dies() {
    let console = with_two_sinks().await;
    let ids = console.insert_dead(events(ROWS), "shop/*").await;

    let add_dead_letter = |row: &mut Document| {
        if let Ok(letters) = row.get_array_mut("dead")
            && letters.len() == 1
        {
            let second = state::dead_fields(["billing/*"]);
            letters.extend(second.get_array("dead").unwrap().clone());
        }
    };
    let die = async || console.edit_rows(&add_dead_letter).await;
    assert_once(&list_pages(&console, "state=dead", die).await, &ids);
}

#[store_test(mongodb, sql)]
async fn pages_cover_every_outbox() {
    let fixture = Fixture::new().await;
    let cups = fixture.writable("tea_cups_outbox").await;
    let mut ids = Vec::new();
    for outbox in [&fixture, &cups, &fixture] {
        let rows = events(ROWS / 2).into_iter().map(published);
        ids.extend(outbox.insert_all(rows.collect()).await);
    }
    let console = Console::start(fixture).await;
    console.publish_row().await;

    for query in ["state=all", "state=delivered"] {
        assert_once(&list_pages(&console, query, async || {}).await, &ids);
    }
}

#[store_test(mongodb, sql)]
async fn key_older_than_the_scan_limit_is_on_a_later_page() {
    let console = Console::new().await;
    console.publish_row().await;
    let key_rows = |count| {
        let rows = (0..count).map(|_| published(keyed(event(EVENT, doc! {}), "pot-1")));
        rows.collect()
    };
    let mut ids = console.insert_all(key_rows(3)).await;
    let finished = state::published_fields(DateTime::now());
    console.insert_with(events(10_001), finished).await;
    ids.extend(console.insert_all(key_rows(120)).await);

    let first = console.json("/api/rows?key=pot-1").await;
    assert_eq!(first["scanLimited"], true);
    for query in ["key=pot-1", "key=pot-1&scan=all"] {
        assert_once(&list_pages(&console, query, async || {}).await, &ids);
    }
}

#[store_test(mongodb, sqlite)]
async fn cursor_of_another_search_is_rejected() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(101).await;
    let page = console.json("/api/rows?state=dead").await;
    let next = page["next"].as_str().expect("a cursor");

    for query in [
        format!("state=all&after={next}"),
        format!("state=dead&after={}", &next[..next.len() - 4]),
        "state=dead&after=2".into(),
    ] {
        let (status, body) = console.sidecar.get(&format!("/api/rows?{query}")).await;
        assert_eq!(status, 400, "{query}: {body}");
        assert!(body.contains("`after`"), "{body}");
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn next_continues_after_the_last_row_shown() {
    let console = Console::new().await;
    console.publish_row().await;
    let ids = console.insert_all(events(150)).await;
    console.wait_published().await;
    let browser = console.browse("/rows?state=delivered").await;
    let first = browser.row_ids().await;

    console.insert_all(events(30)).await;
    console.wait_published().await;
    browser.click("Next").await;
    browser.wait_for("First page").await;
    assert_once(&[first, browser.row_ids().await].concat(), &ids);
}
