//! Pausing, resuming and removing sinks while services run.

use std::time::Duration;

use bson::{Document, doc};
use test_support::{eventually, state};
use toa_outbox::{Component, Label, Outbox, Settings};

use crate::commands::{
    fixture::{Fixture, outstanding_for, row, with},
    service::{Behavior, MockSink, TIMEOUT, create_pots},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resume_requires_matching_circuit() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture.service(&[("till", &mock)]).await;
    let paused = fixture
        .run_fast(&[
            "sinks",
            "pause",
            "till",
            "--reason",
            "stocktaking",
            "--json",
        ])
        .await
        .assert_code(0)
        .json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let output = fixture
        .run_fast(&["sinks", "pause", "till"])
        .await
        .assert_code(0);
    assert!(
        output.line("already paused: stocktaking").contains(circuit),
        "{output:?}"
    );
    let sink = fixture.sink_status("till").await;
    assert_eq!(sink["paused"]["circuit"], circuit);
    let before = fixture.wait_paused(&service, "till").await;
    create_pots(&service, 19).await;
    fixture.wait_outstanding(20, &["till/created"]).await;
    assert_eq!(mock.delivered().len() as u64, before);
    let sink = fixture.sink_status("till").await;
    assert_eq!(sink["outstanding"], 20);
    let oldest = sink["oldest"]["row"].as_str().unwrap().to_owned();
    let table = fixture.run_fast(&["status"]).await.assert_code(0);
    assert!(
        table
            .line("sink till: paused: stocktaking")
            .contains(circuit),
        "{table:?}"
    );
    assert!(table.stdout.contains(&oldest), "{table:?}");
    let is_default_sink = |line: &str| line.contains("amqp ") && line.contains(" sink ");
    assert!(table.stdout.lines().any(is_default_sink), "{table:?}");
    let check = fixture.run_fast(&["check"]).await;
    assert!(
        check
            .line("sink till: paused: stocktaking")
            .contains(circuit),
        "{check:?}"
    );
    assert!(table.line(&oldest).contains("paused"), "{table:?}");

    let output = fixture
        .run_fast(&["sinks", "resume", "till", "--circuit", "other"])
        .await
        .assert_code(2);
    assert!(
        output.stderr.contains("toa-outbox status") && !output.stderr.contains(circuit),
        "{output:?}"
    );
    assert_eq!(
        fixture.sink_status("till").await["paused"]["circuit"],
        circuit
    );
    let args = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--max-rows",
        "5",
    ];
    let output = fixture.run_fast(&args).await.assert_code(2);
    assert!(output.stderr.contains("20 rows"), "{output:?}");
    let resume = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--canary",
        "--approval",
        "OPS-7",
    ];
    fixture
        .run_fast(&resume)
        .await
        .assert_code(0)
        .line("resumed");
    fixture
        .wait_for_rows(before + 20, doc! { "published": true })
        .await;
    let delivered = mock.delivered();
    assert!(delivered.values().all(|&count| count == 1));
    assert_eq!(delivered.len() as u64, before + 20);
    assert!(state::is_approved(&fixture.database, "till", "OPS-7").await);
    fixture
        .run_fast(&["sinks", "resume", "till", "--circuit", circuit])
        .await
        .assert_code(0)
        .line("nothing to do");
    let unknown = fixture
        .run_fast(&["sinks", "pause", "tell"])
        .await
        .assert_code(2);
    assert!(unknown.stderr.contains("till"), "{unknown:?}");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canary_without_relay_pauses_sink_again() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Fail));
    let service = fixture.service(&[("till", &mock)]).await;
    create_pots(&service, 3).await;
    fixture.wait_for_failed(3, 0).await;
    fixture.wait_outstanding(3, &["till/created"]).await;
    service.shutdown().await;
    let paused = fixture
        .run_fast(&["sinks", "pause", "till", "--json"])
        .await
        .json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let resume = [
        "sinks",
        "resume",
        "till",
        "--circuit",
        circuit,
        "--canary",
        "--max-time",
        "1s",
    ];
    let output = fixture.run_fast(&resume).await.assert_code(1);
    assert!(
        output
            .stderr
            .contains("paused again with the same circuit id"),
        "{output:?}"
    );
    assert_eq!(
        fixture.sink_status("till").await["paused"]["circuit"],
        circuit
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_canary_pauses_sink_again() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture.service(&[("till", &mock)]).await;
    let pause = ["sinks", "pause", "till", "--json"];
    let paused = fixture.run_fast(&pause).await.assert_code(0).json();
    let circuit = paused[0]["circuit"].as_str().unwrap();
    let before = fixture.wait_paused(&service, "till").await;
    create_pots(&service, 3).await;
    fixture.wait_outstanding(4, &["till/created"]).await;
    mock.set(Behavior::Reject);
    let resume = ["sinks", "resume", "till", "--circuit", circuit, "--canary"];
    let output = fixture.run_fast(&resume).await.assert_code(1);
    assert!(
        output.stderr.contains("no canary message was delivered"),
        "{output:?}"
    );
    assert_eq!(
        fixture.sink_status("till").await["paused"]["circuit"],
        circuit
    );
    assert_eq!(mock.delivered().len() as u64, before);
    service.shutdown().await;
}

