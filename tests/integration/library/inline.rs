//! Inline publishing on a standalone MongoDB: no row is stored, and a write waits for the sinks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use test_support::{Mongo, Reply, WebhookServer, eventually};
use toa_outbox::{BatchError, Error, Event, Http, Message, Outbox, Outcome, Sink};
use tokio::time::timeout;

use crate::library::fixture::{Fixture, TIMEOUT};

/// Long enough for a rejection, but much shorter than the timeout of an inline publish.
const CREATE_TIMEOUT: Duration = Duration::from_secs(15);

/// Rejects and counts every message.
struct RejectingSink(Arc<AtomicUsize>);

impl Sink for RejectingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.0.fetch_add(batch.len(), Relaxed);
        let rejection = Outcome::Reject("no such account".into());
        Ok(vec![rejection; batch.len()])
    }
}

async fn open_standalone(mongo: &Mongo, sink: impl Sink) -> Outbox {
    let mut fixture = Fixture::new(&mongo.uri(), "amqp://127.0.0.1:1").await;
    fixture.settings.amqp.clear();
    let builder = Outbox::builder(&fixture.database, fixture.component, fixture.settings);
    builder
        .sink("till", ["*.created"], sink)
        .open()
        .await
        .unwrap()
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn inline_rejection_is_not_retried() {
    let mongo = Mongo::standalone().await;
    let sent = Arc::new(AtomicUsize::new(0));
    let outbox = open_standalone(&mongo, RejectingSink(sent.clone())).await;
    let result = timeout(CREATE_TIMEOUT, outbox.create(doc! {}, doc! {})).await;
    assert_eq!(sent.load(Relaxed), 1, "{result:?}");
    assert!(result.is_ok_and(|result| result.is_err()));

    let entities = outbox.entities();
    let database = entities.client().database(&entities.namespace().db);
    let stats = database.collection::<Document>("outbox_stats");
    eventually(TIMEOUT, "the failure is counted", async || {
        let filter = doc! { "_id.sink": "till", "delivered": 0, "failed": 1 };
        stats.count_documents(filter).await.unwrap() == 1
    })
    .await;
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn inline_webhook_recovers_after_410() {
    let (mongo, server) = (Mongo::standalone().await, WebhookServer::start().await);
    let http = Http::builder(server.url("/")).build().unwrap();
    let outbox = open_standalone(&mongo, http).await;
    server.respond_with(|_| Reply::status(410));
    // The result of this write is irrelevant.
    let _ = timeout(
        CREATE_TIMEOUT,
        outbox.create(doc! { "material": "clay" }, doc! {}),
    )
    .await;
    assert!(!server.requests_with_status(410).is_empty());
    server.respond_with(|_| Reply::status(204));
    let result = timeout(
        CREATE_TIMEOUT,
        outbox.create(doc! { "material": "iron" }, doc! {}),
    )
    .await;
    assert!(matches!(result, Ok(Ok(_))), "{result:?}");
    assert!(
        server
            .requests_with_status(204)
            .iter()
            .any(|request| request.text().contains("iron"))
    );
}

#[tokio::test]
async fn uninitiated_replica_set_is_not_standalone() {
    let mongo = Mongo::standalone_with(&["--replSet", "rs0"]).await;
    let fixture = Fixture::without_groups(&mongo.uri(), "amqp://127.0.0.1:1").await;
    let open = || {
        Outbox::open(
            &fixture.database,
            fixture.component.clone(),
            fixture.settings.clone(),
        )
    };
    let Err(error) = open().await else {
        panic!("open should have failed");
    };
    assert!(matches!(error, Error::Store { .. }), "{error}");
    assert!(error.to_string().contains("rs.initiate()"), "{error}");

    let member = doc! { "_id": 0, "host": format!("127.0.0.1:{}", mongo.port()) };
    let set = doc! { "_id": "rs0", "members": [member] };
    let initiate = mongo.admin_command(doc! { "replSetInitiate": set });
    initiate.await.unwrap();
    let outbox = eventually(TIMEOUT, "open succeeds", async || open().await.ok()).await;
    outbox.create(doc! {}, 1).await.unwrap();
    assert_eq!(fixture.count(doc! {}).await, 1);
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn append_fails_on_standalone_server() {
    let mongo = Mongo::standalone().await;
    let outbox = open_standalone(&mongo, RejectingSink(Arc::default())).await;
    let mut session = mongo.client().await.start_session().await.unwrap();
    let event = Event::created(doc! { "_id": 1 });
    let error = outbox.append(&mut session, event).await.err();
    assert!(
        matches!(error, Some(Error::Unsupported { .. })),
        "{error:?}"
    );
}

#[tokio::test]
#[ignore = "starts its own servers"]
async fn transaction_cannot_mix_inline_and_relayed_outboxes() {
    let mongo = Mongo::standalone().await;
    let inline = open_standalone(&mongo, RejectingSink(Arc::default())).await;
    let relayed = Fixture::shared().await.open().await;
    for (own, other) in [(&relayed, &inline), (&inline, &relayed)] {
        let event = Event::created(doc! { "_id": 1 });
        let result = own.transaction(async |tx| tx.emit_to(other, event.clone()).await);
        let error = result.await.unwrap_err();
        assert!(error.to_string().contains("standalone"), "{error}");
    }
}
