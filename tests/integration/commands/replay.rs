//! `replay` of delivered and outstanding rows. Dead letters are covered in `dead_letters.rs`.

use std::time::Duration;

use bson::doc;
use test_support::{TestConsumer, state};

use crate::commands::{
    fixture::{Fixture, outstanding_for, published, row, with},
    service::{Behavior, MockSink, create_pots},
};

const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_resends_a_row_that_is_outstanding_for_another_sink() {
    let (fixture, mock) = (Fixture::new().await, MockSink::new(Behavior::Fail));
    let created = TestConsumer::bind(&fixture.amqp, &fixture.exchange("created")).await;
    let service = fixture.service(&[("till", &mock)]).await;
    // Wait for lanes, so that `replay` finds a running relay.
    service.run_once().await.unwrap();
    create_pots(&service, 1).await;
    created.wait_for(1, TIMEOUT).await;
    fixture.wait_for_failed(1, 0).await;
    fixture.wait_outstanding(1, &["till/created"]).await;
    let outstanding = async || {
        fixture
            .run_fast(&["list", "--json"])
            .await
            .assert_code(0)
            .json()
            .remove(0)
    };
    let before = outstanding().await;
    let id = before["id"].as_str().unwrap();

    for (args, messages) in [([id, "--json"], 2), (["--state", "delivered"], 3)] {
        let replay = [&["replay", "--sink", "amqp"], &args[..]].concat();
        let output = fixture.run_fast(&replay).await.assert_code(0);
        assert_eq!(output.stderr, "", "a relay is running");
        test_support::eventually(TIMEOUT, "the row is resent", async || {
            created.count() == messages
        })
        .await;
        fixture.wait_outstanding(1, &["till/created"]).await;
        assert_eq!(outstanding().await["outstanding"], before["outstanding"]);
    }

    // A bare id retries the unfinished delivery and does not resend the delivered one.
    mock.set(Behavior::Accept);
    let output = fixture.run_fast(&["replay", id]).await.assert_code(0);
    output.line("replayed 1 rows (1 deliveries");
    fixture.wait_for_rows(1, doc! { "published": true }).await;
    assert_eq!((mock.delivered().len(), created.count()), (1, 3));
    service.shutdown().await;
}

#[tokio::test]
async fn replay_reports_unchanged_ids_and_missing_relays() {
    let fixture = Fixture::new().await;
    state::register(&fixture.rows(), "amqp/created", false).await;
    let partial = outstanding_for(row("partial", 1), ["amqp/created"]);
    fixture
        .insert([published(row("done", 1)), row("scheduled", -3600), partial])
        .await;
    let stored = async |id: &str| fixture.rows().find_one(doc! { "_id": id }).await.unwrap();

    for id in ["scheduled", "partial"] {
        let before = stored(id).await;
        let output = fixture.run(&["replay", id]).await.assert_code(1);
        output.line("unchanged: already outstanding");
        assert_eq!(stored(id).await, before);
    }
    let output = fixture
        .run(&["replay", "done", "missing"])
        .await
        .assert_code(1);
    output.line("replayed 1 rows");
    assert!(output.stderr.contains("missing: no such row"), "{output:?}");
    assert!(
        output.stderr.contains("no relay is running for sink amqp"),
        "{output:?}"
    );
    let done = stored("done").await.unwrap();
    assert_eq!(
        state::outstanding(&done),
        state::Outstanding::only(["amqp/created"])
    );
    assert!(state::published_at(&done).is_none(), "{done}");
}