/// Without the replay, the next attempt would be a day away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_retries_failed_deliveries_immediately() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Fail));
    let service = fixture.service(&[("till", &mock)]).await;
    create_pots(&service, 3).await;
    fixture.wait_for_failed(3, 0).await;
    mock.set(Behavior::Accept);
    // A row scheduled for tomorrow has not failed, so the replay must not change it.
    let tomorrow = bson::DateTime::now().timestamp_millis() + 86_400_000;
    let delivery = doc! {
        "sink": "till", "label": "created", "nextAttemptAt": tomorrow,
        "replays": 0_i64, "attempts": 0_i64,
    };
    let scheduled = with(row("later", -86_400), state::DELIVERIES, vec![delivery]);
    fixture.insert([scheduled]).await;
    let output = fixture
        .run_fast(&["replay", "--state", "retrying", "--sink", "till", "--json"])
        .await;
    assert_eq!(output.assert_code(0).json()[0]["rows"], 3);
    eventually(TIMEOUT, "all three rows are delivered", async || {
        mock.delivered().len() == 3
    })
    .await;
    fixture.wait_for_failed(0, 0).await;
    let output = fixture
        .run_fast(&["replay", "--state", "retrying", "--sink", "till"])
        .await
        .assert_code(0);
    output.line("replayed 0 rows");
    let output = fixture
        .run_fast(&["replay", "--state", "retrying", "--sink", "tilt"])
        .await
        .assert_code(2);
    assert!(output.stderr.contains("unknown sink"), "{output:?}");
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_orphaned_sink_releases_its_rows() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture.service(&[("till", &mock)]).await;
    service.shutdown().await;
    let other = MockSink::default();
    // The next deployment replaces the sink with a different one.
    let service = fixture.service(&[("ledger", &other)]).await;
    create_pots(&service, 30).await;
    fixture.wait_outstanding(30, &["till/created"]).await;
    fixture.wait_orphaned("till").await;
    assert_eq!(fixture.sink_status("till").await["outstanding"], 30);
    let check = fixture.run_fast(&["check"]).await;
    let line = check.line("no instance serves this sink; 30 outstanding rows");
    let hint = format!("sinks remove till --outbox {} --yes", fixture.outbox());
    assert!(line.contains(&hint), "{check:?}");
    assert!(line.contains("dead-lettered in 6d 23h"), "{line}");

    let output = fixture
        .run_fast(&["sinks", "remove", "ledger", "--yes"])
        .await
        .assert_code(1);
    assert!(output.stderr.contains("is served by"), "{output:?}");
    fixture
        .run_fast(&["sinks", "remove", "till", "--dry-run"])
        .await
        .assert_code(0)
        .line("30 outstanding rows would be dropped");
    let unconfirmed = fixture
        .run_fast(&["sinks", "remove", "till"])
        .await
        .assert_code(2);
    assert!(unconfirmed.stderr.contains("pass --yes"), "{unconfirmed:?}");
    assert_eq!(fixture.sink_status("till").await["outstanding"], 30);
    fixture
        .run_fast(&["sinks", "remove", "till", "--yes"])
        .await
        .assert_code(0)
        .line("removed");
    assert_eq!(
        fixture
            .rows()
            .count_documents(doc! { "published": true })
            .await
            .unwrap(),
        30
    );
    // A relay checks the rows again once every instance has had time to see the tombstone.
    eventually(2 * TIMEOUT, "the removal is cleaned up", async || {
        state::is_cleaned_up(&fixture.rows(), "till").await
    })
    .await;
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphaned_label_can_be_removed_alone() {
    let fixture = Fixture::new().await;
    let service = fixture.service(&[]).await;
    service.shutdown().await;
    let variable = format!("TOA_EVENTS_{}_POTS", fixture.namespace.to_uppercase());
    let only_created = |settings: &mut toa_outbox::Settings| {
        let labels = vec!["created".to_owned()];
        settings.events.insert(variable.clone(), labels);
    };
    let service = fixture.service_with(&[], only_created).await;
    create_pots(&service, 5).await;
    let routes = ["amqp/updated", "amqp/deleted"];
    fixture.wait_outstanding(5, &routes).await;
    // The previous instance may still count as alive for a moment.
    eventually(TIMEOUT, "two labels are orphaned", async || {
        let status = fixture.run_fast(&["status"]).await.assert_code(0);
        let text = status.stdout;
        text.contains("degraded") && text.contains("no instance serves events deleted, updated")
    })
    .await;
    let check = fixture.run_fast(&["check"]).await;
    let line = check.line("no instance serves events deleted, updated");
    let hint = format!("remove amqp --outbox {} --route", fixture.outbox());
    assert!(line.contains(&hint), "{line}");
    let remove = |label| ["sinks", "remove", "amqp", "--yes", "--route", label];
    let output = fixture.run_fast(&remove("created")).await.assert_code(1);
    assert!(output.stderr.contains("is served by"), "{output:?}");
    let unknown = fixture.run_fast(&remove("boiled")).await.assert_code(2);
    assert!(unknown.stderr.contains("toa-outbox status"), "{unknown:?}");
    for label in ["updated", "deleted"] {
        let removed = fixture.run_fast(&remove(label)).await.assert_code(0);
        removed.line("5 outstanding rows will be dropped");
    }
    fixture.wait_for_rows(5, doc! { "published": true }).await;
    let sink = fixture.sink_status("amqp").await;
    assert_eq!(
        sink["events"],
        serde_json::json!(["*", "created"]),
        "{sink}"
    );
    service.shutdown().await;
}

