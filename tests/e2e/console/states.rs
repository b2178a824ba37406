//! A user with one outbox and one sink reads one word for each state, and no internal terms.

use bson::{DateTime, Document};
use rustix::process::Signal;
use serde_json::json;
use test_support::{Fixture, Reply, event, eventually, store_test};

use super::{Console, TIMEOUT};

const INTERNAL_TERMS: [&str; 7] = [
    "unpublished",
    "outstanding",
    "postponed",
    "route",
    "group",
    "slot",
    "epoch",
];

#[track_caller]
fn assert_plain(source: &str, text: &str) {
    for line in text.lines() {
        for word in line.to_lowercase().split(|c: char| !c.is_alphabetic()) {
            let term = word.trim_end_matches('s');
            assert!(!INTERNAL_TERMS.contains(&term), "{source}: {line}");
        }
    }
}

/// Leaves one row in each of the returned states, and returns their ids.
async fn stage_states(console: &Console) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    for state in ["delivered", "skipped", "dead", "retrying"] {
        console.hook.respond_with(move |request| match state {
            "delivered" => Reply::status(204),
            // Delays only this message, and uses no attempt.
            "retrying" => {
                let id = request.header("webhook-id");
                let delay = json!({ "id": id, "disposition": "retry", "retry_after": 600 });
                Reply::body(200, json!({ "dispositions": [delay] }).to_string())
            }
            _ => Reply::status(400),
        });
        let id = console.insert(event("placed", Document::new())).await;
        if state == "skipped" {
            console.wait_listed("--state dead", 1).await;
            console.run(&["discard", &id]).await;
        }
        console
            .wait_listed_ids(&format!("--state {state}"), &[&id])
            .await;
        rows.push((state, id));
    }

    let tomorrow = DateTime::now().timestamp_millis() + 86_400_000;
    let mut later = event("placed", Document::new());
    later.insert("pending", tomorrow);
    later.insert("notBefore", DateTime::from_millis(tomorrow));
    rows.push(("scheduled", console.insert(later).await));
    rows
}

/// Asserts that each command selects the row by `state` alone, and calls it that.
async fn assert_state(fixture: &Fixture, state: &str, id: &str) {
    let filter = format!("--state {state}");
    let listed = fixture.list(&filter).await;
    assert_eq!(listed.len(), 1, "{state}: {listed:?}");
    assert_eq!(listed[0]["state"], state);

    let table = fixture.run(&format!("list {filter}")).await;
    assert!(table.line(id).contains(&format!("\t{state} ")), "{table:?}");
    let shown = fixture.run(&["show", id, "--json"]).await.json();
    assert_eq!(shown[0]["messages"][0]["delivery"]["state"], state);
}

#[store_test(mongodb, sql)]
async fn each_state_has_one_word_and_one_count() {
    let console = Console::new().await;
    let mut rows = stage_states(&console).await;
    assert_plain("status", &console.run("status").await.text());

    // The gauges count what `list` finds.
    eventually(TIMEOUT, "the gauge counts the throttled row", async || {
        let (_, metrics) = console.sidecar.get("/metrics").await;
        assert_plain("/metrics", &metrics);
        metrics.lines().any(|line| {
            line.starts_with("toa_outbox_sink_retrying_deliveries{") && line.ends_with(" 1")
        })
    })
    .await;

    let row_page = format!("/row?id={}", rows[0].1);
    for path in ["/", "/sinks", "/failures", "/rows?state=all", &row_page] {
        assert_plain(path, &console.sidecar.wait_page(path, 200, "shop").await);
    }
    for path in ["/api/status", "/api/failures", "/api/rows?state=all"] {
        assert_plain(path, &console.json(path).await.to_string());
    }

    // Without a relay, a new row stays pending.
    let Console {
        base, mut sidecar, ..
    } = console;
    sidecar.signal(Signal::TERM);
    assert!(sidecar.wait().await.success());
    assert_plain("log", &sidecar.logs(" ").join("\n"));
    rows.push((
        "pending",
        base.insert(event("placed", Document::new())).await,
    ));

    for (state, id) in &rows {
        assert_state(&base, state, id).await;
    }
    let status = base.run("status --json").await.json();
    for (line, state) in [
        (0, "backlog"),
        (0, "scheduled"),
        (1, "backlog"),
        (1, "retrying"),
        (1, "dead"),
    ] {
        let listed = base.list(&format!("--state {state}")).await;
        assert_eq!(status[line][state], listed.len(), "{state}: {status:?}");
    }

    for command in [
        "status --all",
        "status --json",
        "check",
        "config",
        "init",
        "list --state all",
        "list --state all --json",
        "replay --state all --dry-run --json",
        "sinks pause shop --reason test",
        "sinks remove shop --dry-run",
    ] {
        assert_plain(command, &base.try_run(command).await.text());
    }
    for command in [
        "run",
        "check",
        "status",
        "list",
        "replay",
        "discard",
        "sinks",
        "sinks remove",
    ] {
        assert_plain(
            command,
            &base.run(&format!("{command} --help")).await.text(),
        );
    }
}
