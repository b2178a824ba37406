//! Pausing and resuming a sink in the console.

use test_support::{Reply, eventually, state};

use crate::console::fixture::{ConsoleFixture, TIMEOUT, WRITE_TOKEN};

#[tokio::test]
async fn sink_can_be_paused_and_resumed() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.click("Sinks").await;
    browser.wait_for("healthy").await;
    browser.fill("reason", "planned maintenance").await;
    browser.click("Pause").await;
    browser.wait_for("sink paused; instances stop").await;
    let database = &fixture.base.database;
    let pause = state::pause_state(database, "shop").await.expect("a pause");
    assert_eq!(pause.reason, "planned maintenance");

    // Instances poll for the pause, so the first few rows may still be delivered.
    eventually(TIMEOUT, "new rows stay outstanding", async || {
        fixture.base.write(1).await;
        tokio::time::sleep(fixture.base.interval * 2).await;
        fixture.base.unpublished().await > 0
    })
    .await;
    browser.click("Failures").await;
    browser
        .wait_for("sink is paused: planned maintenance")
        .await;
    browser.wait_for("waiting to be resumed").await;
    browser.click("View sink").await;
    browser.click("Resume …").await;
    browser.wait_for("outstanding rows will resume").await;
    browser.click("Resume").await;
    browser.wait_for("sink resumed").await;
    fixture.base.wait_published().await;
    assert!(state::pause_state(database, "shop").await.is_none());
}

/// Without Stop, the resume action would wait a minute for the canary.
#[tokio::test]
async fn stopping_canary_pauses_sink_again() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    fixture.hook.respond_with(|_| Reply::status(500));
    let database = &fixture.base.database;
    state::pause(database, "shop").await;
    let circuit = state::pause_state(database, "shop").await.unwrap().circuit;
    fixture.base.write(1).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let review = format!("/review?action=resume&sink=shop&circuit={circuit}&canary=1");
    browser.open(&fixture.page(&review)).await;
    browser.click("Resume").await;
    browser.click("Stop").await;
    browser
        .wait_for("cancelled, so the sink was paused again")
        .await;
    let pause = state::pause_state(database, "shop").await.expect("a pause");
    assert_eq!(pause.circuit, circuit);
}
