//! What a row's history keeps, and how large it gets.

use toa_outbox_core::model::transition::history::{
    HistoryEntry, MAX_ENTRIES,
    TimelineKind::{self, DeadLettered, Delivered, Failed, Replayed},
};

use super::*;

const ID: [&str; 1] = ["row"];

async fn summary(fixture: &Fixture) -> RowSummary {
    fixture.summaries(&ID).await.remove(0)
}

fn kinds(entries: &[HistoryEntry]) -> Vec<TimelineKind> {
    entries.iter().map(|entry| entry.kind).collect()
}

#[store_test(mongodb, sql, quick, every_store)]
async fn first_success_stores_no_history_and_keeps_its_time() {
    let fixture = Fixture::new().await;
    let ids = fixture.fill(3).await;
    let filtered = DeliveryUpdate::Filtered {
        attempt: Attempt::default(),
    };

    fixture.publish(&ids[..1]).await;
    fixture
        .complete(&ids[1..], "a", DeliveryUpdate::Parked)
        .await;
    fixture.complete(&ids[2..], "b", filtered).await;
    let registry = &registry(&["a", "b"]);
    let updates = &["a", "b"].map(|sink| (route(sink), DeliveryUpdate::Delivered));
    fixture
        .apply(&ids[1..2], Transition::Complete { registry, updates })
        .await;
    fixture
        .complete(&ids[2..], "a", DeliveryUpdate::Delivered)
        .await;

    let rows = fixture.summaries(&ids).await;
    for row in &rows {
        assert!(
            row.history.is_empty() && row.first_published_at.is_none(),
            "{row:?}"
        );
    }

    tick().await;
    fixture.apply(&ids, Transition::RenewTtl).await;
    fixture.apply(&ids, Transition::Reopen(&route("a"))).await;
    for before in rows {
        let after = fixture.summaries(&[&before.id]).await.remove(0);
        let entries = &after.history[&route("a")];
        assert_eq!(kinds(entries), [Delivered, Replayed]);
        assert_eq!(entries[0].at.map(Date::from), before.published_at);
    }
}

#[store_test(mongodb, sql, quick, every_store)]
async fn each_success_keeps_its_time_whatever_the_other_routes_do() {
    let fixture = Fixture::new().await;
    fixture.insert(&ID.map(row)).await;
    let sinks = ["a", "b", "c"];
    let routes = sinks.map(route);
    let times = async || {
        let row = summary(&fixture).await;
        routes.each_ref().map(|route| row.delivered_at(route))
    };

    // The first leaves the row unfinished, the second finishes it, and the third is backfilled.
    let mut expected = [None; 3];
    for (index, sink) in sinks.into_iter().enumerate() {
        if sink == "c" {
            let registry = &registry(&sinks);
            let routes = &routes[index..];
            fixture
                .apply(&ID, Transition::AddRoutes { routes, registry })
                .await;
        }
        fixture.complete(&ID, sink, DeliveryUpdate::Delivered).await;
        expected[index] = times().await[index];
        tick().await;
    }
    assert!(expected[0].is_some() && expected.is_sorted_by(|a, b| a < b));

    fixture.apply(&ID, Transition::RenewTtl).await;
    assert_eq!(times().await, expected);
    assert!(!summary(&fixture).await.history.contains_key(&routes[1]));
}

#[store_test(mongodb, sql, quick, every_store)]
async fn repeated_results_are_recorded_once() {
    let fixture = Fixture::new().await;
    fixture.insert(&ID.map(row)).await;
    let postponed = DeliveryUpdate::Postponed {
        attempt: Attempt::default(),
        delay: TIMEOUT,
        error: "refused".into(),
        is_sent: true,
    };

    for update in [postponed, failed("500"), DeliveryUpdate::Delivered] {
        fixture.complete(&ID, "a", update.clone()).await;
        fixture.complete(&ID, "a", update).await;
    }
    fixture.complete(&ID, "a", failed("late")).await;

    let entries = &summary(&fixture).await.history[&route("a")];
    assert_eq!(kinds(entries), [Failed, Failed, Delivered]);
    assert_eq!((entries[2].total, entries[2].attempts), (3, 3));
}

#[store_test(mongodb, sql, every_store)]
async fn ten_thousand_failures_leave_a_row_of_bounded_size() {
    const CYCLES: u32 = 100;
    const FAILURES: u32 = 100;

    let fixture = Fixture::new().await;
    fixture.insert(&ID.map(row)).await;
    fixture.complete(&ID, "b", failed("quiet")).await;
    fixture.complete(&ID, "a", DeliveryUpdate::Delivered).await;
    fixture.apply(&ID, Transition::Reopen(&route("a"))).await;

    // Each cycle has distinct errors of the greatest length, a dead letter and a replay.
    for replays in 1..=CYCLES {
        let failure = |attempts| {
            let attempt = Attempt { replays, attempts };
            let error = format!("{replays:03} {attempts:x<252}").into();
            let update = if attempts + 1 < FAILURES {
                let delay = Duration::ZERO;
                DeliveryUpdate::Failed {
                    attempt,
                    delay,
                    error,
                }
            } else {
                DeliveryUpdate::Dead { attempt, error }
            };
            (route("a"), update)
        };
        let updates = &(0..FAILURES).map(failure).collect::<Vec<_>>();
        let registry = &registry(&["a", "b"]);
        fixture
            .apply(&ID, Transition::Complete { registry, updates })
            .await;

        let dead = summary(&fixture).await.dead.remove(0);
        fixture
            .apply(&ID, Transition::Replay(&dead.route, &[dead.at]))
            .await;
    }

    let stored = fixture
        .store
        .describe(&to_ids(&ID))
        .await
        .unwrap()
        .remove(0);
    let bytes = stored.fields.to_string().len();
    assert!(bytes < 6000, "{bytes}");

    let history = stored.summary.history;
    let entries = &history[&route("a")];
    assert_eq!(kinds(&history[&route("b")]), [Failed]);
    assert_eq!(
        kinds(&entries[..4]),
        [Delivered, Replayed, Failed, DeadLettered]
    );
    assert_eq!(
        kinds(&entries[MAX_ENTRIES - 3..]),
        [Failed, DeadLettered, Replayed]
    );
    assert_eq!(entries[MAX_ENTRIES - 1].attempts, 1 + CYCLES * FAILURES);
}
