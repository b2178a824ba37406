//! Resuming a sink with a canary.

use test_support::{Fixture, Reply, eventually, store_test};

use super::{Console, TIMEOUT, WRITE_TOKEN};

#[store_test(mongodb, sqlite, nightly)]
async fn resume_sends_one_canary_by_default() {
    let fixture = Fixture::new().await;
    fixture.pause("shop").await;
    let console = Console::start(fixture).await;
    console.sidecar.wait_for_log("sink is active").await;
    console.hook.respond_with(|_| Reply::status(422));
    console.write(50).await;
    eventually(TIMEOUT, "the console shows the backlog", async || {
        console.json("/api/sinks").await[0]["backlog"] == 50
    })
    .await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    let resume = async || {
        browser.open(&console.page("/sinks")).await;
        browser.click("Resume …").await;
        browser.wait_for(" will resume").await;
        browser.click("Resume").await;
    };
    resume().await;
    browser.wait_for("paused with the same circuit id").await;
    let requests = console.hook.requests();
    assert_eq!(requests.len(), 1);
    let page = browser.text().await;
    for expected in [requests[0].header("toa-row"), "422", "dead letter"] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    assert!(console.pause_state("shop").await.is_some());

    console.hook.respond_with(|_| Reply::status(204));
    resume().await;
    browser.wait_for("sink resumed").await;
    console.wait_distinct("shop", 49).await;
    assert_eq!(console.dead().await.len(), 1);
}
