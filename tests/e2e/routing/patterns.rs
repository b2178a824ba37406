//! A delivery belongs to a sink and an event, whatever becomes of the pattern that selected it.

use std::ops::Range;

use bson::{DateTime, Document};
use serde_json::Value;
use test_support::{
    Fixture, OUTBOX, Reply, Sidecar, TIMEOUT, eventually,
    features::routing::{ORDERS, keyed, numbered},
    state, store_test,
};

const DECLARATION: &str = "[[component]]\nnamespace = 'shop'\nname = 'orders'\n";

const KEYS: usize = 2;

async fn fixture() -> Fixture {
    let fixture = Fixture::empty().await;
    let init = ["init", OUTBOX, "--ordered", "--name", "shop.orders"];
    fixture.run(&init).await;
    fixture
}

/// Configures the sink `all`, and a sink with the pattern `events` for each of `orders`.
fn configure(fixture: &mut Fixture, orders: &[&str], events: &str) {
    fixture.config.clear();
    fixture.add_sink("all", "");
    for order in orders {
        fixture.add_sink(order, &format!("order = '{order}'\nevents = ['{events}']"));
    }
}

async fn start(fixture: &Fixture) -> Sidecar {
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    sidecar
}

/// Makes every sink but `all` get `status`.
fn respond(fixture: &Fixture, status: u16) {
    fixture.hook.respond_with(move |request| {
        let is_healthy = request.request_line.contains(" /all ");
        Reply::status(if is_healthy { 204 } else { status })
    });
}

/// Commits numbered events one by one, and returns their ids, which sort in that order.
async fn emit(fixture: &Fixture, name: &str, numbers: Range<usize>) -> Vec<String> {
    let mut ids = Vec::new();
    for number in numbers {
        let (lane, key) = (number % KEYS, (number % KEYS).to_string());
        let row = keyed(&format!("{number:03}"), name, &key, 1);
        let row = numbered(row, &key, lane, number / KEYS + 1);
        ids.push(fixture.insert(row).await);
    }
    ids
}

/// Asserts that each of the sinks `orders` receives exactly `ids`, in its order.
async fn assert_received(fixture: &Fixture, orders: &[&str], ids: &[String]) {
    for &order in orders {
        fixture.wait_received(order, ids).await;
        let (mut received, mut expected) = (fixture.received(order), ids.to_vec());
        for ids in [&mut received, &mut expected] {
            match order {
                "none" => ids.sort(),
                "key" => ids.sort_by_key(|id| id.parse::<usize>().unwrap() % KEYS),
                _ => {}
            }
        }
        assert_eq!(received, expected, "{order}");
    }
}

async fn wait_status(fixture: &Fixture, sink: &str, test: impl Fn(&Value) -> bool) {
    eventually(TIMEOUT, &format!("the status of {sink}"), async || {
        let status = fixture.try_run("status --json").await.json();
        let mut lines = status.iter().filter(|it| it["servedBy"].is_array());
        lines.any(|line| line["sink"] == sink && test(line))
    })
    .await;
}

/// Leaves a backlog of ten `placed` and two `paid` events under `events`, and returns the former.
async fn build_backlog(fixture: &mut Fixture, events: &str) -> Vec<String> {
    configure(fixture, &ORDERS, events);
    respond(fixture, 503);
    let sidecar = start(fixture).await;
    let placed = emit(fixture, "placed", 0..10).await;
    let paid = emit(fixture, "paid", 10..12).await;
    fixture.wait_received("all", &placed).await;
    fixture.wait_received("all", &paid).await;
    assert!(sidecar.stop().await.success());
    respond(fixture, 204);
    placed
}

#[store_test(mongodb, sql)]
async fn narrowed_sink_receives_its_backlog_in_order() {
    let mut fixture = fixture().await;
    let mut placed = build_backlog(&mut fixture, "shop.orders.*").await;
    configure(&mut fixture, &ORDERS, "shop.orders.placed");
    let sidecar = start(&fixture).await;
    placed.extend(emit(&fixture, "placed", 12..16).await);
    assert_received(&fixture, &ORDERS, &placed).await;

    // What the sinks no longer select stays visible, and is all that narrowing drops.
    sidecar.wait_for_log("registered for other events").await;
    wait_status(&fixture, "key", |sink| sink["backlog"] == 2).await;
    let status = fixture.try_run("status").await;
    let issue = status.line("sink key of shop.orders: no instance serves events");
    assert!(issue.contains("(other than placed)"), "{issue}");
    status.line("`toa-outbox sinks narrow key`");
    let removed = fixture.narrow_sink("key --yes").await;
    removed.line("2 backlog rows will be dropped");
    wait_status(&fixture, "key", |sink| sink["state"] == "healthy").await;
}

