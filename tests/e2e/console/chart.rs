//! The overview's charts, compared with what a receiver counted.

use bson::{Document, doc};
use test_support::{Reply, eventually, features::seeded::change, row, store_test};

use super::{Browser, Console, READ_TOKEN, TIMEOUT};

/// Returns the total that is shown above a chart, without thousands separators.
async fn shown_total(browser: &Browser, chart: &str) -> Option<String> {
    let script = format!("document.querySelector('[data-sink=shop] .{chart} strong')?.innerText");
    let text = browser.eval(&script).await?;
    Some(text.as_str()?.replace('\u{202f}', ""))
}

async fn wait_for_receiver_totals(browser: &Browser, console: &Console) {
    for (chart, status) in [("delivered", 204), ("failed", 422)] {
        eventually(TIMEOUT, "the chart matches the receiver", async || {
            let received = console.hook.requests_with_status(status).len();
            let shown = shown_total(browser, chart).await;
            if shown == Some(received.to_string()) {
                Ok(())
            } else {
                Err(format!("{chart}: shown {shown:?}, received {received}"))
            }
        })
        .await;
    }
}

#[store_test(mongodb, nightly, serial)]
async fn charts_match_receiver_across_instances() {
    let console = Console::new().await;
    let hook = &console.hook;
    hook.respond_with(|request| {
        let is_invalid = request.text().contains("invalid-pot");
        Reply::status(if is_invalid { 422 } else { 204 })
    });
    console.publish_row().await;
    let second = console.start_with(&console.sink("shop", ""));
    second.wait_for_log("acquired lanes").await;

    let material = |index: u32| {
        if index % 200 == 7 {
            "invalid-pot"
        } else {
            "clay"
        }
    };
    let burst = (0..1000).map(|index| row(doc! { "material": material(index) }));
    console.insert_all(burst.collect()).await;
    eventually(TIMEOUT, "the burst is processed", async || {
        hook.requests_with_status(204).len() >= 996 && console.dead().await.len() == 5
    })
    .await;
    let browser = console.sign_in(READ_TOKEN).await;
    browser.open(&console.page("/")).await;
    wait_for_receiver_totals(&browser, &console).await;
    let stats = console.mongo().collection::<Document>("outbox_stats");
    let instances = stats.distinct("_id.instance", doc! {}).await.unwrap();
    assert_eq!(instances.len(), 2);

    // The counts of an instance outlive it.
    assert!(second.stop().await.success());
    let before = hook.requests_with_status(204).len();
    console.write(1).await;
    eventually(TIMEOUT, "another row is delivered", async || {
        hook.requests_with_status(204).len() > before
    })
    .await;
    wait_for_receiver_totals(&browser, &console).await;

    // Instances poll for the pause, so the first few rows may still be delivered.
    console.pause("shop").await;
    eventually(TIMEOUT, "the paused sink shows its lag", async || {
        console.insert(change(bson::Uuid::new(), 7260)).await;
        let lag = shown_total(&browser, "lag").await;
        lag.is_some_and(|lag| lag.starts_with("2h "))
    })
    .await;
}
