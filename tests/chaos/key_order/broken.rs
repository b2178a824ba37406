//! Setups that break the order, which the oracle must detect. Only on MongoDB do writers number
//! their own rows.

use bson::{Document, doc};
use mongodb::{Collection, options::ReturnDocument};
use test_support::{id, store_test};

use crate::key_order::{
    oracle::{Repeats, Violation},
    outbox::{Config, KEYED, KeyedOutbox, row, rows},
};

fn overtake(row: &Document, earlier: &Document) -> Violation {
    Violation::Overtake {
        row: id(row),
        earlier: id(earlier),
    }
}

fn counters(outbox: &KeyedOutbox) -> Collection<Document> {
    let name = format!("{}_keys", outbox.outbox);
    outbox.mongo().collection(&name)
}

/// Increments the counter of the key `a` outside any transaction, and returns the next row.
async fn next_row(outbox: &KeyedOutbox) -> Document {
    let counters = counters(outbox);
    let counter = counters
        .find_one_and_update(doc! { "_id": "a" }, doc! { "$inc": { "seq": 1_i64 } })
        .upsert(true)
        .return_document(ReturnDocument::After);
    row("a", counter.await.unwrap().unwrap().get_i64("seq").unwrap())
}

#[store_test(mongodb, sql, nightly)]
async fn oracle_catches_unordered_sink() {
    let outbox = KeyedOutbox::new().await;
    let backlog = rows::<2>("a");
    let [first, second] = &backlog;
    outbox.commit(&backlog).await;
    outbox.respond(first, 500);
    let unordered = Config {
        order: "none",
        ..KEYED
    };
    let _sidecar = outbox.relay(unordered).await;
    outbox.wait_accepted(second).await;
    outbox.respond(first, 204);

    let violations = outbox.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(second, first)]);
}

#[store_test(mongodb, nightly)]
async fn oracle_catches_counter_outside_transaction() {
    let outbox = KeyedOutbox::new().await;
    // The writer that took its number first commits last.
    let slow = next_row(&outbox).await;
    let fast = next_row(&outbox).await;
    outbox.commit(&[fast.clone(), slow.clone()]).await;
    let _sidecar = outbox.relay(KEYED).await;

    let violations = outbox.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(&slow, &fast)]);
}

#[store_test(mongodb, nightly)]
async fn oracle_catches_deleted_counter() {
    let outbox = KeyedOutbox::new().await;
    // Stands for a row that was delivered and has expired.
    next_row(&outbox).await;
    let waiting = next_row(&outbox).await;
    counters(&outbox).delete_many(doc! {}).await.unwrap();
    let restarted = next_row(&outbox).await;
    outbox.commit(&[waiting.clone(), restarted.clone()]).await;
    let _sidecar = outbox.relay(KEYED).await;

    let violations = outbox.violations(Repeats::Any).await;
    assert_eq!(violations, [overtake(&restarted, &waiting)]);
}
