//! A sink that expires, and then returns or is removed.

use bson::doc;
use serde_json::Value;
use test_support::{Sidecar, TIMEOUT, eventually, store_test};

use crate::manifest::fixture::{Fixture, OUTBOX};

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
    let record = fixture.record("sink", "late").await.unwrap();
    let mut routes = record.get_array("routes").unwrap().clone();
    for route in &mut routes {
        route.as_document_mut().unwrap().insert("grace", 6000_i64);
    }
    fixture
        .edit_record("sink", "late", doc! { "routes": routes })
        .await;
    let with_late = std::mem::replace(&mut fixture.config, without_late);
    let sidecar = fixture.start();
    eventually(TIMEOUT, "the sink expires", async || {
        let registry = fixture.registry().await;
        registry
            .iter()
            .any(|it| it.get_array("removed").is_ok_and(|it| !it.is_empty()))
    })
    .await;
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
