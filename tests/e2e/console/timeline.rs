//! The row page: its timeline and its actions.

use test_support::{Fixture, Reply, eventually, features::seeded::scheduled, store_test};

use super::{Browser, Console, TIMEOUT, WRITE_TOKEN};

/// Reloads `page` until its timeline has `steps`.
async fn wait_steps(browser: &Browser, page: &str, steps: &[&str]) {
    eventually(TIMEOUT, "the timeline is complete", async || {
        browser.open(page).await;
        let found = browser.texts(".timeline li:not(.future) strong").await;
        (found == steps).then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
}

/// Starts a console, and returns the page of a row whose next attempt is a minute away.
async fn failing_row(base: Fixture) -> (Console, String) {
    let base = base.with_sink("shop", "retry = 'webhook'\ncapture_response = true");
    base.hook.respond_with(|_| Reply::body(500, "out of tea"));
    let console = Console::start(base).await;
    let id = console.write(1).await.remove(0);
    let page = console.page(&format!("/row?id={id}"));
    (console, page)
}

#[store_test(mongodb, sql)]
async fn retry_now_delivers_and_the_timeline_keeps_the_failure() {
    let (console, page) = failing_row(Fixture::new().await).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    wait_steps(&browser, &page, &["created", "failed"]).await;
    browser.wait_for("next attempt").await;
    assert_eq!(browser.texts("h2").await[0], "Timeline");

    console.hook.respond_with(|_| Reply::status(204));
    browser.click("Retry now").await;
    browser.wait_for("1 scheduled for immediate retry").await;
    wait_steps(&browser, &page, &["created", "failed", "delivered"]).await;
    browser.wait_for("delivered after 2 attempts").await;
    let failure = browser.texts(".timeline .failed").await.remove(0);
    assert!(failure.contains("out of tea"), "{failure}");
}

#[store_test(mongodb, sqlite, nightly)]
async fn timeline_masks_errors_if_payloads_are_hidden() {
    let (console, page) = failing_row(Fixture::new().await.with("CONSOLE_PAYLOADS", 0)).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    wait_steps(&browser, &page, &["created", "failed"]).await;
    console.hook.respond_with(|_| Reply::status(204));
    browser.click("Retry now").await;
    browser.wait_for("immediate retry").await;

    wait_steps(&browser, &page, &["created", "failed", "delivered"]).await;
    browser.wait_for("HTTP 500 [hidden ").await;
    for page in [page.clone(), page.replace("/row?", "/api/row?")] {
        browser.open(&page).await;
        let text = browser.text().await;
        assert!(
            text.contains("[hidden ") && !text.contains("out of tea"),
            "{text}"
        );
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn scheduled_row_can_be_discarded_on_its_page() {
    let console = Console::new().await;
    console.publish_row().await;
    let id = console.insert(scheduled("later", 3600)).await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.open(&console.page(&format!("/row?id={id}"))).await;
    browser.click("Discard row …").await;
    browser
        .wait_for("1 scheduled delivery will be discarded")
        .await;
    browser.click("Discard 1").await;
    browser.wait_for("1 discarded").await;
    assert_eq!(console.list_ids("--state skipped").await, [id]);
}

#[store_test(mongodb, sql)]
async fn each_sink_keeps_its_own_time() {
    let base = Fixture::new().await.with_sink("quick", "");
    let base = base.with_sink("other", "events = ['*.refunded']");
    let console = Console::start(base.with_sink("slow", "")).await;
    console.hook.respond_with(|request| {
        let is_slow = request.request_line.contains("/slow");
        Reply::status(if is_slow { 422 } else { 204 })
    });
    let ids = console.write(2).await;
    console.wait_dead(2).await;
    console.wait_published().await;

    let stored = console.run(&["show", &ids[0], "--json"]).await.json();
    assert_eq!(stored[0]["row"]["history"].as_array().unwrap().len(), 2);

    let browser = console.sign_in(WRITE_TOKEN).await;
    let step = async |id: &str| {
        browser.open(&console.page(&format!("/row?id={id}"))).await;
        let step = browser.texts(".timeline .delivered").await.remove(0);
        let at = browser.texts(".timeline .delivered time").await;
        let at = at.first().unwrap_or_else(|| panic!("no time: {step}"));

        let shown = console.run(&["show", id]).await.stdout;
        assert!(shown.contains(&format!("{at}  delivered\n")), "{shown}");

        let list = ["list", id, "--sink", "quick"];
        let listed = console.run(&list).await.stdout;
        assert!(listed.contains(&format!("delivered {at}")), "{listed}");
        let list = format!("/rows?id={id}&sink=quick");
        browser.open(&console.page(&list)).await;
        let time = format!("td time[datetime='{at}']");
        assert_eq!(browser.texts(&time).await.len(), 1);
        step
    };
    let before = [step(&ids[0]).await, step(&ids[1]).await];

    console.hook.respond_with(|_| Reply::status(204));
    for (command, id) in ["replay", "discard"].into_iter().zip(&ids) {
        console.run(&[command, id, "--sink", "slow"]).await;
    }
    console.wait_finished().await;
    assert_eq!([step(&ids[0]).await, step(&ids[1]).await], before);
}
