//! Steps that emit events from explicit transactions.

use std::{
    any::Any,
    panic::AssertUnwindSafe,
    time::{Duration, SystemTime},
};

use bson::{Document, doc};
use cucumber::{then, when};
use futures::{FutureExt, future::join_all};
use mongodb::{ClientSession, options::ReturnDocument};
use toa_outbox::{Error, Event, Outbox, RowId, StagedRow, Transaction};

use super::{change::now, json, world::TestWorld};

/// Stores a pot and emits its event.
async fn create(tx: &mut Transaction, pot: &str) -> toa_outbox::Result<()> {
    let state = doc! { "_id": pot, "_version": 1 };
    tx.entities()
        .insert_one(&state)
        .session(tx.session())
        .await?;
    tx.emit(Event::created(state)).await
}

#[when(
    regex = r#"^a transaction creates the pot "(\w+)" and then (returns an error|violates a unique index|panics)$"#
)]
async fn create_then_fail(w: &mut TestWorld, pot: String, ending: String) {
    let service = w.service().await;
    let future = service.transaction(async |tx| {
        create(tx, &pot).await?;
        match ending.as_str() {
            "returns an error" => Err(Error::abort("out of clay")),
            "panics" => panic!("the pot was dropped"),
            _ => create(tx, &pot).await,
        }
    });
    let error = match AssertUnwindSafe(future).catch_unwind().await {
        Ok(result) => result.expect_err("transaction should fail").to_string(),
        Err(panic) => panic_message(&*panic),
    };
    w.error = Some(error);
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    panic.downcast_ref::<&str>().expect("a &str").to_string()
}

#[when(regex = r#"^a transaction creates the pots "(\w+)" and "(\w+)"$"#)]
async fn create_two(w: &mut TestWorld, first: String, second: String) {
    let service = w.service().await;
    let future = service.transaction(async |tx| {
        create(tx, &first).await?;
        create(tx, &second).await
    });
    future.await.unwrap();
}

#[when(
    regex = r#"^(\d+) concurrent transactions each add 1 to the temperature of the pot "(\w+)"$"#
)]
async fn increment(w: &mut TestWorld, count: usize, pot: String) {
    let service = w.service().await;
    let handles = (0..count).map(|_| tokio::spawn(increment_once(service.clone(), pot.clone())));
    join_all(handles)
        .await
        .into_iter()
        .for_each(|task| task.unwrap());
}

async fn increment_once(service: Outbox, pot: String) {
    let future = service.transaction(async move |tx| {
        let pots = tx.entities();
        let update = doc! { "$inc": { "temperature": 1 } };
        let query = pots.find_one_and_update(doc! { "_id": &pot }, update);
        let query = query.return_document(ReturnDocument::After);
        let state: Option<Document> = query.session(tx.session()).await?;
        let origin = doc! { "_id": &pot };
        tx.emit(Event::changed(origin, state.expect("the pot")))
            .await
    });
    future.await.unwrap();
}

#[when(
    regex = r#"^a caller-managed transaction creates the pot "(\w+)"(?:,| and) (commits and publishes|commits|aborts)$"#
)]
async fn manual_transaction(w: &mut TestWorld, pot: String, ending: String) {
    let service = w.service().await;
    let mut session = service.entities().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let written = append(&service, &mut session, &pot).await;
    if ending == "aborts" {
        session.abort_transaction().await.unwrap();
        return;
    }
    session.commit_transaction().await.unwrap();
    if ending == "commits and publishes" {
        service.publish(written);
    }
}

async fn append(service: &Outbox, session: &mut ClientSession, pot: &str) -> StagedRow {
    let state = doc! { "_id": pot, "_version": 1 };
    service
        .entities()
        .insert_one(&state)
        .session(&mut *session)
        .await
        .unwrap();
    let written = service
        .append(session, Event::created(state))
        .await
        .unwrap();
    written.expect("a row")
}

#[when(
    regex = r#"^the event (\{.*\}) is written with the id "(\w+)"(?: by (\d+) tasks)?(, expecting an error)?$"#
)]
async fn write_with_id(w: &mut TestWorld, state: String, id: String, tasks: String, fails: String) {
    let service = w.service().await;
    let event = Event::created(json::document(&state)).id(RowId::Text(id));
    let tasks = tasks.parse().unwrap_or(1);
    let handles = (0..tasks).map(|_| tokio::spawn(write(service.clone(), event.clone())));
    let results = join_all(handles).await;
    let result = results.into_iter().map(|task| task.unwrap()).collect();
    w.check_result::<Vec<()>>(result, &fails);
}

#[when(
    regex = r#"^the event (\{.*\}) is scheduled with a delay of (\d+) ms(, expecting an error)?$"#
)]
async fn write_scheduled(w: &mut TestWorld, state: String, ms: u64, fails: String) {
    let service = w.service().await;
    let state = json::document(&state);
    let pot = state.get_str("_id").unwrap().to_owned();
    let earliest = now() + ms as i64;
    let due_at = SystemTime::now() + Duration::from_millis(ms);
    let event = Event::created(state).not_before(due_at);
    let result = write(service, event).await;
    if w.check_result(result, &fails).is_some() {
        let row = w.rows().find_one(doc! { "event.state._id": &pot }).await;
        let row = row.unwrap().expect("a row");
        assert!(row.get_i64("pending").unwrap() >= earliest);
        w.seeds.insert(pot, row);
    }
}

async fn write(service: Outbox, event: Event) -> toa_outbox::Result<()> {
    service
        .transaction(async move |tx| tx.emit(event.clone()).await)
        .await
}

#[when(
    regex = r#"^a transaction gets a conflict on the id "(\w+)", then writes (\{.*\}) with a generated id$"#
)]
async fn recover_from_duplicate_id(w: &mut TestWorld, id: String, state: String) {
    let service = w.service().await;
    let event = Event::created(json::document(&state));
    let future = service.transaction(async move |tx| {
        let duplicate = event.clone().id(RowId::Text(id.clone()));
        let error = tx.emit(duplicate).await.unwrap_err();
        assert!(matches!(error, Error::IdTaken { .. }), "{error}");
        assert!(!error.is_retryable());
        tx.emit(event.clone()).await
    });
    future.await.unwrap();
}

#[then("the error reports the row size and the size limit")]
fn assert_too_large(w: &mut TestWorld) {
    let error = w.error.take().expect("an earlier step should have failed");
    let size = error
        .split_whitespace()
        .find_map(|word| word.parse::<usize>().ok());
    assert!(size.is_some_and(|size| size > 16 * 1024 * 1024), "{error}");
    assert!(error.contains("16760832"), "{error}");
}
