//! A failure is an issue even if no delivery depends on the request.

use sqlx::SqlitePool;
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::{health::execute, writes::Writes},
    store_test,
};
use toa_outbox::{BacklogLimit, Event, HealthReport, Settings, SqlOutbox};

use crate::common::Library;

fn mentions(report: &HealthReport, text: &str) -> bool {
    report.issues().iter().any(|it| it.cause().contains(text))
}

#[store_test(sqlite)]
async fn failing_gauges_and_subscriptions_are_issues() {
    let library = Library::new().await;
    let pool = SqlitePool::connect_lazy(&library.url).unwrap();
    let builder = SqlOutbox::builder(&pool, library.bare_component(), Settings::default());
    let builder = builder.consume("billing", "*", async |_| Ok(()));
    let outbox = builder.open().await.unwrap();
    let _subscription = outbox.subscribe("*.pots.*").await.unwrap();
    let table = library.outbox.as_str();
    for (from, to, is_failing) in [(table, "hidden", true), ("hidden", table, false)] {
        execute(&library, &format!("ALTER TABLE {from} RENAME TO {to}")).await;
        eventually(TIMEOUT, &format!("failing: {is_failing}"), async || {
            let report = outbox.health();
            let effects = ["gauges are extrapolated", "subscribers miss events"];
            let is_expected = effects.map(|it| mentions(&report, it)) == [is_failing; 2];
            is_expected.then_some(()).ok_or(format!("{report:#?}"))
        })
        .await;
    }
    outbox.shutdown().await;
}

#[store_test(sqlite)]
async fn writer_reports_an_unenforced_backlog_limit() {
    let mut library = Library::new().await;
    library.settings.backlog_limit = Some(BacklogLimit::Rows(10));
    let pool = SqlitePool::connect_lazy(&library.url).unwrap();
    let outbox = SqlOutbox::writer(&pool, library.bare_component(), library.settings.clone());
    let outbox = outbox.await.unwrap();
    assert!(outbox.health().issues().is_empty());

    let rename = format!("ALTER TABLE {} RENAME TO hidden", library.outbox);
    execute(&library, &rename).await;
    let mut tx = pool.begin().await.unwrap();
    let result = outbox.emit(&mut tx, Event::named("placed", 1)).await;
    assert!(result.is_err());
    let report = outbox.health();
    assert!(report.is_ready(), "{report:#?}");
    assert!(mentions(&report, "limit is not enforced"), "{report:#?}");
}

/// If it were registered, the sink would get the backlog.
#[store_test(mongodb, sql)]
async fn sink_does_not_start_now_until_its_backlog_can_be_skipped() {
    let options = "order = 'commit'\nstart = 'now'";
    let mut fixture = Fixture::new().await.with_sink("hook", options);
    fixture.declare("");
    fixture.write(1).await;

    Writes::updates().refuse(&fixture).await;
    let log = fixture.try_run("run").await.assert_code(1).stderr;
    assert!(
        log.contains("refused") || log.contains("validation"),
        "{log}"
    );
    assert!(!fixture.is_registered("hook").await);

    Writes::updates().allow(&fixture).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    let ids = fixture.write(1).await;
    fixture.wait_received("hook", &ids).await;
    assert_eq!(fixture.received("hook"), ids);
}