#[tokio::test]
async fn replay_respects_filter_limit_dry_run_and_approval() {
    let fixture = Fixture::new().await;
    for route in ["amqp/created", "till/updated"] {
        state::register(&fixture.rows(), route, false).await;
    }
    fixture
        .insert((0..150).map(|number| published(row(format!("row-{number}"), 1))))
        .await;
    let replay = async |args: &[&str]| {
        let common = ["replay", "--state", "delivered", "--event", "created"];
        fixture.run(&[&common, args].concat()).await
    };
    let reopened = async || state::count_outstanding(&fixture.rows(), &["amqp/created"]).await;

    let dry_run = replay(&["--dry-run", "--limit", "2"]).await.assert_code(0);
    dry_run.line("would replay 2 rows (2 deliveries");
    assert!(dry_run.stderr.contains("more rows match"), "{dry_run:?}");
    let unapproved = replay(&["--limit", "0"]).await.assert_code(2);
    assert!(unapproved.stderr.contains("--approval"), "{unapproved:?}");
    replay(&["--until", "1h"])
        .await
        .assert_code(0)
        .line("replayed 0 rows");
    assert_eq!(reopened().await, 0);

    replay(&["--where", r#"{"_id": "row-7"}"#])
        .await
        .assert_code(0);
    assert_eq!(reopened().await, 1);
    replay(&["--max-rows", "9"]).await.assert_code(0);
    assert_eq!(reopened().await, 10);
    replay(&["--since", "1h", "--limit", "0", "--approval", "OPS-17"])
        .await
        .assert_code(0);
    assert_eq!(reopened().await, 150);
}

#[tokio::test]
async fn list_previews_replay_by_label_event_name_and_sink() {
    let fixture = Fixture::new().await;
    for route in ["amqp/*", "mail/*:ship*", "till/created"] {
        state::register(&fixture.rows(), route, false).await;
    }
    let mut rows = vec![published(row("change", 1))];
    for name in ["placed", "shipped"] {
        let named = |id: String| with(row(id, 1), "event", doc! { "name": name, "payload": {} });
        let mut dead = named(format!("dead-{name}"));
        dead.extend(state::dead_fields(["gone/*"]));
        rows.extend([
            published(named(name.into())),
            dead,
            named(format!("new-{name}")),
        ]);
    }
    fixture.insert(rows).await;
    let run = async |command: &str| {
        let args = Vec::from_iter(command.split(' '));
        fixture.run(&args).await.assert_code(0)
    };

    for (filter, expected, deliveries) in [
        ("delivered --event placed", "placed", 1),
        ("delivered --event shipped", "shipped", 2),
        ("delivered --event created", "change", 1),
        ("delivered --event *", "placed shipped", 2),
        ("delivered --event nonsense --limit 1", "", 0),
        ("delivered --sink till", "change", 1),
        ("delivered --sink mail", "dead-shipped shipped", 2),
        ("delivered --sink mail --event placed", "", 0),
        ("outstanding --event placed", "new-placed", 1),
        ("all --event placed placed shipped", "placed", 1),
        // The sink `gone` is no longer registered.
        ("dead --sink gone --event placed", "dead-placed", 1),
    ] {
        let listed = run(&format!("list --json --state {filter}")).await.json();
        let mut ids = Vec::from_iter(listed.iter().map(|row| row["id"].as_str().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids.join(" "), expected, "{filter}");
        let replay = format!("replay --json --dry-run --state {filter}");
        let mut lines = fixture.run(&Vec::from_iter(replay.split(' '))).await.json();
        assert_eq!(lines.pop().unwrap()["truncated"], false, "{filter}");
        assert_eq!(lines.len(), deliveries, "{filter}");
    }

    run("discard --sink gone --event placed")
        .await
        .line("discarded 1 rows");
    assert!(
        run("list --state dead")
            .await
            .line("dead-")
            .contains("\tshipped\t")
    );
    let output = fixture.run(&["discard", "placed"]).await.assert_code(1);
    assert!(output.stderr.contains("not a dead letter"), "{output:?}");
}

#[tokio::test]
async fn arguments_are_printed_without_passwords() {
    let fixture = Fixture::new().await;
    fixture.insert([row("x", 1)]).await;
    let uri = "mongodb://me:hunter2@db/tea";
    for (args, code) in [
        (&["show", uri][..], 1),
        (&["replay", uri], 1),
        (&["discard", uri, "--json"], 1),
        (&["replay", "x", "--sink", uri], 2),
        (&["list", "--component", uri], 2),
    ] {
        let output = fixture.run(args).await.assert_code(code);
        let text = format!("{}{}", output.stdout, output.stderr);
        assert!(
            text.contains("db/tea") && !text.contains("hunter2"),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn replay_ignores_labels_that_the_event_does_not_have() {
    let fixture = Fixture::new().await;
    for route in ["amqp/created", "till/deleted"] {
        state::register(&fixture.rows(), route, false).await;
    }
    fixture.insert([published(row("new", 1))]).await;

    let deleted = ["replay", "new", "--event", "deleted"];
    fixture.run(&deleted).await.assert_code(1);
    let output = fixture.run(&["replay", "new"]).await.assert_code(0);
    output.line("replayed 1 rows (1 deliveries");
}

#[tokio::test]
async fn replayed_row_lags_only_since_the_replay() {
    let fixture = Fixture::new().await;
    fixture.insert([published(row("old", 36_000))]).await;
    state::register(&fixture.rows(), "amqp/created", false).await;
    state::replay(&fixture.rows(), &"old".into(), "amqp/created").await;
    let lines = fixture.run(&["status", "--json"]).await.json();
    let sink = lines.iter().find(|line| line["outstanding"] == 1).unwrap();
    let seconds = sink["oldest"]["seconds"].as_i64().unwrap();
    assert!((0..3600).contains(&seconds), "{sink}");
}
