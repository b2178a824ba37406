//! The deliveries of one endpoint, for its application and for an operator.

use serde_json::Value;
use test_support::{Fixture, Reply, TIMEOUT, eventually, store_test};

use super::{
    Console, WRITE_TOKEN,
    actions::{result, start},
    http::Client,
};

/// Returns a console whose endpoints `a` and `b` have `count` dead letters each.
async fn with_dead_letters(count: usize) -> Console {
    let shop = Fixture::empty().await.with_endpoints("");
    let console = Console::start(shop.init().await).await;
    for id in ["a", "b"] {
        let mut endpoint = console.endpoint(id, "acme");
        endpoint.is_enabled = false;
        console.save_endpoint(&endpoint).await;
    }
    console.emit_for("acme", "placed", count).await;
    console.fanout().wait_dead(2 * count).await;

    for id in ["a", "b"] {
        console.save_endpoint(&console.endpoint(id, "acme")).await;
    }
    console
}

#[store_test(mongodb, postgres)]
async fn operator_replays_what_one_endpoint_has_missed() {
    let console = with_dead_letters(2).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page("/rows?state=dead")).await;
    browser.fill("endpoint", "a").await;
    browser.click("Search").await;
    browser.wait_for("the endpoint is turned off").await;
    assert_eq!(browser.row_ids().await.len(), 2);

    browser
        .open(&console.page("/review?action=replay&endpoint=a"))
        .await;
    browser.wait_for("endpoint a").await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;
    assert_eq!(
        (console.received("a").len(), console.received("b").len()),
        (2, 0)
    );
}

#[store_test(mongodb, postgres, sqlite)]
async fn application_pages_through_an_endpoint_and_redelivers_one_row() {
    let console = with_dead_letters(130).await;
    let first = console.json("/api/rows?endpoint=a").await;
    let next = first["next"].as_str().unwrap();
    let second = console
        .json(&format!("/api/rows?endpoint=a&after={next}"))
        .await;
    assert_eq!(second["next"], Value::Null);

    let rows = [&first, &second]
        .map(|page| page["rows"].as_array().unwrap().clone())
        .concat();
    let ids: Vec<_> = rows.iter().map(|row| row["id"].as_str().unwrap()).collect();
    assert_eq!(ids, console.list_ids("--endpoint a --newest").await);
    assert_eq!(ids.len(), 130);

    let client = Client::bearer(&console, WRITE_TOKEN);
    for endpoint in ["b", "a"] {
        let form = format!("action=replay&endpoint={endpoint}&id={}", ids[0]);
        client.post("/api/actions", &form).await;
    }
    console.wait_distinct("a", 1).await;
    console.fanout().wait_dead(259).await;
    assert_eq!(console.received("b").len(), 0);

    console
        .wait_listed("--endpoint a --state delivered", 1)
        .await;
    let again = format!("action=replay&endpoint=a&id={}", ids[0]);
    client.post("/api/actions", &again).await;
    eventually(TIMEOUT, "the row is sent again", async || {
        console.received("a").len() == 2
    })
    .await;

    for (endpoint, count) in [("a", 1), ("b", 0)] {
        let found = console
            .json(&format!("/api/row?endpoint={endpoint}&id={}", ids[0]))
            .await;
        assert_eq!(found.as_array().unwrap().len(), count);
    }

    for path in ["/api/rows?endpoint=", "/api/rows?endpoint=a&endpoint=b"] {
        assert_eq!(client.get(path).await.status, 400, "{path}");
    }
}

#[store_test(mongodb, postgres)]
async fn reused_id_does_not_show_the_deliveries_of_its_former_tenant() {
    let console = with_dead_letters(1).await;
    let former = console.list_ids("--endpoint a").await.remove(0);
    console.delete_endpoint("a").await;
    console
        .save_endpoint(&console.endpoint("a", "globex"))
        .await;
    console.emit_for("globex", "placed", 1).await;
    console.wait_distinct("a", 1).await;

    let page = console.json("/api/rows?endpoint=a").await;
    let rows = page["rows"].as_array().unwrap();
    assert_eq!(rows.len(), 1);
    assert_ne!(rows[0]["id"], former);
    let found = console
        .json(&format!("/api/row?endpoint=a&id={former}"))
        .await;
    assert!(found.as_array().unwrap().is_empty(), "{found}");
}

#[store_test(mongodb, sqlite)]
async fn redelivery_of_a_retrying_row_waits_for_its_next_attempt() {
    let shop = Fixture::empty().await.with_endpoints("");
    let console = Console::start(shop.init().await).await;
    console.save_endpoint(&console.endpoint("a", "acme")).await;
    console.hook.respond_with(|_| Reply::status(500));
    console.emit_for("acme", "placed", 1).await;
    console
        .wait_listed("--endpoint a --state retrying", 1)
        .await;

    console.hook.respond_with(|_| Reply::status(204));
    let row = console.list_ids("--endpoint a").await.remove(0);
    let id = start(&console, &format!("action=replay&endpoint=a&id={row}")).await;
    assert_eq!(result(&console, &id).await["outcome"], "1 delivered");
}
