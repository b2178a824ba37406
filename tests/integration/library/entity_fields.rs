//! Entity helpers with custom field names.

use bson::doc;
use toa_outbox::EntityFields;

use crate::library::fixture::{Fixture, TIMEOUT};

#[tokio::test]
async fn entity_helpers_use_the_configured_fields() {
    let mut fixture = Fixture::shared().await;
    let fields = EntityFields::new("id", "VERSION", "DELETED");
    fixture.component = fixture
        .component
        .clone()
        .entity_fields(fields)
        .ordered(true);
    let deleted = fixture.consume("deleted").await;
    let outbox = fixture.open().await;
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
    assert_eq!(fixture.count(numbered).await, 3);
    outbox.shutdown().await;
}

#[tokio::test]
async fn ids_and_versions_are_compared_literally() {
    let outbox = Fixture::shared().await.open().await;
    let stored = outbox.create(doc! { "_id": "a" }, 1).await.unwrap();
    let pattern = serde_json::json!({ "$regularExpression": { "pattern": ".", "options": "" } });
    let pattern = bson::Bson::try_from(pattern).unwrap();
    for id in [doc! { "$gt": "" }.into(), pattern.clone()] {
        let terminated = outbox.terminate(id.clone(), 1).await;
        let changed = outbox.transit(id, 1, |_, _| Ok(())).await;
        for result in [terminated, changed] {
            assert!(
                matches!(result, Err(toa_outbox::Error::NotFound { .. })),
                "{result:?}"
            );
        }
    }
    let entities = outbox.entities();
    assert_eq!(entities.find_one(doc! {}).await.unwrap(), Some(stored));

    let entity = doc! { "_id": "b", "_version": { "$lt": 0 } };
    entities.insert_one(entity).await.unwrap();
    outbox.transit("b", 1, |_, _| Ok(())).await.unwrap();
}
