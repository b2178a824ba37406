//! A sink is paused and resumed.

use crate::{
    process::PATIENCE,
    stage::{ANNA, Stage},
    support::{Reply, eventually, state},
};

#[tokio::test]
async fn a_sink_is_paused_and_resumed_from_its_page() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let browser = stage.signed_in(ANNA).await;
    browser.click("Sinks").await;
    browser.sees("works").await;
    browser.fill("reason", "the shop moves").await;
    browser.click("Pause").await;
    browser.sees("it is paused").await;
    let database = &stage.town.database;
    let pause = state::paused(database, "shop").await.expect("a pause");
    assert_eq!(pause.reason, "the shop moves");

    // Replicas look now and then, so some may still leave.
    eventually(PATIENCE, "rows stay", async || {
        stage.town.write(1).await;
        tokio::time::sleep(stage.town.interval * 2).await;
        stage.town.unpublished().await > 0
    })
    .await;
    browser.click("Failures").await;
    browser.sees("it is paused: the shop moves").await;
    browser.click("Sinks").await;
    browser.click("Resume …").await;
    browser.sees("wait for it").await;
    browser.click("Resume").await;
    browser.sees("it is resumed").await;
    stage.town.settled().await;
    assert!(state::paused(database, "shop").await.is_none());
}

/// Otherwise the resumption would wait for the message for a minute.
#[tokio::test]
async fn a_sink_whose_first_message_is_waited_for_is_paused_again_by_a_stop() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    stage.hook.answers(|_| Reply::status(500));
    let database = &stage.town.database;
    state::pause(database, "shop").await;
    stage.town.write(1).await;
    let browser = stage.signed_in(ANNA).await;
    let review = "/review?what=resume&sink=shop&circuit=count&canary=1";
    browser.open(&stage.page(review)).await;
    browser.click("Resume").await;
    browser.click("Stop").await;
    browser.sees("this was stopped").await;
    let pause = state::paused(database, "shop").await.expect("a pause");
    assert_eq!(pause.circuit, "count");
}
