//! Steps that create or change a single pot.

use bson::{Bson, Document, doc};
use cucumber::{gherkin::Step, then, when};
use test_support::now_millis;

use super::{
    instance::Instance,
    json,
    world::{TIMEOUT, TestWorld},
};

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
    let before = now_millis();
    let result = service.create(state, json::or_null(&input)).await;
    w.write_window = (before, now_millis());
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
    let fields = json::document(&fields);
    let result = match w.service().await {
        Instance::Mongo(outbox) => {
            let future = outbox.transit(pot, json::or_null(&input), |state, new_trailers| {
                state.extend(fields.clone());
                new_trailers.extend(json::or_empty(&trailers));
                Ok(())
            });
            future.await.map(drop)
        }
        Instance::Sql(sql) => sql.update("updated", &pot, fields).await,
    };
    w.check_result(result, &fails);
}

#[when(
    regex = r#"^the pot "(\w+)" is assigned (\{.*?\})(?: with the input (\{.*\}))?(, expecting an error)?$"#
)]
async fn assign(w: &mut TestWorld, pot: String, update: String, input: String, fails: String) {
    let update = json::document(&update);
    let result = match w.service().await {
        Instance::Mongo(outbox) => {
            let future = outbox.assign(doc! { "_id": pot }, update, json::or_null(&input));
            future.await.map(|state| w.returned = Some(state))
        }
        Instance::Sql(sql) => {
            let fields = update.get_document("$set").expect("a `$set` update");
            sql.update("updated", &pot, fields.clone()).await
        }
    };
    w.check_result(result, &fails);
}

#[when(regex = r#"^the pot "(\w+)" is terminated(, expecting an error)?$"#)]
async fn terminate(w: &mut TestWorld, pot: String, fails: String) {
    let result = match w.service().await {
        Instance::Mongo(outbox) => outbox.terminate(pot, Bson::Null).await.map(drop),
        Instance::Sql(sql) => sql.update("deleted", &pot, doc! { "_deleted": true }).await,
    };
    w.check_result(result, &fails);
}

#[then(regex = r"^the operation returned (\{.*\})$")]
fn assert_returned(w: &mut TestWorld, expected: String) {
    let state = w.returned.take().expect("an earlier assignment");
    assert_eq!(json::relaxed(state), json::value(&expected));
}

#[then(regex = r"^the error contains: (.+)$")]
fn assert_error(w: &mut TestWorld, expected: String) {
    let error = w.error.take().expect("an earlier step should have failed");
    assert!(error.contains(&expected), "{error}");
}
