//! The names that `events` and `TOA_EVENTS_*` accept, and what they select.

use test_support::{Fixture, OUTBOX, TIMEOUT, eventually, store_test};
use toa_outbox::Event;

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

fn events_variable(fixture: &Fixture) -> String {
    let component = fixture.component().replace(['.', '-'], "_");
    format!("TOA_EVENTS_{}", component.to_uppercase())
}

#[store_test(mongodb, sql)]
async fn variable_selects_named_events_in_sidecar() {
    let fixture = Fixture::new().await.with_broker().await;
    let variable = events_variable(&fixture).leak();
    let fixture = fixture.with(variable, "placed creatd");
    let placed = fixture.consumer("placed").await;
    let paid = fixture.consumer("paid").await;
    fixture.emit("paid", 1).await;
    fixture.emit("placed", 2).await;

    let _sidecar = fixture.start();
    placed.wait_for(2, TIMEOUT).await;
    fixture.wait_published().await;
    assert_eq!(paid.count(), 0);

    // The registry knows the list too.
    let hint = format!("did you mean {}?", fixture.exchange("created"));
    for output in [
        fixture.try_run("check").await,
        fixture.unconfigured().try_run("status").await,
    ] {
        assert!(output.stdout.contains(&hint), "{output:?}");
    }
}

#[store_test(mongodb, sql)]
async fn variable_selects_named_events_in_library() {
    let mut library = Library::new().await.with_broker().await;
    let variable = events_variable(&library);
    library
        .settings
        .events
        .insert(variable, vec!["placed".into()]);
    let placed = library.consumer("placed").await;
    let paid = library.consumer("paid").await;

    let service = library.open().await;
    let events = vec![Event::named("paid", 1), Event::named("placed", 2)];
    service.commit(events).await.unwrap();
    placed.wait_for(1, TIMEOUT).await;
    library.wait_published().await;
    assert_eq!(paid.count(), 0);
    service.shutdown().await;
}
