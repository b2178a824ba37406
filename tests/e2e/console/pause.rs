//! Pausing and resuming a sink in the console.

use std::time::Duration;

use test_support::{eventually, store_test};

use super::{Console, INTERVAL_MS, TIMEOUT, WRITE_TOKEN};

#[store_test(mongodb, sqlite, nightly)]
async fn sink_can_be_paused_and_resumed() {
    let console = Console::new().await;
    console.publish_row().await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.click("Sinks").await;
    browser.wait_for("healthy").await;
    browser.fill("reason", "planned maintenance").await;
    browser.click("Pause").await;
    browser.wait_for("sink paused; instances stop").await;
    let pause = console.pause_state("shop").await.expect("a pause");
    assert_eq!(pause.reason, "planned maintenance");

    // Instances poll for the pause, so the first few rows may still be delivered.
    eventually(TIMEOUT, "new rows stay outstanding", async || {
        console.write(1).await;
        tokio::time::sleep(Duration::from_millis(2 * INTERVAL_MS)).await;
        console.unpublished().await > 0
    })
    .await;
    browser.click("Failures").await;
    browser
        .wait_for("sink is paused: planned maintenance")
        .await;
    assert_eq!(browser.texts("td abbr").await, ["Paused"]);
    browser.click("Resume …").await;
    browser.wait_for(" will resume").await;
    browser.click("Resume").await;
    browser.wait_for("sink resumed").await;
    console.wait_published().await;
    assert!(console.pause_state("shop").await.is_none());
}

/// Without Stop, the resume action would wait a minute for a relay to send the canary.
#[store_test(mongodb, sqlite, nightly)]
async fn stopping_canary_leaves_sink_paused() {
    let console = Console::new().await;
    console.publish_row().await;
    console.register("gone/*").await;
    console.pause("gone").await;
    let circuit = console.pause_state("gone").await.unwrap().circuit;
    console.write(1).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    let review = format!("/review?action=resume&sink=gone&circuit={circuit}&canary=1");
    browser.open(&console.page(&review)).await;
    browser.click("Resume").await;
    browser.click("Stop").await;
    browser
        .wait_for("cancelled, so the sink stays paused")
        .await;
    let pause = console.pause_state("gone").await.expect("a pause");
    assert_eq!(pause.circuit, circuit);
}
