//! Several instances, and changes to their configuration.

use bson::{Document, doc};
use test_support::{TIMEOUT, eventually, id, state::DELIVERIES};

use crate::key_order::{
    fixture::{Config, Fixture, KEYED, accepted_from, row, rows},
    oracle::{Repeats, Violation},
};

#[tokio::test]
async fn every_instance_delivers_a_share() {
    let fixture = Fixture::shared().await;
    let sidecars = [0, 1, 2].map(|instance| fixture.spawn(Config { instance, ..KEYED }));
    for sidecar in &sidecars {
        sidecar.wait_for_log("members=3").await;
    }
    let mut seq = 0;
    eventually(TIMEOUT, "every instance has delivered", async || {
        seq += 1;
        let round: Vec<Document> = (0..100).map(|key| row(&key.to_string(), seq)).collect();
        fixture.insert(&round).await;
        fixture.wait_published().await;
        seq > 1 && (0..3).all(|instance| accepted_from(&fixture.webhook, instance) > 0)
    })
    .await;
    assert_eq!(fixture.violations(Repeats::Latest).await, []);
}

#[tokio::test]
async fn status_names_the_blocked_keys_of_every_instance() {
    let fixture = Fixture::shared().await;
    let sink = "retry = 'forever'";
    let sidecars = [0, 1].map(|instance| {
        fixture.spawn(Config {
            instance,
            sink,
            ..KEYED
        })
    });
    for sidecar in &sidecars {
        sidecar.wait_for_log("members=2").await;
    }
    // These keys have adjacent lanes, and therefore different owners.
    let failing = [row("a", 1), row("b", 1)];
    failing.iter().for_each(|row| fixture.respond(row, 500));
    fixture.insert(&failing).await;

    eventually(TIMEOUT, "`status` names both keys", async || {
        let status = fixture.cli(&["status"]).await;
        let has_both = status.contains("key \"a\"") && status.contains("key \"b\"");
        has_both.then_some(()).ok_or(status)
    })
    .await;
}

#[tokio::test]
async fn instances_with_different_labels_keep_the_order() {
    let fixture = Fixture::shared().await;
    let full = Config {
        component: "labels = ['created', 'updated']",
        ..KEYED
    };
    let partial = Config {
        instance: 1,
        component: "labels = ['created']",
        ..KEYED
    };
    let full = fixture.start(full).await;
    let _partial = fixture.spawn(partial);
    full.wait_for_log("members=2").await;

    let mut backlog: Vec<Document> = Vec::new();
    for key in 0..40 {
        let mut history = rows::<4>(&key.to_string());
        // The labels alternate, and half of the keys start with `updated`.
        for row in history.iter_mut().skip(key % 2).step_by(2) {
            let event = row.get_document_mut("event").unwrap();
            event.insert("origin", doc! { "material": "clay" });
        }
        backlog.extend(history);
    }
    fixture.insert(&backlog).await;
    assert_eq!(fixture.violations(Repeats::Latest).await, []);
}

#[tokio::test]
async fn changing_the_order_strands_no_row() {
    let fixture = Fixture::shared().await;
    let (parked, retrying) = (rows::<3>("a"), rows::<3>("b"));
    fixture.respond(&parked[0], 500);
    fixture.insert(&parked).await;
    let sidecar = fixture.start(KEYED).await;
    fixture.wait_count(doc! { DELIVERIES: null }, 0).await;
    assert!(sidecar.stop().await.success());

    fixture.respond(&parked[0], 204);
    let unordered = Config {
        order: "none",
        ..KEYED
    };
    let sidecar = fixture.start(unordered).await;
    fixture.wait_published().await;
    fixture.respond(&retrying[0], 500);
    fixture.insert(&retrying[..1]).await;
    fixture.wait_attempts(&retrying[0], 2).await;
    assert!(sidecar.stop().await.success());

    fixture.insert(&retrying[1..]).await;
    fixture.respond(&retrying[0], 204);
    let _sidecar = fixture.start(KEYED).await;
    let mut violations = fixture.violations(Repeats::Any).await;
    // The first key was delivered without an order.
    let unordered = parked.each_ref().map(id);
    violations
        .retain(|it| !matches!(it, Violation::Overtake { row, .. } if unordered.contains(row)));
    assert_eq!(violations, []);
}
