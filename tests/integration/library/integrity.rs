//! Integrity digests and redaction.

use bson::{Document, doc};
use test_support::{Mongo, TestConsumer, id, servers};
use toa_outbox::{Error, Event, Outbox, Redact, RowId};

use crate::{
    library::fixture::{Fixture, TIMEOUT},
    log::LogCapture,
};

const KEY: &str = "a key of sixteen";

fn ids(consumer: &TestConsumer) -> Vec<String> {
    let received = consumer.received();
    let mut ids: Vec<String> = received
        .iter()
        .map(|delivery| delivery.message_id.clone())
        .collect();
    ids.sort();
    ids
}

#[tokio::test]
async fn tampered_row_is_withheld_without_blocking_others() {
    let log = LogCapture::start();
    let mut fixture = Fixture::shared().await;
    fixture.component = fixture.component.clone().integrity(true);
    fixture.settings.defer = true;
    let created = fixture.consume("created").await;
    let outbox = fixture.open_manual(|builder| builder).await;
    for material in ["glass", "tin"] {
        outbox
            .create(doc! { "material": material }, doc! {})
            .await
            .unwrap();
    }
    // Tamper inside the writing transaction, so that the relay never sees the original row.
    outbox
        .transaction(async |tx| {
            tx.emit(Event::created(doc! { "material": "clay" })).await?;
            let filter = doc! { "event.state.material": "clay" };
            let update = doc! { "$set": { "event.state.material": "gold" } };
            let rows = fixture.rows();
            rows.update_one(filter, update)
                .session(tx.session())
                .await?;
            Ok::<_, Error>(())
        })
        .await
        .unwrap();
    // A row without a digest, as written by an instance that has integrity checks disabled.
    fixture.seed(1, |_, _| {}).await;
    let intact = fixture
        .ids(doc! { "event.state.material": { "$ne": "gold" } })
        .await;
    outbox.run_once().await.unwrap();
    let edited = fixture.ids(doc! { "event.state.material": "gold" }).await;
    let lines = log.crate_lines(edited.iter().next().unwrap());
    assert!(lines.iter().any(|line| line.starts_with("ERROR")));
    created.wait_for(3, TIMEOUT).await;
    assert!(ids(&created).iter().all(|id| intact.contains(id)));
    // Another poll delivers nothing new.
    outbox.run_once().await.unwrap();
    assert_eq!(created.count(), 3);
    fixture.drained_to(1).await;
    // The row is delivered once its original content is restored.
    fixture
        .rows()
        .update_one(
            doc! { "published": false },
            doc! { "$set": { "event.state.material": "clay" } },
        )
        .await
        .unwrap();
    outbox.run_once().await.unwrap();
    created.wait_for(4, TIMEOUT).await;
    fixture.drained().await;
}

fn redactions() -> [Redact; 3] {
    [
        Redact::remove("state.card"),
        Redact::hash("state.owners.email").key(KEY),
        Redact::remove("input"),
    ]
}

fn entity() -> Document {
    doc! { "_id": "blue", "card": "4242", "owners": [{ "email": "me@example.com" }] }
}

/// Creates and updates an entity, and returns the two published message bodies.
async fn publish_changes(fixture: &Fixture, outbox: &Outbox) -> Vec<serde_json::Value> {
    let (created, updated) = (
        fixture.consume("created").await,
        fixture.consume("updated").await,
    );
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
    let stored = outbox.entities().find_one(doc! { "card": "4242" });
    assert!(stored.await.unwrap().is_some());
    let body =
        |consumer: &TestConsumer| serde_json::from_slice(&consumer.received()[0].body).unwrap();
    vec![body(&created), body(&updated)]
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn redacted_fields_are_never_stored_or_published() {
    let mut live = Fixture::shared().await;
    live.component = live.component.clone().redact(redactions()).integrity(true);
    let immediate = publish_changes(&live, &live.open().await).await;
    live.drained().await;
    let rows = live.count(doc! {}).await;
    let redacted = live.count(doc! {
        "event.state.card": null, "event.origin.card": null, "event.input": null,
        "event.state.owners.email": { "$regex": "^hmac-sha256:[0-9a-f]{64}$" },
    });
    assert_eq!((rows, redacted.await), (2, 2));

    let mut deferred = Fixture::shared().await;
    deferred.component = deferred.component.clone().redact(redactions());
    deferred.settings.defer = true;
    let polled = publish_changes(&deferred, &deferred.open().await).await;
    assert_eq!(immediate, polled);

    let mongo = Mongo::standalone().await;
    let mut standalone = Fixture::new(&mongo.uri(), &servers().await.rabbit.uri()).await;
    standalone.component = standalone.component.clone().redact(redactions());
    let inline = publish_changes(&standalone, &standalone.open().await).await;
    assert_eq!(immediate, inline);
    assert!(!format!("{immediate:?}").contains("4242") && !format!("{immediate:?}").contains('@'));
}

#[tokio::test]
async fn idempotent_append_compares_redacted_events() {
    let mut fixture = Fixture::shared().await;
    fixture.component = fixture
        .component
        .clone()
        .redact(redactions())
        .integrity(true);
    let outbox = fixture.open().await;
    let row = RowId::new();
    let append = async |entity: Document| {
        let mut session = fixture.database.client().start_session().await.unwrap();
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
    let stored = fixture.rows().find_one(doc! {}).await.unwrap().unwrap();
    assert_eq!(
        (id(&stored), fixture.count(doc! {}).await),
        (row.to_string(), 1)
    );
}

#[tokio::test]
async fn invalid_redaction_path_is_reported() {
    let fixture = Fixture::shared().await;
    let component = fixture
        .component
        .clone()
        .redact([Redact::remove("stat.email")]);
    let result = Outbox::open(&fixture.database, component, fixture.settings.clone()).await;
    let Err(error @ Error::Component { .. }) = result else {
        panic!("open should have failed");
    };
    assert!(error.to_string().contains("\"stat.email\""), "{error}");
}
