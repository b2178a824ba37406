//! Who may look, and who may act.

use serde_json::json;

use crate::{
    browser::Browser,
    console::{ConsoleFixture, READ_TOKEN, WRITE_TOKEN},
    process::TIMEOUT,
    support::{Reply, WebhookServer, eventually, state},
};

/// What the page would send to pause the sink, with the value that its forms carry if it has one.
const PAUSE_SCRIPT: &str = "fetch('/act', { method: 'POST', body: new URLSearchParams({
    what: 'pause', sink: 'shop', reason: 'x', form: document.querySelector('[name=form]')?.value ?? '',
}) }).then((answer) => answer.status)";

#[tokio::test]
async fn actions_require_write_token() {
    let fixture = ConsoleFixture::new().await;
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let anonymous = Browser::start().await;
    anonymous.open(&fixture.page("/sinks")).await;
    anonymous.wait_for("shop").await;
    anonymous.wait_for("Sign in to act").await;
    let viewer = fixture.sign_in(READ_TOKEN).await;
    viewer.click("Sinks").await;
    viewer.wait_for("shop").await;
    for browser in [&anonymous, &viewer] {
        assert!(!browser.text().await.contains("Pause"));
        assert_eq!(browser.eval(PAUSE_SCRIPT).await, Some(json!(403)));
    }
    assert!(
        state::pause_state(&fixture.base.database, "shop")
            .await
            .is_none()
    );
}

/// A session ends after twelve hours, whatever page is open.
#[tokio::test]
async fn expired_session_is_reported() {
    // Other machines can reach it, so that everybody needs a token.
    let mut fixture = ConsoleFixture::with_settings(&[("LISTEN", "0.0.0.0:0")]).await;
    fixture.url = fixture.url.replace("0.0.0.0", "127.0.0.1");
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let sign_out = "fetch('/logout', { method: 'POST' }).then(() => true)";
    let operator = fixture.sign_in(WRITE_TOKEN).await;
    operator.click("Sinks").await;
    operator.fill("reason", "the shop moves").await;
    operator.eval(sign_out).await;
    operator.click("Pause").await;
    operator.wait_for("Nothing was done").await;
    assert!(
        state::pause_state(&fixture.base.database, "shop")
            .await
            .is_none()
    );

    // A page that is only looked at asks for the token when it is drawn again.
    let viewer = fixture.sign_in(READ_TOKEN).await;
    viewer.eval(sign_out).await;
    viewer.wait_for("Your token").await;
}

/// It is on this machine too, so that the browser sends its cookie along: that alone is not enough.
#[tokio::test]
async fn cross_site_request_is_rejected() {
    let fixture = ConsoleFixture::new().await;
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let browser = fixture.sign_in(WRITE_TOKEN).await;
    let attacker = WebhookServer::start().await;
    let form = format!(
        "<!doctype html><form method=post action='{}'><input name=what value=pause><input name=sink value=shop>\
         <button>Win a tea pot</button></form>",
        fixture.page("/act")
    );
    let html = vec![("content-type", "text/html".to_owned())];
    attacker.respond_with(move |_| Reply::Response(200, html.clone(), form.clone()));
    browser.open(&attacker.url("/")).await;
    browser.click("Win a tea pot").await;
    browser
        .wait_for("does not come from a page of this console")
        .await;
    assert!(
        state::pause_state(&fixture.base.database, "shop")
            .await
            .is_none()
    );
}

#[tokio::test]
async fn refresh_preserves_keyboard_focus() {
    let fixture = ConsoleFixture::new().await;
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let browser = Browser::start().await;
    browser.open(&fixture.page("/sinks")).await;
    browser.wait_for("shop").await;
    let link_has_focus = async || {
        let script = "document.activeElement.matches('[data-refresh] a')";
        browser.eval(script).await == Some(json!(true))
    };
    eventually(TIMEOUT, "a link has the focus", async || {
        browser.press_tab().await;
        link_has_focus().await
    })
    .await;
    // As the page does by itself every five seconds.
    browser.eval("redraw().then(() => true)").await;
    assert!(link_has_focus().await);
}

#[tokio::test]
async fn payloads_can_be_hidden() {
    let fixture = ConsoleFixture::with_settings(&[("CONSOLE_PAYLOADS", "0")]).await;
    let id = fixture.publish_row().await;
    let browser = Browser::start().await;
    for path in ["/row", "/api/row"] {
        browser
            .open(&fixture.page(&format!("{path}?id={id}")))
            .await;
        browser.wait_for("shop").await;
        assert!(!browser.text().await.contains("glass"), "{path}");
    }
    let by_value = "/api/rows?state=published&field=state.material&value=nothing";
    browser.open(&fixture.page(by_value)).await;
    browser.wait_for(&id).await;

    fixture.publish_named("brewed", "pot-4711").await;
    browser.open(&fixture.page("/rows?state=published")).await;
    browser.wait_for("brewed").await;
    assert!(!browser.text().await.contains("4711"));
}

#[tokio::test]
async fn row_list_shows_event_name_and_key() {
    let fixture = ConsoleFixture::new().await;
    fixture.publish_named("brewed", "pot-4711").await;
    let browser = Browser::start().await;
    browser.open(&fixture.page("/rows?state=published")).await;
    browser.wait_for("brewed of pot-4711").await;
}
