//! A sink's `filter`, in every ordering mode.

use std::collections::HashSet;

use bson::{Document, doc};
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Sidecar, TIMEOUT, event, eventually,
    features::routing::{ORDERS, keyed, numbered},
    row, store_test, with,
};
use toa_outbox::SinkOptions;

use crate::common::{Collector, Library};

const FILTERED: &str = "--state skipped --reason filtered";

/// Returns an ordered outbox with `rows`, which all get the same key.
async fn ordered_outbox(rows: impl IntoIterator<Item = Document>) -> Fixture {
    let fixture = Fixture::empty().await.with_default_timers();
    fixture.run(&["init", "--ordered", &fixture.outbox]).await;
    for (index, row) in rows.into_iter().enumerate() {
        fixture.insert(numbered(row, "k", 3, index + 1)).await;
    }
    fixture
}

fn start(fixture: &mut Fixture, filter: &str) -> Sidecar {
    fixture.config = fixture.declaration("");
    for order in ORDERS {
        fixture.add_sink(order, &format!("order = '{order}'\nfilter = {filter:?}"));
    }
    fixture.start()
}

/// Waits until every sink has the `expected` rows, and asserts that it has no others. Only the
/// unordered sink may get them in another order.
async fn assert_received(fixture: &Fixture, expected: &[&str]) {
    for order in ORDERS {
        fixture.wait_received(order, expected).await;
        let (mut ids, mut seen) = (fixture.received(order), HashSet::new());
        ids.retain(|id| seen.insert(id.clone()));
        let mut expected = expected.to_vec();
        if order == "none" {
            ids.sort();
            expected.sort_unstable();
        }
        assert_eq!(ids, expected, "{order}");
    }
}

async fn assert_filtered(fixture: &Fixture, expected: &[&str]) {
    for order in ORDERS {
        let filter = format!("{FILTERED} --sink {order}");
        fixture.wait_listed_ids(&filter, expected).await;
    }
}

#[store_test(mongodb, sql)]
async fn filtered_event_is_skipped_until_it_is_replayed_under_a_wider_filter() {
    let totals = [("a", 1), ("b", 200), ("c", 50), ("d", 300)];
    let rows = totals.map(|(id, total)| keyed(id, EVENT, "k", doc! { "total": total }));
    let mut fixture = ordered_outbox(rows).await;
    let sidecar = start(&mut fixture, "payload.total > 100");
    assert_received(&fixture, &["b", "d"]).await;
    assert_filtered(&fixture, &["a", "c"]).await;
    fixture.wait_listed("--state backlog", 0).await;
    assert!(sidecar.stop().await.success());

    // The reason is stored, so commands need no filter to show it.
    fixture.config.clear();
    assert_filtered(&fixture, &["a", "c"]).await;
    let shown = fixture.run("show a").await.stdout;
    let count = shown.matches("the sink's filter does not match").count();
    assert_eq!(count, ORDERS.len(), "{shown}");

    let _sidecar = start(&mut fixture, "payload.total > 10");
    for order in ORDERS {
        let replay = format!("replay --sink {order} {FILTERED}");
        fixture.run(&replay).await;
    }
    assert_received(&fixture, &["b", "d", "c"]).await;
    fixture.wait_listed("--state backlog", 0).await;
    assert_filtered(&fixture, &["a"]).await;
}

#[store_test(mongodb)]
async fn filter_applies_to_changes() {
    let state = |total: i32| doc! { "_id": "k", "total": total };
    let changes = [("a", None, 200), ("b", Some(200), 1), ("c", Some(1), 300)];
    let rows = changes.map(|(id, before, after)| {
        let change = doc! { "origin": before.map(state), "state": state(after) };
        with(row(doc! {}), doc! { "_id": id, "event": change })
    });
    let mut fixture = ordered_outbox(rows).await;
    let _sidecar = start(&mut fixture, "label == 'updated' && payload.total > 100");
    assert_received(&fixture, &["c"]).await;
    assert_filtered(&fixture, &["a", "b"]).await;
}

#[store_test(mongodb, sql)]
async fn failing_filter_keeps_the_event() {
    let mut fixture = ordered_outbox([keyed("a", EVENT, "k", doc! {})]).await;
    let sidecar = start(&mut fixture, "payload.total > 100");
    for order in ORDERS {
        eventually(TIMEOUT, &format!("{order} logs the failure"), async || {
            let lines = sidecar.logs("guard optional fields");
            let is_own = |line: &String| line.contains(&format!("sink={order:?}"));
            lines.iter().any(is_own)
        })
        .await;
    }
    // Commit order dead-letters a row that it cannot render. The other modes retry it.
    fixture.wait_listed("--state dead", 1).await;
    assert!(sidecar.stop().await.success());
    assert!(fixture.hook.requests().is_empty());
    assert_eq!(fixture.list("--state skipped").await, [Value::Null; 0]);

    let _sidecar = start(&mut fixture, "!has(payload.total) || payload.total > 100");
    fixture.run("replay --sink commit").await;
    assert_received(&fixture, &["a"]).await;
}

#[store_test(mongodb, sql)]
async fn library_filter_sees_the_key_and_the_replay_count() {
    let (library, sink) = (Library::new().await.with_long_lease(), Collector::default());
    library.run(&["init", &library.outbox]).await;
    let rows = vec![
        keyed("a", EVENT, "kept", 1),
        keyed("b", EVENT, "late", 1),
        with(event(EVENT, 1), doc! { "_id": "c" }),
    ];
    library.insert_all(rows).await;
    let options = SinkOptions::new().filter(|message| match message.key() {
        Some(key) => Ok(key == "kept" || message.replays() == 2),
        None => Err("no key".into()),
    });
    let builder = library.builder();
    let builder = builder.sink_with("search", &["*"], sink.clone(), options);
    let service = builder.open().await.unwrap();

    let failed = library.wait_listed("--state retrying", 1).await.remove(0);
    assert_eq!(failed["id"], "c");
    assert!(failed.to_string().contains("filter: no key"), "{failed}");
    for _ in 0..2 {
        assert_eq!(library.wait_listed(FILTERED, 1).await[0]["id"], "b");
        let replay = format!("replay --sink search {FILTERED}");
        library.run(&replay).await;
    }
    let delivered = "--state delivered --sink search";
    library.wait_listed(delivered, 2).await;
    let messages = sink.messages();
    let mut received = Vec::from_iter(messages.iter().map(|it| (it.row_id(), it.replays())));
    received.dedup();
    assert_eq!(received, [("a", 0), ("b", 2)]);
    service.shutdown().await;
}
