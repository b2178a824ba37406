//! Discarding deliveries that a relay has already read, and that wait for a slow sink.

use std::{ops::Range, time::Duration};

use bson::doc;
use test_support::{Fixture, OUTBOX, Reply, TIMEOUT, eventually, store_test, with};

use crate::common::seeded::{due, keyed};

const RATE_LIMIT: &str = "rate_limit = { requests = 2, per = '1s' }";

/// The number of the row that is written after the discard.
const LAST: i64 = 80;

async fn ordered_outbox() -> Fixture {
    let fixture = Fixture::empty().await;
    fixture.run(&["init", OUTBOX, "--ordered"]).await;
    fixture
}

/// Inserts the rows of one key that have these sequence numbers, which are also their ids.
async fn insert(fixture: &Fixture, numbers: Range<i64>) {
    let rows = numbers.map(|seq| {
        let row = keyed(due(seq.to_string(), 0), "k");
        with(row, doc! { "key": "k", "seq": seq })
    });
    fixture.insert_all(rows.collect()).await;
}

/// Discards the backlog of `sink`, and returns the number of rows that the command reports.
async fn discard(fixture: &Fixture, sink: &str) -> usize {
    let command = format!("discard --state backlog --sink {sink} --limit 0 --json");
    let summary = fixture.run(&command).await.json().pop().unwrap();
    summary["rows"].as_u64().unwrap() as usize
}

/// Waits for the last row, and asserts that each row was either sent or `discarded`.
async fn assert_not_sent(fixture: &Fixture, sink: &str, discarded: usize) {
    fixture.wait_received(sink, &[LAST.to_string()]).await;
    let sent = fixture.distinct(sink);
    // A request that was in flight counts as both.
    let expected = LAST as usize..=LAST as usize + 2;
    assert!(
        expected.contains(&(sent + discarded)),
        "{sink}: {sent} sent, {discarded} discarded"
    );
}

#[store_test(mongodb, sql)]
async fn rate_limited_sinks_do_not_send_discarded_rows() {
    let orders = ["none", "key", "commit"];
    let mut fixture = ordered_outbox().await.with_default_timers();
    for order in orders {
        fixture.add_sink(order, &format!("order = '{order}'\n{RATE_LIMIT}"));
    }
    insert(&fixture, 1..LAST).await;
    let _sidecar = fixture.start();
    for sink in orders {
        fixture.wait_distinct(sink, 1).await;
    }

    let discards = orders.map(|sink| discard(&fixture, sink));
    let discarded = futures::future::join_all(discards).await;
    insert(&fixture, LAST..LAST + 1).await;

    for (sink, discarded) in orders.into_iter().zip(discarded) {
        assert_not_sent(&fixture, sink, discarded).await;
    }
}

/// One sink's request outlasts the discard, with more rows of its key queued behind it. Another
/// shares its poll with a sink that keeps the poll waiting.
#[store_test(mongodb, sql, nightly)]
async fn rows_that_were_read_ahead_are_not_sent_after_a_discard() {
    let mut keyed = ordered_outbox().await;
    keyed.add_sink("keyed", "order = 'key'");
    keyed
        .hook
        .respond_with(|request| match request.header("toa-row") {
            "1" => Reply::Delayed(Duration::from_secs(15), Reply::status(204).into()),
            _ => Reply::status(204),
        });
    let mut shared = ordered_outbox().await.with("MAX_IN_FLIGHT", 4);
    shared.add_sink("shared", RATE_LIMIT);
    shared.add_sink("other", RATE_LIMIT);

    let check = async |fixture: &Fixture, sink: &str| {
        insert(fixture, 1..LAST).await;
        let _sidecar = fixture.start();
        eventually(TIMEOUT, "a request arrives", async || {
            !fixture.hook.requests().is_empty()
        })
        .await;

        let discarded = discard(fixture, sink).await;
        insert(fixture, LAST..LAST + 1).await;
        assert_not_sent(fixture, sink, discarded).await;
    };
    tokio::join!(check(&keyed, "keyed"), check(&shared, "shared"));
}
