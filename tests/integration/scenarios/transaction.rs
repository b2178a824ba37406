//! Steps that emit events from explicit transactions.

use std::{
    any::Any,
    panic::AssertUnwindSafe,
    time::{Duration, SystemTime},
};

use bson::doc;
use cucumber::{then, when};
use futures::{FutureExt, future::join_all};
use mongodb::ClientSession;
use test_support::now_millis;
use toa_outbox::{Event, Outbox, RowId, StagedRow};

use super::{
    instance::{Instance, Operation},
    json,
    world::TestWorld,
};

fn create(pot: &str) -> Operation {
    Operation::Create(doc! { "_id": pot, "_version": 1 })
}

#[when(
    regex = r#"^a transaction creates the pot "(\w+)" and then (returns an error|violates a unique index|panics)$"#
)]
async fn create_then_fail(w: &mut TestWorld, pot: String, ending: String) {
    let service = w.service().await;
    let ending = match ending.as_str() {
        "returns an error" => Operation::Fail,
        "panics" => Operation::Panic,
        _ => create(&pot),
    };
    let future = service.transaction(vec![create(&pot), ending]);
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
    let operations = vec![create(&first), create(&second)];
    w.service().await.transaction(operations).await.unwrap();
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

async fn increment_once(service: Instance, pot: String) {
    let operations = vec![Operation::Increment(pot)];
    service.transaction(operations).await.unwrap();
}

#[when(
    regex = r#"^a caller-managed transaction creates the pot "(\w+)"(?:,| and) (commits and publishes|commits|aborts)$"#
)]
async fn manual_transaction(w: &mut TestWorld, pot: String, ending: String) {
    let service = w.service().await;
    match service {
        Instance::Mongo(outbox) => run_session(&outbox, &pot, &ending).await,
        Instance::Sql(sql) => {
            let mut tx = sql.begin().await;
            tx.apply(create(&pot)).await.unwrap();
            if ending == "aborts" {
                return tx.rollback().await;
            }
            tx.commit().await;
            if ending == "commits and publishes" {
                sql.nudge();
            }
        }
    }
}

#[when(
    regex = r#"^a transaction creates the pot "(\w+)", nudges the relay and then (commits|aborts)$"#
)]
async fn nudge_early(w: &mut TestWorld, pot: String, ending: String) {
    let Instance::Sql(sql) = w.service().await else {
        panic!("this step needs the tag @sql");
    };
    let mut tx = sql.begin().await;
    tx.apply(create(&pot)).await.unwrap();
    sql.nudge();
    // The round trip to the broker gives the relay time to poll.
    w.consumer().flush().await;
    assert!(w.consumer().unread().is_empty());
    if ending == "commits" {
        tx.commit().await;
    } else {
        tx.rollback().await;
    }
}

async fn run_session(service: &Outbox, pot: &str, ending: &str) {
    let mut session = service.entities().client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let written = append(service, &mut session, pot).await;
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
    let event = service.created(json::document(&state)).id(RowId::Text(id));
    let tasks = tasks.parse().unwrap_or(1);
    let handles = (0..tasks).map(|_| tokio::spawn(write(service.clone(), event.clone())));
    let results = join_all(handles).await;
    let result: toa_outbox::Result<()> = results.into_iter().try_for_each(|task| task.unwrap());
    w.check_result(result, &fails);
}

#[when(
    regex = r#"^the event (\{.*\}) is scheduled with a delay of (\d+) ms(, expecting an error)?$"#
)]
async fn write_scheduled(w: &mut TestWorld, state: String, ms: u64, fails: String) {
    let service = w.service().await;
    let state = json::document(&state);
    let pot = state.get_str("_id").unwrap().to_owned();
    let earliest = now_millis() + ms as i64;
    let due_at = SystemTime::now() + Duration::from_millis(ms);
    let event = service.created(state).not_before(due_at);
    let result = write(service, event).await;
    if w.check_result(result, &fails).is_some() {
        let row = w.latest_row(&pot).await.expect("a row");
        assert!(row.get_i64("pending").unwrap() >= earliest);
        w.seeds.insert(pot, row);
    }
}

async fn write(service: Instance, event: Event) -> toa_outbox::Result<()> {
    service.transaction(vec![Operation::Emit(event)]).await
}

#[when(
    regex = r#"^a transaction gets a conflict on the id "(\w+)", then writes (\{.*\}) with a generated id$"#
)]
async fn recover_from_duplicate_id(w: &mut TestWorld, id: String, state: String) {
    let service = w.service().await;
    let event = service.created(json::document(&state));
    let duplicate = event.clone().id(RowId::Text(id));
    let operations = vec![Operation::EmitConflict(duplicate), Operation::Emit(event)];
    service.transaction(operations).await.unwrap();
}

#[when(
    regex = r"^an (entity change|event of 17 MB|event with an invalid name) is emitted, expecting an error$"
)]
async fn write_invalid(w: &mut TestWorld, kind: String) {
    let event = match kind.as_str() {
        "entity change" => Event::created(doc! { "_id": "blue" }),
        "event of 17 MB" => Event::named("created", "x".repeat(17_000_000)),
        _ => Event::named("not a name", 1),
    };
    let result = write(w.service().await, event).await;
    w.check_result(result, "expecting an error");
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
