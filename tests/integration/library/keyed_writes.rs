//! Ordered outboxes, event ids and cancellation in the Rust library.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bson::{Bson, Document, doc, oid::ObjectId};
use futures::{TryStreamExt, future::join_all};
use test_support::{CommitLog, eventually, id};
use toa_outbox::{
    BoxError, Builder, Cancellation, Error, Event, Message, Outbox, Redact, Result, RetryPolicy,
    RowId, SinkOptions, Transaction,
};

use crate::library::fixture::{Fixture, TIMEOUT};

const HOUR: Duration = Duration::from_secs(3600);

async fn ordered_fixture() -> Fixture {
    let mut fixture = Fixture::shared().await.with_long_lease();
    fixture.component = fixture.component.clone().ordered(true);
    fixture.settings.amqp.clear();
    fixture.settings.transaction_timeout = TIMEOUT;
    fixture
}

fn builder(fixture: &Fixture) -> Builder<mongodb::Database> {
    let (component, settings) = (fixture.component.clone(), fixture.settings.clone());
    Outbox::builder(&fixture.database, component, settings)
}

/// Opens the outbox with a handler that accepts everything, so that rows are written.
async fn open(fixture: &Fixture) -> Outbox {
    let builder = builder(fixture).consume("billing", "*", |_| async { Ok(()) });
    builder.open().await.unwrap()
}

async fn emit(outbox: &Outbox, event: Event) -> Result<()> {
    let body = async move |tx: &mut Transaction| tx.emit(event.clone()).await;
    outbox.transaction(body).await
}

async fn cancel(outbox: &Outbox, id: &str) -> Cancellation {
    let id = text_id(id);
    let body = async move |tx: &mut Transaction| tx.cancel(&id).await;
    outbox.transaction(body).await.unwrap()
}

fn text_id(id: &str) -> RowId {
    RowId::Text(id.to_owned())
}

fn placed(key: impl Into<Bson>) -> Event {
    Event::named("placed", doc! {}).key(key)
}

/// Returns the rows of `key`, after checking that they are numbered from 1 and share a lane.
async fn numbered_rows(fixture: &Fixture, key: &str) -> Vec<Document> {
    let collection = fixture.rows();
    let query = collection.find(doc! { "key": key }).sort(doc! { "seq": 1 });
    let rows: Vec<Document> = query.await.unwrap().try_collect().await.unwrap();
    for (row, number) in rows.iter().zip(1_i64..) {
        assert_eq!(row.get_i64("seq").unwrap(), number, "{row}");
        assert_eq!(row.get("lane"), rows[0].get("lane"), "{row}");
    }
    rows
}

#[tokio::test]
async fn concurrent_writers_number_a_key_in_commit_order() {
    let fixture = ordered_fixture().await;
    let outboxes = [open(&fixture).await, open(&fixture).await];
    let commits = CommitLog::start(&fixture.rows()).await;
    let writers = outboxes.iter().cycle().take(4).map(|outbox| async move {
        for _ in 0..5 {
            emit(outbox, placed("k")).await.unwrap();
        }
    });
    join_all(writers).await;
    let rows = numbered_rows(&fixture, "k").await;
    let ids: Vec<String> = rows.iter().map(id).collect();
    assert_eq!(ids, commits.collect(20, TIMEOUT).await);
    join_all(outboxes.iter().map(Outbox::shutdown)).await;
}

