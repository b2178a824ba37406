//! A sink that expires, and then returns or is removed.

use bson::{Bson, doc};
use serde_json::Value;
use test_support::{Sidecar, TIMEOUT, eventually, store_test};

use crate::manifest::{
    fixture::{Fixture, OUTBOX},
    rotation::rotate,
};

/// Returns the remedy of the issue of this `kind`, if `status` reports one.
pub async fn remedy(fixture: &Fixture, kind: &str) -> Option<String> {
    fn find(value: &Value, kind: &str) -> Option<String> {
        match value {
            Value::Object(issue) if value["kind"] == kind => {
                issue["remedy"].as_str().map(Into::into)
            }
            Value::Object(fields) => fields.values().find_map(|it| find(it, kind)),
            Value::Array(items) => items.iter().find_map(|it| find(it, kind)),
            _ => None,
        }
    }
    let status = fixture.try_run(&["status", "--json"]).await;
    find(&status.json().into(), kind)
}

/// Waits for the issue of this `kind`, and runs the first command in its remedy.
pub async fn apply_remedy(fixture: &Fixture, kind: &str) {
    let remedy = eventually(TIMEOUT, kind, async || remedy(fixture, kind).await).await;
    let command = remedy.split('`').nth(1).unwrap();
    let mut args = Vec::new();
    for (index, part) in command.split('\'').enumerate() {
        if index % 2 == 0 {
            args.extend(part.split_whitespace());
        } else {
            args.push(part);
        }
    }
    fixture.run(&args[1..]).await;
}

/// Makes the patterns of the sink `late` that contain `text` expire within seconds.
async fn shorten_grace(fixture: &Fixture, text: &str) {
    let record = fixture.record("sink", "late").await.unwrap();
    let mut routes = record.get_array("routes").unwrap().clone();
    for route in routes.iter_mut().filter_map(Bson::as_document_mut) {
        if route.get_str("route").unwrap().contains(text) {
            route.insert("grace", 6000_i64);
        }
    }
    fixture
        .edit_record("sink", "late", doc! { "routes": routes })
        .await;
}

/// Waits until a gap has a label that contains `text` in this `list`.
async fn wait_for_gap(fixture: &Fixture, list: &str, text: &str) {
    eventually(TIMEOUT, &format!("{text} is {list}"), async || {
        let registry = fixture.registry().await;
        let gaps = registry.iter().filter_map(|it| it.get_document("gap").ok());
        let mut labels = gaps.flat_map(|gap| gap.get_array(list).unwrap());
        labels.any(|label| label.as_str().unwrap().contains(text))
    })
    .await;
}

