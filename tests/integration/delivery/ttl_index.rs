//! Delivery on MongoDB does not depend on the TTL index, or on any other.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{
    Fixture, TIMEOUT, eventually, exclusive_mongo, features::delivery::created_rows, state,
    store_test,
};
use toa_outbox::Retention;

use super::library;
use crate::common::Library;

/// Returns the expiry of the TTL index, or `None` if there is no such index.
async fn expiry(fixture: &Fixture) -> Option<Duration> {
    let cursor = fixture.collection().list_indexes().await.unwrap();
    let indexes: Vec<_> = cursor.try_collect().await.unwrap();
    let mut indexes = indexes.into_iter();
    let ttl = indexes.find(|index| index.keys == doc! { "publishedAt": 1 })?;
    ttl.options?.expire_after
}

#[store_test(mongodb)]
async fn foreign_ttl_index_is_not_modified() {
    let mut fixture = library().await.with_broker().await;
    let create_index = doc! {
        "createIndexes": &fixture.outbox,
        "indexes": [{ "key": { "publishedAt": 1 }, "name": "mine", "expireAfterSeconds": 5 }],
    };
    fixture.mongo().run_command(create_index).await.unwrap();
    for retention in [Retention::For(Duration::from_secs(60)), Retention::Forever] {
        fixture.settings.retention = Some(retention);
        fixture.open_mongo().await.shutdown().await;
        assert_eq!(expiry(&fixture).await, Some(Duration::from_secs(5)));
    }
}

#[store_test(mongodb)]
async fn open_succeeds_without_retention_privileges() {
    let set = exclusive_mongo().await;
    let mut fixture = Library::on(&Fixture::on_mongo(&set.uri()).await)
        .with_broker()
        .await;
    fixture.open_mongo().await.shutdown().await;
    set.fail_command(doc! {
        "mode": "alwaysOn",
        "data": { "failCommands": ["create", "createIndexes", "collMod", "dropIndexes"], "errorCode": 13 },
    })
    .await;
    let minute = Duration::from_secs(60);
    for retention in [Retention::For(minute), Retention::Forever] {
        fixture.settings.retention = Some(retention);
        let created = fixture.consumer("created").await;
        let outbox = fixture.open_mongo().await;
        outbox
            .create(Document::new(), Document::new())
            .await
            .unwrap();
        created.wait_for(1, TIMEOUT).await;
        outbox.shutdown().await;
    }
    set.clear_fail_point().await;
    assert_eq!(expiry(&fixture).await, Some(Duration::from_secs(86_400)));
}

#[store_test(mongodb)]
async fn refused_ttl_change_is_an_issue_until_it_succeeds() {
    let set = exclusive_mongo().await;
    let mut fixture = Library::on(&Fixture::on_mongo(&set.uri()).await)
        .with_broker()
        .await;
    fixture.open_mongo().await.shutdown().await;
    let minute = Duration::from_secs(60);
    for (command, ttl) in [
        ("collMod", Some(minute)),
        ("dropIndexes", None),
        ("createIndexes", Some(minute)),
    ] {
        // Without `collMod` alone, the index is rebuilt.
        let data = doc! { "failCommands": [command, "dropIndexes"], "errorCode": 13 };
        set.fail_command(doc! { "mode": "alwaysOn", "data": data })
            .await;
        fixture.settings.retention = Some(ttl.map_or(Retention::Forever, Retention::For));
        let outbox = fixture.open_mongo().await;
        let is_reported = || format!("{:?}", outbox.health()).contains("updating the TTL index");
        eventually(TIMEOUT, command, async || is_reported()).await;
        set.clear_fail_point().await;
        eventually(TIMEOUT, "the issue ends", async || !is_reported()).await;
        assert_eq!(expiry(&fixture).await, ttl);
        outbox.shutdown().await;
    }
}

#[store_test(mongodb)]
async fn recreated_outbox_is_delivered_without_indexes_until_restart() {
    let mut fixture = library().await.with_broker().await;
    fixture.settings.interval = Duration::from_millis(500);
    let created = fixture.consumer("created").await;
    let outbox = fixture.open_mongo().await;
    fixture.collection().drop().await.unwrap();
    // Only the pump finds these rows. Each of its two queries hints an index.
    let mut rows = created_rows(&fixture, 2);
    rows[0].extend(state::outstanding_fields(["amqp/created"]));
    fixture.insert_all(rows).await;
    created.wait_for(2, TIMEOUT).await;
    fixture.wait_published().await;
    outbox.shutdown().await;
    assert!(!state::is_indexed(&fixture.collection()).await);

    fixture.open_mongo().await.shutdown().await;
    assert!(state::is_indexed(&fixture.collection()).await);
    assert_eq!(expiry(&fixture).await, Some(Duration::from_secs(86_400)));
}
