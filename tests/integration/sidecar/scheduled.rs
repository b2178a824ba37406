//! A scheduled row that becomes due while a transaction is deleting it.

use bson::{DateTime, Document, doc};
use test_support::{TIMEOUT, eventually};

use crate::sidecar::{fixture::row, webhook::WebhookFixture};

/// If the relay sent the old event, it would record that delivery on the new one.
#[tokio::test]
async fn event_that_replaces_a_scheduled_one_is_delivered_instead() {
    let now = || DateTime::now().timestamp_millis();
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    base.emit("first", 1).await;
    let _sidecar = fixture.start(&fixture.sink_for("hook", "'*'", ""));
    base.wait_published().await;

    let (_, mut new) = row(doc! {});
    new.extend(doc! { "_id": "r", "event": { "name": "new", "payload": 1 } });
    let (mut old, due) = (new.clone(), now() + 5000);
    old.insert("event", doc! { "name": "old", "payload": 1 });
    old.extend(doc! { "pending": due, "notBefore": DateTime::from_millis(due) });
    let rows = base.database.collection::<Document>(base.rows().name());
    rows.insert_one(old).await.unwrap();
    let mut session = base.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let delete = rows.delete_one(doc! { "_id": "r" });
    delete.session(&mut session).await.unwrap();
    assert!(now() < due, "the row was deleted too late");
    rows.insert_one(new).session(&mut session).await.unwrap();
    eventually(TIMEOUT, "the row is due for several polls", async || {
        now() > due + 1500
    })
    .await;
    let unrelated = base.emit("unrelated", 1).await;
    eventually(TIMEOUT, "the unrelated event arrives", async || {
        fixture.row_ids("hook").contains(&unrelated[0])
    })
    .await;
    session.commit_transaction().await.unwrap();

    base.wait_published().await;
    let messages = fixture.messages("hook");
    let reused = messages.iter().filter(|it| it["row"] == "r");
    let mut labels: Vec<_> = reused.map(|it| &it["label"]).collect();
    labels.dedup();
    assert_eq!(labels, ["new"]);
}
