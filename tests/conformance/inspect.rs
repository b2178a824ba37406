//! The queries of the CLI and console.

use toa_outbox_core::store::{
    inspect::{Coverage, DeliveryState, SCAN_WINDOW, StateFilter},
    state::sanitize_error,
};

use super::*;

/// Options of `list`, and the rows of [`populate`] that they select.
const QUERIES: &str = "
                                                   | altered half new retry
    --sink a                                       | altered new retry
    --sink b                                       | altered half new
    --sink c                                       |
    --event poured                                 | new
    --event poured --event boiled                  | altered half new retry
    --event *                                      | altered half new retry
    --reason 503                                   | retry
    --lane 1                                       | new
    --state scheduled                              | later
    --state scheduled --sink a --key k             | later
    --state scheduled --event poured               |
    --state retrying                               | retry
    --state retrying --sink b                      |
    --state retrying --sink a --event boiled       | retry
    --state retrying --reason 400                  |
    --state dead                                   | dead half
    --state dead --sink a                          | dead half
    --state dead --sink b                          | dead
    --state dead --reason 410                      | dead
    --state dead --sink a --reason 410             |
    --state dead --event poured                    | dead
    --state dead --since MIDDLE                    | dead
    --state dead --until MIDDLE                    | half
    --state delivered                              | done old
    --state delivered --sink a                     | done old
    --state delivered --sink b                     | done retry skip
    --state delivered --event poured               | done
    --state delivered --reason 503                 |
    --state delivered --since MIDDLE               | old
    --state delivered --until MIDDLE               | done
    --state skipped                                | skip
    --state skipped --sink a                       | skip
    --state skipped --sink b                       | old
    --state skipped --reason unroutable            | skip
    --state skipped --partition unbound            | skip
    --state skipped --until MIDDLE                 | skip
    --state skipped --partition other              |
    --state unreadable                             | altered
    --state all                                    | altered dead done half later new old retry skip
    --state all --sink b                           | altered dead done half later new old retry skip
    --state all --sink c                           |
    --state all --event poured                     | dead done new
    --state all --reason 400                       | dead half
    --state all --reason unroutable                | skip
    --state all --key k                            | later
    --state all --key k\0 --event \0               |
    --state all --event POURED                     |
    --state all --event p% --event p* --event '$0$ |
    --state all --event poured --event * --key k   | later
    --state dead --key k                           |
    --state unreadable --event poured              |
    --state unreadable --event boiled --sink a     | altered
    --state unreadable --sink c                    |
    --state unreadable --reason 503                |
    --state all --key K                            |
    --state all --lane 1                           | dead done new
    --state all --since MIDDLE                     | later old
    --since 2001-09-09T01:46:41Z                   | new
    --until 2001-09-09T01:46:41Z                   | altered half retry
    done later missing NEW                         | done later
    done half --state dead                         | half
    done retry --state delivered                   | done
    done retry --state delivered --sink b          | done retry
    altered new --state unreadable                 | altered";

/// Returns the filter that these options of `list` stand for.
pub(super) fn parse_filter(options: &str) -> RowQuery {
    let mut filter = RowQuery {
        limit: 100,
        ..RowQuery::default()
    };

    let mut words = options.split_whitespace();
    while let Some(word) = words.next() {
        let Some(option) = word.strip_prefix("--") else {
            filter.ids.push(word.into());
            continue;
        };

        let value = words.next().unwrap();
        let time = || Some(DateTime::parse_rfc3339_str(value).unwrap().into());
        match option {
            "state" => {
                let mut states = StateFilter::VALUES.into_iter();
                filter.state = Some(states.find(|state| state.as_str() == value).unwrap());
            }
            "sink" => filter.sink = Some(value.into()),
            "event" => filter.event_names.push(value.into()),
            "reason" => filter.reason = Some(value.into()),
            "partition" => filter.partition = Some(value.into()),
            "key" => filter.key = Some(value.into()),
            "lane" => filter.lane = Some(value.parse().unwrap()),
            "since" => filter.since = time(),
            "until" => filter.until = time(),
            _ => panic!("unknown option {word}"),
        }
    }
    filter
}

