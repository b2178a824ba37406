//! A sink keeps its rows for however long it has no instance.

use bson::doc;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually,
    features::{
        issues::{wait_issue, wait_no_issue},
        registry::{start_ready, stop},
        timeouts::DAY,
    },
    now_millis, store_test, with,
};

const COMMIT: &str = "order = 'commit'";

/// Stops the sink `late` of `config`, and runs another relay as if 30 days had passed.
async fn assert_returns_to_every_row(fixture: Fixture, config: &str) {
    let mut ids = fixture.write(1).await;
    let late = start_ready(&fixture, config).await;
    fixture.wait_published().await;
    stop(late).await;
    fixture.backdate_registration("late", 30 * DAY).await;

    let fixture = fixture.with_sink("running", "");
    let running = fixture.start().ready().await;
    ids.extend(fixture.write(3).await);
    fixture.wait_recorded("running").await;
    let issue = wait_issue(&fixture, "late", "unserved").await;
    assert_eq!(issue["severity"], "warning", "{issue}");
    fixture.run("check").await;

    let yesterday = doc! { "pending": now_millis() - 25 * 3_600_000 };
    ids.push(fixture.insert(with(event(EVENT, 1), yesterday)).await);
    fixture.wait_recorded("running").await;
    let issue = wait_issue(&fixture, "late", "unserved").await;
    assert_eq!(issue["severity"], "error", "{issue}");
    let check = fixture.try_run("check").await.assert_code(1);
    check.line("the oldest row has waited for 1 day");
    assert_eq!(fixture.unpublished().await, 4);

    // SQLite allows only one relay at a time.
    if fixture.store.is_sqlite() {
        stop(running).await;
    }
    let _late = start_ready(&fixture, config).await;
    fixture.wait_received("late", &ids).await;
    fixture.wait_finished().await;
    wait_no_issue(&fixture, "late", "unserved").await;
    eventually(TIMEOUT, "`check` passes", async || {
        let check = fixture.try_run("check").await;
        (check.code == Some(0)).then_some(()).ok_or(check.stdout)
    })
    .await;
}

#[store_test(mongodb, sql)]
async fn discovering_sink_returns_after_a_month() {
    for options in ["", COMMIT] {
        let fixture = Fixture::new().await;
        let config = fixture.sink("late", options);
        assert_returns_to_every_row(fixture, &config).await;
    }
}

#[store_test(mongodb, sql)]
async fn declared_sink_returns_after_a_month() {
    for options in ["", COMMIT] {
        let fixture = Fixture::new().await;
        let config = fixture.declaration("") + &fixture.sink("late", options);
        assert_returns_to_every_row(fixture, &config).await;
    }
}
