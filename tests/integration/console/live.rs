//! The live page, which shows rows as they are committed.

use test_support::{Fixture, eventually, store_test};

use super::{Browser, Console, TIMEOUT};

/// Writes rows until the page shows one of them.
async fn wait_for_live_rows(console: &Console, browser: &Browser) {
    let mut ids = Vec::new();
    eventually(TIMEOUT, "the page shows new rows", async || {
        ids.extend(console.write(1).await);
        let shown = browser.row_ids().await;
        ids.iter().any(|id| shown.contains(id))
    })
    .await;
}

/// MongoDB ends the change stream when the database is dropped.
#[store_test(mongodb, nightly)]
async fn live_page_survives_change_stream_end() {
    let console = Console::start(Fixture::new().await.with_short_lease()).await;
    let browser = console.browse("/live").await;
    wait_for_live_rows(&console, &browser).await;
    console.mongo().drop().await.unwrap();
    wait_for_live_rows(&console, &browser).await;
}
