//! Ordered outboxes, event ids and cancellation in the Rust library.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bson::{Bson, Document, doc, oid::ObjectId};
use futures::future::join_all;
use test_support::{CommitLog, TIMEOUT, eventually, id, store_test};
use toa_outbox::{
    BoxError, Cancellation, Error, Event, Message, Outbox, Redact, Result, RetryPolicy, RowId,
    SinkOptions, Transaction,
};

use super::{count, open};
use crate::common::{Library, Service};

const HOUR: Duration = Duration::from_secs(3600);

async fn ordered_fixture() -> Library {
    let mut fixture = Library::new().await.with_long_lease();
    fixture.component = fixture.component.ordered(true);
    fixture.settings.transaction_timeout = TIMEOUT;
    fixture
}

async fn emit(outbox: &Service, event: Event) -> Result<()> {
    outbox.commit(vec![event]).await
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
async fn numbered_rows(fixture: &Library, key: &str) -> Vec<Document> {
    let mut rows = fixture.rows().await;
    rows.retain(|row| row.get_str("key").is_ok_and(|it| it == key));
    rows.sort_by_key(|row| row.get_i64("seq").unwrap());
    for (row, number) in rows.iter().zip(1_i64..) {
        assert_eq!(row.get_i64("seq").unwrap(), number, "{row}");
        assert_eq!(row.get("lane"), rows[0].get("lane"), "{row}");
    }
    rows
}

#[store_test(mongodb, postgres, mysql, mariadb, core, every_store)]
async fn concurrent_writers_number_a_key_in_commit_order() {
    let fixture = ordered_fixture().await;
    let outboxes = [open(&fixture).await, open(&fixture).await];
    // Only MongoDB reveals its commit order.
    let mut commits = None;
    if fixture.store.is_mongo() {
        commits = Some(CommitLog::start(&fixture.collection()).await);
    }
    let writers = outboxes.iter().cycle().take(4).map(|outbox| async move {
        for _ in 0..5 {
            emit(outbox, placed("k")).await.unwrap();
        }
    });
    join_all(writers).await;
    let rows = numbered_rows(&fixture, "k").await;
    let ids: Vec<String> = rows.iter().map(id).collect();
    assert_eq!(ids.len(), 20);
    if let Some(commits) = commits {
        assert_eq!(ids, commits.collect(20, TIMEOUT).await);
    }
    join_all(outboxes.iter().map(Service::shutdown)).await;
}

#[store_test(mongodb, core)]
async fn unwritten_events_leave_no_gap() {
    let fixture = ordered_fixture().await;
    let service = open(&fixture).await;
    let outbox = service.mongo();
    outbox.create(doc! { "_id": "k" }, 0).await.unwrap();
    let rolled_back = outbox.transaction(async move |tx| -> Result<()> {
        tx.emit(placed("k")).await?;
        Err(Error::abort("rolled back"))
    });
    assert!(matches!(rolled_back.await, Err(Error::Aborted(_))));
    for _ in 0..2 {
        emit(&service, placed("k").id(text_id("a"))).await.unwrap();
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

    let mut session = fixture.mongo().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let staged = outbox.append(&mut session, placed("k")).await.unwrap();
    session.commit_transaction().await.unwrap();
    outbox.publish(staged.unwrap());
    outbox.terminate("k", 0).await.unwrap();

    assert_eq!(numbered_rows(&fixture, "k").await.len(), 4);
    let scheduled = doc! { "notBefore": { "$type": "date" }, "seq": null, "pending": { "$gt": 0 } };
    assert_eq!(count(&fixture, scheduled).await, 1);
    fixture.wait_published().await;
    outbox.shutdown().await;
}

#[store_test(mongodb, sql, core, every_store)]
async fn keys_are_stored_as_text() {
    let fixture = ordered_fixture().await;
    let outbox = open(&fixture).await;
    let is_mongo = fixture.store.is_mongo();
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
        // A SQL store keeps only the text.
        let texts = vec![Bson::from(key); values.len()];
        assert_eq!(originals, if is_mongo { values } else { texts });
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
        let field = if is_mongo { "ordering key" } else { "the key" };
        assert!(error.to_string().contains(field), "{error}");
    }
    emit(&outbox, placed(Bson::Null)).await.unwrap();
    let (filter, condition) = (
        doc! { "key": null, "seq": null },
        "msg_key IS NULL AND seq IS NULL",
    );
    assert_eq!(
        fixture
            .store
            .count(&fixture.outbox, filter, condition)
            .await,
        1
    );
    outbox.shutdown().await;
}

#[store_test(mongodb, sql, core)]
async fn redacted_key_is_not_stored() {
    let mut fixture = ordered_fixture().await;
    fixture.component = fixture.component.redact([Redact::hash("key")]);
    let outbox = open(&fixture).await;
    emit(&outbox, placed("secret")).await.unwrap();
    let row = fixture.rows().await.remove(0);
    assert!(row.get_str("key").unwrap().starts_with("sha256:"), "{row}");
    assert_eq!(row.get_i64("seq").unwrap(), 1);
    outbox.shutdown().await;
}

#[store_test(mongodb, core)]
async fn cancel_succeeds_only_beyond_the_transaction_lifetime() {
    let fixture = ordered_fixture().await;
    let service = open(&fixture).await;
    let outbox = service.mongo();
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
        emit(&service, event).await.unwrap();
        assert_eq!(cancel(outbox, id).await, expected, "{id}");
        assert_eq!(count(&fixture, doc! { "_id": id }).await, remaining, "{id}");
    }
    assert_eq!(cancel(outbox, "later").await, Cancellation::MayBeDelivered);

    let reused = Event::named("paid", 1).id(text_id("later"));
    emit(&service, reused.not_before(now + HOUR)).await.unwrap();
    let rolled_back = outbox.transaction(async move |tx| -> Result<()> {
        tx.cancel(&text_id("later")).await?;
        Err(Error::abort("rolled back"))
    });
    assert!(matches!(rolled_back.await, Err(Error::Aborted(_))));
    assert_eq!(count(&fixture, doc! { "_id": "later" }).await, 1);
    outbox.shutdown().await;
}

/// Without a sink, the event is held in memory until the commit.
#[store_test(mongodb, core)]
async fn cancel_finds_an_event_of_the_same_transaction() {
    let fixture = ordered_fixture().await;
    let without_sink = fixture.without_sinks().open_mongo().await;
    let keys = format!("{}_keys", fixture.outbox);
    assert!(fixture.store.tables().await.contains(&keys));
    let result = without_sink.transaction(async move |tx| {
        let event = placed("k").id(text_id("a"));
        tx.emit(event.not_before(SystemTime::now() + HOUR)).await?;
        tx.cancel(&text_id("a")).await
    });
    assert_eq!(result.await.unwrap(), Cancellation::Cancelled);
    assert_eq!(fixture.rows().await.len(), 0);
    without_sink.shutdown().await;
}

#[store_test(mongodb, sql, core)]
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
    let outbox = fixture
        .builder()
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

#[store_test(mongodb, sql, core)]
async fn invalid_handler_options_are_rejected() {
    let fixture = ordered_fixture().await;
    for (name, options, problem) in [
        ("biling", SinkOptions::key_order(), "the name of a handler"),
        ("billing", SinkOptions::commit_order(), "only key order"),
    ] {
        let builder = fixture
            .builder()
            .consume("billing", "*", |_| async { Ok(()) });
        let result = builder.handler_options(name, options).open().await;
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(problem), "{error}");
    }
}
