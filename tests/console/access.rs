//! Who may look, and who may act.

use serde_json::json;

use crate::{
    browser::Browser,
    process::PATIENCE,
    stage::{ANNA, SCREEN, Stage},
    support::{Hook, Reply, eventually, state},
};

/// What the page would send to pause the sink, with the value that its forms carry if it has one.
const PAUSE: &str = "fetch('/act', { method: 'POST', body: new URLSearchParams({
    what: 'pause', sink: 'shop', reason: 'x', form: document.querySelector('[name=form]')?.value ?? '',
}) }).then((answer) => answer.status)";

#[tokio::test]
async fn a_token_to_read_with_cannot_act_and_neither_can_anybody_without() {
    let stage = Stage::new().await;
    stage.town.write(1).await;
    stage.town.settled().await;
    let nobody = Browser::start().await;
    nobody.open(&stage.page("/sinks")).await;
    nobody.sees("shop").await;
    nobody.sees("Sign in to act").await;
    let screen = stage.signed_in(SCREEN).await;
    screen.click("Sinks").await;
    screen.sees("shop").await;
    for browser in [&nobody, &screen] {
        assert!(!browser.text().await.contains("Pause"));
        assert_eq!(browser.value(PAUSE).await, Some(json!(403)));
    }
    assert!(state::paused(&stage.town.database, "shop").await.is_none());
}

/// A session ends after twelve hours, whatever page is open.
#[tokio::test]
async fn whoever_is_signed_out_meanwhile_is_told_so() {
    // Other machines can reach it, so that everybody needs a token.
    let mut stage = Stage::with(&[("LISTEN", "0.0.0.0:0")]).await;
    stage.console = stage.console.replace("0.0.0.0", "127.0.0.1");
    stage.town.write(1).await;
    stage.town.settled().await;
    let sign_out = "fetch('/logout', { method: 'POST' }).then(() => true)";
    let anna = stage.signed_in(ANNA).await;
    anna.click("Sinks").await;
    anna.fill("reason", "the shop moves").await;
    anna.value(sign_out).await;
    anna.click("Pause").await;
    anna.sees("Nothing was done").await;
    assert!(state::paused(&stage.town.database, "shop").await.is_none());

    // A page that is only looked at asks for the token when it is drawn again.
    let screen = stage.signed_in(SCREEN).await;
    screen.value(sign_out).await;
    screen.sees("Your token").await;
}

/// It is on this machine too, so that the browser sends its cookie along: that alone is not enough.
#[tokio::test]
async fn a_page_of_another_site_can_do_nothing() {
    let stage = Stage::new().await;
    stage.town.write(1).await;
    stage.town.settled().await;
    let browser = stage.signed_in(ANNA).await;
    let evil = Hook::start().await;
    let form = format!(
        "<!doctype html><form method=post action='{}'><input name=what value=pause><input name=sink value=shop>\
         <button>Win a tea pot</button></form>",
        stage.page("/act")
    );
    let html = vec![("content-type", "text/html".to_owned())];
    evil.answers(move |_| Reply::Answer(200, html.clone(), form.clone()));
    browser.open(&evil.url("/")).await;
    browser.click("Win a tea pot").await;
    browser
        .sees("does not come from a page of this console")
        .await;
    assert!(state::paused(&stage.town.database, "shop").await.is_none());
}

#[tokio::test]
async fn who_uses_the_keyboard_keeps_his_place_when_a_page_would_be_drawn_again() {
    let stage = Stage::new().await;
    stage.town.write(1).await;
    stage.town.settled().await;
    let browser = Browser::start().await;
    browser.open(&stage.page("/sinks")).await;
    browser.sees("shop").await;
    let is_at_a_link = async || {
        let link = "document.activeElement.matches('[data-refresh] a')";
        browser.value(link).await == Some(json!(true))
    };
    eventually(PATIENCE, "a link has the focus", async || {
        browser.tab().await;
        is_at_a_link().await
    })
    .await;
    // As the page does by itself every five seconds.
    browser.value("redraw().then(() => true)").await;
    assert!(is_at_a_link().await);
}

#[tokio::test]
async fn payloads_can_be_hidden() {
    let stage = Stage::with(&[("CONSOLE_PAYLOADS", "0")]).await;
    let id = stage.publish_row().await;
    let browser = Browser::start().await;
    for path in ["/row", "/api/row"] {
        browser.open(&stage.page(&format!("{path}?id={id}"))).await;
        browser.sees("shop").await;
        assert!(!browser.text().await.contains("glass"), "{path}");
    }
    let by_value = "/api/rows?state=published&field=state.material&value=nothing";
    browser.open(&stage.page(by_value)).await;
    browser.sees(&id).await;

    stage.sends_by_name("brewed", "pot-4711").await;
    browser.open(&stage.page("/rows?state=published")).await;
    browser.sees("brewed").await;
    assert!(!browser.text().await.contains("4711"));
}

#[tokio::test]
async fn a_list_says_what_messages_are_about() {
    let stage = Stage::new().await;
    stage.sends_by_name("brewed", "pot-4711").await;
    let browser = Browser::start().await;
    browser.open(&stage.page("/rows?state=published")).await;
    browser.sees("brewed of pot-4711").await;
}
