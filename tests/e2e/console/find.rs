//! Finding a row by an id that a consumer quotes.

use serde_json::json;
use test_support::{
    Fixture,
    features::message_ids::{ROW, deliver},
    store_test,
};

use super::{Console, browser::Browser};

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

#[store_test(mongodb, sql)]
async fn queries_take_message_ids_and_actions_do_not() {
    let console = Console::start(Fixture::new().await).await;
    let ids = deliver(&console).await;
    console.wait_published().await;

    for id in &ids {
        let shown = console.run(&["show", id]).await;
        shown.line(&format!("row {ROW} in"));
        let path = format!("/row?id={}", id.replace('%', "%25"));
        let page = console.sidecar.wait_page(&path, 200, "Timeline").await;
        assert!(page.contains(&format!("Row {ROW}")), "{page}");

        console.try_run(&["replay", id]).await.assert_code(1);
    }

    for other in [format!("other.{}", ids[0]), format!("{}s", ids[2])] {
        console.assert_fails(&["show", &other], "no row").await;
    }
}
