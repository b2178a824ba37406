//! Endpoints that fail, and what disables them.

use std::time::Duration;

use test_support::{Endpoint, Fixture, Reply, store_test};

use super::{answer, count_requests, register, shop, slowly, wait_error};

/// Adds the sink `app`, which gets the relay's events about endpoints.
fn with_notices(shop: Fixture) -> Fixture {
    shop.with_sink("app", "events = ['*.webhook_endpoints.disabled']")
}

#[store_test(mongodb, sql, every_store)]
async fn gone_endpoint_is_disabled_until_it_is_saved() {
    let shop = with_notices(shop("").await);
    register(&shop, "gone", "acme").await;
    register(&shop, "fine", "acme").await;
    answer(&shop, "gone", Reply::status(410));
    let sidecar = shop.start().ready().await;

    let mut missed = shop.emit_for("acme", "placed", 1).await;
    shop.wait_distinct("app", 1).await;
    let notice = &shop.requests("app")[0];
    assert_eq!(notice.json()["endpoint"], "gone");
    assert_eq!(notice.json()["tenant"], "acme");
    shop.fanout().wait_dead(1).await;

    sidecar.stop().await;
    let _sidecar = shop.start().ready().await;
    missed.extend(shop.emit_for("acme", "placed", 3).await);
    shop.fanout().wait_dead(4).await;
    shop.wait_received("fine", &missed).await;
    assert_eq!(count_requests(&shop, "gone"), 1);

    shop.hook.respond_with(|_| Reply::status(204));
    register(&shop, "gone", "acme").await;
    shop.wait_received("gone", &shop.emit_for("acme", "placed", 1).await)
        .await;
    shop.run("replay --endpoint gone").await;
    shop.wait_received("gone", &missed).await;
    assert_eq!(shop.received("app").len(), 1);
}

#[store_test(mongodb, postgres)]
async fn lasting_failure_disables_and_a_delivered_replay_enables() {
    let shop = with_notices(shop("disable_after = '1s'").await);
    register(&shop, "down", "acme").await;
    answer(&shop, "down", Reply::status(503));
    let _sidecar = shop.start().ready().await;

    let ids = shop.emit_for("acme", "placed", 2).await;
    shop.fanout().wait_dead(2).await;
    shop.wait_distinct("app", 1).await;
    assert_eq!(
        shop.requests("app")[0].json()["reason"],
        "it has failed for 1s"
    );

    shop.hook.respond_with(|_| Reply::status(204));
    shop.run("replay --endpoint down").await;
    shop.wait_received("down", &ids).await;
    shop.fanout().wait_published().await;
    shop.wait_received("down", &shop.emit_for("acme", "placed", 1).await)
        .await;
}

#[store_test(mongodb, sqlite)]
async fn endpoint_that_is_turned_off_gets_not_even_a_replay() {
    let shop = shop("").await;
    let on = shop.endpoint("a", "acme");
    let off = Endpoint {
        is_enabled: false,
        ..on.clone()
    };
    shop.save_endpoint(&off).await;
    let _sidecar = shop.start().ready().await;

    let ids = shop.emit_for("acme", "placed", 1).await;
    shop.fanout().wait_dead(1).await;
    shop.try_run("replay --endpoint a").await;
    shop.fanout().wait_dead(1).await;
    assert!(shop.hook.requests().is_empty());

    shop.save_endpoint(&on).await;
    shop.run("replay --endpoint a").await;
    shop.wait_received("a", &ids).await;
}

#[store_test(mongodb, postgres)]
async fn bad_record_fails_only_its_endpoint_until_it_is_corrected() {
    let shop = shop("").await;
    let breaks: [(_, fn(&mut Endpoint)); 3] = [
        ("url", |it| it.url = "hunter2".into()),
        ("secrets", |it| it.secrets = vec!["hunter2".into()]),
        ("events", |it| it.events = vec!["placed".into()]),
    ];
    for (id, break_record) in breaks {
        let mut endpoint = shop.endpoint(id, "acme");
        break_record(&mut endpoint);
        shop.save_endpoint(&endpoint).await;
    }
    register(&shop, "fine", "acme").await;
    let sidecar = shop.start().ready().await;

    let ids = shop.emit_for("acme", "placed", 1).await;
    shop.wait_received("fine", &ids).await;
    for (id, _) in breaks {
        wait_error(&shop, id, &format!("invalid: `{id}`")).await;
        register(&shop, id, "acme").await;
        shop.wait_received(id, &ids).await;
    }
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
}

#[store_test(mongodb)]
async fn failing_endpoints_fail_neither_the_sink_nor_the_others() {
    let shop = shop("timeout = '1h'").await;
    for n in 0..40 {
        register(&shop, &format!("bad{n}"), "bad").await;
    }
    register(&shop, "fine", "acme").await;
    shop.hook.respond_with(|request| {
        let number = request.header("toa-endpoint").strip_prefix("bad");
        match number.map(|number| number.parse::<u32>().unwrap() % 4) {
            None => Reply::status(204),
            Some(0) => Reply::Hang,
            Some(1) => Reply::status(500),
            Some(2) => Reply::status(429),
            Some(_) => Reply::with_header(429, "retry-after", "3600"),
        }
    });
    let sidecar = shop.start().ready().await;

    shop.emit_for("bad", "placed", 150).await;
    shop.wait_published().await;
    shop.wait_received("fine", &shop.emit_for("acme", "placed", 100).await)
        .await;

    sidecar.wait_page("/readyz", 200, "").await;
    shop.run("status").await;
    assert!(!sidecar.get("/metrics").await.1.contains("bad1"));
}

/// The backlog alone would take ten minutes.
#[store_test(mongodb, postgres)]
async fn backlog_of_a_slow_endpoint_does_not_delay_another() {
    let shop = shop("").await;
    register(&shop, "slow", "big").await;
    register(&shop, "fine", "acme").await;
    answer(&shop, "slow", slowly(Duration::from_secs(3)));
    shop.emit_for("big", "placed", 6000).await;
    let _sidecar = shop.start().ready().await;

    shop.wait_published().await;
    for _ in 0..3 {
        shop.wait_received("fine", &shop.emit_for("acme", "placed", 1).await)
            .await;
    }
}

#[store_test(sqlite)]
async fn long_retry_after_holds_an_endpoint_for_only_a_minute() {
    let shop = shop("").await;
    register(&shop, "busy", "acme").await;
    answer(
        &shop,
        "busy",
        Reply::with_header(429, "retry-after", "3600"),
    );
    let _sidecar = shop.start().ready().await;

    shop.emit_for("acme", "placed", 1).await;
    wait_error(&shop, "busy", "429").await;
    let output = shop.run("list --endpoint busy").await.text();
    assert!(
        !output.contains("due in 59m") && !output.contains("due in 1h"),
        "{output}"
    );
}
