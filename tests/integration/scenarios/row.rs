//! Steps that assert on the rows in the outbox.

use bson::{Bson, Document, doc, spec::BinarySubtype};
use cucumber::then;
use test_support::{
    Store, eventually,
    state::{self, Outstanding},
};

use super::{
    json, store,
    world::{TIMEOUT, TestWorld},
};

pub fn pot_id(event: &Document) -> Option<&str> {
    let state = event.get("state").or(event.get("payload"))?;
    state.as_document()?.get_str("_id").ok()
}

/// Returns the row seeded for `pot`, or else the row of its latest change.
pub async fn find_row(w: &TestWorld, pot: &str) -> Option<Document> {
    let Some(seed) = w.seeds.get(pot) else {
        return w.latest_row(pot).await;
    };
    let (filter, condition) = store::select(seed);
    w.find_rows(filter, &condition).await.pop()
}

/// Waits until the row of `pot` matches, and makes `pot` the subject of later steps.
async fn wait_for_row(
    w: &mut TestWorld,
    pot: String,
    description: &str,
    matches: impl Fn(&Document) -> bool,
) {
    eventually(TIMEOUT, description, async || {
        find_row(w, &pot).await.is_some_and(|row| matches(&row))
    })
    .await;
    w.pot = pot;
}

async fn current_row(w: &TestWorld) -> Document {
    find_row(w, &w.pot).await.expect("a row")
}

#[then(regex = r#"^the row of the pot "(\w+)" is marked published$"#)]
async fn is_published(w: &mut TestWorld, pot: String) {
    wait_for_row(w, pot, "the row is marked published", |row| {
        state::published_at(row).is_some()
    })
    .await;
}

#[then("the row is not marked published")]
async fn is_not_published(w: &mut TestWorld) {
    let row = current_row(w).await;
    assert_ne!(state::outstanding(&row), Outstanding::only([]), "{row}");
}

#[then("every row is marked published")]
async fn wait_all_published(w: &mut TestWorld) {
    w.wait_published().await;
}

#[then("every row is already marked published")]
async fn all_are_published(w: &mut TestWorld) {
    assert_eq!(w.count_unpublished().await, 0);
}

#[then("its publication time is between the write and the server's current time")]
async fn assert_published_at(w: &mut TestWorld) {
    let now = w.server_time().await;
    let at = state::published_at(&current_row(w).await)
        .unwrap()
        .timestamp_millis();
    assert!((w.write_window.0..=now).contains(&at), "{at}, {now}");
}

#[then(regex = r#"^the row of the pot "(\w+)" has only (\S+) outstanding$"#)]
async fn route_outstanding(w: &mut TestWorld, pot: String, route: String) {
    let expected = Outstanding::only([&route]);
    wait_for_row(w, pot, "only the expected route is outstanding", |row| {
        state::outstanding(row) == expected
    })
    .await;
}

#[then(regex = r#"^the row has only "(\S+)" outstanding$"#)]
async fn current_route_outstanding(w: &mut TestWorld, route: String) {
    route_outstanding(w, w.pot.clone(), route).await;
}

#[then(regex = r#"^the row of the pot "(\w+)" is deleted$"#)]
async fn is_deleted(w: &mut TestWorld, pot: String) {
    eventually(TIMEOUT, "the row is deleted", async || {
        find_row(w, &pot).await.is_none()
    })
    .await;
}

#[then(regex = r#"^the row of the pot "(\w+)" is unchanged$"#)]
async fn is_unchanged(w: &mut TestWorld, pot: String) {
    assert_eq!(find_row(w, &pot).await.as_ref(), Some(&w.seeds[&pot]));
}

#[then(regex = r#"^the row still has "(\w+)" as (.+)$"#)]
async fn keeps_field(w: &mut TestWorld, field: String, value: String) {
    assert_eq!(current_row(w).await.get(&field), Some(&json::bson(&value)));
}

#[then(regex = r"^there (?:are|is) (\d+) rows?$")]
async fn assert_row_count(w: &mut TestWorld, count: u64) {
    assert_eq!(w.count_rows(doc! {}, "1 = 1").await, count);
}

#[then("there is no outbox")]
async fn no_outbox(w: &mut TestWorld) {
    assert!(!w.has_outbox().await);
}

#[then(regex = r#"^the row of the pot "(\w+)" has the fields (.+) and (.+)$"#)]
async fn assert_fields(w: &mut TestWorld, pot: String, first: String, last: String) {
    w.pot = pot;
    let row = current_row(w).await;
    let expected: Vec<&str> = first.split(", ").chain([last.as_str()]).collect();
    assert_eq!(row.keys().collect::<Vec<_>>(), expected);
    assert!(!row.get_bool("published").unwrap());
}

#[then(regex = r"^its id is a UUID of version (\d)$")]
async fn assert_uuid_version(w: &mut TestWorld, version: usize) {
    let id = match (&w.fixture.store, current_row(w).await.get("_id")) {
        (Store::Mongo(_), Some(Bson::Binary(binary))) if binary.subtype == BinarySubtype::Uuid => {
            uuid::Uuid::from_slice(&binary.bytes)
        }
        (Store::Sql(_), Some(Bson::String(text))) => text.parse(),
        (_, other) => panic!("{other:?}"),
    };
    assert_eq!(id.unwrap().get_version_num(), version);
}

#[then("its lane is an integer from 0 to 127")]
async fn assert_lane(w: &mut TestWorld) {
    assert!((0..128).contains(&current_row(w).await.get_i32("lane").unwrap()));
}

#[then(regex = r"^it is due (when|three intervals after) it was written$")]
async fn assert_due_time(w: &mut TestWorld, delay: String) {
    let intervals = if delay == "when" { 0 } else { 3 };
    let gap = intervals * w.settings.interval.as_millis() as i64;
    let written = current_row(w).await.get_i64("pending").unwrap() - gap;
    assert!(
        (w.write_window.0..=w.write_window.1).contains(&written),
        "{written}"
    );
}

#[then(regex = r"^its event is (\{.*\})$")]
async fn assert_event(w: &mut TestWorld, expected: String) {
    let event = current_row(w).await.get_document("event").unwrap().clone();
    assert_eq!(json::relaxed(event), json::value(&expected));
}

/// Watches the row, because the background pump usually retries before an explicit poll can.
#[then(regex = r#"^the pump retries the row of the pot "(\w+)" and fails$"#)]
async fn retry_fails(w: &mut TestWorld, pot: String) {
    let has_error = |row: &Document| {
        let entries = row.get_array(state::DELIVERIES).into_iter().flatten();
        entries
            .filter_map(Bson::as_document)
            .any(|entry| entry.contains_key("error"))
    };
    let find = async || find_row(w, &pot).await.filter(has_error);
    let first = eventually(TIMEOUT, "the first attempt fails", &find).await;
    eventually(TIMEOUT, "the retry fails and is rescheduled", async || {
        find().await.is_some_and(|row| row != first)
    })
    .await;
    w.pot = pot;
}
