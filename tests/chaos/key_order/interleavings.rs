//! Forces the interleavings that randomized runs rarely reach.

use std::time::Duration;

use bson::{DateTime, Document, doc};
use futures::future::join_all;
use test_support::{
    exclusive_mongo,
    state::{self, DELIVERIES},
    store_test, with,
};
use tokio::time::sleep;

use crate::key_order::{
    oracle::Repeats,
    outbox::{Config, KEYED, KeyedOutbox, route, row, rows},
};

/// Returns `row` as stored after another sink has recorded its result.
fn routed(row: Document) -> Document {
    with(row, state::outstanding_fields([route()]))
}

fn parked(row: Document) -> Document {
    with(row, state::parked_fields(route()))
}

/// Sending the second row before the first one's result is stored would yield 1, 2, 1.
#[store_test(mongodb, nightly)]
async fn next_row_waits_until_result_is_stored() {
    let mongo = exclusive_mongo().await;
    let outbox = KeyedOutbox::on_mongo(&mongo).await;
    let sidecar = outbox.relay(KEYED).await;
    let namespace = outbox.collection().namespace().to_string();
    let data = doc! { "failCommands": ["update"], "namespace": namespace, "errorCode": 262 };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    let backlog = rows::<3>("a");
    let [first, second, _] = &backlog;
    outbox.commit(&backlog).await;
    outbox.wait_accepted(first).await;
    // Polls and lookups go on, so only the missing result holds the key back.
    outbox.profile(5).await;
    let other = rows::<1>("b");
    outbox.commit(&other).await;
    outbox.wait_accepted(&other[0]).await;
    assert_eq!(outbox.attempts(second), 0);

    sidecar.kill();
    mongo.clear_fail_point().await;
    let _sidecar = outbox.relay(KEYED).await;
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
    assert!(outbox.attempts(first) > 1, "the result was not lost");
}

/// In each key, polls see the second row before the first, and find them in different indexes.
#[store_test(mongodb, nightly)]
async fn earlier_row_is_found_whether_routed_or_not_and_across_gaps() {
    let outbox = KeyedOutbox::new().await;
    let polling = Config {
        settings: "interval = '200ms'\ndefer = true",
        ..KEYED
    };
    let _sidecar = outbox.relay(polling).await;

    for second in [2, 7] {
        let later = DateTime::now().timestamp_millis() + 5000;
        let key = format!("retrying-{second}");
        let retry_at = DateTime::from_millis(later);
        let first = with(row(&key, 1), state::retrying_fields(route(), retry_at));
        outbox.commit(&[first, row(&key, second)]).await;

        // The first row's writer has a clock that is ahead.
        let key = format!("unrouted-{second}");
        let first = with(row(&key, 1), doc! { "pending": later });
        outbox.commit(&[first, routed(row(&key, second))]).await;
    }
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
}

/// A lookup that is not one snapshot misses a row that is committed or routed between its reads.
#[store_test(mongodb, nightly)]
async fn rows_that_change_during_lookup_stay_in_order() {
    const READ_DELAY_MS: u32 = 400;

    let mongo = exclusive_mongo().await;
    let outbox = &KeyedOutbox::on_mongo(&mongo).await;
    let _sidecar = outbox.relay(KEYED).await;
    let data = doc! {
        "failCommands": ["find", "aggregate"], "namespace": outbox.collection().namespace().to_string(),
        "blockConnection": true, "blockTimeMS": i64::from(READ_DELAY_MS),
    };
    mongo
        .fail_command(doc! { "mode": "alwaysOn", "data": data })
        .await;

    // The keys change at intervals much shorter than a read, over the time of several reads. Some
    // therefore change between any two reads of their first lookup.
    let changes = (0..24).map(|step| async move {
        let [committed, second, third] = rows::<3>(&format!("committed-{step}"));
        let [moved, behind] = rows::<2>(&format!("moved-{step}"));
        let unrouted = doc! {
            "_id": moved.get("_id").unwrap().clone(),
            "published": false,
            DELIVERIES: null,
        };
        outbox.commit(&[committed, moved, behind]).await;
        sleep(Duration::from_millis(u64::from(READ_DELAY_MS / 4 * step))).await;
        let update = doc! { "$set": state::outstanding_fields([route()]) };
        outbox
            .collection()
            .update_one(unrouted, update)
            .await
            .unwrap();
        outbox.commit(&[second, routed(third)]).await;
    });
    join_all(changes).await;

    mongo.clear_fail_point().await;
    assert_eq!(outbox.violations(Repeats::Any).await, []);
}

#[store_test(mongodb, sql, nightly)]
async fn parked_rows_are_recovered_when_lanes_are_acquired() {
    let outbox = KeyedOutbox::new().await;
    // The first key is longer than one lookup, and the scan must get past it.
    outbox.commit(&rows::<120>("a").map(parked)).await;
    outbox.commit(&rows::<2>("b").map(parked)).await;
    let without_periodic_scan = Config {
        settings: "interval = '10m'",
        ..KEYED
    };
    let _sidecar = outbox.relay(without_periodic_scan).await;
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
}

/// A former owner can park rows after the new owner's first scan.
#[store_test(mongodb, sql, nightly)]
async fn rows_parked_late_are_recovered() {
    let outbox = KeyedOutbox::new().await;
    // The change stream would report the inserts.
    let polling = Config {
        settings: "interval = '200ms'\ndefer = true",
        ..KEYED
    };
    // Only a scan finds this row, and it has then passed the key `a`.
    outbox.commit(&rows::<1>("z").map(parked)).await;
    let _sidecar = outbox.relay(polling).await;
    outbox.wait_published().await;
    outbox.commit(&rows::<2>("a").map(parked)).await;
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
}