#[tokio::test]
async fn unwritten_events_leave_no_gap() {
    let fixture = ordered_fixture().await;
    let outbox = open(&fixture).await;
    outbox.create(doc! { "_id": "k" }, 0).await.unwrap();
    let rolled_back = outbox.transaction(async move |tx| -> Result<()> {
        tx.emit(placed("k")).await?;
        Err(Error::abort("rolled back"))
    });
    assert!(matches!(rolled_back.await, Err(Error::Aborted(_))));
    for _ in 0..2 {
        emit(&outbox, placed("k").id(text_id("a"))).await.unwrap();
    }
    let recovered = outbox.transaction(async move |tx| {
        let different = Event::named("paid", 1).key("k").id(text_id("a"));
        let result = tx.emit(different).await;
        assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
        let huge = Event::named("paid", "x".repeat(16 * 1024 * 1024)).key("k");
        let result = tx.emit(huge).await;
        assert!(matches!(result, Err(Error::TooLarge { .. })), "{result:?}");
        tx.emit(placed("k").not_before(SystemTime::UNIX_EPOCH))
            .await
    });
    recovered.await.unwrap();

    let mut session = fixture.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let staged = outbox.append(&mut session, placed("k")).await.unwrap();
    session.commit_transaction().await.unwrap();
    outbox.publish(staged.unwrap());
    outbox.terminate("k", 0).await.unwrap();

    assert_eq!(numbered_rows(&fixture, "k").await.len(), 4);
    let scheduled = doc! { "notBefore": { "$type": "date" }, "seq": null, "pending": { "$gt": 0 } };
    assert_eq!(fixture.count(scheduled).await, 1);
    fixture.drained().await;
    outbox.shutdown().await;
}

#[tokio::test]
async fn keys_are_stored_as_text() {
    let fixture = ordered_fixture().await;
    let outbox = open(&fixture).await;
    let (hex, uuid) = (
        "65f0c0ffee0000000000abcd",
        "0190163d-8694-739b-8f0c-1d3a9d2b6c11",
    );
    let forms: [(&str, Vec<Bson>); 4] = [
        ("7", vec![7.into(), 7_i64.into(), 7.0.into(), "7".into()]),
        ("0", vec![Bson::Double(-0.0)]),
        (hex, vec![ObjectId::parse_str(hex).unwrap().into()]),
        (uuid, vec![bson::Uuid::parse_str(uuid).unwrap().into()]),
    ];
    for (key, values) in forms {
        for value in &values {
            emit(&outbox, placed(value.clone())).await.unwrap();
        }
        let rows = numbered_rows(&fixture, key).await;
        let events = rows.iter().map(|row| row.get_document("event").unwrap());
        let originals: Vec<Bson> = events.map(|it| it.get("key").unwrap().clone()).collect();
        assert_eq!(originals, values);
    }
    let invalid: [Bson; 5] = [
        "".into(),
        "é".repeat(128).into(),
        Bson::Double(1.5),
        Bson::Double(1e16),
        doc! { "a": 1 }.into(),
    ];
    for value in invalid {
        let error = emit(&outbox, placed(value)).await.unwrap_err();
        assert!(error.to_string().contains("ordering key"), "{error}");
    }
    emit(&outbox, placed(Bson::Null)).await.unwrap();
    assert_eq!(fixture.count(doc! { "key": null, "seq": null }).await, 1);
    outbox.shutdown().await;
}

#[tokio::test]
async fn redacted_key_is_not_stored() {
    let mut fixture = ordered_fixture().await;
    fixture.component = fixture.component.clone().redact([Redact::hash("key")]);
    let outbox = open(&fixture).await;
    emit(&outbox, placed("secret")).await.unwrap();
    let hashed = doc! { "key": { "$regex": "^sha256:" }, "seq": 1 };
    assert_eq!(fixture.count(hashed).await, 1);
    outbox.shutdown().await;
}

