//! Setups that break the order, which the oracle must detect.

use bson::{Document, doc};
use mongodb::{Collection, options::ReturnDocument};
use test_support::id;

use crate::key_order::{
    fixture::{Config, Fixture, KEYED, row, rows},
    oracle::{Repeats, Violation},
};

fn overtake(row: &Document, earlier: &Document) -> Violation {
    Violation::Overtake {
        row: id(row),
        earlier: id(earlier),
    }
}

fn counters(fixture: &Fixture) -> Collection<Document> {
    let name = format!("{}_keys", fixture.rows.name());
    fixture.database.collection(&name)
}

/// Increments the counter of the key `a` outside any transaction, and returns the next row.
async fn next_row(fixture: &Fixture) -> Document {
    let counters = counters(fixture);
    let counter = counters
        .find_one_and_update(doc! { "_id": "a" }, doc! { "$inc": { "seq": 1_i64 } })
        .upsert(true)
        .return_document(ReturnDocument::After);
    row("a", counter.await.unwrap().unwrap().get_i64("seq").unwrap())
}

#[tokio::test]
async fn oracle_catches_unordered_sink() {
    let fixture = Fixture::shared().await;
    let backlog = rows::<2>("a");
    let [first, second] = &backlog;
    fixture.insert(&backlog).await;
    fixture.respond(first, 500);
    let unordered = Config {
        order: "none",
        ..KEYED
    };
    let _sidecar = fixture.start(unordered).await;
    fixture.wait_accepted(second).await;
    fixture.respond(first, 204);

    let violations = fixture.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(second, first)]);
}

#[tokio::test]
async fn oracle_catches_counter_outside_transaction() {
    let fixture = Fixture::shared().await;
    // The writer that took its number first commits last.
    let slow = next_row(&fixture).await;
    let fast = next_row(&fixture).await;
    fixture.insert(&[fast.clone(), slow.clone()]).await;
    let _sidecar = fixture.start(KEYED).await;

    let violations = fixture.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(&slow, &fast)]);
}

#[tokio::test]
async fn oracle_catches_deleted_counter() {
    let fixture = Fixture::shared().await;
    // Stands for a row that was delivered and has expired.
    next_row(&fixture).await;
    let waiting = next_row(&fixture).await;
    counters(&fixture).delete_many(doc! {}).await.unwrap();
    let restarted = next_row(&fixture).await;
    fixture.insert(&[waiting.clone(), restarted.clone()]).await;
    let _sidecar = fixture.start(KEYED).await;

    let violations = fixture.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(&restarted, &waiting)]);
}
