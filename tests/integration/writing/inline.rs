//! Inline publishing on a standalone MongoDB: no row is stored, and a write waits for the sinks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bson::{Document, doc};
use test_support::{Fixture, Mongo, Reply, TIMEOUT, WebhookServer, eventually, shared, store_test};
use toa_outbox::{BacklogLimit, BatchError, Error, Event, Http, Message, Outbox, Outcome, Sink};
use tokio::time::timeout;

use super::open;
use crate::common::Library;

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

async fn standalone() -> Library {
    let mongo = shared("standalone-mongodb", Mongo::standalone()).await;
    Library::on(&Fixture::on_mongo(&mongo.uri()).await)
}

async fn open_standalone(sink: impl Sink) -> Outbox {
    let builder = standalone()
        .await
        .builder()
        .sink("till", &["*.created"], sink);
    builder.open().await.unwrap().mongo().clone()
}

#[store_test(mongodb, nightly)]
async fn inline_rejection_is_not_retried() {
    let sent = Arc::new(AtomicUsize::new(0));
    let outbox = open_standalone(RejectingSink(sent.clone())).await;
    let result = timeout(CREATE_TIMEOUT, outbox.create(doc! {}, doc! {})).await;
    assert_eq!(sent.load(Relaxed), 1, "{result:?}");
    // The entity is saved, so a retry would create another.
    let error = result.unwrap().unwrap_err();
    assert!(matches!(error, Error::NotPublished { .. }), "{error}");
    assert!(!error.is_retryable());

    let entities = outbox.entities();
    let database = entities.client().database(&entities.namespace().db);
    let stats = database.collection::<Document>("outbox_stats");
    eventually(TIMEOUT, "the failure is counted", async || {
        let filter = doc! { "_id.sink": "till", "delivered": 0, "failed": 1 };
        stats.count_documents(filter).await.unwrap() == 1
    })
    .await;
}

#[store_test(mongodb, nightly)]
async fn inline_webhook_recovers_after_410() {
    let server = WebhookServer::start().await;
    let http = Http::builder(server.url("/")).build().unwrap();
    let outbox = open_standalone(http).await;
    let create = |material| {
        timeout(
            CREATE_TIMEOUT,
            outbox.create(doc! { "material": material }, 1),
        )
    };
    server.respond_with(|_| Reply::status(410));
    // The result of this write is irrelevant.
    let _ = create("clay").await;
    assert!(!server.requests_with_status(410).is_empty());
    server.respond_with(|_| Reply::status(204));
    let result = create("iron").await;
    assert!(matches!(result, Ok(Ok(_))), "{result:?}");
    let requests = server.requests_with_status(204);
    assert!(requests.iter().any(|it| it.text().contains("iron")));
}

#[store_test(mongodb, nightly)]
async fn writer_is_refused_on_standalone_server() {
    let library = standalone().await;
    let writer = Outbox::writer(
        library.mongo(),
        library.bare_component(),
        library.settings.clone(),
    );
    let error = writer.await.unwrap_err();
    assert!(matches!(error, Error::Unsupported { .. }), "{error:?}");
}

#[store_test(mongodb, nightly)]
async fn append_fails_on_standalone_server() {
    let outbox = open_standalone(RejectingSink(Arc::default())).await;
    let mut session = outbox.entities().client().start_session().await.unwrap();
    let event = Event::created(doc! { "_id": 1 });
    let error = outbox.append(&mut session, event).await.err();
    assert!(
        matches!(error, Some(Error::Unsupported { .. })),
        "{error:?}"
    );
}

#[store_test(mongodb, nightly)]
async fn transaction_cannot_mix_inline_and_relayed_outboxes() {
    let inline = open_standalone(RejectingSink(Arc::default())).await;
    let relayed = open(&Library::new().await).await.mongo().clone();
    for (own, other) in [(&relayed, &inline), (&inline, &relayed)] {
        let event = Event::created(doc! { "_id": 1 });
        let result = own.transaction(async |tx| tx.emit_to(other, event.clone()).await);
        let error = result.await.unwrap_err();
        assert!(error.to_string().contains("standalone"), "{error}");
    }
}

#[store_test(mongodb, nightly)]
async fn limit_is_ignored_on_standalone_server() {
    let mut fixture = standalone().await.with_broker().await;
    fixture.settings.backlog_limit = Some(BacklogLimit::Rows(1));
    let outbox = fixture.open_mongo().await;
    for _ in 0..3 {
        outbox.create(doc! {}, 1).await.unwrap();
    }
}

#[store_test(mongodb)]
async fn uninitiated_replica_set_is_not_standalone() {
    let mongo = Mongo::standalone_with(&["--replSet", "rs0"]).await;
    let mut fixture = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    fixture.settings.amqp = vec!["amqp://127.0.0.1:1".into()];
    let open = || fixture.builder().open();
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
    outbox.mongo().create(doc! {}, 1).await.unwrap();
    assert_eq!(fixture.rows().await.len(), 1);
}
