//! Authentication, authorization and CSRF protection.

use serde_json::json;
use test_support::{Fixture, Reply, WebhookServer, eventually, store_test};

use super::{Browser, Console, READ_TOKEN, TIMEOUT, WRITE_TOKEN};

/// Submits the pause form, with the page's CSRF token if it has one.
const PAUSE_SCRIPT: &str = "fetch('/actions', { method: 'POST', body: new URLSearchParams({
    action: 'pause', sink: 'shop', reason: 'x',
    csrf_token: document.querySelector('[name=csrf_token]')?.value ?? '',
}) }).then((response) => response.status)";

#[store_test(mongodb, sqlite, nightly)]
async fn actions_require_write_token() {
    let console = Console::new().await;
    console.publish_row().await;
    let anonymous = Browser::start().await;
    anonymous.open(&console.page("/sinks")).await;
    anonymous.wait_for("Sign in").await;
    assert!(!anonymous.text().await.contains("shop"));
    let viewer = console.sign_in(READ_TOKEN).await;
    viewer.open(&console.page("/sinks")).await;
    viewer.wait_for("shop").await;
    for browser in [&anonymous, &viewer] {
        assert!(!browser.text().await.contains("Pause"));
        assert_eq!(browser.eval(PAUSE_SCRIPT).await, Some(json!(403)));
    }
    assert!(console.pause_state("shop").await.is_none());
}

/// Sessions expire after twelve hours, even with a page open. Logging out simulates the expiry.
#[store_test(mongodb, sqlite, nightly)]
async fn expired_session_is_reported() {
    let console = Console::new().await;
    console.write(1).await;
    console.wait_published().await;
    let sign_out = "fetch('/logout', { method: 'POST' }).then(() => true)";
    let operator = console.sign_in(WRITE_TOKEN).await;
    operator.click("Sinks").await;
    operator.fill("reason", "planned maintenance").await;
    operator.eval(sign_out).await;
    operator.click("Pause").await;
    operator.wait_for("Nothing was changed").await;
    assert!(console.pause_state("shop").await.is_none());

    // An idle page shows the sign-in form on its next refresh.
    let viewer = console.sign_in(READ_TOKEN).await;
    viewer.eval(sign_out).await;
    viewer.wait_for("Token").await;
}

/// The attacker's page is on the same host, so the browser sends the session cookie. The cookie
/// alone must not authorize the action.
#[store_test(mongodb, sqlite, nightly)]
async fn cross_site_request_is_rejected() {
    let console = Console::new().await;
    console.publish_row().await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    let attacker = WebhookServer::start().await;
    let form = format!(
        "<!doctype html><form method=post action='{}'><input name=action value=pause>\
         <input name=sink value=shop><button>Win a tea pot</button></form>",
        console.page("/actions")
    );
    let html = vec![("content-type", "text/html".to_owned())];
    attacker.respond_with(move |_| Reply::Response(200, html.clone(), form.clone()));
    browser.open(&attacker.url("/")).await;
    browser.click("Win a tea pot").await;
    browser.wait_for("CSRF check failed").await;
    assert!(console.pause_state("shop").await.is_none());
}

#[store_test(mongodb, sqlite, nightly)]
async fn refresh_preserves_keyboard_focus() {
    let console = Console::new().await;
    console.publish_row().await;
    let browser = console.browse("/sinks").await;
    browser.wait_for("shop").await;
    let link_has_focus = async || {
        let script = "document.activeElement.matches('[data-refresh] a')";
        browser.eval(script).await == Some(json!(true))
    };
    eventually(TIMEOUT, "a link is focused", async || {
        browser.press_tab().await;
        link_has_focus().await
    })
    .await;
    // Trigger the refresh that the page otherwise runs every five seconds.
    browser.eval("refresh().then(() => true)").await;
    assert!(link_has_focus().await);
}

#[store_test(mongodb, sqlite, nightly)]
async fn payloads_can_be_hidden() {
    let console = Console::start(Fixture::new().await.with("CONSOLE_PAYLOADS", 0)).await;
    let id = console.publish_row().await;
    let browser = console.sign_in(READ_TOKEN).await;
    for path in ["/row", "/api/row"] {
        browser
            .open(&console.page(&format!("{path}?id={id}")))
            .await;
        browser.wait_for("shop").await;
        assert!(!browser.text().await.contains("clay"), "{path}");
    }
    for query in ["field=state.material&value=clay", "key=pot-4711"] {
        let path = format!("/api/rows?state=delivered&{query}");
        let (status, body) = console.sidecar.get(&path).await;
        assert_eq!(status, 400, "{body}");
        assert!(body.contains("console_payloads"), "{body}");
    }

    console.publish_named("brewed", "pot-4711").await;
    browser.open(&console.page("/rows?state=delivered")).await;
    browser.wait_for("brewed").await;
    assert!(!browser.text().await.contains("pot-4711"));
}

#[store_test(mongodb, sqlite, nightly)]
async fn row_list_shows_event_name_and_key() {
    let console = Console::new().await;
    console.publish_named("brewed", "pot-4711").await;
    let browser = console.browse("/rows?state=delivered").await;
    browser.wait_for("brewed").await;
    browser.wait_for("pot-4711").await;
}
