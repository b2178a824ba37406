//! Redacted fields are neither stored nor published.

use bson::{Document, doc};
use serde_json::Value;
use test_support::{EVENT, Fixture, Mongo, TIMEOUT, TestConsumer, id, shared, store_test};
use toa_outbox::{Error, Event, Redact, RowId};

use crate::common::{Collector, Library, Service};

const KEY: &str = "a key of sixteen";

/// Redacts entity changes on MongoDB, and named events on a SQL store.
fn redacting(mut library: Library) -> Library {
    let root = if library.store.is_mongo() {
        "state"
    } else {
        "payload"
    };
    library.component = library.component.redact([
        Redact::remove(format!("{root}.card")),
        Redact::hash(format!("{root}.owners.email")).key(KEY),
        Redact::remove("input"),
    ]);
    library
}

fn entity() -> Document {
    doc! { "_id": "blue", "card": "4242", "owners": [{ "email": "me@example.com" }] }
}

/// Creates and updates an entity, and returns the two published message bodies.
async fn publish_changes(library: &Library) -> Vec<Value> {
    let library = library.clone().with_broker().await;
    let outbox = library.open_mongo().await;
    let created = library.consumer("created").await;
    let updated = library.consumer("updated").await;
    let state = outbox
        .create(entity(), doc! { "card": "4242" })
        .await
        .unwrap();
    assert_eq!(
        state.get_str("card").unwrap(),
        "4242",
        "the entity itself must not be redacted"
    );
    let update = doc! { "$set": { "lid": true } };
    outbox
        .assign(doc! { "_id": "blue" }, update, doc! { "card": "4242" })
        .await
        .unwrap();
    outbox.wake();
    created.wait_for(1, TIMEOUT).await;
    updated.wait_for(1, TIMEOUT).await;
    library.wait_published().await;
    let stored = outbox.entities().find_one(doc! { "card": "4242" });
    assert!(stored.await.unwrap().is_some());
    let body =
        |consumer: &TestConsumer| serde_json::from_slice(&consumer.received()[0].body).unwrap();
    vec![body(&created), body(&updated)]
}

#[store_test(mongodb)]
async fn redacted_fields_are_never_stored_or_published() {
    let mut live = redacting(Library::new().await);
    live.component = live.component.integrity(true);
    let immediate = publish_changes(&live).await;
    let redacted = doc! {
        "event.state.card": null, "event.origin.card": null, "event.input": null,
        "event.state.owners.email": { "$regex": "^hmac-sha256:[0-9a-f]{64}$" },
    };
    let redacted = live.collection().count_documents(redacted).await.unwrap();
    assert_eq!((live.rows().await.len(), redacted), (2, 2));

    let mut deferred = redacting(Library::new().await);
    deferred.settings.defer = true;
    assert_eq!(immediate, publish_changes(&deferred).await);

    let mongo = shared("standalone-mongodb", Mongo::standalone()).await;
    let standalone = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    let inline = publish_changes(&redacting(standalone)).await;
    assert_eq!(immediate, inline);
    assert!(!format!("{immediate:?}").contains("4242") && !format!("{immediate:?}").contains('@'));
}

#[store_test(mongodb, sql)]
async fn idempotent_append_compares_redacted_events() {
    let mut library = redacting(Library::new().await);
    library.component = library.component.integrity(true);
    let builder = library.builder().sink("hook", &["*"], Collector::default());
    let (service, row) = (builder.open().await.unwrap(), RowId::new());
    let append = async |entity: Document| {
        let Service::Mongo(outbox) = &service else {
            let event = Event::named(EVENT, entity).id(row.clone());
            return service.commit(vec![event]).await;
        };
        let mut session = library.mongo().client().start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        let event = Event::created(entity).id(row.clone());
        let result = outbox.append(&mut session, event).await;
        session.commit_transaction().await.unwrap();
        result.map(|_| ())
    };
    append(entity()).await.unwrap();
    append(entity()).await.unwrap();
    // The card is removed before the comparison, so this is still the same event.
    let mut other = entity();
    other.insert("card", "4343");
    append(other).await.unwrap();
    let mut other = entity();
    other.insert("owners", vec![doc! { "email": "you@example.com" }]);
    assert!(matches!(append(other).await, Err(Error::IdTaken { .. })));
    let stored = Vec::from_iter(library.rows().await.iter().map(id));
    assert_eq!(stored, [row.to_string()]);
}

#[store_test(mongodb, sql)]
async fn invalid_redaction_path_is_reported() {
    let mut library = Library::new().await;
    library.component = library.component.redact([Redact::remove("stat.email")]);
    let result = library.builder().open().await;
    let Err(error @ Error::Component { .. }) = result else {
        panic!("open should have failed");
    };
    assert!(error.to_string().contains("\"stat.email\""), "{error}");
}
