//! Backfill of rows that were written before the ordered sink was registered.

use std::{collections::BTreeSet, time::Duration};

use bson::{Document, doc};
use futures::StreamExt;
use test_support::{
    CommitLog, ReplicaSet, eventually, id,
    state::{self, DELIVERIES},
};
use toa_outbox::{Outbox, Retention, SinkOptions};

use super::{RecordingSink, SINK, cursor, fixture, long_timeout, open, write_rows};
use crate::library::fixture::{Fixture, TIMEOUT, is_soak};

#[tokio::test(flavor = "multi_thread")]
async fn backfill_misses_nothing_with_short_retention() {
    // The TTL monitor is off until the snapshot starts, so that no row expires during a slow setup.
    let set = ReplicaSet::start_with(1, &["--setParameter", "ttlMonitorEnabled=false"]).await;
    let amqp = test_support::servers().await.rabbit.uri();
    let mut fixture = Fixture::new(&set.uri(), &amqp).await;
    let count = if is_soak() { 20_000 } else { 2_000 };
    fixture.settings.retention = Some(Retention::For(Duration::from_secs(15)));
    let _consumer = fixture.consume("created").await;
    let first = fixture.open().await;
    // Rows published before the sink existed, already past their retention.
    let expired = bson::DateTime::from_millis(0);
    fixture
        .seed(count, |row, _| {
            row.extend(state::published_fields(expired));
        })
        .await;
    let retained: BTreeSet<String> = fixture.ids(doc! {}).await.into_iter().collect();
    let sink = RecordingSink::default();
    let commits = CommitLog::start(&fixture.rows()).await;
    let writer = first.clone();
    let task = tokio::spawn(async move {
        let mut written = 0;
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        while tokio::time::Instant::now() < deadline {
            write_rows(&writer, 1).await;
            written += 1;
        }
        written
    });
    let threshold = retained.len() as u64 + 20;
    eventually(TIMEOUT, "some new rows are published", async || {
        fixture.count(doc! { "published": true }).await > threshold
    })
    .await;
    let existing: BTreeSet<String> = fixture.ids(doc! {}).await.into_iter().collect();
    assert!(
        existing.is_superset(&retained),
        "no row should have expired yet"
    );
    let updates = [doc! { "$match": { "operationType": "update" } }];
    let mut updates = fixture.rows().watch().pipeline(updates).await.unwrap();
    let outbox = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    )
    .sink_with(SINK, ["*"], sink.clone(), SinkOptions::commit_order())
    .open()
    .await
    .unwrap();

    // The snapshot uses transactions and is slow. Every row's TTL must be renewed before it starts.
    let mut unrenewed = retained.clone();
    loop {
        let update = tokio::time::timeout(TIMEOUT, updates.next()).await;
        let update = update.expect("the snapshot starts").unwrap().unwrap();
        if update.txn_number.is_some() {
            break;
        }
        let fields = update.update_description.unwrap().updated_fields;
        if fields.contains_key("publishedAt") {
            unrenewed.remove(&id(&update.document_key.unwrap()));
        }
    }
    assert_eq!(unrenewed.len(), 0, "rows could expire during the snapshot");
    let admin = fixture.database.client().database("admin");
    let enable_ttl = doc! { "setParameter": 1, "ttlMonitorEnabled": true };
    admin.run_command(enable_ttl).await.unwrap();

    let written = task.await.unwrap();
    let order = commits.collect(written, long_timeout()).await;
    let expected: BTreeSet<String> = existing.into_iter().chain(order).collect();
    let is_complete = async || sink.distinct().len() >= expected.len();
    let result = tokio::time::timeout(TIMEOUT * 2, eventually(TIMEOUT * 3, "", is_complete)).await;
    let missed = expected.difference(&sink.distinct()).count();
    let missed_retained = retained.difference(&sink.distinct()).count();
    assert!(
        result.is_ok(),
        "missed {missed} of {} rows, including {missed_retained} retained rows",
        expected.len()
    );
    eventually(TIMEOUT, "all rows expire", async || {
        fixture.count(doc! {}).await == 0
    })
    .await;
    first.shutdown().await;
    outbox.shutdown().await;
}

