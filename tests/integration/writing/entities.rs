//! The helpers that change a MongoDB entity together with its row.

use bson::doc;
use futures::future::join_all;
use mongodb::{
    Client, IndexModel,
    event::{EventHandler, command::CommandEvent},
    options::{ClientOptions, IndexOptions},
};
use test_support::{Fixture, Store, TIMEOUT, mongodb_uri, store_test};
use toa_outbox::{EntityFields, Error};

use super::{count, open};
use crate::common::Library;

#[store_test(mongodb, core)]
async fn concurrent_first_creates_do_not_conflict() {
    let mut fixture = Library::new().await;
    let (sender, conflicts) = std::sync::mpsc::channel();
    let mut options = ClientOptions::parse(&fixture.url).await.unwrap();
    options.command_event_handler = Some(EventHandler::callback(move |event| {
        if let CommandEvent::Failed(event) = event
            && event.command_name == "commitTransaction"
        {
            sender.send(event.failure).unwrap();
        }
    }));
    let client = Client::with_options(options).unwrap();
    fixture.base.store = Store::Mongo(client.database(&fixture.name));
    let outbox = open(&fixture).await.mongo().clone();

    for result in join_all((0..20).map(|_| outbox.create(doc! {}, doc! {}))).await {
        result.unwrap();
    }
    outbox.shutdown().await;
    assert_eq!(conflicts.try_iter().count(), 0);
}

/// The replica set has no secondary, so a read that honours the read preference would fail.
#[store_test(mongodb, core)]
async fn entity_reads_ignore_secondary_read_preference() {
    let secondary = "readPreference=secondary&serverSelectionTimeoutMS=5000";
    let uri = format!("{}&{secondary}", mongodb_uri().await);
    let fixture = Library::on(&Fixture::on_mongo(&uri).await);
    let outbox = open(&fixture).await.mongo().clone();
    outbox.create(doc! { "_id": 1 }, 1).await.unwrap();
    let updated = outbox.transit(1, 1, |state, _| {
        state.insert("temperature", 100);
        Ok(())
    });
    let updated = updated.await.unwrap();
    assert_eq!(updated.get_i64("_version").unwrap(), 2);
    let result = outbox.assign(doc! { "_id": 2 }, doc! {}, 1).await;
    assert!(matches!(result, Err(Error::NotFound { .. })), "{result:?}");
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn assign_supports_positional_operator() {
    let outbox = open(&Library::new().await).await.mongo().clone();
    let entity = doc! { "_id": 1, "cups": [{ "size": 1 }, { "size": 2 }] };
    outbox.create(entity, 1).await.unwrap();
    let update = doc! { "$set": { "cups.$.full": true } };
    let updated = outbox.assign(doc! { "_id": 1, "cups.size": 2 }, update, 1);
    let updated = updated.await.unwrap();
    let expected = doc! { "cups": [{ "size": 1 }, { "size": 2, "full": true }] };
    assert_eq!(updated.get("cups"), expected.get("cups"));
    outbox.shutdown().await;
}

/// Otherwise a web service would tell its client to retry a request that can never succeed.
#[store_test(mongodb, core)]
async fn invalid_assign_is_not_retryable() {
    let outbox = open(&Library::new().await).await.mongo().clone();
    let unique = IndexOptions::builder().unique(true).build();
    let index = IndexModel::builder().keys(doc! { "name": 1 });
    let index = index.options(unique).build();
    outbox.entities().create_index(index).await.unwrap();
    for (id, name) in [(1, "blue"), (2, "green")] {
        let entity = doc! { "_id": id, "name": name };
        outbox.create(entity, 1).await.unwrap();
    }
    for update in [
        doc! { "$set": { "name": "blue" } },
        doc! { "$inc": { "name": 1 } },
        doc! { "$set": { "_id": 3 } },
    ] {
        let result = outbox.assign(doc! { "_id": 2 }, update, 1).await;
        let error = result.unwrap_err();
        assert!(!error.is_retryable(), "{error}");
    }
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn entity_helpers_use_the_configured_fields() {
    let mut fixture = Library::new().await.with_broker().await;
    let fields = EntityFields::new("id", "VERSION", "DELETED");
    fixture.component = fixture.component.entity_fields(fields).ordered(true);
    let deleted = fixture.consumer("deleted").await;
    let outbox = fixture.open_mongo().await;
    outbox.create(doc! { "_id": "pot" }, doc! {}).await.unwrap();
    outbox.transit("pot", doc! {}, |_, _| Ok(())).await.unwrap();
    let pot = outbox.terminate("pot", doc! {}).await.unwrap();
    assert_eq!(
        pot.keys().collect::<Vec<_>>(),
        ["_id", "VERSION", "DELETED"]
    );

    deleted.wait_for(1, TIMEOUT).await;
    let body: serde_json::Value = serde_json::from_slice(&deleted.received()[0].body).unwrap();
    assert_eq!(body["id"], "pot", "{body}");
    assert_eq!(body["VERSION"], 3, "{body}");
    let numbered = doc! { "key": "pot", "event.state.id": "pot", "event.state._id": null };
    assert_eq!(count(&fixture, numbered).await, 3);
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn ids_and_versions_are_compared_literally() {
    let outbox = open(&Library::new().await).await.mongo().clone();
    let stored = outbox.create(doc! { "_id": "a" }, 1).await.unwrap();
    let pattern = serde_json::json!({ "$regularExpression": { "pattern": ".", "options": "" } });
    let pattern = bson::Bson::try_from(pattern).unwrap();
    for id in [doc! { "$gt": "" }.into(), pattern.clone()] {
        let terminated = outbox.terminate(id.clone(), 1).await;
        let changed = outbox.transit(id, 1, |_, _| Ok(())).await;
        for result in [terminated, changed] {
            assert!(matches!(result, Err(Error::NotFound { .. })), "{result:?}");
        }
    }
    let entities = outbox.entities();
    assert_eq!(entities.find_one(doc! {}).await.unwrap(), Some(stored));

    let entity = doc! { "_id": "b", "_version": { "$lt": 0 } };
    entities.insert_one(entity).await.unwrap();
    outbox.transit("b", 1, |_, _| Ok(())).await.unwrap();
}
