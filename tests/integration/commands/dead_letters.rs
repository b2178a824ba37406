//! Listing, showing, replaying and discarding dead letters.

use std::time::Duration;

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{TestConsumer, state};
use toa_outbox::{Component, Label, Outbox, Settings, SinkOptions};

use crate::commands::{
    fixture::Fixture,
    service::{Behavior, MockSink, create_pots},
};

/// Returns the row ids printed by `list --state dead`.
async fn dead_ids(fixture: &Fixture) -> Vec<String> {
    let output = fixture
        .run_fast(&["list", "--state", "dead", "--json", "--limit", "0"])
        .await
        .assert_code(0);
    let id = |row: &serde_json::Value| row["id"].as_str().unwrap().to_owned();
    output.json().iter().map(id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_replays_send_each_dead_letter_once() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Reject));
    let service = fixture.service(&[("till", &mock)]).await;
    create_pots(&service, 510).await;
    fixture.wait_for_failed(0, 510).await;
    assert_eq!(fixture.sink_status("till").await["dead"], 510);
    let ids = dead_ids(&fixture).await;
    assert_eq!(ids.len(), 510);
    let output = fixture
        .run_fast(&["list", "--state", "dead"])
        .await
        .assert_code(0);
    assert_eq!(output.stdout.lines().count(), 100);

    let discarded: Vec<&str> = ids[..10].iter().map(String::as_str).collect();
    let discard = [&["discard"], &discarded[..]].concat();
    fixture
        .run_fast(&discard)
        .await
        .assert_code(0)
        .line("discarded 10 rows");
    let unapproved = fixture
        .run_fast(&["replay", "--state", "dead", "--limit", "0"])
        .await
        .assert_code(2);
    assert!(
        unapproved.stderr.contains("500 rows requires approval")
            && unapproved.stderr.contains("--approval"),
        "{unapproved:?}"
    );
    assert_eq!(dead_ids(&fixture).await.len(), 500);

    mock.set(Behavior::Accept);
    let replay = [
        "replay",
        "--state",
        "dead",
        "--limit",
        "0",
        "--approval",
        "OPS-17",
        "--json",
    ];
    let (first, second) = tokio::join!(fixture.run_fast(&replay), fixture.run_fast(&replay));
    let replay_count = |output: test_support::CliOutput| {
        let summary = output
            .assert_code(0)
            .json()
            .into_iter()
            .find(|line| !line["rows"].is_null());
        summary.unwrap()["rows"].as_u64().unwrap()
    };
    assert_eq!(replay_count(first) + replay_count(second), 500);
    fixture.wait_for_failed(0, 0).await;
    let delivered = mock.delivered();
    assert_eq!((delivered.len(), mock.replays()), (500, 500));
    assert!(delivered.values().all(|&count| count == 1));
    assert!(discarded.iter().all(|id| !delivered.contains_key(*id)));
    let output = fixture
        .run_fast(&["discard", discarded[0]])
        .await
        .assert_code(1);
    assert!(
        output.stderr.contains("it is not a dead letter"),
        "{output:?}"
    );
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_after_retention_targets_only_its_sink() {
    let (fixture, bad, good) = (
        Fixture::new().await,
        MockSink::new(Behavior::Reject),
        MockSink::default(),
    );
    let service = fixture.service(&[("bad", &bad), ("good", &good)]).await;
    create_pots(&service, 2).await;
    fixture.wait_for_rows(2, doc! { "published": true }).await;
    state::expire(&fixture.rows()).await;
    let ids = dead_ids(&fixture).await;
    let output = fixture.run_fast(&["show", &ids[0]]).await.assert_code(0);
    assert!(
        output.line("bad ").contains("no such account"),
        "{output:?}"
    );
    let output = fixture.run_fast(&["show", &ids[0]]).await.assert_code(0);
    assert!(
        output.stdout.contains("\"material\": \"clay\"") && output.stdout.contains("dead"),
        "{output:?}"
    );

    let dry_run = fixture
        .run_fast(&["replay", &ids[0], "--dry-run"])
        .await
        .assert_code(0);
    dry_run.line("would replay 1 rows (1 deliveries");
    // The canary is rejected, so the other dead letter is not replayed.
    let canary = fixture
        .run_fast(&["replay", "--sink", "bad", "--canary"])
        .await
        .assert_code(1);
    assert!(
        canary.stderr.contains("was dead-lettered again"),
        "{canary:?}"
    );
    assert_eq!(dead_ids(&fixture).await.len(), 2);
    bad.set(Behavior::Accept);
    let canary = fixture
        .run_fast(&["replay", "--sink", "bad", "--canary"])
        .await
        .assert_code(0);
    canary.line("replayed 2 rows");
    fixture.wait_for_failed(0, 0).await;
    assert_eq!(
        (bad.delivered().len(), bad.replays(), good.replays()),
        (2, 2, 0)
    );
    assert!(good.delivered().values().all(|&count| count == 1));
    service.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn show_reports_state_per_sink() {
    let fixture = Fixture::new().await;
    let [good, bad, paused_sink, gone, stuck] = [
        Behavior::Accept,
        Behavior::Reject,
        Behavior::Accept,
        Behavior::Reject,
        Behavior::Fail,
    ]
    .map(MockSink::new);
    let sinks = [
        ("good", &good),
        ("bad", &bad),
        ("archive", &paused_sink),
        ("gone", &gone),
        ("stuck", &stuck),
    ];
    let _created = TestConsumer::bind(&fixture.amqp, &fixture.exchange("created")).await;
    // A sink must be registered before it can be paused. Pause it before adding the other sinks.
    let service = fixture.service(&[("archive", &paused_sink)]).await;
    fixture
        .run_fast(&["sinks", "pause", "archive"])
        .await
        .assert_code(0);
    fixture.wait_paused(&service, "archive").await;
    service.shutdown().await;
    fixture.rows().delete_many(doc! {}).await.unwrap();
    let service = fixture.service(&sinks).await;
    create_pots(&service, 1).await;
    fixture.wait_for_failed(1, 2).await;
    fixture
        .wait_outstanding(1, &["archive/created", "stuck/created"])
        .await;
    service.shutdown().await;

    let rows: Vec<Document> = fixture
        .rows()
        .find(doc! {})
        .await
        .unwrap()
        .try_collect()
        .await
        .unwrap();
    let id = dead_ids(&fixture).await[0].clone();
    let states = async || {
        let output = fixture
            .run_fast(&["show", &id, "--json"])
            .await
            .assert_code(0)
            .json();
        let mut states: Vec<(String, String)> = output[0]["messages"]
            .as_array()
            .unwrap()
            .iter()
            .map(|message| &message["delivery"])
            .filter(|state| state["label"] == "created")
            .map(|state| {
                let text = |field: &str| state[field].as_str().unwrap().to_owned();
                (text("sink"), text("state"))
            })
            .collect();
        states.sort();
        states
    };
    let expected = [
        ("amqp", "delivered"),
        ("archive", "outstanding"),
        ("bad", "dead"),
        ("gone", "dead"),
        ("good", "delivered"),
        ("stuck", "outstanding"),
    ]
    .map(|(sink, state)| (sink.to_owned(), state.to_owned()));
    assert_eq!(states().await, expected, "{rows:?}");
    let output = fixture.run_fast(&["show", &id]).await.assert_code(0);
    let line = output.line("stuck  ");
    assert!(
        line.contains("outstanding")
            && line.contains("printer jammed")
            && line.contains(" in 23h "),
        "{output:?}"
    );
    let is_deleted = |line: &&str| line.contains(" deleted ");
    for line in output.stdout.lines().filter(is_deleted) {
        assert!(
            line.contains("skipped") && line.contains("condition does not match"),
            "{output:?}"
        );
    }
    assert!(
        output.stdout.lines().any(|line| is_deleted(&line)),
        "{output:?}"
    );
    let sink = fixture.sink_status("gone").await;
    assert_eq!(sink["dead"], 1);
    let sink = fixture.sink_status("stuck").await;
    assert_eq!((&sink["dead"], &sink["retrying"]), (&0.into(), &1.into()));
    assert!(
        sink["error"].as_str().unwrap().contains("printer jammed"),
        "{sink}"
    );
    let filtered = fixture
        .run_fast(&[
            "list", "--state", "dead", "--sink", "gone", "--event", "created",
        ])
        .await;
    filtered.assert_code(0).line("no such account");
    let empty = fixture
        .run_fast(&["list", "--state", "dead", "--event", "updated"])
        .await
        .assert_code(0);
    assert_eq!((empty.stdout.as_str(), empty.stderr.as_str()), ("", ""));
    for command in ["list", "replay", "discard"] {
        let output = fixture
            .run_fast(&[command, "--sink", "goon"])
            .await
            .assert_code(2);
        assert!(
            output
                .stderr
                .contains("unknown sink; expected one of amqp, archive"),
            "{output:?}"
        );
    }
    let paused = fixture
        .run_fast(&["replay", &id, "--sink", "archive"])
        .await
        .assert_code(1);
    paused.line("archive/created: unchanged: already outstanding");
    assert!(
        paused.stderr.contains("sink archive is paused"),
        "{paused:?}"
    );
    fixture.run_fast(&["show", "missing"]).await.assert_code(1);
}

/// `start_now` skips existing rows, but a replayed dead letter names the sink and must reach it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_reaches_reregistered_start_now_sink() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Reject));
    let open = async || {
        let settings = Settings {
            interval: Duration::from_millis(100),
            ..Settings::default()
        };
        let component = Component::new(&fixture.namespace, "pots").labels(Label::defaults());
        let builder = Outbox::builder(&fixture.database, component, settings);
        let options = SinkOptions::new().start_now();
        let builder = builder.sink_with("till", ["*"], mock.clone(), options);
        builder.open().await.unwrap()
    };
    let service = open().await;
    create_pots(&service, 3).await;
    fixture.wait_for_failed(0, 3).await;
    service.shutdown().await;
    fixture
        .run_fast(&["sinks", "remove", "till", "--force"])
        .await
        .assert_code(0);
    mock.set(Behavior::Accept);
    let service = open().await;
    fixture
        .run_fast(&["replay", "--state", "dead"])
        .await
        .assert_code(0);
    fixture.wait_for_failed(0, 0).await;
    fixture.wait_for_rows(3, doc! { "published": true }).await;
    assert_eq!(mock.delivered().len(), 3);
    service.shutdown().await;
}

/// An operator has reset `published` by hand, so the row is outstanding on every other route.
#[tokio::test]
async fn dead_letter_commands_do_not_complete_a_reset_row() {
    let fixture = Fixture::new().await;
    for route in ["amqp/created", "till/created"] {
        state::register(&fixture.rows(), route, false).await;
    }
    let mut reset = crate::commands::fixture::row("reset", 1);
    reset.extend(state::dead_fields(["till/created"]));
    reset.insert("published", false);
    fixture.insert([reset.clone()]).await;

    for command in ["discard", "replay"] {
        fixture.run(&[command, "reset"]).await.assert_code(1);
        let stored = fixture.rows().find_one(doc! {}).await.unwrap();
        assert_eq!(stored.as_ref(), Some(&reset), "{command}");
    }
}
