//! Polls, insert feeds, retention and the schema.

use toa_outbox_core::{
    model::retention::Retention,
    settings::Settings,
    store::{
        KnownSchema, ReadLimit, RelayRole, RemainingRoutes, SampledContents,
        check::DriftKind,
        feed::{Insert, InsertFeed, OutboxSet},
    },
};

use super::*;

async fn next_insert(feed: &mut dyn InsertFeed) -> Insert {
    eventually(TIMEOUT, "the feed has a row", async || {
        feed.next().await.unwrap()
    })
    .await
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn schema_is_created_concurrently_and_discovered() {
    let fixture = Fixture::empty().await;
    let database = &fixture.database;
    let store = &fixture.store;
    let settings = Settings::default();
    let drift = async |retention| {
        let drift = store.drift(retention).await.unwrap();
        drift.iter().map(|drift| drift.kind).collect::<Vec<_>>()
    };

    assert_eq!(
        store.qualified_name(),
        format!("{}.{}", database.name(), store.outbox())
    );
    assert!(!store.has_rows().await.unwrap());
    assert!(database.outbox_names().await.unwrap().is_empty());
    assert_eq!(drift(None).await, [DriftKind::Missing]);
    store.check_access(RelayRole::Declaring).await.unwrap();

    let failures = database.check_relay(&settings, RelayRole::Declaring).await;
    assert!(failures.is_empty(), "{failures:?}");
    let _guard = database.claim(&settings).await.unwrap();
    join_all((0..4).map(async |_| {
        store.ensure_keys(&settings).await.unwrap();
        store
            .ensure_schema(settings.auto_migrate, RelayRole::Declaring)
            .await
            .unwrap();
    }))
    .await;

    assert!(!store.has_rows().await.unwrap());
    assert!(matches!(
        database.sample_contents(OUTBOX, KnownSchema::Unknown).await,
        Ok(SampledContents::Empty)
    ));
    fixture.insert(&[row("kept")]).await;

    assert_eq!(store.finished_rows().await.unwrap(), FinishedRows::None);
    let hour = Retention::For(Duration::from_secs(3600));
    store.set_retention(hour).await.unwrap();
    store.init(INIT).await.unwrap();
    assert_eq!(drift(Some(hour)).await, []);
    assert!(store.has_rows().await.unwrap());
    assert!(matches!(
        database.sample_contents(OUTBOX, KnownSchema::Unknown).await,
        Ok(SampledContents::Rows)
    ));
    assert_eq!(database.outbox_names().await.unwrap(), [OUTBOX]);
    assert_eq!(
        database.list_outboxes(&|_| false).await.unwrap(),
        [(OUTBOX.to_owned(), true)]
    );

    database.probe().await.unwrap();
    database.ping().await.unwrap();
    let server = database.check_server().await.unwrap();
    assert!(server.old_snapshots.is_empty(), "{server:?}");
    assert!(!server.skew.is_large() && !database.capabilities().is_sharded);

    let failures = database.check_relay(&settings, RelayRole::Declaring).await;
    assert!(failures.is_empty(), "{failures:?}");
    store
        .ensure_schema(false, RelayRole::Declaring)
        .await
        .unwrap();
}

/// A tenant may be dropped between the discovery of its outbox and this step.
#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn discovery_does_not_create_a_missing_outbox() {
    let fixture = Fixture::empty().await;
    for auto_migrate in [true, false] {
        let result = fixture
            .store
            .ensure_schema(auto_migrate, RelayRole::Discovering)
            .await;
        assert!(result.is_err(), "with auto_migrate = {auto_migrate}");
    }

    assert!(fixture.database.outbox_names().await.unwrap().is_empty());
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn similar_ids_and_keys_stay_distinct() {
    let fixture = Fixture::new().await;
    let longest = "€".repeat(85);
    let store = &fixture.store;
    let names = sorted([
        "e", "E", "e ", "e\t", "é", "e\u{301}", "ß", "ss", "🫖", "🍵", "1", "01", "'?$0$%",
        &longest,
    ]);
    let rows = names.iter().map(|name| NewRow {
        payload: "thé 🫖".into(),
        ..keyed(name, name)
    });
    fixture.insert(&Vec::from_iter(rows)).await;

    assert_eq!(
        store
            .apply_stored(
                &[RowRef::any(StoredId::from_bson(1.into()))],
                &Transition::Publish {
                    registry: &registry(&[])
                }
            )
            .await
            .unwrap(),
        0
    );

    for name in names.iter().map(String::as_str) {
        let found = store
            .describe(&to_ids(&[name, name, "missing"]))
            .await
            .unwrap();
        let found: Vec<_> = found.into_iter().map(|row| row.fetched).collect();
        let [found] = <[Fetched; 1]>::try_from(found).unwrap();
        let (row, _) = found.unwrap();
        assert_eq!(row.id.to_string(), name);
        assert_eq!(row.event.payload_value().as_str(), Some("thé 🫖"));
        assert_eq!(
            row.sequence
                .clone()
                .map(|sequence| (sequence.key, sequence.number)),
            Some((name.into(), 1))
        );

        let next = async || {
            drain(
                store
                    .find_sequenced("a", &["*"], &[name.into()], 0, 10)
                    .await,
            )
            .await
        };
        assert_eq!(next().await, [name]);
        fixture.complete(&[name], "a", DeliveryUpdate::Parked).await;
        assert_eq!(next().await, [name]);
    }

    let keys = store.scan_keys("a", &["*"], "").await.unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|(sequence, _)| &*sequence.key)),
        names
    );
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn scans_page_through_equal_times() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    let ids = fixture.fill(MANY).await;
    assert_eq!(fixture.due().await, ids);
    assert_eq!(list_due(&**store).await, ids);
    let batch = store.first_ids(RowClass::Unrouted).await.unwrap();
    assert_eq!(batch.len(), toa_outbox_core::store::BATCH_SIZE as usize);

    fixture.complete(&ids, "a", dead("400")).await;
    let rows = store
        .find_due_for_sink("b", &["*"], Order::None, PAST, &[0], ReadLimit::rows(300))
        .await;
    assert_eq!(sorted(drain(rows).await), ids);

    let filter = RowQuery {
        state: Some(StateFilter::Dead),
        newest: true,
        ..RowQuery::default()
    };
    assert_eq!(fixture.query(&filter).await, ids);
    assert_eq!(store.count_dead("a", 7).await.unwrap(), 7);
    assert_eq!(store.size(BacklogLimit::Rows(7)).await.unwrap(), 7);

    let route = &route("b");
    let mut cancelled = 0;
    while cancelled < MANY as u64 {
        let batch = from_ids(store.first_ids(RowClass::OutstandingOn(route)).await);
        assert!((1..MANY).contains(&batch.len()));
        let matched = fixture
            .apply(
                &batch,
                Transition::Cancel {
                    route,
                    expires_at: FUTURE,
                },
            )
            .await;
        assert_eq!(matched, batch.len() as u64);
        cancelled += matched;
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn key_scan_continues_after_a_long_key() {
    let fixture = Fixture::new().await;
    let key = |index: usize| format!("{:03}", index.saturating_sub(120));
    let rows: Vec<_> = (0..250)
        .map(|index| keyed(&index.to_string(), &key(index)))
        .collect();
    fixture.insert(&rows).await;
    fixture
        .complete(
            &sorted(rows.iter().map(|row| &row.id)),
            "a",
            DeliveryUpdate::Parked,
        )
        .await;

    let mut keys: Vec<String> = Vec::new();
    loop {
        let after = keys.last().map_or("", String::as_str);
        let page = fixture.store.scan_keys("a", &["*"], after).await.unwrap();
        if page.is_empty() {
            break;
        }
        assert!(
            page.iter()
                .all(|(sequence, _)| sequence.number == 1 && *sequence.key > *after)
        );
        keys.extend(page.iter().map(|(sequence, _)| sequence.key.to_string()));
    }

    assert_eq!(keys, distinct((0..250).map(key)));
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn sequenced_rows_have_no_gap_while_they_are_routed() {
    let fixture = Fixture::new().await;
    let ids = sorted(10..40);
    fixture
        .insert(&Vec::from_iter(ids.iter().map(|id| keyed(id, "k"))))
        .await;

    let route_all = async {
        for id in ids.chunks(1) {
            fixture.complete(id, "b", DeliveryUpdate::Delivered).await;
        }
    };
    let read = async {
        loop {
            let rows = fixture
                .store
                .find_sequenced("a", &["*"], &["k".into()], 0, 100)
                .await;
            assert_eq!(drain(rows).await, ids);
        }
    };

    tokio::select! {
        () = route_all => {}
        _ = read => {}
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn batches_are_bounded_in_bytes() {
    const MIB: usize = 1 << 20;

    let fixture = Fixture::new().await;
    let ids = sorted(0..17);
    for id in &ids {
        fixture
            .insert(&[NewRow {
                payload: "x".repeat(MIB),
                ..row(id)
            }])
            .await;
    }

    let mut cursor = fixture
        .store
        .find_due(&[0], None, ReadLimit::rows(100))
        .await
        .unwrap();
    let mut read = Vec::new();
    while let Some(mut batch) = cursor.next_batch().await.unwrap() {
        let size = batch.size();
        let ids: Vec<_> = batch.rows().map(id_of).collect();
        assert!((ids.len() * MIB..=16 * MIB).contains(&size));
        read.extend(ids);
    }
    assert_eq!(sorted(read), ids);

    let total = fixture
        .store
        .size(BacklogLimit::Bytes(1 << 30))
        .await
        .unwrap();
    let capped = fixture.store.count_bytes(RowFilter::New, 3).await.unwrap();
    assert_eq!([total, capped].map(|bytes| bytes as usize / MIB), [17, 3]);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn poll_reads_lazily_and_ends_while_rows_arrive() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(20).await;

    let mut cursor = fixture
        .store
        .find_due(&[0], None, ReadLimit::rows(2))
        .await
        .unwrap();
    assert_eq!(
        cursor.next_batch().await.unwrap().unwrap().rows().count(),
        2
    );

    fixture.publish(&ids).await;
    let created_at = now_millis() + 2;
    fixture
        .insert(&[NewRow {
            created_at,
            ..row("later")
        }])
        .await;
    eventually(TIMEOUT, "the row is due", async || {
        fixture.due().await == ["later"]
    })
    .await;

    let rest = drain(Ok(cursor)).await;
    assert!(
        rest.len() <= 2 && rest.iter().all(|id| ids.contains(id)),
        "{rest:?}"
    );
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn late_commit_is_invisible_and_then_found() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    let cursor = fixture.cursor("a");
    let position = backlog_cursor(&fixture, "a").await;
    let mut ordered = cursor.feed(position, feed_options(&[route("a")], 10));
    let mut inserts = store.watch().await.unwrap();
    let recent = async || drain(store.find_recent(&[0], ReadLimit::rows(10)).await).await;

    let mut receive = async |id: &str| {
        assert_eq!(recent().await, [id]);
        assert_eq!(fixture.due().await, [id]);
        assert_eq!(read_until(&mut *ordered, id).await, [id]);
        assert_eq!(id_of(next_insert(&mut *inserts).await.row), id);
        // An open transaction must not block the completion of other rows.
        fixture
            .complete(&[id], "a", DeliveryUpdate::Delivered)
            .await;
    };

    let transaction = fixture.stage(&[row("late")]).await;
    assert!(recent().await.is_empty() && fixture.summaries(&["late"]).await.is_empty());
    if fixture.has_concurrent_writers() {
        fixture
            .insert(&[NewRow {
                created_at: PAST + 1,
                ..row("overtaking")
            }])
            .await;
        receive("overtaking").await;
    }
    transaction.commit().await;
    receive("late").await;

    drop(fixture.stage(&[row("aborted")]).await);
    fixture.insert(&[row("last")]).await;
    receive("last").await;

    fixture
        .insert(&[
            scheduled("early", FUTURE),
            NewRow {
                lane: 1,
                ..row("foreign")
            },
        ])
        .await;
    assert!(recent().await.is_empty());
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn feeds_return_rows_as_they_were_inserted() {
    let fixture = Fixture::new().await;
    let database = &fixture.database;
    let store = &fixture.store;
    fixture.insert(&[row("before")]).await;
    let start = store.position().await.unwrap();

    let mut feeds = [
        store.watch().await.unwrap(),
        database
            .tail(&OutboxSet::Only(vec![OUTBOX.into()]), true)
            .await
            .unwrap(),
        database.tail(&OutboxSet::All, true).await.unwrap(),
    ];

    fixture.insert(&[row("after")]).await;
    let end = store.position().await.unwrap();
    fixture.complete(&["after"], "a", dead("400")).await;

    for feed in &mut feeds {
        let insert = next_insert(&mut **feed).await;
        assert_eq!([insert.outbox, insert.summary.id], [OUTBOX, "after"]);
        assert!(start < insert.position && insert.position <= end);
        assert_eq!(insert.row.unwrap().1, RemainingRoutes::All);
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn retention_deletes_only_finished_rows() {
    let fixture = Fixture::new().await;
    let store = &fixture.store;
    let kept = ["dead", "new", "partial", "reopened"];
    fixture.insert(&kept.map(row)).await;
    fixture
        .complete(&["dead", "partial"], "a", DeliveryUpdate::Delivered)
        .await;
    fixture.complete(&["dead"], "b", dead("400")).await;
    fixture.publish(&["reopened"]).await;
    fixture
        .apply(&["reopened"], Transition::Reopen(&route("a")))
        .await;

    let finished = fixture.fill(MANY).await;
    assert_eq!(fixture.publish(&finished).await, MANY as u64);

    store.set_retention(Retention::Forever).await.unwrap();
    assert_eq!(store.finished_rows().await.unwrap(), FinishedRows::Retained);
    let not_held = || futures::FutureExt::boxed(async { Ok(false) });
    let hour = Duration::from_secs(3600);
    let second = Duration::from_secs(1);
    assert!(!store.has_expired(hour).await.unwrap());
    assert!(!store.delete_expired(hour, not_held()).await.unwrap());
    assert_eq!(fixture.summaries(&finished[..5]).await.len(), 5);

    store.set_retention(Retention::For(second)).await.unwrap();
    eventually(TIMEOUT, "the finished rows are deleted", async || {
        while store.has_expired(second).await.unwrap()
            && store.delete_expired(second, not_held()).await.unwrap()
        {}
        fixture.summaries(&finished).await.is_empty()
    })
    .await;
    assert_eq!(fixture.summaries(&kept).await.len(), kept.len());
}
