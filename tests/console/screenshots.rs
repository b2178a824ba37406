//! Captures screenshots of the console for the docs and for reviewing UI changes.
//!
//! Run with `PICTURES=target/pictures cargo test --test console screenshots`.

use std::{fs, path::PathBuf, time::Duration};

use bson::{Bson, DateTime, Document, doc};

use crate::{
    browser::Browser,
    console::{ConsoleFixture, TIMEOUT, WRITE_TOKEN},
    fixture::row,
    support::{Reply, eventually, state},
};

/// Seeds a webhook that has rejected three orders and is now unavailable.
async fn seed_outage() -> ConsoleFixture {
    let mut fixture = ConsoleFixture::new().await;
    fixture.base.collection = "tea_pots".into();
    let rows = fixture.base.rows();
    let pot = |number: i64, material: &str| {
        let (_, mut row) = row(doc! {
            "_id": number, "material": material, "temperature": 80, "boiling": true, "_version": 4,
        });
        let origin = doc! { "_id": number, "material": material, "temperature": 20, "_version": 3 };
        row.get_document_mut("event")
            .unwrap()
            .insert("origin", origin);
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        row.insert("headers", doc! { "traceparent": trace });
        row
    };
    // An hour of delivered rows at a varying rate, for the charts.
    let published = (0..59).flat_map(|minute: i64| {
        let number = 20 + (minute * 37 % 23) + if minute > 40 { 25 } else { 0 };
        (0..number).map(move |second| {
            let millis = DateTime::now().timestamp_millis() - minute * 60_000 - second * 700;
            let mut published = row(doc! { "material": "glass" }).1;
            let id = uuid::Builder::from_unix_timestamp_millis(
                (millis - 40 - minute * 3).unsigned_abs(),
                &rand::random(),
            );
            let id = bson::Uuid::from_bytes(*id.into_uuid().as_bytes());
            published.insert("_id", id);
            published.extend(state::published_fields(DateTime::from_millis(millis)));
            published
        })
    });
    rows.insert_many(published.collect::<Vec<Document>>())
        .await
        .unwrap();
    fixture.hook.respond_with(|request| {
        if request.text().contains("jade") {
            Reply::status(422)
        } else {
            Reply::status(204)
        }
    });
    let orders = (4700..4760).map(|number| match number % 20 {
        11 => pot(number, "jade"),
        _ => pot(number, "clay"),
    });
    rows.insert_many(orders.collect::<Vec<_>>()).await.unwrap();
    eventually(TIMEOUT, "three rows are dead-lettered", async || {
        state::dead(&rows).await.len() == 3
    })
    .await;
    fixture.hook.respond_with(|_| Reply::status(503));
    let backlog = (4800..4840).map(|number| pot(number, "clay"));
    rows.insert_many(backlog.collect::<Vec<_>>()).await.unwrap();
    fixture
}

#[tokio::test]
async fn capture_screenshots() {
    let Some(dir) = std::env::var_os("PICTURES").map(PathBuf::from) else {
        return;
    };
    fs::create_dir_all(&dir).unwrap();
    let fixture = seed_outage().await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    eventually(TIMEOUT, "the charts are drawn", async || {
        let bars = browser.eval("document.querySelectorAll('rect').length");
        bars.await.and_then(|bars| bars.as_u64()) > Some(100)
    })
    .await;
    let dead = state::dead(&fixture.base.rows()).await;
    let Bson::Binary(id) = &dead[0].row else {
        panic!("{dead:?}");
    };
    let id = id.to_uuid().unwrap();
    let pages = [
        ("overview", "/".to_owned()),
        ("failures", "/failures".to_owned()),
        ("rows", "/rows".to_owned()),
        ("dead", "/rows?state=dead".to_owned()),
        ("row", format!("/row?id={id}")),
        ("sinks", "/sinks".to_owned()),
        ("review", "/review?action=replay&sink=shop".to_owned()),
        ("actions", "/actions".to_owned()),
        ("login", "/login".to_owned()),
    ];
    for (name, path) in &pages {
        browser.open(&fixture.page(path)).await;
        capture(&browser, &dir, name).await;
    }
    browser.open(&fixture.page("/live")).await;
    eventually(TIMEOUT, "rows are shown", async || {
        fixture.base.write(2).await;
        // Space out the writes so that the timestamps differ.
        tokio::time::sleep(Duration::from_millis(300)).await;
        browser.text().await.matches(":").count() > 12
    })
    .await;
    capture(&browser, &dir, "live").await;
}

async fn capture(browser: &Browser, dir: &std::path::Path, name: &str) {
    let height = if name == "failures" { 440 } else { 860 };
    for (suffix, width, height, is_dark) in [
        ("", 1200, height, false),
        ("-dark", 1200, 860, true),
        ("-phone", 390, 844, false),
    ] {
        let png = browser.screenshot(width, height, is_dark).await;
        fs::write(dir.join(format!("console-{name}{suffix}.png")), png).unwrap();
    }
}
