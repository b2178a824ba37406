//! `show` tells what happened to an event, and the audit log who did it.

use serde_json::Value;
use test_support::{Fixture, Reply, TIMEOUT, eventually, store_test};

/// Waits until the timeline that `show` opens with has `steps`, and returns its lines.
async fn wait_timeline(fixture: &Fixture, id: &str, heading: &str, steps: &[&str]) -> Vec<String> {
    eventually(TIMEOUT, heading, async || {
        let shown = fixture.run(&["show", id]).await.stdout;
        let timeline = shown.split("\n\n").nth(1).unwrap_or_default();
        let lines: Vec<_> = timeline.lines().skip(1).map(str::to_owned).collect();

        // Columns are two or more spaces apart: the time, the step and its details.
        let titles = lines.iter().filter_map(|line| {
            let mut cells = line
                .split("  ")
                .map(str::trim)
                .filter(|cell| !cell.is_empty());
            cells.nth(1).filter(|&title| title != "note")
        });
        let is_complete = timeline.starts_with(heading) && titles.eq(steps.iter().copied());
        is_complete.then_some(lines).ok_or(shown.clone())
    })
    .await
}

/// The retry policy waits a minute, so that each attempt is the result of a command.
async fn fixture(status: u16) -> Fixture {
    // That policy would retry a client error too, which has to leave a dead letter here.
    let retry = if status == 422 { "backoff" } else { "webhook" };
    let options = format!("retry = '{retry}'\ncapture_response = true");
    let fixture = Fixture::new().await.with_sink("hook", &options);
    fixture
        .hook
        .respond_with(move |_| Reply::body(status, "out of tea"));
    fixture
}

#[store_test(mongodb, sql, core)]
async fn show_keeps_the_error_of_an_event_that_arrived_later() {
    let fixture = fixture(500).await;
    let _sidecar = fixture.start().ready().await;
    let id = fixture.write(1).await.remove(0);

    let heading = "hook/placed: retrying after 1 attempt";
    wait_timeline(
        &fixture,
        &id,
        heading,
        &["created", "failed", "next attempt"],
    )
    .await;

    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.run(&["replay", &id]).await;
    let heading = "hook/placed: delivered after 2 attempts";
    let lines = wait_timeline(&fixture, &id, heading, &["created", "failed", "delivered"]).await;
    assert!(lines[1].contains("out of tea"), "{lines:?}");

    let shown = fixture.run(&["show", &id]).await.stdout;
    for word in ["route", "outstanding", "postponed"] {
        assert!(!shown.contains(word), "{shown}");
    }
}

#[store_test(mongodb, sql, core)]
async fn show_lists_discards_replays_and_every_delivery() {
    let fixture = fixture(422).await;
    let _sidecar = fixture.start().ready().await;
    let id = fixture.write(1).await.remove(0);
    let mut steps = vec!["created", "dead-lettered"];
    wait_timeline(&fixture, &id, "hook/placed: dead", &steps).await;

    fixture.hook.respond_with(|_| Reply::status(204));
    fixture.run(&["discard", &id]).await;
    fixture.run(&["replay", &id]).await;
    steps.extend(["skipped", "replayed", "delivered"]);
    let first = wait_timeline(&fixture, &id, "hook/placed: delivered", &steps).await;
    assert!(first[1].contains("out of tea"), "{first:?}");
    assert!(first[2].contains("discarded"), "{first:?}");

    fixture.run(&["replay", &id]).await;
    steps.extend(["replayed", "delivered"]);
    let second = wait_timeline(&fixture, &id, "hook/placed: delivered", &steps).await;
    assert_eq!(second[..first.len()], first);
}

#[store_test(mongodb, sql, core)]
async fn replay_keeps_the_time_of_a_first_time_success() {
    let fixture = fixture(200).await;
    let _sidecar = fixture.start().ready().await;
    let id = fixture.write(1).await.remove(0);
    let heading = "hook/placed: delivered";
    let first = wait_timeline(&fixture, &id, heading, &["created", "delivered"]).await;

    fixture.run(&["replay", &id]).await;
    let heading = "hook/placed: delivered after a replay";
    let steps = ["created", "delivered", "replayed", "delivered"];
    let second = wait_timeline(&fixture, &id, heading, &steps).await;
    assert_eq!(second[..2], first);
}

#[store_test(mongodb, sql)]
async fn console_lists_the_actions_of_the_cli() {
    let fixture = fixture(422).await;
    let sidecar = fixture.start().ready().await;
    let id = fixture.write(1).await.remove(0);
    fixture.wait_dead(1).await;

    fixture.run(&["discard", &id, "--dry-run"]).await;
    let mut discard = fixture.command(&["discard", &id]);
    assert!(
        discard
            .env("USER", "anna")
            .output()
            .await
            .unwrap()
            .status
            .success()
    );
    fixture.run(&["replay", &id]).await;
    fixture.run("sinks pause hook --reason stocktaking").await;
    let circuit = fixture.pause_state("hook").await.unwrap().circuit;
    fixture
        .run(&["sinks", "resume", "hook", "--circuit", &circuit])
        .await;
    fixture.run("sinks remove hook --force --yes").await;

    let (_, body) = sidecar.get("/api/actions").await;
    let actions: Vec<Value> = serde_json::from_str(&body).unwrap();
    let expected = [
        ("remove", "sink hook"),
        ("resume", "sink hook"),
        ("pause", "stocktaking"),
        ("replay", id.as_str()),
        ("discard", id.as_str()),
    ];
    assert_eq!(actions.len(), expected.len(), "{body}");
    for (action, (name, subject)) in actions.iter().zip(expected) {
        assert_eq!(action["action"], name, "{body}");
        assert!(action["subject"].to_string().contains(subject), "{body}");
        assert_eq!(action["failed"], false, "{body}");
    }
    let actor = actions[4]["actor"].as_str().unwrap();
    assert!(actor.starts_with("anna@") && actor.ends_with(" (CLI)"));
    assert!(!body.contains(&fixture.outbox), "{body}");
}
