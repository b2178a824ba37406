//! Commands against running instances that have different labels configured.

use serde_json::Value;
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::seeded::{change, outstanding_for, published},
    store_test,
};

/// Returns the sorted lane counts of an outbox per instance, without unassigned lanes.
fn lane_counts(status: &Value) -> Vec<u64> {
    let owners = status["owners"].as_array().unwrap().iter();
    let owners = owners.filter(|owner| owner["instance"].is_string());
    let mut lanes = Vec::from_iter(owners.map(|owner| owner["lanes"].as_u64().unwrap()));
    lanes.sort_unstable();
    lanes
}

/// One instance declares pots and cups. The other declares only pots, with the label `boiled`.
#[store_test(mongodb, core)]
async fn commands_use_labels_registered_by_instances() {
    let fixture = Fixture::empty().await.with("HEARTBEAT", 3000);
    let fixture = fixture.with_broker().await;
    let outbox = |name| fixture.sibling(&format!("{}_{name}_outbox", fixture.name));
    let (cups, pots) = (outbox("cups").init().await, outbox("pots").init().await);
    for outbox in [&cups, &pots] {
        outbox.insert(published(change("first", 1))).await;
    }
    let _both = fixture.start_with(&(pots.declaration("") + &cups.declaration("")));
    let _pots = fixture.start_with(&pots.declaration("[[component.label]]\nname = 'boiled'"));
    eventually(TIMEOUT, "both instances own lanes", async || {
        let statuses = fixture.run("status --json").await.json();
        lane_counts(&statuses[0]) == [128] && lane_counts(&statuses[1]) == [64, 128]
    })
    .await;

    // Bind first: unlike the other rows, `partial` has a delivery that is due immediately.
    let boiled = pots.consumer("boiled").await;
    let partial = outstanding_for(change("partial", -3600), "amqp/boiled");
    pots.insert_all(vec![change("soon", -3600), partial]).await;
    cups.insert(change("cup", -3600)).await;

    let table = fixture.run("status --all").await.stdout;
    assert!(
        table.contains("64 to 128") && !table.contains("unassigned"),
        "{table}"
    );
    let has_no_instances = |line: &str| line.trim_end().ends_with("none");
    assert!(!table.lines().any(has_no_instances), "{table}");

    let check = fixture.run("check").await;
    for false_alarm in ["no instance serves", "which is not registered", "error:"] {
        assert!(!check.stdout.contains(false_alarm), "{check:?}");
    }

    // A replay knows every label that any relay has registered.
    let created = cups.consumer("created").await;
    pots.insert(published(change("done", 1))).await;
    cups.insert(published(change("done-cup", 1))).await;
    let output = fixture.run("replay done-cup done").await;
    output.line("replayed 2 rows");
    created.wait_for(1, TIMEOUT).await;
    // The seeded rows predate the label `boiled`, which they therefore get only on request.
    fixture.run("replay done --sink amqp --event boiled").await;
    // One message each for `partial` and `done`.
    boiled.wait_for(2, TIMEOUT).await;

    // A dead letter of another sink stays dead.
    let rejected = vec![change("rejected", 1)];
    pots.insert_dead(rejected, "hook/created").await;
    let output = fixture
        .run("replay rejected --sink amqp --event boiled")
        .await;
    output.line("replayed 1 row");
    boiled.wait_for(3, TIMEOUT).await;
    // The command returns before the relays have recorded the deliveries.
    eventually(TIMEOUT, "the replay is recorded", async || {
        pots.failed().await.iter().all(|delivery| delivery.is_dead)
    })
    .await;
    assert_eq!(pots.dead().await.len(), 1);
}
