//! A sink that expires, and then returns or is removed.

use bson::{Bson, Document, doc};
use serde_json::Value;
use test_support::{Fixture, OUTBOX, Sidecar, TIMEOUT, eventually, store_test};

use super::{register_sinks, stop};

/// Returns a fixture with the sink `all`.
async fn new_fixture() -> Fixture {
    Fixture::new().await.with_sink("all", "")
}

/// Returns the fixture's configuration with the sink `late` added.
fn with_late(fixture: &Fixture, options: &str) -> String {
    fixture.config.clone() + &fixture.sink("late", options)
}

/// Returns the remedy of the issue of this `kind`, if `status` reports one.
pub(super) async fn remedy(fixture: &Fixture, kind: &str) -> Option<String> {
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
    let status = fixture.try_run("status --json").await;
    find(&status.json().into(), kind)
}

/// Waits for the issue of this `kind`, and runs the first command in its remedy.
pub(super) async fn apply_remedy(fixture: &Fixture, kind: &str) {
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
    let edit = |record: &mut Document| {
        let routes = record.get_array_mut("routes").unwrap().iter_mut();
        for route in routes.filter_map(Bson::as_document_mut) {
            if route.get_str("route").unwrap().contains(text) {
                route.insert("grace", 6000_i64);
            }
        }
    };
    let id = doc! { "collection": null, "sink": "late" };
    fixture.store.edit_record(&id, &edit).await;
}

/// Waits until a gap has a label that contains `text` in this `list`.
async fn wait_for_gap(fixture: &Fixture, list: &str, text: &str) {
    // Settling a pattern can take the propagation delay of 45 s.
    eventually(2 * TIMEOUT, &format!("{text} is {list}"), async || {
        let registry = fixture.store.registry().await;
        let gaps = registry.iter().filter_map(|it| it.get_document("gap").ok());
        let mut labels = gaps.flat_map(|gap| gap.get_array(list).unwrap());
        labels.any(|label| label.as_str().unwrap().contains(text))
    })
    .await;
}

/// Lets the sink `late` expire while `all` keeps running, and then adds it to the configuration.
/// Returns the events that it did not get: one from before its expiry, and two from after it.
async fn expire(options: &str) -> (Fixture, Vec<String>) {
    let mut fixture = new_fixture().await;
    let sidecar = fixture.start();
    fixture.wait_received("all", &fixture.write(1).await).await;
    stop(sidecar).await;

    let sidecar = fixture.start_with(&with_late(&fixture, options));
    sidecar.wait_for_log("sink is active").await;
    fixture.wait_received("late", &fixture.write(1).await).await;
    stop(sidecar).await;

    let earlier = fixture.write(1).await;
    shorten_grace(&fixture, "").await;
    let sidecar = fixture.start();
    wait_for_gap(&fixture, "expired", "").await;
    let missed = miss_two_more(&fixture, sidecar, earlier).await;
    fixture.add_sink("late", options);
    (fixture, missed)
}

/// Adds two events to `missed`, and stops the sidecar once `all` has them.
async fn miss_two_more(
    fixture: &Fixture,
    sidecar: Sidecar,
    mut missed: Vec<String>,
) -> Vec<String> {
    missed.extend(fixture.write(2).await);
    fixture.wait_received("all", &missed).await;
    stop(sidecar).await;
    missed
}

/// Asserts that the sidecar reports a gap, and that the remedy sends `missed` to `late`.
async fn assert_replayable(fixture: &Fixture, sidecar: &Sidecar, missed: &[String]) {
    sidecar.wait_for_log("the sink missed rows").await;
    apply_remedy(fixture, "missed").await;
    fixture.wait_received("late", missed).await;
}

#[store_test(mongodb, sql)]
async fn returning_sink_can_replay_exactly_what_it_missed() {
    let (fixture, mut missed) = expire("events = ['*.placed']").await;
    let sidecar = fixture.start();
    assert_replayable(&fixture, &sidecar, &missed).await;
    assert_eq!(remedy(&fixture, "missed").await, None);
    assert_eq!(remedy(&fixture, "expired").await, None);
    stop(sidecar).await;
    let mut replayed = fixture.received("late").split_off(1);
    replayed.sort();
    missed.sort();
    assert_eq!(replayed, missed);
    assert_eq!(fixture.received("all").len(), 5);
}

#[store_test(mongodb, sql)]
async fn returning_ordered_sink_gets_what_it_missed() {
    let (fixture, missed) = expire("order = 'commit'").await;
    let _sidecar = fixture.start();
    fixture.wait_received("late", &missed[1..]).await;
    apply_remedy(&fixture, "missed").await;
    fixture.wait_received("late", &missed).await;
}

