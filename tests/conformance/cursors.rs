//! The cursors and feeds of ordered sinks.

use toa_outbox_core::{
    routing::{component::Component, routes::Routes},
    store::feed::ordered::{Phase, StoredRow},
};

use super::*;

fn row_id(id: &str) -> RowRef {
    RowRef::any(RowId::Text(id.into()))
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn new_owner_fences_the_previous_one() {
    let fixture = Fixture::new().await;
    let store = fixture.cursor("a");
    let row = &row_id("blocking");
    let acquire = async || store.acquire().await.unwrap().unwrap();

    assert!(store.acquire().await.unwrap().is_none());
    join_all((0..4).map(async |_| store.create(Start::Now).await.unwrap())).await;
    assert!(fixture.cursor("A").acquire().await.unwrap().is_none());

    let mut first = acquire().await;
    assert!(first.is_unused() && first.phase == Phase::Stream);
    let mut delayed = first.clone();
    assert!(
        store
            .record_failure(&mut first, row, 3, &"$503".into())
            .await
            .unwrap()
    );
    assert!(!store.write(&mut delayed).await.unwrap());
    store.create(Start::Existing).await.unwrap();

    let mut owners = join_all((0..6).map(|_| acquire())).await;
    assert_eq!(sorted(owners.iter().map(|owner| owner.epoch)), sorted(2..8));

    owners.push(first);
    for owner in &mut owners {
        assert_eq!((owner.phase, owner.failures(row)), (Phase::Stream, 3));
        assert_eq!(
            store.save(owner, Some(row), None).await.unwrap(),
            owner.epoch == 7
        );
    }
    assert_eq!(acquire().await.failures(row), 0);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn snapshot_makes_existing_rows_outstanding_once() {
    let fixture = Fixture::new().await;
    let store = fixture.cursor("c");
    let ids = fixture.fill(MANY).await;
    let mut routes = Routes {
        list: Component::new("tea", "pots").sink_routes(&"c".into(), &["*".into()]),
        ..Routes::default()
    };
    routes
        .for_sink_mut("c")
        .for_each(|route| route.order = Order::Audit);

    fixture.insert(&[scheduled("later", FUTURE)]).await;
    fixture.complete(&ids[..5], "a", dead("400")).await;
    fixture.publish(&ids[10..]).await;

    store.create(Start::Existing).await.unwrap();
    assert_eq!(
        store.acquire().await.unwrap().unwrap().phase,
        Phase::Snapshot
    );

    let deliver_first = async || {
        store.snapshot(&routes).await.unwrap();
        fixture
            .complete(&ids[..1], "c", DeliveryUpdate::Delivered)
            .await;
    };
    // The slower snapshot must not reopen the delivered row, and neither must a later one.
    tokio::join!(deliver_first(), store.snapshot(&routes))
        .1
        .unwrap();
    store.snapshot(&routes).await.unwrap();

    let backlog = fixture.store.lane_backlog(None).await.unwrap();
    assert_eq!(backlog.finished, Some(0));
    assert!(fixture.summaries(&["later"]).await[0].outstanding.is_none());
    let cursor = store.acquire().await.unwrap().unwrap();
    assert_ne!(cursor.phase, Phase::Snapshot);
    let mut feed = store.feed(cursor, feed_options(&[route("c")], 300));
    assert_eq!(read_until(&mut *feed, &ids[MANY - 1]).await, ids[1..]);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn feed_follows_commit_order_while_rows_are_routed() {
    let fixture = Fixture::new().await;
    let store = fixture.cursor("a");
    let mut registry = registry(&["a", "b"]);
    registry.routes[0].has_cursor = true;
    let cursor = backlog_cursor(&fixture, "a").await;
    let mut feed = store.feed(cursor, feed_options(&[route("a")], 2));

    // Neither the ids nor the times are in commit order.
    let rows: Vec<_> = (0..20)
        .rev()
        .map(|index| NewRow {
            created_at: PAST + index,
            ..row(index.to_string())
        })
        .collect();

    let write = async {
        let registry = &registry;
        let updates = &[(route("b"), DeliveryUpdate::Delivered)];
        for pair in rows.chunks(2) {
            fixture.insert(pair).await;
            fixture
                .apply(&[&pair[0].id], Transition::Complete { registry, updates })
                .await;
        }
    };

    let (read, ()) = tokio::join!(read_until(&mut *feed, "0"), write);
    assert_eq!(read, Vec::from_iter(rows.iter().map(|row| &*row.id)));
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn feed_reports_the_rows_that_bypass_it() {
    let fixture = Fixture::new().await;
    let store = fixture.cursor("a");
    let routes = &[RouteId::new("a", "*:boil*")];
    fixture.insert(&[row("remote")]).await;
    fixture
        .apply(
            &["remote"],
            Transition::AddRoutes {
                routes,
                registry: &registry(&[]),
            },
        )
        .await;

    store.create(Start::Now).await.unwrap();
    fixture
        .insert(&[scheduled("due", PAST), scheduled("later", FUTURE)])
        .await;

    let remote_routes = &|| routes.to_vec();
    let options = FeedOptions {
        remote_routes,
        ..feed_options(&[route("a")], 10)
    };
    let mut feed = store.feed(store.acquire().await.unwrap().unwrap(), options);
    let mut passed = BTreeSet::new();

    eventually(TIMEOUT, "both rows are reported", async || {
        let entry = feed.next().await.unwrap();
        assert!(entry.row.is_none());
        passed.extend(entry.passed_rows);
        passed.len() >= 2
    })
    .await;
    assert_eq!(sorted(passed), ["due", "remote"]);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn lookups_see_the_latest_state() {
    let fixture = Fixture::new().await;
    let ids = ["discarded", "new", "published"];
    let store = fixture.cursor("a");
    fixture.insert(&ids.map(row)).await;
    fixture.publish(&["published"]).await;
    let discard = Transition::SkipOutstanding {
        cause: SkipCause::Discarded,
        registry: &registry(&["a", "b"]),
        route: &route("a"),
    };
    fixture.apply(&["discarded"], discard).await;

    let reload = async |id, sink| {
        store
            .rows
            .reload(&row_id(id), &[route(sink)])
            .await
            .unwrap()
    };

    assert!(matches!(reload("missing", "a").await, StoredRow::Deleted));
    assert!(matches!(reload("new", "a").await, StoredRow::Unfinished(_)));
    assert!(matches!(
        reload("published", "a").await,
        StoredRow::Published
    ));
    assert!(matches!(
        reload("published", "c").await,
        StoredRow::Unrouted
    ));

    let rows = ["discarded", "missing", "new"].map(row_id);
    for (sink, discarded) in [("a", vec![route("a")]), ("b", vec![])] {
        let cursor = fixture.cursor(sink);
        let mut existing = cursor.rows.find_existing(&rows).await.unwrap();
        existing.sort_by_key(|(row, _)| row.to_string());
        let existing = existing.into_iter();
        assert_eq!(
            Vec::from_iter(existing.map(|(row, routes)| (row.to_string(), routes))),
            [
                ("discarded".to_owned(), discarded),
                ("new".to_owned(), vec![])
            ]
        );
    }
}
