//! The live page, which shows rows as they are committed.

use test_support::eventually;

use crate::console::{
    browser::Browser,
    fixture::{ConsoleFixture, TIMEOUT},
};

/// Writes rows until the page shows one of them.
async fn wait_for_live_rows(fixture: &ConsoleFixture, browser: &Browser) {
    let mut ids = Vec::new();
    eventually(TIMEOUT, "the page shows new rows", async || {
        ids.extend(fixture.base.write(1).await);
        let text = browser.text().await;
        ids.iter().any(|id| text.contains(id))
    })
    .await;
}

/// MongoDB ends the change stream when the database is dropped.
#[tokio::test]
async fn live_page_survives_change_stream_end() {
    let fixture = ConsoleFixture::new().await;
    let browser = Browser::start().await;
    browser.open(&fixture.page("/live")).await;
    wait_for_live_rows(&fixture, &browser).await;
    fixture.base.database.drop().await.unwrap();
    wait_for_live_rows(&fixture, &browser).await;
}
