//! The console behind a proxy on the same host that replaces `Host` and adds no headers.

use test_support::{Reply, ReverseProxy, WebhookServer, eventually, http_get, store_test};

use super::{Browser, Console, READ_TOKEN, TIMEOUT, WRITE_TOKEN};

/// Browsers send `Sec-Fetch-Site` to the first, as they do over HTTPS, but not to the second.
const HOSTS: [&str; 2] = ["127.0.0.1", "console.test"];

async fn sign_in(browser: &Browser, page: &str) {
    browser.open(page).await;
    browser.fill("token", WRITE_TOKEN).await;
    browser.click("Sign in").await;
    browser.wait_for("Sign out").await;
}

#[store_test(mongodb, sql)]
async fn proxied_request_needs_a_token() {
    let console = Console::new().await;
    let id = console.publish_row().await;
    let proxy = ReverseProxy::start(&console.address).await;
    let address = format!("127.0.0.1:{}", proxy.port());

    for (page, expected) in [("/api/row", 401), ("/row", 303)] {
        let (status, body) = http_get(&address, &format!("{page}?id={id}"))
            .await
            .unwrap();
        assert_eq!(status, expected, "{body}");
    }
}

#[store_test(mongodb, sqlite)]
async fn operator_signs_in_acts_and_signs_out() {
    let console = Console::new().await;
    console.publish_row().await;
    let proxy = ReverseProxy::start(&console.address).await;
    let browser = Browser::start().await;

    for (host, is_paused) in HOSTS.into_iter().zip([true, false]) {
        sign_in(&browser, &format!("http://{host}:{}/sinks", proxy.port())).await;
        if is_paused {
            browser.fill("reason", "stocktaking").await;
            browser.click("Pause").await;
        } else {
            browser.click("Resume …").await;
            browser.wait_for(" will resume").await;
            assert_eq!(
                browser.texts("main a.button[href='/sinks']").await,
                ["Cancel"]
            );
            browser.click("Resume").await;
        }
        eventually(TIMEOUT, "the action takes effect", async || {
            console.pause_state("shop").await.is_some() == is_paused
        })
        .await;

        browser.click("Sign out").await;
        browser.wait_for("Token").await;
    }
}

/// The other page is on the same host, so the browser sends the console's cookies.
#[store_test(sqlite)]
async fn forms_of_another_origin_are_rejected() {
    let console = Console::new().await;
    console.publish_row().await;
    let proxy = ReverseProxy::start(&console.address).await;
    let other = WebhookServer::start().await;
    let browser = Browser::start().await;

    for host in HOSTS {
        let url = format!("http://{host}:{}", proxy.port());
        sign_in(&browser, &format!("{url}/sinks")).await;
        // Even the login's own CSRF token must not help another origin.
        let token = "document.querySelector('[name=csrf_token]').value";
        let token = browser.eval(token).await.unwrap();

        for path in ["/login", "/actions", "/logout"] {
            let form = format!(
                "<!doctype html><form method=post action='{url}{path}'>\
                 <input name=token value={READ_TOKEN}><input name=csrf_token value={token}>\
                 <input name=action value=pause><input name=sink value=shop>\
                 <input name=reason value=none><button>Win a tea pot</button></form>"
            );
            let html = vec![("content-type", "text/html".to_owned())];
            other.respond_with(move |_| Reply::Response(200, html.clone(), form.clone()));
            browser
                .open(&other.url(path).replace("127.0.0.1", host))
                .await;
            browser.click("Win a tea pot").await;
            browser.wait_for("CSRF check failed").await;
        }

        browser.open(&url).await;
        browser.wait_for("anna").await;
        assert!(console.pause_state("shop").await.is_none());
    }
}