/// The snapshot updates rows in batches, so one malformed row must not fail its whole batch.
#[tokio::test(flavor = "multi_thread")]
async fn backfill_tolerates_malformed_rows() {
    let fixture = fixture().await;
    let malformed = [
        doc! { "pending": f64::NAN },
        doc! { "pending": -1e300 },
        doc! { "pending": "now" },
        doc! { DELIVERIES: "warehouse/sync" },
        doc! { DELIVERIES: [5] },
        doc! { DELIVERIES: [{ "sink": 5, "label": {} }] },
        doc! { "dead": [5] },
        doc! {},
    ];
    fixture
        .seed(malformed.len() as i64, |row, index| {
            row.extend(malformed[index as usize].clone());
        })
        .await;
    let sink = RecordingSink::default();
    // With a second sink, the snapshot also has to schedule deliveries from each row's `pending`.
    let builder = Outbox::builder(
        &fixture.database,
        fixture.component.clone(),
        fixture.settings.clone(),
    );
    let builder = builder.sink("search", ["*"], RecordingSink::default());
    let builder = builder.sink_with(SINK, ["*"], sink.clone(), SinkOptions::commit_order());
    let outbox = builder.open().await.unwrap();
    // Rows with an invalid `pending` or `deliveries` field are not delivered until repaired.
    sink.wait_for(4).await;
    write_rows(&outbox, 1).await;
    sink.wait_for(5).await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_now_delivers_only_later_commits() {
    let fixture = fixture().await;
    fixture.seed(50, |_, _| {}).await;
    let sink = RecordingSink::default();
    let outbox = open(&fixture, &sink, SinkOptions::commit_order().start_now()).await;
    write_rows(&outbox, 20).await;
    sink.wait_for(20).await;
    // The earlier rows must not stay outstanding.
    fixture.drained().await;
    assert_eq!(sink.rows().len(), 20);
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_now_skips_nothing_when_the_component_moves_to_another_outbox() {
    let mut fixture = fixture().await;
    fixture.component = fixture.component.clone().outbox("former_outbox");
    let (sink, options) = (
        RecordingSink::default(),
        SinkOptions::commit_order().start_now(),
    );
    open(&fixture, &sink, options.clone())
        .await
        .shutdown()
        .await;
    fixture.component = fixture.component.clone().outbox(fixture.rows().name());
    fixture.seed(5, |_, _| {}).await;
    let outbox = open(&fixture, &sink, options).await;
    sink.wait_for(5).await;
    outbox.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn start_now_delivers_malformed_rows_after_repair() {
    let fixture = fixture().await;
    let sink = RecordingSink::default();
    let options = SinkOptions::commit_order().start_now();
    let outbox = open(&fixture, &sink, options.clone()).await;
    write_rows(&outbox, 1).await;
    sink.wait_for(1).await;
    fixture.drained().await;
    outbox.shutdown().await;
    let corrupt = |row: &mut Document, _| {
        let event = row.get_document_mut("event").unwrap();
        event.insert("state", "not a document");
    };
    let mut changes = fixture.rows().watch().await.unwrap();
    fixture.seed(1, corrupt).await;
    changes.next().await.unwrap().unwrap();
    // Position the cursor after the first malformed row and before the second.
    let token = changes.resume_token().unwrap();
    let token = bson::serialize_to_document(&token).unwrap();
    state::rewrite_token(&fixture.rows(), SINK, |_| {
        token.get_str("_data").unwrap().into()
    })
    .await;
    fixture.seed(1, corrupt).await;
    let outbox = open(&fixture, &sink, options).await;
    eventually(TIMEOUT, "the stream phase starts", async || {
        cursor(&fixture)
            .await
            .is_some_and(|cursor| cursor.is_streaming)
    })
    .await;
    let repair = doc! { "$set": { "event.state": { "material": "clay" } } };
    let filter = doc! { "event.state": "not a document" };
    fixture.rows().update_many(filter, repair).await.unwrap();
    sink.wait_for(3).await;
    fixture.drained().await;
    outbox.shutdown().await;
}
