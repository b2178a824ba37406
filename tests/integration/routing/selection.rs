//! The names that `events` and `TOA_EVENTS_*` accept, and what they select.

use test_support::{Fixture, OUTBOX, TIMEOUT, eventually, store_test};

use crate::common::Library;

async fn shop_orders() -> Fixture {
    let fixture = Fixture::empty().await;
    let init = ["init", OUTBOX, "--name", "shop.orders"];
    fixture.run(&init).await;
    fixture
}

#[store_test(mongodb, sql)]
async fn malformed_pattern_is_refused_before_registration() {
    let mut fixture = shop_orders().await;
    fixture.write(1).await;
    for declaration in ["", "[[component]]\nnamespace = 'shop'\nname = 'orders'\n"] {
        for (pattern, hint) in [
            ("placed", r#"did you mean "shop.orders.placed"?"#),
            ("orders.placed", r#"did you mean "shop.orders.placed"?"#),
            ("shop.orders", r#"did you mean "shop.orders.*"?"#),
            ("", "expected <namespace>.<name>.<event>, such as"),
        ] {
            let events = format!("events = ['*.paid', '{pattern}']");
            fixture.config = fixture.sink("hook", &events) + declaration;
            fixture.assert_fails("run", hint).await;
            fixture.assert_fails("check", hint).await;
        }
    }
    assert!(!fixture.is_registered("hook").await);
}

#[store_test(mongodb, sql)]
async fn library_refuses_malformed_pattern() {
    let library = Library::new().await;
    let hint = format!("did you mean {:?}?", library.exchange("placed"));
    for pattern in ["placed", "pots.placed"] {
        let builder = library
            .builder()
            .consume("billing", pattern, async |_| Ok(()));
        let error = builder.open().await.err().unwrap().to_string();
        assert!(error.contains(&hint), "{error}");
    }
}

#[store_test(mongodb, sql)]
async fn status_blames_events_that_match_no_outbox() {
    let mut fixture = shop_orders().await.with_sink("hook", "");
    let ids = fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_received("hook", &ids).await;
    assert!(sidecar.stop().await.success());

    fixture.config = fixture.sink("hook", "events = ['shop.refunds.placed']");
    let _sidecar = fixture.start();
    eventually(TIMEOUT, "status names the cause", async || {
        let status = fixture.try_run("status").await.stdout;
        let is_named = status.contains("their `events` for sink hook match no outbox");
        is_named.then_some(()).ok_or(status)
    })
    .await;
}
