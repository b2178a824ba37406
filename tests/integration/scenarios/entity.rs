//! Steps that seed and inspect the stored pots.

use bson::{Bson, doc};
use cucumber::{given, then, when};
use test_support::{eventually, now_millis};

use super::{
    change::pot_state,
    json,
    world::{TIMEOUT, TestWorld},
};

#[given(regex = r#"^the pot "(\w+)" is stored as (\{.*\})$"#)]
async fn store(w: &mut TestWorld, pot: String, fields: String) {
    w.insert_pot(pot_state(&pot, json::document(&fields))).await;
}

#[given(regex = r#"^the pot "(\w+)" is stored with (\d+) million bytes$"#)]
async fn store_large(w: &mut TestWorld, pot: String, millions: usize) {
    let fields = doc! { "story": "x".repeat(millions * 1_000_000), "_version": 1 };
    w.insert_pot(pot_state(&pot, fields)).await;
}

#[then(regex = r#"^the pot "(\w+)" is stored as (\{.*\})$"#)]
async fn is_stored(w: &mut TestWorld, pot: String, expected: String) {
    let state = w.stored_pot(&pot).await.expect("stored");
    assert_eq!(json::relaxed(state), json::value(&expected));
}

#[then(regex = r#"^the pot "(\w+)" is not stored$"#)]
async fn is_not_stored(w: &mut TestWorld, pot: String) {
    assert_eq!(w.stored_pot(&pot).await, None);
}

#[then(regex = r#"^the pot "(\w+)" is stored with a date as "(\w+)"$"#)]
async fn is_stored_with_date(w: &mut TestWorld, pot: String, field: String) {
    let state = w.stored_pot(&pot).await.expect("stored");
    let age = now_millis() - state.get_datetime(&field).unwrap().timestamp_millis();
    assert!((0..60_000).contains(&age), "{age} ms ago");
}

#[then(regex = r#"^the pot "(\w+)" is at version (\d+)$"#)]
async fn is_at_version(w: &mut TestWorld, pot: String, version: i64) {
    let state = w.stored_pot(&pot).await.expect("stored");
    assert_eq!(
        json::bson(&state.get("_version").unwrap().to_string()),
        Bson::from(version as i32)
    );
}

#[when(regex = r#"^the pot "(\w+)" has been stored$"#)]
async fn wait_stored(w: &mut TestWorld, pot: String) {
    eventually(TIMEOUT, "the pot is stored", async || {
        w.stored_pot(&pot).await.is_some()
    })
    .await;
}
