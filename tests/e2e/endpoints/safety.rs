//! URLs and records are untrusted. Every URL here leads to the test's own server.

use test_support::{
    Endpoint, Fixture, Reply, SECRET, TIMEOUT, WebhookServer, eventually, store_test,
};

use super::{answer, register, shop, wait_error};

const ALLOWED: &str = "allowed_networks = ['127.0.0.0/8']";

async fn register_url(shop: &Fixture, id: &str, url: String) {
    let endpoint = shop.endpoint(id, "acme");
    shop.save_endpoint(&Endpoint { url, ..endpoint }).await;
}

#[store_test(sqlite)]
async fn loopback_is_not_reached_by_default() {
    let mut shop = shop("").await;
    shop.config = shop.config.replace(ALLOWED, "");
    let plain = shop.hook.url("/hunter2");
    let secure = plain.replace("http:", "https:");
    let cases = [
        ("plain", plain.clone(), "must start with https://"),
        ("literal", secure.clone(), "no public address"),
        (
            "named",
            secure.replace("127.0.0.1", "localhost"),
            "no public address",
        ),
    ];
    for (id, url, _) in &cases {
        register_url(&shop, id, url.clone()).await;
    }

    let sidecar = shop.start().ready().await;
    shop.emit_for("acme", "placed", 1).await;
    for (id, _, error) in cases {
        wait_error(&shop, id, error).await;
    }
    assert_eq!(shop.hook.connections(), 0);
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
}

#[store_test(sqlite)]
async fn record_is_taken_literally_and_stays_out_of_rows() {
    let shop = shop("").await;
    register_url(&shop, "a", shop.hook.url("/hunter2?${HOME}{label}")).await;
    answer(
        &shop,
        "a",
        Reply::with_header(307, "location", shop.hook.url("/moved")),
    );
    let sidecar = shop.start().ready().await;

    shop.emit_for("acme", "placed", 1).await;
    wait_error(&shop, "a", "redirects are not followed").await;
    for request in shop.hook.requests() {
        assert_eq!(
            request.request_line,
            "POST /hunter2?${HOME}{label} HTTP/1.1"
        );
    }

    let id = shop.list_ids("--endpoint a").await.remove(0);
    let texts = [
        format!("{:?}", shop.fanout().rows().await),
        shop.run(&["show", &id]).await.text(),
        shop.try_run("status").await.text(),
        sidecar.logs("").concat(),
    ];
    for text in texts {
        assert!(
            !text.contains("hunter2") && !text.contains(&SECRET[6..]),
            "{text}"
        );
    }
}

#[store_test(sqlite)]
async fn only_an_explicit_proxy_is_used() {
    let proxy = WebhookServer::start().await;
    proxy.respond_with(|_| Reply::status(403));
    let mut shop = shop("").await;
    register(&shop, "a", "acme").await;

    let mut command = shop.command("run");
    command
        .env("HTTP_PROXY", proxy.url(""))
        .env("ALL_PROXY", proxy.url(""));
    let mut sidecar = command.kill_on_drop(true).spawn().unwrap();
    shop.wait_received("a", &shop.emit_for("acme", "placed", 1).await)
        .await;
    shop.fanout().wait_published().await;
    sidecar.kill().await.unwrap();
    assert_eq!(proxy.connections(), 0);

    shop.config = shop
        .config
        .replace(ALLOWED, &format!("proxy = '{}'", proxy.url("")));
    register_url(&shop, "a", shop.hook.url("/a").replace("http:", "https:")).await;
    let _sidecar = shop.start().ready().await;
    shop.emit_for("acme", "placed", 1).await;
    eventually(TIMEOUT, "the proxy is asked", async || {
        proxy
            .requests()
            .iter()
            .any(|it| it.request_line.starts_with("CONNECT 127.0.0.1:"))
    })
    .await;
}

#[store_test(sqlite)]
async fn unsafe_or_meaningless_settings_are_refused() {
    let shop = Fixture::empty().await;
    for (options, cause) in [
        (
            "headers = { authorization = 'x' }",
            "sent to every customer",
        ),
        ("username = 'me'", "sent to every customer"),
        ("cert = 'a'\nkey = 'b'", "sent to every customer"),
        ("url = 'https://a'", "each endpoint has its own"),
        ("batch_size = 10", "does not support"),
        ("order = 'commit'", "would hold up all others"),
        ("order = 'audit'", "would hold up all others"),
        ("forward_headers = ['webhook-id']", "forward_headers"),
        ("proxy = 'http://127.0.0.1:1'", "remove one of them"),
    ] {
        shop.clone()
            .with_endpoints(options)
            .assert_fails("config", cause)
            .await;
    }

    let reader = shop
        .clone()
        .with_sink("own", "events = ['webhook_endpoints_toa_fanout']");
    reader.assert_fails("config", "matches no event").await;
    let fixed = shop.with_sink("own", ALLOWED);
    fixed.assert_fails("config", "also set `endpoints`").await;
}
