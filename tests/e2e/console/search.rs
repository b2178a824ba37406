//! Row search, and the bulk actions that apply it.

use bson::{DateTime, Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, event, eventually,
    features::seeded::{keyed, published, scheduled},
    now_millis, row, state, store_test, with,
};

use super::{Console, TIMEOUT, WRITE_TOKEN, events, http::Client};

const HOUR_MILLIS: i64 = 3_600_000;

fn named(key: &str, country: &str) -> Document {
    keyed(event(EVENT, doc! { "country": country }), key)
}

async fn search(console: &Console, query: &str) -> Value {
    console.json(&format!("/api/rows?{query}")).await
}

async fn search_keys(console: &Console, query: &str) -> Vec<String> {
    let page = search(console, query).await;
    let rows = page["rows"].as_array().unwrap().iter();
    rows.map(|row| row["key"].as_str().unwrap().to_owned())
        .collect()
}

#[store_test(mongodb, sqlite, nightly)]
async fn search_finds_keys_and_scheduled_events() {
    let console = Console::new().await;
    console.publish_named("brewed", "pot-1").await;
    let (dead, route) = if console.store.is_mongo() {
        (row(doc! { "id": 4711 }), "shop/created")
    } else {
        (named("4711", "de"), "shop/*")
    };
    let dead_id = console.insert_dead(vec![dead], route).await.remove(0);
    console
        .insert(keyed(scheduled("later", 3600), "pot-2"))
        .await;

    assert_eq!(search_keys(&console, "state=scheduled").await, ["pot-2"]);
    assert!(search_keys(&console, "state=backlog").await.is_empty());
    for key in ["pot-1", "pot-2", "4711"] {
        let query = format!("state=all&key={key}");
        assert_eq!(search_keys(&console, &query).await, [key]);
    }
    let browser = console.browse("/").await;
    for (path, text) in [
        ("/search?q=pot-1".to_owned(), "brewed"),
        (format!("/search?q={dead_id}"), "Timeline"),
        ("/rows?state=dead".to_owned(), "4711"),
        ("/review?action=replay&sink=shop".to_owned(), "4711"),
    ] {
        browser.open(&console.page(&path)).await;
        browser.wait_for(text).await;
    }
}

/// Each of the rows that must remain differs from the discarded one in a single field.
#[store_test(mongodb, sqlite, nightly)]
async fn bulk_action_applies_every_filter_on_screen() {
    let console = Console::new().await;
    console.publish_row().await;
    let now = now_millis();
    let mut ids = Vec::new();
    for (key, country, hours) in [
        ("a", "de", 2),
        ("b", "de", 2),
        ("a", "fr", 2),
        ("a", "de", 0),
    ] {
        let at = DateTime::from_millis(now - hours * HOUR_MILLIS);
        let row = with(named(key, country), state::dead_fields_at(["shop/*"], at));
        ids.push(console.insert(row).await);
    }
    let browser = console.sign_in(WRITE_TOKEN).await;
    let list = "/rows?state=dead&key=a&field=payload.country&value=de&older_than=1h";
    browser.open(&console.page(list)).await;
    assert_eq!(browser.row_ids().await, ids[..1]);

    browser.click("Discard all matching …").await;
    browser.wait_for("1 dead letter will be discarded").await;
    // A relative age would select more rows by the time of the confirmation.
    let script = "document.querySelector('main [name=older_than]') === null";
    assert_eq!(browser.eval(script).await, Some(Value::Bool(true)));
    browser.click("Discard 1").await;
    browser.wait_for("1 discarded").await;
    assert_eq!(console.dead().await.len(), 3);
    let skipped = search(&console, "state=skipped&reason=discarded").await;
    assert_eq!(skipped["rows"][0]["id"], ids[0].as_str());

    for state in ["delivered", "scheduled"] {
        let review = format!("/api/review?action=discard&state={state}&all=1");
        assert_eq!(console.sidecar.get(&review).await.0, 400);
    }
}

