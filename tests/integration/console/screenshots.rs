//! Captures screenshots of the console for the docs and for reviewing UI changes.
//!
//! `PICTURES=target/pictures cargo test --test integration screenshots -- --ignored` replaces the
//! screenshots in `docs`, and writes light, dark and narrow captures of every page to
//! `target/pictures`.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bson::{DateTime, Document, doc};
use test_support::{Fixture, Reply, Sidecar, event, eventually, row, store_test};

use super::{Browser, Console, TIMEOUT, WRITE_TOKEN};
use crate::common::seeded::keyed;

/// The pages that the docs show, with the maximum height of each screenshot.
const DOCS_PAGES: [(&str, u64); 2] = [("overview", 1282), ("failures", 700)];

/// The maximum height of a capture for review.
const MAX_HEIGHT: u64 = 12_000;

fn pot(number: i64, material: &str) -> Document {
    let mut row = row(doc! {
        "_id": number, "material": material, "temperature": 80, "boiling": true, "_version": 4,
    });
    let origin = doc! { "_id": number, "material": material, "temperature": 20, "_version": 3 };
    let event = row.get_document_mut("event").unwrap();
    event.insert("origin", origin);
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    row.insert("headers", doc! { "traceparent": trace });
    row
}

/// Returns the row of a named event with a key.
fn order(number: i64) -> Document {
    let name = ["order.placed", "order.paid", "order.shipped"][number as usize % 3];
    let key = format!("order-{}", number / 3);
    let payload = doc! { "order": &key, "material": "clay", "total": 24 + number % 70 };
    keyed(event(name, payload), key)
}

/// Stores the statistics of the past hour, in which `billing` recovered from an outage.
async fn seed_stats(console: &Console) {
    let now = DateTime::now().timestamp_millis();
    let mut documents = Vec::new();
    for age in 1..60_i64 {
        let minute = (now / 60_000 - age) * 60_000;
        let traffic = 150 + (age - 25).abs() * 3 + age * 37 % 41;
        let lag = 40 + age * 53 % 60;
        for sink in ["billing", "search", "shop"] {
            let (delivered, failed, lag) = match (sink, age) {
                ("billing", 31..=34) => (0, 12, (35 - age) * 60_000),
                ("billing", 30) => (traffic * 5, 3, 270_000),
                ("shop", _) => (traffic, i64::from(age % 9 == 0) * 4, lag * 2),
                _ => (traffic, 0, lag),
            };
            documents.push(doc! {
                "_id": { "instance": "exited", "sink": sink, "minute": minute },
                "at": DateTime::from_millis(minute),
                "delivered": delivered, "failed": failed, "lagMillis": lag,
            });
        }
    }
    let stats = console.mongo().collection::<Document>("outbox_stats");
    stats.insert_many(documents).await.unwrap();
}

/// Seeds three sinks: `billing` is healthy, `search` is paused, and `shop` has rejected three rows
/// and is now unavailable. Also returns the sidecar that serves the first two.
async fn seed_outage() -> (Console, Sidecar) {
    let base = Fixture::empty().await.sibling("tea_pots_outbox");
    let console = Console::start(base.init().await).await;
    let hook = &console.hook;
    let sinks = ["billing", "search"].map(|name| console.sink(name, ""));
    let second = console.start_with(&sinks.concat());
    for sidecar in [&console.sidecar, &second] {
        sidecar.wait_for_log("sink is active").await;
    }
    seed_stats(&console).await;

    hook.respond_with(|request| {
        let is_shop = request.request_line.contains("/shop");
        let is_rejected = is_shop && request.text().contains("jade");
        if !is_rejected {
            return Reply::status(204);
        }
        let id = request.header("toa-row");
        Reply::body(422, format!("unknown material in event {id}"))
    });
    let traffic = (4700..4760).map(|number| match number % 20 {
        11 => pot(number, "jade"),
        0..5 => pot(number, "clay"),
        _ => order(number),
    });
    console.insert_all(traffic.collect()).await;
    eventually(TIMEOUT, "only three dead letters remain", async || {
        hook.requests().len() >= 3 * 60 && console.dead().await.len() == 3
    })
    .await;

    console.pause("search").await;
    hook.respond_with(|request| {
        let is_shop = request.request_line.contains("/shop");
        Reply::status(if is_shop { 503 } else { 204 })
    });
    // Spread out, so that most rows arrive after the pause has taken effect.
    for number in 4800..4840 {
        console.insert(order(number)).await;
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    (console, second)
}

#[store_test(mongodb, nightly)]
async fn capture_screenshots() {
    let Some(dir) = std::env::var_os("PICTURES").map(PathBuf::from) else {
        return;
    };
    fs::create_dir_all(&dir).unwrap();
    let (console, _second) = seed_outage().await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("paused").await;
    eventually(TIMEOUT, "the charts are drawn", async || {
        let bars = browser.eval("document.querySelectorAll('rect').length");
        bars.await.and_then(|bars| bars.as_u64()) > Some(100)
    })
    .await;
    browser.click("Failures").await;
    browser.wait_for("422").await;
    let id = console.dead().await.remove(0).row;
    let pages = [
        ("overview", "/".to_owned()),
        ("failures", "/failures".to_owned()),
        ("rows", "/rows".to_owned()),
        ("dead", "/rows?state=dead".to_owned()),
        ("row", format!("/row?id={id}")),
        ("key", "/rows?state=all&key=order-1572".to_owned()),
        ("sinks", "/sinks".to_owned()),
        ("review", "/review?action=replay&sink=shop".to_owned()),
        ("actions", "/actions".to_owned()),
        ("login", "/login".to_owned()),
    ];
    for (name, path) in &pages {
        browser.open(&console.page(path)).await;
        capture(&browser, &dir, name).await;
    }
    browser.open(&console.page("/live")).await;
    eventually(TIMEOUT, "rows are shown", async || {
        console.insert_all(vec![row(doc! {}), row(doc! {})]).await;
        // Space out the writes so that the timestamps differ.
        tokio::time::sleep(Duration::from_millis(300)).await;
        browser.text().await.matches(":").count() > 12
    })
    .await;
    capture(&browser, &dir, "live").await;
}

async fn capture(browser: &Browser, dir: &Path, name: &str) {
    let file = |suffix: &str| format!("console-{name}{suffix}.png");
    if let Some((_, max_height)) = DOCS_PAGES.iter().find(|(page, _)| *page == name) {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
        let png = browser.screenshot(1200, *max_height, false).await;
        fs::write(docs.join(file("")), png).unwrap();
    }
    for (suffix, width, is_dark) in [
        ("-light", 1200, false),
        ("-dark", 1200, true),
        ("-narrow", 390, false),
    ] {
        let png = browser.screenshot(width, MAX_HEIGHT, is_dark).await;
        fs::write(dir.join(file(suffix)), png).unwrap();
    }
}