/// Another collection has the same label registered and outstanding. Its service may only be down
/// temporarily, so its rows must be kept.
#[tokio::test]
async fn suggested_removal_affects_only_that_collection() {
    let fixture = Fixture::new().await;
    let boiled = |id: &str| outstanding_for(row(id, 1), ["amqp/boiled"]);
    fixture.insert([boiled("pot")]).await;
    let cups = format!("{}_cups_outbox", fixture.namespace);
    let cups = fixture.database.collection::<Document>(&cups);
    cups.insert_one(boiled("cup")).await.unwrap();
    state::register(&cups, "amqp/boiled", false).await;
    let outbox = fixture.outbox();
    let remove = format!("sinks remove amqp --outbox {outbox} --route 'boiled'");
    let check = fixture.run_fast(&["check"]).await;
    let line = check.line("1 rows are outstanding for unknown route amqp/boiled");
    assert!(line.contains(&remove), "{check:?}");
    let mut remove: Vec<&str> = remove
        .split(' ')
        .map(|word| word.trim_matches('\''))
        .collect();
    remove.push("--yes");
    let removed = fixture.run_fast(&remove).await.assert_code(0);
    removed.line("1 outstanding rows will be dropped");
    fixture.wait_for_rows(1, doc! { "published": true }).await;
    let remaining = cups.count_documents(doc! { "published": false });
    assert_eq!(remaining.await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_longer_than_retention_loses_nothing() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture
        .service_with(&[("till", &mock)], |settings| {
            settings.retention = Some(toa_outbox::Retention::For(Duration::from_secs(1)));
        })
        .await;
    fixture
        .run_fast(&["sinks", "pause", "till"])
        .await
        .assert_code(0);
    fixture.wait_paused(&service, "till").await;
    create_pots(&service, 9).await;
    fixture.wait_outstanding(10, &["till/created"]).await;
    // When this expired row disappears, MongoDB's TTL monitor has run.
    let past = bson::DateTime::from_millis(bson::DateTime::now().timestamp_millis() - 5000);
    let mut done = row("done", 9);
    done.extend(state::published_fields(past));
    fixture.insert([done]).await;
    eventually(2 * TIMEOUT, "the expired row is deleted", async || {
        fixture
            .rows()
            .count_documents(doc! { "_id": "done" })
            .await
            .unwrap()
            == 0
    })
    .await;
    fixture.wait_for_rows(10, doc! { "published": false }).await;
    let sink = fixture.sink_status("till").await;
    assert_eq!(sink["outstanding"], 10);
    assert!(sink["oldest"]["seconds"].as_i64().unwrap() >= 0, "{sink}");
    service.shutdown().await;
    fixture.wait_orphaned("till").await;
    fixture
        .run_fast(&["sinks", "remove", "till", "--yes"])
        .await
        .assert_code(0)
        .line("10 outstanding rows will be dropped");
    fixture.wait_for_rows(0, doc! { "published": false }).await;
    assert!(!state::is_registered(&fixture.database, "till").await);
    let paused = state::pause_state(&fixture.database, "till").await;
    assert!(paused.is_none(), "removing a sink should clear its pause");
    let status = fixture
        .run_fast(&["status", "--json"])
        .await
        .assert_code(0)
        .json();
    assert!(
        status.iter().all(|sink| sink["sink"] != "till"),
        "{status:?}"
    );
}

/// Each count is capped at 10,000.
#[tokio::test]
async fn json_status_flags_capped_counts() {
    let fixture = Fixture::new().await;
    let rows = fixture.rows();
    state::register(&rows, "till/created", false).await;
    let make_rows = |kind: &str| -> Vec<Document> {
        let make_row = |number| row(format!("{kind}-{number}"), 1);
        (0..10_001).map(make_row).collect()
    };
    state::insert_dead(&rows, make_rows("dead"), "till/created").await;
    let sink = fixture.sink_status("till").await;
    assert_eq!(
        (&sink["dead"], &sink["deadMore"]),
        (&10_000.into(), &true.into())
    );
    assert_eq!(sink["retryingMore"], false);
    let retry_at =
        bson::DateTime::from_millis(bson::DateTime::now().timestamp_millis() + 3_600_000);
    state::insert_retrying(&rows, make_rows("later"), "till/created", retry_at).await;
    let sink = fixture.sink_status("till").await;
    assert_eq!(
        (&sink["retrying"], &sink["retryingMore"]),
        (&10_000.into(), &true.into())
    );
}

#[tokio::test]
async fn init_creates_indexes() {
    let fixture = Fixture::new().await;
    fixture
        .run(&["init", &fixture.outbox()])
        .await
        .assert_code(0);
    assert!(state::is_indexed(&fixture.rows()).await);
}

/// Two other services have the sink in their registry snapshots: one on another collection, and a
/// write-only one on the same collection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_services_do_not_restore_removed_sink() {
    let (fixture, mock) = (Fixture::new().await, MockSink::default());
    let service = fixture.service(&[("till", &mock)]).await;
    let settings = Settings {
        amqp: vec![fixture.amqp.clone()],
        interval: Duration::from_millis(100),
        ..Settings::default()
    };
    let component = Component::new(&fixture.namespace, "cups").labels(Label::defaults());
    let cups = Outbox::builder(&fixture.database, component, settings);
    let cups = cups.open().await.unwrap();
    let variable = format!("TOA_EVENTS_{}_POTS", fixture.namespace.to_uppercase());
    let no_labels = |settings: &mut Settings| {
        settings.events.insert(variable.clone(), Vec::new());
    };
    let writer = fixture.service_with(&[], no_labels).await;
    service.shutdown().await;
    eventually(TIMEOUT, "the orphaned sink is removed", async || {
        let removed = fixture
            .run_fast(&["sinks", "remove", "till", "--yes"])
            .await;
        removed.code == Some(0)
    })
    .await;
    assert!(!state::is_registered(&fixture.database, "till").await);
    // Let the other services refresh the registry several times.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!state::is_registered(&fixture.database, "till").await);
    cups.shutdown().await;
    writer.shutdown().await;
}