#[tokio::test]
async fn cancel_succeeds_only_beyond_the_transaction_lifetime() {
    let fixture = ordered_fixture().await;
    let outbox = open(&fixture).await;
    let now = SystemTime::now();
    // Beyond the lifetime limit of 60 seconds, but within the time the server takes to enforce it.
    let soon = now + Duration::from_secs(85);
    for (id, time, expected, remaining) in [
        ("later", Some(now + HOUR), Cancellation::Cancelled, 0),
        ("soon", Some(soon), Cancellation::MayBeDelivered, 0),
        ("due", Some(now - HOUR), Cancellation::MayBeDelivered, 1),
        ("unscheduled", None, Cancellation::MayBeDelivered, 1),
    ] {
        let mut event = placed("k").id(text_id(id));
        if let Some(time) = time {
            event = event.not_before(time);
        }
        emit(&outbox, event).await.unwrap();
        assert_eq!(cancel(&outbox, id).await, expected, "{id}");
        assert_eq!(fixture.count(doc! { "_id": id }).await, remaining, "{id}");
    }
    assert_eq!(cancel(&outbox, "later").await, Cancellation::MayBeDelivered);

    let reused = Event::named("paid", 1).id(text_id("later"));
    emit(&outbox, reused.not_before(now + HOUR)).await.unwrap();
    let rolled_back = outbox.transaction(async move |tx| -> Result<()> {
        tx.cancel(&text_id("later")).await?;
        Err(Error::abort("rolled back"))
    });
    assert!(matches!(rolled_back.await, Err(Error::Aborted(_))));
    assert_eq!(fixture.count(doc! { "_id": "later" }).await, 1);
    outbox.shutdown().await;
}

/// Without a sink, the event is held in memory until the commit.
#[tokio::test]
async fn cancel_finds_an_event_of_the_same_transaction() {
    let mut fixture = ordered_fixture().await;
    let variable = format!("TOA_EVENTS_{}_POTS", fixture.namespace()).to_uppercase();
    let events = &mut fixture.settings.events;
    events.insert(variable.replace(['-', '.'], "_"), Vec::new());
    let without_sink = builder(&fixture).open().await.unwrap();
    let collections = fixture.database.list_collection_names().await.unwrap();
    assert!(collections.contains(&format!("{}_keys", fixture.rows().name())));
    let result = without_sink.transaction(async move |tx| {
        let event = placed("k").id(text_id("a"));
        tx.emit(event.not_before(SystemTime::now() + HOUR)).await?;
        tx.cancel(&text_id("a")).await
    });
    assert_eq!(result.await.unwrap(), Cancellation::Cancelled);
    assert_eq!(fixture.count(doc! {}).await, 0);
    without_sink.shutdown().await;
}

#[tokio::test]
async fn key_ordered_handler_waits_for_a_failed_event() {
    let fixture = ordered_fixture().await;
    let calls = Arc::new(Mutex::new(Vec::<i32>::new()));
    let log = calls.clone();
    let handler = move |message: Message| {
        let log = log.clone();
        async move {
            let mut log = log.lock().unwrap();
            log.push(message.payload()?);
            if log.len() == 1 {
                return Err(BoxError::from("the first call fails"));
            }
            Ok(())
        }
    };
    let retry = RetryPolicy::schedule([Duration::from_millis(500)]);
    let outbox = builder(&fixture)
        .consume("billing", "*", handler)
        .handler_options("billing", SinkOptions::key_order().retry(retry));
    let outbox = outbox.open().await.unwrap();
    for step in 1..=3 {
        let event = Event::named("step", step).key("k");
        emit(&outbox, event).await.unwrap();
    }
    eventually(TIMEOUT, "all events are handled", async || {
        calls.lock().unwrap().len() >= 4
    })
    .await;
    outbox.shutdown().await;
    assert_eq!(*calls.lock().unwrap(), [1, 1, 2, 3]);
}

#[tokio::test]
async fn invalid_handler_options_are_rejected() {
    let fixture = ordered_fixture().await;
    for (name, options, problem) in [
        ("biling", SinkOptions::key_order(), "the name of a handler"),
        ("billing", SinkOptions::commit_order(), "only key order"),
    ] {
        let builder = builder(&fixture).consume("billing", "*", |_| async { Ok(()) });
        let result = builder.handler_options(name, options).open().await;
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(problem), "{error}");
    }
}