/// Lets the sink `late` expire while `all` keeps running. Returns the sidecar, and the events
/// that `late` did not get: one from before its expiry, and two from after it.
async fn expire(fixture: &mut Fixture, options: &str) -> (Sidecar, Vec<String>) {
    let without_late = fixture.config.clone();
    let sidecar = fixture.start();
    let earlier = fixture.insert(OUTBOX, 1).await;
    fixture.wait_received("all", &earlier).await;
    sidecar.stop().await;

    fixture.add_sink("late", options);
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    let delivered = fixture.insert(OUTBOX, 1).await;
    fixture.wait_received("late", &delivered).await;
    sidecar.stop().await;

    let mut missed = fixture.insert(OUTBOX, 1).await;
    shorten_grace(fixture, "").await;
    let with_late = std::mem::replace(&mut fixture.config, without_late);
    let sidecar = fixture.start();
    wait_for_gap(fixture, "expired", "").await;
    missed.extend(fixture.insert(OUTBOX, 2).await);
    fixture.wait_received("all", &missed).await;
    fixture.config = with_late;
    (sidecar, missed)
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn returning_sink_can_replay_exactly_what_it_missed() {
    let mut fixture = Fixture::new().await;
    let (sidecar, mut missed) = expire(&mut fixture, "events = ['*.placed']").await;
    sidecar.stop().await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
    assert_eq!(remedy(&fixture, "missed").await, None);
    assert_eq!(remedy(&fixture, "expired").await, None);
    sidecar.stop().await;
    let mut replayed = fixture.received("late").split_off(1);
    replayed.sort();
    missed.sort();
    assert_eq!(replayed, missed);
    assert_eq!(fixture.received("all").len(), 5);
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn returning_ordered_sink_gets_what_it_missed() {
    let mut fixture = Fixture::new().await;
    let (sidecar, missed) = expire(&mut fixture, "order = 'commit'").await;
    sidecar.stop().await;

    let _sidecar = fixture.start();
    fixture.wait_received("late", &missed[1..]).await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

/// The sink's watermark predates the outbox, so it returns to the change stream without a backfill.
#[store_test(mongodb)]
#[tokio::test]
async fn returning_ordered_sink_can_replay_an_outbox_that_it_never_saw() {
    let mut fixture = Fixture::new().await;
    let without_late = fixture.config.clone();
    fixture.add_sink("late", "order = 'commit'");
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    sidecar.stop().await;
    shorten_grace(&fixture, "").await;

    let with_late = std::mem::replace(&mut fixture.config, without_late);
    let sidecar = fixture.start();
    let mut missed = fixture.insert(OUTBOX, 1).await;
    wait_for_gap(&fixture, "expired", "").await;
    missed.extend(fixture.insert(OUTBOX, 2).await);
    fixture.wait_received("all", &missed).await;
    sidecar.stop().await;

    fixture.config = with_late;
    let sidecar = fixture.start();
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn returning_ordered_sink_that_started_now_can_replay_what_it_missed() {
    let mut fixture = Fixture::new().await;
    let (sidecar, missed) = expire(&mut fixture, "order = 'commit'\nstart = 'now'").await;
    sidecar.stop().await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

/// Lets the patterns of `late` that contain `expiring` expire. `*.paid` then runs before `*.placed`.
async fn assert_pattern_gets_what_it_missed(expiring: &str, order: &str) {
    let mut fixture = Fixture::new().await;
    let without_late = fixture.config.clone();
    let [placed, paid] = ["placed", "paid"].map(|name| {
        fixture.add_sink("late", &format!("events = ['*.{name}']\norder = '{order}'"));
        std::mem::replace(&mut fixture.config, without_late.clone())
    });
    for config in [&placed, &paid] {
        fixture.config = config.clone();
        let sidecar = fixture.start();
        sidecar.wait_for_log("sink is active").await;
        sidecar.stop().await;
    }
    shorten_grace(&fixture, expiring).await;

    fixture.config = without_late;
    let sidecar = fixture.start();
    // Only an outbox with a row is discovered.
    let mut missed = fixture.insert(OUTBOX, 1).await;
    wait_for_gap(&fixture, "expired", "placed").await;
    wait_for_gap(&fixture, "expired", expiring).await;
    missed.extend(fixture.insert(OUTBOX, 2).await);
    fixture.wait_received("all", &missed).await;
    sidecar.stop().await;

    fixture.config = paid;
    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    wait_for_gap(&fixture, "settled", "paid").await;
    eventually(TIMEOUT, "any backfill has ended", async || {
        let registry = fixture.registry().await;
        let mut phases = registry.iter().filter_map(|it| it.get_str("phase").ok());
        phases.all(|phase| phase != "snapshot")
    })
    .await;
    sidecar.stop().await;

    fixture.config = placed;
    let sidecar = fixture.start();
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn pattern_that_expired_alone_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("placed", "none").await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn pattern_that_returns_last_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("", "none").await;
}

/// The first pattern starts over, which lists it in rows that only the second one selects.
#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn ordered_pattern_that_returns_last_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("", "commit").await;
}

/// The gap of `*.audited` stays open throughout, and counts `*.p*` as settled until its removal.
#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn removed_pattern_can_replay_what_its_expired_successor_missed() {
    let mut fixture = Fixture::new().await;
    let without_late = fixture.config.clone();
    let [audited, wide, narrow] = ["audited", "p*", "placed"].map(|name| {
        fixture.add_sink("late", &format!("events = ['*.{name}']"));
        std::mem::replace(&mut fixture.config, without_late.clone())
    });
    // Only an outbox with a row is discovered.
    let delivered = fixture.insert(OUTBOX, 1).await;
    for config in [&wide, &audited, &narrow] {
        fixture.config = config.clone();
        let sidecar = fixture.start();
        sidecar.wait_for_log("sink is active").await;
        fixture.wait_received("late", &delivered).await;
        sidecar.stop().await;
    }
    shorten_grace(&fixture, "audited").await;
    fixture.config = without_late;
    let sidecar = fixture.start();
    wait_for_gap(&fixture, "expired", "audited").await;
    let removal = ["sinks", "remove", "late", "--events", "*.p*", "--yes"];
    fixture.run(&removal).await;
    shorten_grace(&fixture, "").await;
    wait_for_gap(&fixture, "expired", "placed").await;
    let missed = fixture.insert(OUTBOX, 2).await;
    fixture.wait_received("all", &missed).await;
    sidecar.stop().await;

    fixture.config = wide;
    let sidecar = fixture.start();
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

/// The sink returns before the renamed outbox is given its name.
#[store_test(mongodb, sqlite, postgres)]
#[tokio::test]
async fn returning_sink_can_replay_what_it_missed_in_a_rotated_outbox() {
    let mut fixture = Fixture::new().await;
    let (sidecar, missed) = expire(&mut fixture, "events = ['*.placed']").await;
    sidecar.stop().await;
    rotate(&fixture, "orders_old_outbox").await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    let manifest = fixture.record("outbox", OUTBOX).await.unwrap();
    let name = manifest.get_str("name").unwrap();
    let init = ["init", "orders_old_outbox", "--name", name];
    fixture.run(&init).await;
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}
