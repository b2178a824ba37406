//! Row search, and the bulk actions that apply it.

use bson::{DateTime, Document, doc};
use serde_json::Value;
use test_support::{eventually, state};

use crate::{
    console::{
        browser::Browser,
        fixture::{ConsoleFixture, TIMEOUT, WRITE_TOKEN},
        http::Client,
    },
    sidecar::fixture::row,
};

const HOUR_MILLIS: i64 = 3_600_000;

fn named(key: &str, country: &str) -> (String, Document) {
    let (id, mut row) = row(doc! {});
    let event = doc! { "name": "placed", "key": key, "payload": { "country": country } };
    row.insert("event", event);
    (id, row)
}

async fn search(fixture: &ConsoleFixture, query: &str) -> Value {
    let (status, body) = fixture.sidecar.get(&format!("/api/rows?{query}")).await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).unwrap()
}

async fn search_keys(fixture: &ConsoleFixture, query: &str) -> Vec<String> {
    let page = search(fixture, query).await;
    let rows = page["rows"].as_array().unwrap().iter();
    rows.map(|row| row["key"].as_str().unwrap().to_owned())
        .collect()
}

#[tokio::test]
async fn search_finds_keys_and_scheduled_events() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_named("brewed", "pot-1").await;
    let (dead_id, dead) = row(doc! { "id": 4711 });
    let rows = fixture.base.rows();
    state::insert_dead(&rows, vec![dead], "shop/created").await;
    let due = DateTime::now().timestamp_millis() + HOUR_MILLIS;
    let (_, mut scheduled) = named("pot-2", "de");
    scheduled.extend(doc! { "pending": due, "notBefore": DateTime::from_millis(due) });
    rows.insert_one(scheduled).await.unwrap();

    assert_eq!(search_keys(&fixture, "state=scheduled").await, ["pot-2"]);
    assert!(search_keys(&fixture, "state=outstanding").await.is_empty());
    for key in ["pot-1", "pot-2", "4711"] {
        let query = format!("state=all&key={key}");
        assert_eq!(search_keys(&fixture, &query).await, [key]);
    }
    let browser = Browser::start().await;
    for (path, text) in [
        ("/search?q=pot-1".to_owned(), "brewed"),
        (format!("/search?q={dead_id}"), "Deliveries"),
        ("/rows?state=dead".to_owned(), "4711"),
        ("/review?action=replay&sink=shop".to_owned(), "4711"),
    ] {
        browser.open(&fixture.page(&path)).await;
        browser.wait_for(text).await;
    }
}

/// Each of the rows that must remain differs from the discarded one in a single field.
#[tokio::test]
async fn bulk_action_applies_every_filter_on_screen() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    let now = DateTime::now().timestamp_millis();
    let mut ids = Vec::new();
    for (key, country, hours) in [
        ("a", "de", 2),
        ("b", "de", 2),
        ("a", "fr", 2),
        ("a", "de", 0),
    ] {
        let (id, mut row) = named(key, country);
        let at = DateTime::from_millis(now - hours * HOUR_MILLIS);
        row.extend(state::dead_fields_at(["shop/*"], at));
        rows.insert_one(row).await.unwrap();
        ids.push(id);
    }
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let list = "/rows?state=dead&key=a&field=payload.country&value=de&older_than=1h";
    browser.open(&fixture.page(list)).await;
    browser.wait_for(&ids[0]).await;
    let text = browser.text().await;
    assert!(!ids[1..].iter().any(|id| text.contains(id)), "{text}");

    browser.click("Discard all matching …").await;
    browser.wait_for("1 dead letters will be discarded").await;
    // A relative age would select more rows by the time of the confirmation.
    let script = "document.querySelector('main [name=older_than]') === null";
    assert_eq!(browser.eval(script).await, Some(Value::Bool(true)));
    browser.click("Discard 1").await;
    browser.wait_for("1 discarded").await;
    assert_eq!(state::dead(&rows).await.len(), 3);
    let skipped = search(&fixture, "state=skipped&reason=discarded").await;
    assert_eq!(skipped["rows"][0]["id"], ids[0].as_str());

    let other_state = "/api/review?action=discard&state=delivered&all=1";
    assert_eq!(fixture.sidecar.get(other_state).await.0, 400);
}

#[tokio::test]
async fn action_rejects_parameters_that_it_would_ignore() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let rows = fixture.base.rows();
    state::insert_dead(&rows, vec![row(doc! {}).1], "shop/created").await;
    let client = Client::bearer(&fixture, WRITE_TOKEN);
    for (action, name, value) in [
        ("discard", "older-than", "7d"),
        ("discard", "max_rows", "1"),
        ("pause", "label", "created"),
    ] {
        let form = format!("action={action}&sink=shop&{name}={value}");
        let response = client.post("/api/actions", &form).await;
        assert_eq!(response.status, 400, "{}", response.body);
        assert!(response.body.contains(name), "{}", response.body);
    }
    assert_eq!(state::dead(&rows).await.len(), 1);
}

#[tokio::test]
async fn scan_limit_is_reported_and_can_be_lifted() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_named("brewed", "pot-1").await;
    let page = search(&fixture, "state=delivered&key=pot-1").await;
    assert_eq!(page["scanLimited"], false);
    let later = DateTime::from_millis(DateTime::now().timestamp_millis() + 1000);
    let newer = (0..10_001).map(|_| {
        let (_, mut row) = row(doc! {});
        row.extend(state::published_fields(later));
        row
    });
    fixture.base.rows().insert_many(newer).await.unwrap();

    let browser = Browser::start().await;
    let list = "/rows?state=delivered&key=pot-1";
    browser.open(&fixture.page(list)).await;
    browser.wait_for("more rows may match").await;
    browser.click("Search all rows").await;
    browser.wait_for("brewed").await;
}

#[tokio::test]
async fn key_is_listed_in_sequence_order_and_can_be_resent() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let (now, mut ids) = (DateTime::now().timestamp_millis(), Vec::new());
    for (seq, age) in [(1_i64, 2000), (2, 1000), (3, 3000)] {
        let (id, mut row) = named("pot-1", "de");
        row.extend(doc! { "key": "pot-1", "seq": seq });
        row.extend(state::published_fields(DateTime::from_millis(now + age)));
        fixture.base.rows().insert_one(row).await.unwrap();
        ids.push(id);
    }
    let page = search(&fixture, "state=all&key=pot-1").await;
    let listed = page["rows"].as_array().unwrap().iter();
    assert_eq!(Vec::from_iter(listed.map(|row| &row["seq"])), [1, 2, 3]);

    let client = Client::bearer(&fixture, WRITE_TOKEN);
    for (id, is_overtaken) in [(&ids[2], false), (&ids[1], true)] {
        let form = format!("action=replay&state=delivered&sink=shop&id={id}");
        client.post("/api/actions", &form).await;
        let outcome = eventually(TIMEOUT, "the resend has finished", async || {
            let log: Value = serde_json::from_str(&client.get("/api/actions").await.body).unwrap();
            log[0]["outcome"].as_str().map(str::to_owned)
        })
        .await;
        assert!(outcome.starts_with("1 delivered"), "{outcome}");
        assert_eq!(
            outcome.contains("will arrive after later"),
            is_overtaken,
            "{outcome}"
        );
    }
}
