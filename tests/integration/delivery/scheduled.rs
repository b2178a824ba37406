//! Rows that become due in the future.

use std::time::Duration;

use bson::{DateTime, doc};
use futures::future::join_all;
use test_support::{
    EVENT, Fixture, TIMEOUT, event, eventually,
    features::delivery::{seed, webhook_fixture, with_broker},
    now_millis, row, store_test, with,
};
use tokio::time::Instant;

use super::{Transaction, row_with_id};

/// Inserts an event that is due at `time`, in Unix milliseconds.
pub(super) async fn schedule(fixture: &Fixture, id: &str, time: i64) {
    let (pending, not_before) = (time.max(now_millis()), DateTime::from_millis(time));
    let fields = doc! { "_id": id, "pending": pending, "notBefore": not_before };
    fixture.insert(with(event("due", 1), fields)).await;
}

/// The change stream schedules a wakeup, so the row need not wait for a poll.
#[store_test(mongodb)]
async fn scheduled_rows_are_published_when_due() {
    let fixture = with_broker(Fixture::new().await)
        .await
        .with("INTERVAL", "60s");
    seed(&fixture, 1).await;
    let consumer = fixture.consumer("created").await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    // This delivery shows that the change stream is open.
    seed(&fixture, 1).await;
    fixture.wait_published().await;
    let due_in = |millis| with(row(doc! {}), doc! { "pending": now_millis() + millis });
    let has_arrived = |id: &str| consumer.received().iter().any(|it| it.message_id == id);
    let start = Instant::now();
    let ids = fixture
        .insert_all(vec![due_in(700_i64), due_in(3_600_000)])
        .await;
    eventually(TIMEOUT, "the first row arrives", async || {
        has_arrived(&ids[0])
    })
    .await;
    assert!(start.elapsed() > Duration::from_millis(500), "it was early");
    fixture.wait_unpublished(1).await;
    assert!(!has_arrived(&ids[1]));
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, sql, every_store)]
async fn scheduled_row_waits_until_due() {
    let mut fixture = webhook_fixture(&["hook"]).await;
    fixture.add_sink("commit", "order = 'commit'");
    schedule(&fixture, "tomorrow", now_millis() + 86_400_000).await;
    schedule(&fixture, "existing", 1).await;
    let _sidecar = fixture.start();
    fixture.insert(row_with_id("plain")).await;
    // The snapshot of `commit` may repeat `existing`. It has ended once the cursor delivers.
    fixture.wait_received("commit", &["plain"]).await;
    fixture
        .wait_listed_ids("--state delivered", &["existing", "plain"])
        .await;
    fixture.wait_received("commit", &["existing"]).await;
    assert_eq!(fixture.received("hook").len(), 2);

    schedule(&fixture, "past", 1).await;
    fixture.wait_listed("--state delivered", 3).await;

    let due = now_millis() + 2000;
    schedule(&fixture, "soon", due).await;
    let arrivals = ["hook", "commit"].map(async |sink| {
        fixture.wait_received(sink, &["soon"]).await;
        assert!(now_millis() >= due, "{sink} was early");
        let received = fixture.received(sink).into_iter();
        let later = received.skip_while(|id| id == "existing" || id == "plain");
        assert_eq!(Vec::from_iter(later), ["past", "soon"], "{sink}");
    });
    join_all(arrivals).await;
    assert_eq!(fixture.list_ids("--state scheduled").await, ["tomorrow"]);
}

/// A row becomes due while a transaction is replacing it. If the relay sent the old event, it would
/// record that delivery on the new one.
#[store_test(mongodb, sql, every_store)]
async fn event_that_replaces_a_scheduled_one_is_delivered_instead() {
    let fixture = webhook_fixture(&["hook"]).await.with("INTERVAL", 200);
    fixture.write(1).await;
    let _sidecar = fixture.start();
    fixture.wait_finished().await;

    let mut tx = Transaction::begin(&fixture).await;
    let due = now_millis() + 5000;
    schedule(&fixture, "r", due).await;
    // On MySQL, reusing an id locks the gaps around it. This row bounds them.
    fixture.insert(row_with_id("s")).await;
    tx.delete("r").await;
    tx.insert("r").await;
    assert!(now_millis() < due, "the row was deleted too late");
    eventually(TIMEOUT, "the row is due for several polls", async || {
        now_millis() > due + 1500
    })
    .await;
    if !fixture.store.is_sqlite() {
        fixture.insert(row_with_id("unrelated")).await;
        fixture.wait_received("hook", &["unrelated"]).await;
    }
    tx.commit().await;

    fixture.wait_finished().await;
    let messages = fixture.messages("hook");
    let reused = messages.iter().filter(|it| it["row"] == "r");
    let mut labels: Vec<_> = reused.map(|it| &it["label"]).collect();
    labels.dedup();
    assert_eq!(labels, [EVENT]);
}
