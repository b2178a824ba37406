//! The arguments that select what `replay` and `discard` change.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_support::{
    CliOutput, Fixture,
    features::seeded::{change, due, published, renamed},
    state, store_test, with,
};

#[store_test(mongodb, sql, core)]
async fn replay_respects_filter_limit_dry_run_and_approval() {
    let fixture = Fixture::new().await;
    for route in ["amqp/*", "till/*:shipped"] {
        fixture.register(route).await;
    }
    let rows = (0..150).map(|number| published(due(format!("row-{number}"), 1)));
    fixture.insert_all(rows.collect()).await;
    let replay = async |args: &str, code| {
        let args = format!("replay --state delivered --event placed {args}");
        fixture.try_run(&args).await.assert_code(code)
    };
    let reopened = async || fixture.count_outstanding(&["amqp/*"]).await;

    let dry_run = replay("--dry-run --limit 2", 0).await;
    dry_run.line("would replay 2 rows (2 deliveries");
    assert!(dry_run.stderr.contains("more rows match"), "{dry_run:?}");
    dry_run.line("0 deliveries unchanged, more remaining");
    let summary = replay("--dry-run --limit 2 --json", 0).await.json().pop();
    assert_eq!(summary.unwrap().get("remaining"), Some(&Value::Null));
    let limited = replay("--dry-run --limit 0 --max-rows 1", 0).await;
    limited.line("would replay 1 row (1 delivery, ");
    limited.line(", 149 remaining");
    let unapproved = replay("--limit 0", 2).await;
    assert!(unapproved.stderr.contains("--approval"), "{unapproved:?}");
    replay("--until 1h", 0).await.line("replayed 0 rows");
    assert_eq!(reopened().await, 0);

    replay(r#"--where {"_id":"row-7"}"#, 0).await;
    assert_eq!(reopened().await, 1);
    replay("--max-rows 9", 0).await;
    assert_eq!(reopened().await, 10);
    replay("--since 1h --limit 0 --approval OPS-17", 0).await;
    assert_eq!(reopened().await, 150);
}

#[store_test(mongodb, sql, core)]
async fn list_previews_replay_by_label_event_name_and_sink() {
    let fixture = Fixture::new().await;
    for route in ["amqp/*", "mail/*:ship*", "till/created"] {
        fixture.register(route).await;
    }
    let mut cases = vec![
        ("delivered --event placed", "placed", 1),
        ("delivered --event shipped", "shipped", 2),
        ("delivered --event *", "placed shipped", 2),
        ("delivered --event nonsense --limit 1", "", 0),
        ("delivered --sink mail", "dead-shipped shipped", 2),
        ("delivered --sink mail --event placed", "", 0),
        ("backlog --event placed", "new-placed", 1),
        ("all --event placed placed shipped", "placed", 1),
        // The sink `gone` is no longer registered.
        ("dead --sink gone --event placed", "dead-placed", 1),
    ];
    if fixture.store.is_mongo() {
        fixture.insert(published(change("change", 1))).await;
        cases.push(("delivered --event created", "change", 1));
        cases.push(("delivered --sink till", "change", 1));
    }
    for name in ["placed", "shipped"] {
        let named = |prefix: &str| renamed(due(format!("{prefix}{name}"), 1), name);
        let dead = with(named("dead-"), state::dead_fields(["gone/*"]));
        let rows = vec![published(named("")), dead, named("new-")];
        fixture.insert_all(rows).await;
    }

    for (filter, expected, deliveries) in cases {
        let listed = fixture.run(&format!("list --json --state {filter}"));
        let listed = listed.await.json();
        let mut ids = Vec::from_iter(listed.iter().map(|row| row["id"].as_str().unwrap()));
        ids.sort_unstable();
        assert_eq!(ids.join(" "), expected, "{filter}");
        let replay = format!("replay --json --dry-run --state {filter}");
        let mut lines = fixture.try_run(&replay).await.json();
        assert_eq!(lines.pop().unwrap()["truncated"], false, "{filter}");
        assert_eq!(lines.len(), deliveries, "{filter}");
    }

    let output = fixture.run("discard --sink gone --event placed").await;
    output.line("discarded 1 row");
    let output = fixture.run("list --state dead").await;
    assert!(output.line("dead-").contains("\tshipped\t"));
    let output = fixture.try_run("discard placed").await.assert_code(1);
    assert!(output.stderr.contains("not a dead letter"), "{output:?}");
}

#[store_test(mongodb, core)]
async fn replay_ignores_labels_that_the_event_does_not_have() {
    let fixture = Fixture::new().await;
    for route in ["amqp/created", "till/deleted"] {
        fixture.register(route).await;
    }
    fixture.insert(published(change("new", 1))).await;

    let deleted = fixture.try_run("replay new --event deleted");
    deleted.await.assert_code(1);
    let output = fixture.run("replay new").await;
    output.line("replayed 1 row (1 delivery");
}

#[store_test(mongodb, sql, core)]
async fn arguments_are_printed_without_passwords() {
    let fixture = Fixture::new().await;
    fixture.insert(due("x", 1)).await;
    for (args, code) in [
        ("show", 1),
        ("replay", 1),
        ("discard --json", 1),
        ("replay x --sink", 2),
        ("list --outbox", 2),
    ] {
        let output = fixture.try_run(&format!("{args} mongodb://me:hunter2@db/tea"));
        let text = output.await.assert_code(code).text();
        assert!(
            text.contains("db/tea") && !text.contains("hunter2"),
            "{text}"
        );
    }
}

/// No relay runs, so the replay waits for its canary until it is interrupted.
#[store_test(mongodb, sqlite, core)]
async fn interrupted_replay_reports_what_remains() {
    let fixture = Fixture::new().await;
    fixture.register("amqp/*").await;
    let rows = (0..3).map(|number| published(due(format!("row-{number}"), 1)));
    fixture.insert_all(rows.collect()).await;
    let mut command = fixture.command("replay --state delivered --event placed --canary");
    let replay = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    fixture.wait_listed("--state backlog", 1).await;
    let pid = Pid::from_raw(replay.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
    let output = CliOutput::from(replay.wait_with_output().await.unwrap()).assert_code(1);
    assert!(
        output.line("replayed 1 row").ends_with(", 2 remaining"),
        "{output:?}"
    );
}