/// The sink's watermark predates the outbox, so it returns to the change stream without a backfill.
#[store_test(mongodb)]
async fn returning_ordered_sink_can_replay_an_outbox_that_it_never_saw() {
    let mut fixture = new_fixture().await;
    let config = with_late(&fixture, "order = 'commit'");
    register_sinks(&fixture, &config).await;
    shorten_grace(&fixture, "").await;

    let sidecar = fixture.start();
    let earlier = fixture.write(1).await;
    wait_for_gap(&fixture, "expired", "").await;
    let missed = miss_two_more(&fixture, sidecar, earlier).await;

    fixture.config = config;
    assert_replayable(&fixture, &fixture.start(), &missed).await;
}

#[store_test(mongodb, sql)]
async fn returning_ordered_sink_that_started_now_can_replay_what_it_missed() {
    let (fixture, missed) = expire("order = 'commit'\nstart = 'now'").await;
    assert_replayable(&fixture, &fixture.start(), &missed).await;
}

/// Lets the patterns of `late` that contain `expiring` expire. `*.paid` then returns first.
async fn assert_pattern_gets_what_it_missed(expiring: &str, order: &str) {
    let mut fixture = new_fixture().await;
    let options = |name| format!("events = ['*.{name}']\norder = '{order}'");
    let [placed, paid] = ["placed", "paid"].map(|name| with_late(&fixture, &options(name)));
    for config in [&placed, &paid] {
        register_sinks(&fixture, config).await;
    }
    shorten_grace(&fixture, expiring).await;

    let sidecar = fixture.start();
    // Only an outbox with a row is discovered.
    let earlier = fixture.write(1).await;
    wait_for_gap(&fixture, "expired", "placed").await;
    wait_for_gap(&fixture, "expired", expiring).await;
    let missed = miss_two_more(&fixture, sidecar, earlier).await;

    let sidecar = fixture.start_with(&paid);
    sidecar.wait_for_log("sink is active").await;
    wait_for_gap(&fixture, "settled", "paid").await;
    eventually(TIMEOUT, "any backfill has ended", async || {
        let registry = fixture.store.registry().await;
        let mut phases = registry.iter().filter_map(|it| it.get_str("phase").ok());
        phases.all(|phase| phase != "snapshot")
    })
    .await;
    stop(sidecar).await;

    fixture.config = placed;
    assert_replayable(&fixture, &fixture.start(), &missed).await;
}

#[store_test(mongodb, sql)]
async fn pattern_that_expired_alone_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("placed", "none").await;
}

#[store_test(mongodb, sql)]
async fn pattern_that_returns_last_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("", "none").await;
}

/// The first pattern starts over, which lists it in rows that only the second one selects.
#[store_test(mongodb, sql)]
async fn ordered_pattern_that_returns_last_can_replay_what_it_missed() {
    assert_pattern_gets_what_it_missed("", "commit").await;
}

/// The gap of `*.audited` stays open throughout, and counts `*.p*` as settled until its removal.
#[store_test(mongodb, sql)]
async fn removed_pattern_can_replay_what_its_expired_successor_missed() {
    let mut fixture = new_fixture().await;
    let [audited, wide, narrow] = ["audited", "p*", "placed"]
        .map(|name| with_late(&fixture, &format!("events = ['*.{name}']")));
    // Only an outbox with a row is discovered.
    let delivered = fixture.write(1).await;
    for config in [&wide, &audited, &narrow] {
        let sidecar = fixture.start_with(config);
        sidecar.wait_for_log("sink is active").await;
        fixture.wait_received("late", &delivered).await;
        stop(sidecar).await;
    }
    shorten_grace(&fixture, "audited").await;
    let sidecar = fixture.start();
    wait_for_gap(&fixture, "expired", "audited").await;
    fixture.run("sinks remove late --events *.p* --yes").await;
    shorten_grace(&fixture, "").await;
    wait_for_gap(&fixture, "expired", "placed").await;
    let missed = miss_two_more(&fixture, sidecar, Vec::new()).await;

    fixture.config = wide;
    assert_replayable(&fixture, &fixture.start(), &missed).await;
}

/// The sink returns before the renamed outbox is given its name.
#[store_test(mongodb, sql)]
async fn returning_sink_can_replay_what_it_missed_in_a_rotated_outbox() {
    let (fixture, missed) = expire("events = ['*.placed']").await;
    fixture.rename("orders_old_outbox").await;
    fixture.writable(OUTBOX).await.write(1).await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("sink is active").await;
    let init = format!("init orders_old_outbox --name {}", fixture.component());
    fixture.run(&init).await;
    assert_replayable(&fixture, &sidecar, &missed).await;
}
