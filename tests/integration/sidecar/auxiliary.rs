//! A failure is an issue even if no delivery depends on the request.

use sqlx::SqlitePool;
use test_support::{TIMEOUT, WebhookServer, eventually, sql::Engine};
use toa_outbox::{BacklogLimit, Component, Event, HealthReport, Settings, SqlOutbox};

use crate::sidecar::any_store::{AnyStore, OUTBOX, Rows};

async fn sqlite() -> (AnyStore, SqlitePool, Component) {
    let store = AnyStore::new(Some(Engine::Sqlite)).await;
    let pool = SqlitePool::connect_lazy(&store.settings[0].1).unwrap();
    (store, pool, Component::new("shop", "orders").outbox(OUTBOX))
}

async fn execute(store: &AnyStore, sql: &str) {
    let Rows::Sql(database) = &store.rows else {
        panic!("expected SQL");
    };
    // The query makes the connection reload a schema that another one has changed.
    let sql = format!("SELECT count(*) FROM sqlite_master; {sql}");
    database.execute(&sql).await;
}

fn mentions(report: &HealthReport, text: &str) -> bool {
    report.issues().iter().any(|it| it.cause().contains(text))
}

#[tokio::test]
async fn failing_gauges_and_subscriptions_are_issues() {
    let (store, pool, orders) = sqlite().await;
    let builder = SqlOutbox::builder(&pool, orders, Settings::default());
    let builder = builder.consume("billing", "*", async |_| Ok(()));
    let outbox = builder.open().await.unwrap();
    let _subscription = outbox.subscribe("shop.orders.*").await.unwrap();
    for (from, to, is_failing) in [(OUTBOX, "hidden", true), ("hidden", OUTBOX, false)] {
        execute(&store, &format!("ALTER TABLE {from} RENAME TO {to}")).await;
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

#[tokio::test]
async fn writer_reports_an_unenforced_backlog_limit() {
    let (store, pool, orders) = sqlite().await;
    let settings = Settings {
        backlog_limit: Some(BacklogLimit::Rows(10)),
        ..Settings::default()
    };
    let outbox = SqlOutbox::writer(&pool, orders, settings).await.unwrap();
    assert!(outbox.health().issues().is_empty());

    execute(&store, &format!("ALTER TABLE {OUTBOX} RENAME TO hidden")).await;
    let mut tx = pool.begin().await.unwrap();
    let result = outbox.emit(&mut tx, Event::named("placed", 1)).await;
    assert!(result.is_err());
    let report = outbox.health();
    assert!(report.is_ready(), "{report:#?}");
    assert!(mentions(&report, "limit is not enforced"), "{report:#?}");
}

#[tokio::test]
async fn backlog_that_cannot_be_skipped_is_an_issue() {
    let mut store = AnyStore::new(Some(Engine::Sqlite)).await;
    let hook = WebhookServer::start().await;
    let url = hook.url("/");
    store.config +=
        &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\nstart = 'now'\n");
    store.write("old", 1).await;
    let refuse = format!(
        "CREATE TRIGGER refuse BEFORE UPDATE ON {OUTBOX} BEGIN SELECT RAISE(ABORT, 'refused'); END"
    );
    execute(&store, &refuse).await;
    let _sidecar = store.start();
    eventually(TIMEOUT, "`status` has the issue", async || {
        let status = store.run("status --json").await.stdout;
        let is_reported = status.contains("could not be skipped");
        is_reported.then_some(()).ok_or(status)
    })
    .await;
}
