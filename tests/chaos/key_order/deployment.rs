//! Several instances, and changes to their configuration.

use bson::{Document, doc};
use test_support::{Store, TIMEOUT, eventually, id, store_test};

use crate::key_order::{
    oracle::{Repeats, Violation},
    outbox::{Config, KEYED, KeyedOutbox, accepted_from, row, rows},
};

#[store_test(mongodb, postgres, mysql, mariadb, nightly)]
async fn every_instance_delivers_a_share() {
    let outbox = KeyedOutbox::new().await;
    let sidecars = [0, 1, 2].map(|instance| outbox.spawn(Config { instance, ..KEYED }));
    for sidecar in &sidecars {
        sidecar.wait_for_log("members=3").await;
    }
    let mut seq = 0;
    eventually(TIMEOUT, "every instance has delivered", async || {
        seq += 1;
        let round: Vec<Document> = (0..100).map(|key| row(&key.to_string(), seq)).collect();
        outbox.commit(&round).await;
        outbox.wait_published().await;
        seq > 1 && (0..3).all(|instance| accepted_from(&outbox.hook, instance) > 0)
    })
    .await;
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
}

#[store_test(mongodb, postgres, mysql, mariadb, nightly)]
async fn status_names_the_blocked_keys_of_every_instance() {
    let outbox = KeyedOutbox::new().await;
    let sink = "retry = 'forever'";
    let sidecars = [0, 1].map(|instance| {
        outbox.spawn(Config {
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
    if let Store::Sql(database) = &outbox.store {
        // MySQL's trigger would choose them at random.
        let insert = format!("INSERT INTO {}_keys (msg_key, seq, lane)", outbox.outbox);
        database
            .execute(&format!("{insert} VALUES ('a', 0, 97), ('b', 0, 98)"))
            .await;
    }
    failing.iter().for_each(|row| outbox.respond(row, 500));
    outbox.commit(&failing).await;

    eventually(TIMEOUT, "`status` names both keys", async || {
        let status = outbox.try_run("status").await.text();
        let has_both = status.contains("key \"a\"") && status.contains("key \"b\"");
        has_both.then_some(()).ok_or(status)
    })
    .await;
}

/// Only entity changes have labels.
#[store_test(mongodb, nightly)]
async fn instances_with_different_labels_keep_the_order() {
    let outbox = KeyedOutbox::new().await;
    let full = Config {
        component: "labels = ['created', 'updated']",
        ..KEYED
    };
    let partial = Config {
        instance: 1,
        component: "labels = ['created']",
        ..KEYED
    };
    let full = outbox.relay(full).await;
    let _partial = outbox.spawn(partial);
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
    outbox.commit(&backlog).await;
    assert_eq!(outbox.violations(Repeats::Latest).await, []);
}

#[store_test(mongodb, sql, nightly)]
async fn changing_the_order_strands_no_row() {
    let outbox = KeyedOutbox::new().await;
    let (parked, retrying) = (rows::<3>("a"), rows::<3>("b"));
    outbox.respond(&parked[0], 500);
    outbox.commit(&parked).await;
    let sidecar = outbox.relay(KEYED).await;
    outbox.wait_routed().await;
    assert!(sidecar.stop().await.success());

    outbox.respond(&parked[0], 204);
    let unordered = Config {
        order: "none",
        ..KEYED
    };
    let sidecar = outbox.relay(unordered).await;
    outbox.wait_published().await;
    outbox.respond(&retrying[0], 500);
    outbox.commit(&retrying[..1]).await;
    outbox.wait_attempts(&retrying[0], 2).await;
    assert!(sidecar.stop().await.success());

    outbox.commit(&retrying[1..]).await;
    outbox.respond(&retrying[0], 204);
    let _sidecar = outbox.relay(KEYED).await;
    let mut violations = outbox.violations(Repeats::Any).await;
    // The first key was delivered without an order.
    let unordered = parked.each_ref().map(id);
    violations
        .retain(|it| !matches!(it, Violation::Overtake { row, .. } if unordered.contains(row)));
    assert_eq!(violations, []);
}