/// Neither pattern covers the other, and the outbox is no longer discovered.
#[store_test(mongodb, sql)]
async fn declared_sink_receives_the_backlog_of_an_overlapping_pattern() {
    let mut fixture = fixture().await;
    let mut placed = build_backlog(&mut fixture, "shop.orders.p*").await;
    configure(&mut fixture, &ORDERS, "shop.orders.*ced");
    fixture.config += DECLARATION;
    let _sidecar = start(&fixture).await;
    placed.extend(emit(&fixture, "placed", 12..16).await);
    assert_received(&fixture, &ORDERS, &placed).await;
    let only_paid = |sink: &Value| sink["dead"] == 0 && sink["backlog"] == 2;
    wait_status(&fixture, "none", only_paid).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn instances_with_different_patterns_send_each_event_once() {
    let mut fixture = fixture().await;
    let mut sidecars = Vec::new();
    for events in ["shop.orders.p*", "shop.orders.placed"] {
        configure(&mut fixture, &ORDERS, events);
        fixture.config += DECLARATION;
        sidecars.push(start(&fixture).await);
    }
    for order in ORDERS {
        let is_settled = |sink: &Value| sink["state"] == "healthy" && sink["declarations"] == 2;
        wait_status(&fixture, order, is_settled).await;
    }
    let mut placed = emit(&fixture, "placed", 0..10).await;
    for order in ORDERS {
        wait_status(&fixture, order, |sink| sink["backlog"] == 0).await;
    }
    assert_received(&fixture, &ORDERS, &placed).await;

    assert!(sidecars.remove(0).stop().await.success());
    placed.extend(emit(&fixture, "placed", 10..14).await);
    assert_received(&fixture, &ORDERS, &placed).await;
}

#[store_test(mongodb, sql)]
async fn dead_letters_are_replayed_to_the_current_pattern() {
    let (mut fixture, mut placed) = (fixture().await, Vec::new());
    respond(&fixture, 422);
    let mut running: Option<Sidecar> = None;
    for (events, numbers) in [("shop.orders.*", 0..2), ("shop.orders.placed", 2..4)] {
        if let Some(sidecar) = running.take() {
            assert!(sidecar.stop().await.success());
        }
        configure(&mut fixture, &["none"], events);
        fixture.config += "max_attempts = 1\n";
        running = Some(start(&fixture).await);
        placed.extend(emit(&fixture, "placed", numbers).await);
        let is_dead = |sink: &Value| sink["dead"] == placed.len() && sink["backlog"] == 0;
        wait_status(&fixture, "none", is_dead).await;
    }
    let shown = fixture.run(&["show", &placed[3], "--json"]).await.json();
    assert_eq!(shown[0]["messages"].as_array().unwrap().len(), 2);

    // One of each kind while the old pattern is registered, and the others after its removal.
    respond(&fixture, 204);
    fixture.run(&["replay", &placed[0], &placed[2]]).await;
    wait_status(&fixture, "none", |sink| sink["dead"] == 2).await;
    fixture.narrow_sink("none --yes").await;
    fixture.run("replay --sink none").await;
    wait_status(&fixture, "none", |sink| {
        sink["dead"] == 0 && sink["backlog"] == 0
    })
    .await;
    assert_received(&fixture, &["none"], &placed).await;
}

/// Narrows `sink` to `placed`, and removes its former pattern, whose label is `*`.
async fn remove_wide_pattern(fixture: &mut Fixture, sink: &str) {
    configure(fixture, &[sink], "shop.orders.*");
    assert!(start(fixture).await.stop().await.success());

    configure(fixture, &[sink], "shop.orders.placed");
    let sidecar = start(fixture).await;
    fixture.narrow_sink(&format!("{sink} --yes")).await;
    assert!(sidecar.stop().await.success());
}

/// An entry that stayed behind would be handed to the remaining pattern, and sent again.
#[store_test(mongodb, sql)]
async fn delivery_finishes_a_row_that_the_removal_has_yet_to_reach() {
    let mut fixture = fixture().await;
    remove_wide_pattern(&mut fixture, "none").await;
    let rows = vec![keyed("0", "placed", "0", 1)];
    let both = state::outstanding_fields(["none/*", "none/*:placed"]);
    let placed = fixture.insert_with(rows, both).await;
    let sidecar = start(&fixture).await;
    assert_received(&fixture, &["none"], &placed).await;
    assert!(sidecar.stop().await.success());
    assert_eq!(fixture.outstanding().await, []);
}

#[store_test(mongodb, sql)]
async fn interrupted_removal_cancels_only_what_no_pattern_selects() {
    let mut fixture = fixture().await;
    remove_wide_pattern(&mut fixture, "none").await;
    let rows = ["placed", "paid"].map(|name| keyed(name, name, "0", 1));
    let wide = state::outstanding_fields(["none/*"]);
    let ids = fixture.insert_with(rows.into(), wide).await;
    // A relay takes over a minute after the removal.
    let backdate = |record: &mut Document| {
        for tombstone in record.get_array_mut("removed").unwrap() {
            let tombstone = tombstone.as_document_mut().unwrap();
            tombstone.insert("at", DateTime::from_millis(0));
        }
    };
    let id = fixture.registration_id("none");
    fixture.store.edit_record(&id, &backdate).await;
    let _sidecar = start(&fixture).await;
    fixture.wait_published().await;
    assert_eq!(fixture.received("none"), ids[..1]);
}

#[store_test(mongodb, sql)]
async fn interrupted_removal_keeps_key_order() {
    let mut fixture = fixture().await;
    remove_wide_pattern(&mut fixture, "key").await;
    let mut placed = emit(&fixture, "placed", 0..4).await;
    let wide = |row: &mut Document| row.extend(state::outstanding_fields(["key/*"]));
    fixture.edit_rows(&wide).await;
    placed.extend(emit(&fixture, "placed", 4..8).await);
    let _sidecar = start(&fixture).await;
    assert_received(&fixture, &["key"], &placed).await;
}
