//! Discarding deliveries that a relay has already read, and that wait for a slow sink.

use std::{ops::Range, time::Duration};

use bson::doc;
use test_support::{
    Fixture, OUTBOX, Reply, TIMEOUT, eventually,
    features::seeded::{due, keyed},
    store_test, with,
};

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

/// The numbers of rows at the end of a discard.
struct Counts {
    /// As the command reports it.
    discarded: usize,
    sent: usize,
}

/// Discards the backlog of `sink`.
async fn discard(fixture: &Fixture, sink: &str) -> Counts {
    let command = format!("discard --state backlog --sink {sink} --limit 0 --json");
    let summary = fixture.run(&command).await.json().pop().unwrap();
    Counts {
        discarded: summary["rows"].as_u64().unwrap() as usize,
        sent: fixture.distinct(sink),
    }
}

/// Waits for the last row, and asserts that each other one was sent before the end of the discard,
/// or else discarded.
async fn assert_not_sent(fixture: &Fixture, sink: &str, counts: Counts) {
    fixture.wait_received(sink, &[LAST.to_string()]).await;
    let Counts { discarded, sent } = counts;
    let total = fixture.distinct(sink);
    let report = format!("{sink}: {discarded} discarded, {sent} sent by then, {total} in all");

    // A row counts as both if its result was not recorded in time.
    assert!(total + discarded >= LAST as usize, "{report}");
    // Only the last row may follow, and the two requests that the rate limit lets be in flight.
    assert!(total - sent <= 3, "{report}");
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
    let counts = futures::future::join_all(discards).await;
    insert(&fixture, LAST..LAST + 1).await;

    for (sink, counts) in orders.into_iter().zip(counts) {
        assert_not_sent(&fixture, sink, counts).await;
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

        let counts = discard(fixture, sink).await;
        insert(fixture, LAST..LAST + 1).await;
        assert_not_sent(fixture, sink, counts).await;
    };
    tokio::join!(check(&keyed, "keyed"), check(&shared, "shared"));
}
