//! Steps that create or change a single pot.

use bson::{Bson, Document, doc};
use cucumber::{gherkin::Step, then, when};

use super::{
    json,
    world::{TIMEOUT, TestWorld},
};

pub fn now() -> i64 {
    bson::DateTime::now().timestamp_millis()
}

pub fn pot_state(pot: &str, fields: Document) -> Document {
    let mut state = doc! { "_id": pot };
    state.extend(fields);
    state
}

#[when(
    regex = r#"^the pot "(\w+)" is created(?: with (\{.*?\}))?(?: and the input (\{.*\}))?(, expecting an error)?$"#
)]
async fn create(w: &mut TestWorld, pot: String, fields: String, input: String, fails: String) {
    let service = w.service().await;
    let state = pot_state(&pot, json::or_empty(&fields));
    let before = now();
    let result = service.create(state, json::or_null(&input)).await;
    w.write_window = (before, now());
    w.pot = pot;
    w.check_result(result, &fails);
}

#[when(regex = r#"^the pot "(\w+)" is created with these fields:$"#)]
async fn create_with(w: &mut TestWorld, pot: String, step: &Step) {
    let rows = step.table.as_ref().expect("a table").rows.iter().skip(1);
    w.fields = rows
        .clone()
        .map(|row| (row[0].clone(), json::value(&row[2])))
        .collect();
    let fields = rows
        .map(|row| (row[0].clone(), json::bson(&row[1])))
        .collect();
    w.service()
        .await
        .create(pot_state(&pot, fields), Bson::Null)
        .await
        .unwrap();
}

#[when(regex = r#"^the pot "(\w+)" is being created$"#)]
async fn spawn_create(w: &mut TestWorld, pot: String) {
    let service = w.service().await;
    w.task = Some(tokio::spawn(async move {
        service
            .create(pot_state(&pot, doc! {}), Bson::Null)
            .await
            .unwrap();
    }));
}

#[then("the operation is still pending")]
fn operation_is_pending(w: &mut TestWorld) {
    assert!(!w.task.as_ref().expect("an operation").is_finished());
}

#[then("the operation completes")]
async fn operation_finishes(w: &mut TestWorld) {
    let task = w.task.take().expect("an operation");
    tokio::time::timeout(TIMEOUT, task)
        .await
        .expect("operation timed out")
        .unwrap();
}

#[when(
    regex = r#"^the pot "(\w+)" is transitioned to (\{.*?\})(?: with the input (\{.*\}))?(?: with the trailers (\{.*\}))?(, expecting an error)?$"#
)]
async fn transit(
    w: &mut TestWorld,
    pot: String,
    fields: String,
    input: String,
    trailers: String,
    fails: String,
) {
    let service = w.service().await;
    let result = service.transit(
        pot.as_str(),
        json::or_null(&input),
        |state, new_trailers| {
            state.extend(json::document(&fields));
            new_trailers.extend(json::or_empty(&trailers));
            Ok(())
        },
    );
    let result = result.await;
    w.check_result(result, &fails);
}

#[when(
    regex = r#"^the pot "(\w+)" is assigned (\{.*?\})(?: with the input (\{.*\}))?(, expecting an error)?$"#
)]
async fn assign(w: &mut TestWorld, pot: String, update: String, input: String, fails: String) {
    let service = w.service().await;
    let (filter, update) = (doc! { "_id": pot }, json::document(&update));
    let result = service.assign(filter, update, json::or_null(&input)).await;
    w.check_result(result, &fails);
}

#[when(regex = r#"^the pot "(\w+)" is terminated(, expecting an error)?$"#)]
async fn terminate(w: &mut TestWorld, pot: String, fails: String) {
    let result = w.service().await.terminate(pot, Bson::Null).await;
    w.check_result(result, &fails);
}

#[then(regex = r"^the error contains: (.+)$")]
fn assert_error(w: &mut TestWorld, expected: String) {
    let error = w.error.take().expect("an earlier step should have failed");
    assert!(error.contains(&expected), "{error}");
}
