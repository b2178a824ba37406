//! A sink is paused and resumed.

use crate::{
    console::{ConsoleFixture, WRITE_TOKEN},
    process::TIMEOUT,
    support::{Reply, eventually, state},
};

#[tokio::test]
async fn sink_can_be_paused_and_resumed() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    browser.click("Sinks").await;
    browser.wait_for("works").await;
    browser.fill("reason", "the shop moves").await;
    browser.click("Pause").await;
    browser.wait_for("it is paused").await;
    let database = &fixture.base.database;
    let pause = state::pause_state(database, "shop").await.expect("a pause");
    assert_eq!(pause.reason, "the shop moves");

    // Replicas look now and then, so some may still leave.
    eventually(TIMEOUT, "rows stay", async || {
        fixture.base.write(1).await;
        tokio::time::sleep(fixture.base.interval * 2).await;
        fixture.base.unpublished().await > 0
    })
    .await;
    browser.click("Failures").await;
    browser.wait_for("it is paused: the shop moves").await;
    browser.click("Sinks").await;
    browser.click("Resume …").await;
    browser.wait_for("wait for it").await;
    browser.click("Resume").await;
    browser.wait_for("it is resumed").await;
    fixture.base.wait_published().await;
    assert!(state::pause_state(database, "shop").await.is_none());
}

/// Otherwise the resumption would wait for the message for a minute.
#[tokio::test]
async fn stopping_canary_pauses_sink_again() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_row().await;
    fixture.hook.respond_with(|_| Reply::status(500));
    let database = &fixture.base.database;
    state::pause(database, "shop").await;
    fixture.base.write(1).await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let review = "/review?what=resume&sink=shop&circuit=count&canary=1";
    browser.open(&fixture.page(review)).await;
    browser.click("Resume").await;
    browser.click("Stop").await;
    browser.wait_for("this was stopped").await;
    let pause = state::pause_state(database, "shop").await.expect("a pause");
    assert_eq!(pause.circuit, "count");
}