#[store_test(mongodb, sql)]
async fn delivered_event_is_found_by_id_key_and_field() {
    let console = Console::new().await;
    let (id, key) = (bson::Uuid::new().to_string(), bson::Uuid::new().to_string());
    let payload = doc! { "order": 42, "items": [{ "sku": "pot" }] };
    let order = with(keyed(event(EVENT, payload), &key), doc! { "_id": &id });
    let rows = [order, named("other", "de")];
    console.insert_all(rows.map(published).into()).await;
    let ids = std::slice::from_ref(&id);
    let client = Client::bearer(&console, WRITE_TOKEN);
    let retyped = |uuid: &str| uuid.replace('-', "").to_uppercase();

    for key in [key.clone(), retyped(&key)] {
        assert_eq!(console.list_ids(&format!("--key {key}")).await, ids);
        let page = search(&console, &format!("key={key}")).await;
        assert_eq!(page["rows"][0]["id"], id.as_str());
    }
    for (path, value, count) in [
        ("payload.order", "42", 1),
        ("event.payload.order", "42.0", 1),
        ("payload.items.sku", "pot", 1),
        ("payload.items.0.sku", "pot", 1),
        ("payload.order", "4", 0),
        ("key", &key, 1),
    ] {
        let listed = console.list_ids(&format!("--where {path}={value}")).await;
        assert_eq!(listed, ids[..count], "{path}");
        let query = format!("field={path}&value={value}");
        assert_eq!(search_keys(&console, &query).await.len(), count, "{path}");
    }
    let json = r#"--where {"payload.order":42}"#;
    assert_eq!(console.list_ids(json).await, ids);

    // The id is shown in full, and is accepted however it is pasted.
    let page = client.get(&format!("/rows?key={key}")).await.body;
    assert!(page.contains(&format!(">{id}</a>")), "{page}");
    console.run(&["show", &format!(" {} ", retyped(&id))]).await;
    console.run(&["show", &format!("{id}.{EVENT}")]).await;
    let partial = console.try_run(&["list", &id[28..]]).await.assert_code(1);
    assert!(partial.stderr.contains("must be whole"), "{partial:?}");

    // An empty list offers the other states, and a replay does not extend to them.
    let empty = console.run("list --state dead").await;
    assert!(empty.stderr.contains("--state all"), "{empty:?}");
    let page = client.get("/rows").await.body;
    assert!(page.contains("Search all states"), "{page}");
    assert!(page.contains(r#"<option value="" selected>"#), "{page}");
    for filter in [&format!("--key {key}"), json] {
        let replay = console.run(&format!("replay --sink shop {filter}")).await;
        replay.line("replayed 0 rows");
    }
}

#[store_test(mongodb, sql)]
async fn action_rejects_parameters_that_it_would_ignore() {
    let console = Console::new().await;
    console.publish_row().await;
    console.seed_dead(1).await;
    let client = Client::bearer(&console, WRITE_TOKEN);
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
    assert_eq!(console.dead().await.len(), 1);
}

#[store_test(mongodb, sqlite, nightly)]
async fn scan_limit_is_reported_and_can_be_lifted() {
    let console = Console::new().await;
    console.publish_named("brewed", "pot-1").await;
    let page = search(&console, "state=delivered&key=pot-1").await;
    assert_eq!(page["scanLimited"], false);
    let later = (now_millis() + 1000..).map(DateTime::from_millis);
    let finish = |(row, at)| with(row, state::published_fields(at));
    let rows = events(10_100).into_iter().zip(later).map(finish);
    console.insert_all(rows.collect()).await;

    let browser = console.browse("/rows?state=delivered&key=pot-1").await;
    browser.wait_for("more rows may match").await;
    browser.click("Search all rows").await;
    browser.wait_for("brewed").await;

    browser.open(&console.page("/search?q=pot-1")).await;
    browser.wait_for("The search stopped").await;
    let text = browser.text().await;
    assert!(!text.contains("All states were searched"), "{text}");
    browser.click("Continue the search").await;
    browser.wait_for("brewed").await;
}

#[store_test(mongodb, sqlite, nightly)]
async fn invalid_field_shows_the_form_with_the_error_beside_it() {
    let console = Console::new().await;
    console.publish_row().await;
    let browser = console.browse("/rows?state=delivered").await;
    browser.fill("event", "placed").await;
    browser.fill("older_than", "5").await;
    browser.click("Search").await;
    browser.wait_for("expected").await;

    let value = async |name: &str| {
        let script = format!("document.querySelector('main [name={name}]')?.value");
        browser.eval(&script).await.unwrap_or_default()
    };
    assert_eq!(value("older_than").await, "5");
    assert_eq!(value("event").await, "placed");
    assert_eq!(value("state").await, "delivered");

    for (query, field, problem) in [
        ("older_than=5", "older_than", "expected"),
        ("until=soon", "older_than", "expected"),
        ("field=payload.a", "field", "given together"),
        ("sink=shoq", "sink", "unknown sink"),
        ("outbox=none", "outbox", "expected"),
        ("state=gone", "state", "expected backlog"),
    ] {
        browser.open(&console.page(&format!("/rows?{query}"))).await;
        let beside = format!("label:has([name={field}][aria-invalid=true]) [role=alert]");
        let errors = browser.texts(&beside).await;
        assert!(errors.concat().contains(problem), "{query}: {errors:?}");
    }
}

#[store_test(mongodb, sql)]
async fn key_is_listed_in_sequence_order_and_can_be_resent() {
    let console = Console::ordered().await;
    console.publish_row().await;
    let (now, mut ids) = (now_millis(), Vec::new());
    for (seq, age) in [(1_i64, 2000), (2, 1000), (3, 3000)] {
        let row = with(named("pot-1", "de"), doc! { "key": "pot-1", "seq": seq });
        let published = state::published_fields(DateTime::from_millis(now + age));
        ids.push(console.insert(with(row, published)).await);
    }
    let page = search(&console, "state=all&key=pot-1").await;
    let listed = page["rows"].as_array().unwrap().iter();
    assert_eq!(Vec::from_iter(listed.map(|row| &row["seq"])), [1, 2, 3]);

    let client = Client::bearer(&console, WRITE_TOKEN);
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

#[store_test(mongodb, sqlite)]
async fn outbox_is_selected_by_its_name_or_table() {
    let console = Console::new().await;
    console.seed_dead(1).await;
    let (name, client) = (console.component(), Client::bearer(&console, WRITE_TOKEN));
    for outbox in [&name, &console.outbox] {
        let query = format!("state=dead&outbox={outbox}");
        let page = console.json(&format!("/api/rows?{query}")).await;
        assert_eq!(page["rows"][0]["component"], name, "{page}");
        let page = client.get(&format!("/rows?{query}")).await.body;
        assert!(
            page.contains(&format!("selected>{name}</option>")),
            "{page}"
        );
        let review = client.get(&format!("/review?action=replay&{query}")).await;
        assert!(
            review.body.contains(&format!("outbox {name}")),
            "{}",
            review.body
        );
    }
}