/// Creates a row in every state. Only `dead`, `old` and `skip` change after the returned time.
async fn populate() -> (Fixture, Date) {
    let fixture = Fixture::new().await;
    let poured = |id| NewRow {
        name: "poured",
        lane: 1,
        created_at: PAST + 1000,
        ..row(id)
    };
    fixture.insert(&["new", "dead", "done"].map(poured)).await;
    fixture
        .insert(&["half", "old", "retry", "skip"].map(row))
        .await;
    let altered = NewRow {
        digest: Some("00"),
        ..row("altered")
    };
    let later = NewRow {
        key: Some("k".into()),
        ..scheduled("later", FUTURE)
    };
    fixture.insert(&[altered, later]).await;

    fixture.publish(&["done"]).await;
    fixture
        .complete(&["retry", "skip"], "b", DeliveryUpdate::Delivered)
        .await;
    fixture.complete(&["retry"], "a", failed("503")).await;
    fixture.complete(&["half"], "a", dead("400")).await;

    let middle = tick().await.into();
    fixture
        .apply(
            &["old"],
            Transition::Publish {
                registry: &registry(&["a"]),
            },
        )
        .await;
    fixture.complete(&["dead"], "a", dead("400")).await;
    fixture.complete(&["dead"], "b", dead("410")).await;
    fixture
        .complete(
            &["skip"],
            "a",
            DeliveryUpdate::Unroutable {
                waits_in: Some("unbound".into()),
                attempt: Attempt::default(),
            },
        )
        .await;
    (fixture, middle)
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn query_selects_by_state_and_filter() {
    let (fixture, middle) = populate().await;

    for line in QUERIES
        .replace("MIDDLE", &middle.to_string())
        .lines()
        .skip(1)
    {
        let (options, expected) = line.split_once('|').unwrap();
        let mut filter = parse_filter(options);
        for is_console in [false, true] {
            filter.newest = is_console;
            filter.is_bounded = is_console;
            assert_eq!(
                fixture.query(&filter).await.join(" "),
                expected.trim(),
                "{options}"
            );
        }
    }
}

#[store_test(mongodb, sql, quick, core, every_store)]
async fn outbox_is_idle_only_with_nothing_to_report() {
    let fixture = Fixture::new().await;
    let idle = async || fixture.store.idle_backlog(None).await.unwrap();
    let finished = async || idle().await.and_then(|backlog| backlog.finished);
    assert_eq!(finished().await, Some(0));

    fixture.insert(&[row("done")]).await;
    fixture.publish(&["done"]).await;
    assert_eq!(finished().await, Some(1));

    fixture.insert(&[row("other")]).await;
    assert!(idle().await.is_none(), "new");
    let unroutable = DeliveryUpdate::Unroutable {
        waits_in: Some("unbound".into()),
        attempt: Attempt::default(),
    };
    fixture.complete(&["other"], "a", unroutable).await;
    assert!(idle().await.is_none(), "partly delivered");
    fixture
        .complete(&["other"], "b", DeliveryUpdate::Delivered)
        .await;
    assert!(idle().await.is_none(), "dropped");
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn reports_summarize_the_rows() {
    let (fixture, middle) = populate().await;
    let store = &fixture.store;

    let backlog = store.lane_backlog(None).await.unwrap();
    assert_eq!(
        (
            backlog.unpublished,
            backlog.due,
            backlog.scheduled,
            backlog.dead,
            backlog.finished
        ),
        (4, 4, 1, 2, Some(3))
    );
    assert!(!backlog.is_truncated && backlog.oldest >= Some(middle.0 - PAST));
    assert_eq!(Vec::from_iter(backlog.by_lane), [(0, 3), (1, 1)]);

    let capped = store.lane_backlog(Some(1)).await.unwrap();
    assert!(capped.is_truncated && capped.scheduled_truncated && capped.finished.is_none());
    assert!(capped.dead_truncated);

    let oldest = store
        .stats(RowFilter::New, 1)
        .await
        .unwrap()
        .oldest
        .unwrap();
    assert_eq!((&*oldest.row, oldest.since), ("altered", Date(PAST)));
    let retrying = store
        .stats(RowFilter::OutstandingFor("a"), 1)
        .await
        .unwrap();
    assert_eq!(
        (retrying.error.as_deref(), retrying.failed_truncated),
        (Some("503"), true)
    );

    let depth = toa_outbox_core::store::inspect::ScanDepth::Full {
        has_validator: true,
    };
    assert_eq!(store.scan_unreadable(depth).await.unwrap().postdated, None);

    let failures = store.failure_stats(100).await.unwrap();
    let groups = failures
        .iter()
        .map(|group| (&*group.sink, &*group.error, group.is_dead, group.deliveries));
    assert_eq!(
        Vec::from_iter(groups),
        [
            ("a", "400", true, 2),
            ("b", "410", true, 1),
            ("a", "503", false, 1)
        ]
    );
    let is_due_again = failures.iter().map(|group| group.next_attempt.is_some());
    assert_eq!(Vec::from_iter(is_due_again), [false, false, true]);
    assert_eq!(sorted(&failures[0].event_names), ["boiled", "poured"]);
    assert!((failures[0].since.unwrap()..=failures[0].last.unwrap()).contains(&middle));

    for (require_digest, malformed) in [(false, 0), (true, 4)] {
        let options = StoreOptions {
            require_digest,
            ..StoreOptions::default()
        };
        let report = fixture
            .database
            .store(OUTBOX, options)
            .scan_unreadable(toa_outbox_core::store::inspect::ScanDepth::Full {
                has_validator: true,
            })
            .await
            .unwrap();
        assert_eq!(
            (
                report.altered.rows,
                report.malformed.rows,
                report.is_complete
            ),
            (1, malformed, true)
        );
    }

    assert_eq!(
        store.unknown_routes(&[route("a")]).await.unwrap(),
        [(route("b"), 1)]
    );

    let routes = &Vec::from_iter((0..25).map(|index| route(&format!("sink{index}"))));
    fixture
        .apply(
            &["done"],
            Transition::AddRoutes {
                routes,
                registry: &registry(&[]),
            },
        )
        .await;
    assert_eq!(store.unknown_routes(&[]).await.unwrap().len(), 20);
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn failures_are_grouped_and_selected_by_cause() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(12).await;
    for (index, id) in ids.iter().enumerate() {
        // Ids of different lengths move the point at which a long error is truncated.
        let order = "7".repeat(1 + 3 * index);
        let update = match index % 4 {
            0 => dead(&format!(r"HTTP 422 \E(: order {order} is unpaid")),
            1 => dead(&format!(r"HTTP 422 \E(: order {order} is unknown")),
            2 => dead(&sanitize_error(&format!(
                "order {order} {}",
                "is late ".repeat(50)
            ))),
            _ => failed(&format!(r"HTTP 422 \E(: order {order} is unpaid")),
        };
        fixture.complete(&[id], "a", update).await;
    }

    let groups = fixture.store.failure_stats(100).await.unwrap();
    assert_eq!(
        Vec::from_iter(groups.iter().map(|group| group.deliveries)),
        [3; 4]
    );

    for group in groups {
        let filter = RowQuery {
            state: Some(if group.is_dead {
                StateFilter::Dead
            } else {
                StateFilter::Retrying
            }),
            reason: Some(group.cause),
            limit: 3,
            ..RowQuery::default()
        };

        let first = group.row.unwrap().parse::<usize>().unwrap() % 4;
        let expected: Vec<_> = ids.iter().skip(first).step_by(4).cloned().collect();
        assert_eq!(fixture.query(&filter).await, expected, "{filter:?}");
    }
}

#[store_test(mongodb, sql, pgbouncer, quick, core, every_store)]
async fn bounded_query_reports_unexamined_rows() {
    let fixture = Fixture::new().await;
    let exceeds = async |filter: &RowQuery| {
        fixture.store.coverage(filter, &[]).await.unwrap() != Coverage::Complete
    };
    let [bounded, unbounded] = [true, false].map(|is_bounded| RowQuery {
        is_bounded,
        ..RowQuery::default()
    });

    fixture.fill(SCAN_WINDOW).await;
    assert!(!exceeds(&bounded).await);
    fixture.insert(&["x", "y"].map(row)).await;
    assert!(exceeds(&bounded).await && !exceeds(&unbounded).await);
}

#[store_test(mongodb, sql, quick, core, every_store)]
async fn search_crosses_slices_unless_the_key_is_indexed() {
    let fixture = Fixture::new().await;
    // The first and the last rows are on both sides of a slice's end, in either direction.
    let ids: Vec<_> = (0..SCAN_WINDOW + 4)
        .map(|index| format!("{index:05}"))
        .collect();
    let expected = [&ids[..6], &ids[SCAN_WINDOW - 2..]].concat();
    let rows = ids.iter().map(|id| {
        if expected.contains(id) {
            NewRow {
                name: "poured",
                ..keyed(id, "чай")
            }
        } else {
            row(id)
        }
    });
    fixture.insert(&Vec::from_iter(rows)).await;

    let backlog = parse_filter("--state backlog --key чай");
    assert_eq!(fixture.query(&backlog).await, expected);

    let (first, rest) = ids.split_at(2);
    for ids in [first].into_iter().chain(rest.chunks(1000)) {
        fixture.publish(ids).await;
        tick().await;
    }

    let assert_examines = async |options: &str, rows: usize| {
        for newest in [false, true] {
            let filter = RowQuery {
                newest,
                ..parse_filter(options)
            };
            assert_eq!(fixture.query(&filter).await, expected, "{filter:?}");
            assert_eq!(filter.progress.rows(), rows, "{filter:?}");
        }
    };
    assert_examines("--state all --key чай", SCAN_WINDOW).await;
    assert_examines("--state all --event poured", SCAN_WINDOW).await;

    let coverage = async |filter: &RowQuery| fixture.store.coverage(filter, &[]).await.unwrap();
    let mut recent = parse_filter("--state all --key чай");
    recent.newest = true;
    recent.is_bounded = true;
    // MongoDB extends each slice to the end of a time, so examine the window as one.
    recent.limit = SCAN_WINDOW as u32;
    assert_eq!(coverage(&recent).await, Coverage::Partial);
    let found = fixture.query(&recent).await;
    assert!(found.ends_with(&expected[6..]) && !found.contains(&ids[0]));

    fixture.store.create_key_index().await.unwrap();
    assert_examines("--state all --key чай", 0).await;
    assert_eq!(fixture.query(&recent).await, expected);
    assert_eq!(coverage(&recent).await, Coverage::Complete);
}

/// Returns the rows that `options` select, if the sink `a` has the routes `labels`. A leading `-`
/// marks a pattern that was removed.
async fn list_for(
    fixture: &Fixture,
    labels: &[&str],
    options: &str,
) -> Vec<(String, DeliveryState)> {
    let filter = parse_filter(options);
    let to_route = |label: &&str| KnownRoute {
        route: RouteId::new("a", label.trim_start_matches('-')),
        since: (!label.starts_with('-')).then_some(Date(0)),
    };
    let routes: Vec<_> = labels.iter().map(to_route).collect();

    let query = fixture.store.query("tea.pots", &filter, &routes);
    let rows = query.await.unwrap();
    let states = rows.map_ok(|matched| (matched.row.id, matched.state));
    states.try_collect().await.unwrap()
}

#[store_test(mongodb, sql, quick, core, every_store)]
async fn row_that_a_former_pattern_delivered_is_not_skipped() {
    let fixture = Fixture::new().await;
    fixture.insert(&["done", "retry"].map(row)).await;
    fixture.publish(&["done"]).await;
    fixture.complete(&["retry"], "a", failed("503")).await;

    for labels in [["*:boiled", "*"], ["*:boiled", "-*"], ["*:poured", "-*"]] {
        let delivered = list_for(&fixture, &labels, "--state delivered --sink a").await;
        assert_eq!(delivered, [("done".to_owned(), DeliveryState::Delivered)]);
        let skipped = list_for(&fixture, &labels, "--state skipped --sink a").await;
        assert!(skipped.is_empty(), "{skipped:?}");
    }
}

#[store_test(mongodb, sql, quick, core, every_store)]
async fn row_that_no_sink_selects_is_skipped() {
    let fixture = Fixture::new().await;
    fixture.insert(&[row("done")]).await;
    fixture.publish(&["done"]).await;

    let all = list_for(&fixture, &["*:poured"], "--state all").await;
    assert_eq!(all, [("done".to_owned(), DeliveryState::Skipped)]);
    assert_eq!(
        list_for(&fixture, &["*:poured"], "--state skipped").await,
        all
    );
    for options in ["--state delivered", "--state delivered --sink a"] {
        let delivered = list_for(&fixture, &["*:poured"], options).await;
        assert!(delivered.is_empty(), "{delivered:?}");
    }
}
