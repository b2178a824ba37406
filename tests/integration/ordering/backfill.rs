//! Backfill of rows that were written before the ordered sink was registered.

use std::collections::HashSet;

use futures::{FutureExt, StreamExt};
use test_support::{CommitLog, ReplicaSet, ids, state::DELIVERIES, store_test};
use toa_outbox::Retention;
use tokio::time::{Instant, timeout};

use super::*;

#[store_test(mongodb, workers = 2)]
async fn backfill_misses_nothing_with_short_retention() {
    // The TTL monitor is off until the snapshot starts, so that no row expires during a slow setup.
    let set = ReplicaSet::start_with(1, &["--setParameter", "ttlMonitorEnabled=false"]).await;
    let fixture = Fixture::on_mongo(&set.uri()).await;
    let mut library = Library::on(&fixture).with_broker().await;
    let (rows, count) = (library.collection(), if is_soak() { 20_000 } else { 2_000 });
    library.settings.retention = Some(Retention::For(Duration::from_secs(15)));
    let _consumer = library.consumer("created").await;
    let first = library.open_mongo().await;
    // Rows published before the sink existed, already past their retention.
    let expired = state::published_fields(DateTime::from_millis(0));
    let retained = library.insert_with(changes(&library, count), expired).await;
    let retained = HashSet::from_iter(retained);
    let commits = CommitLog::start(&rows).await;
    let writer = first.clone();
    let task = tokio::spawn(async move {
        let (mut written, deadline) = (0, Instant::now() + Duration::from_secs(20));
        while Instant::now() < deadline {
            writer.create(doc! {}, doc! {}).await.unwrap();
            written += 1;
        }
        written
    });
    eventually(TIMEOUT, "some new rows are published", async || {
        let published = rows.count_documents(doc! { "published": true }).await;
        published.unwrap() > count as u64 + 20
    })
    .await;
    let mut expected = ids(&rows, doc! {}).await;
    assert!(expected.is_superset(&retained), "rows have expired early");
    let updates = [doc! { "$match": { "operationType": "update" } }];
    let mut updates = rows.watch().pipeline(updates).await.unwrap();
    let sink = RecordingSink::default();
    let service = open(&library, &sink, SinkOptions::commit_order()).await;

    // The snapshot uses transactions and is slow. Every row's TTL must be renewed before it starts.
    let mut unrenewed = retained;
    loop {
        let update = timeout(TIMEOUT, updates.next()).await;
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
    let admin = rows.client().database("admin");
    let enable_ttl = doc! { "setParameter": 1, "ttlMonitorEnabled": true };
    admin.run_command(enable_ttl).await.unwrap();

    expected.extend(commits.collect(task.await.unwrap(), long_timeout()).await);
    sink.wait_for(expected.len()).await;
    eventually(TIMEOUT, "all rows expire", async || {
        rows.count_documents(doc! {}).await.unwrap() == 0
    })
    .await;
    first.shutdown().await;
    service.shutdown().await;
}

/// The snapshot updates rows in batches, so one malformed row must not fail its whole batch.
#[store_test(mongodb, workers = 2)]
async fn backfill_tolerates_malformed_rows() {
    let (library, sink) = (library().await, RecordingSink::default());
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
    let rows = malformed.map(|fields| with(row(doc! {}), fields));
    library.insert_all(rows.into()).await;
    // With a second sink, the snapshot also has to schedule deliveries from each row's `pending`.
    let builder = library.builder();
    let builder = builder.sink("search", &["*"], RecordingSink::default());
    let builder = builder.sink_with(SINK, &["*"], sink.clone(), SinkOptions::commit_order());
    let service = builder.open().await.unwrap();
    // Rows with an invalid `pending` or `deliveries` field are not delivered until repaired.
    sink.wait_for(4).await;
    commit(&service, 1).await;
    sink.wait_for(5).await;
    service.shutdown().await;
}

/// The backfill first marks the retained rows as outstanding, which can take minutes on a large
/// outbox. Here an open transaction stalls that step. On SQLite, it would stall every write.
#[store_test(mongodb, postgres, mysql, mariadb, every_store)]
async fn backfill_does_not_block_other_sinks() {
    let fixture = with_sink(COMMIT).await.with_sink("search", "");
    let (outbox, retained) = (&fixture.outbox, vec![named_row("retained")]);
    insert_published(&fixture, retained).await;
    let unlock = match &fixture.store {
        Store::Mongo(database) => {
            let mut session = database.client().start_session().await.unwrap();
            session.start_transaction().await.unwrap();
            let rows = database.collection::<Document>(outbox);
            let lock = rows.update_one(doc! {}, doc! { "$currentDate": { "publishedAt": true } });
            lock.session(&mut session).await.unwrap();
            async move { session.commit_transaction().await.unwrap() }.boxed()
        }
        Store::Sql(database) => {
            let mut tx = database.pool.begin().await.unwrap();
            let lock = format!("SELECT id FROM {outbox} WHERE id = 1 FOR UPDATE");
            let lock = sqlx::query(database.engine.sql(&lock));
            lock.fetch_one(&mut *tx).await.unwrap();
            async { tx.commit().await.unwrap() }.boxed()
        }
    };
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_distinct("search", 1).await;
    assert!(fixture.received(SINK).is_empty());
    unlock.await;
    fixture.wait_distinct(SINK, 2).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
}

/// The broker confirms at once, so rows are completed before the sidecar has reloaded the registry
/// and seen the new sink.
#[store_test(mongodb, sql)]
async fn rows_written_during_startup_stay_in_order() {
    // The interval makes registry refreshes as infrequent as possible. The test asserts zero
    // duplicates, so the lease must not expire on a busy machine.
    let fixture = Fixture::new().await.with_timers(4000, 2000);
    let fixture = fixture.with_sink(SINK, COMMIT).with_broker().await;
    let consumer = fixture.consumer(EVENT).await;
    let mut ids = insert_published(&fixture, events(1)).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(OWNER_LOG).await;
    fixture.wait_distinct(SINK, 1).await;
    refuse(&fixture, "refused", 503);
    ids.push(fixture.insert(named_row("refused")).await);
    ids.extend([fixture.write(50).await, fixture.write(50).await].concat());
    consumer.wait_for(101, TIMEOUT).await;
    wait_for_retries(&fixture, 503).await;
    let received = fixture.received(SINK);
    assert_eq!(received, ids[..1], "no row should overtake the failing one");
    fixture.hook.respond_with(|_| Reply::status(204));
    assert_receives(&fixture, &ids).await;
    assert!(sidecar.stop().await.success());
}
