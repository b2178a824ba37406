//! Finding a row by an id that a consumer quotes.

use bson::doc;
use serde_json::json;
use test_support::{EVENT, Fixture, event, store_test, with};

use super::{Console, browser::Browser};

/// Needs escaping in every kind of message id.
const ROW: &str = "order 7/a.b";

/// Delivers [`ROW`], and returns its `webhook-id`, its `toa-row` header and its CloudEvents id.
async fn deliver(fixture: &Fixture) -> [String; 3] {
    let row = with(event(EVENT, 1), doc! { "_id": ROW });
    fixture.insert(row).await;
    fixture.wait_received("shop", &[ROW]).await;

    let request = &fixture.requests("shop")[0];
    [
        request.header("webhook-id").to_owned(),
        request.header("toa-row").to_owned(),
        format!("order%207/a%2Eb.{EVENT}"),
    ]
}

async fn search(browser: &Browser, text: &str) {
    let script = format!(
        "(() => {{
            const field = document.querySelector('[name=q]');
            field.value = {};
            field.form.requestSubmit();
        }})()",
        json!(text)
    );
    browser.eval(&script).await;
}

#[store_test(mongodb, sqlite, nightly)]
async fn search_box_finds_message_ids() {
    let console = Console::new().await;
    let ids = deliver(&console).await;
    let browser = console.browse("/").await;

    for id in &ids {
        browser.open(&console.page("/sinks")).await;
        search(&browser, id).await;
        browser.wait_for(&format!("Row {ROW}")).await;
        browser.wait_for("Timeline").await;
    }

    // The row of another component is not the one that was meant.
    search(&browser, &format!("other.{}", ids[0])).await;
    browser.wait_for("No matching rows").await;
}
