//! Row data cannot forge log lines or control a terminal.

use test_support::{Fixture, Reply, features::seeded::named_row, store_test};

const ID: &str = "a\nFORGED\x1b[2J\u{9b}0";
const ESCAPED: &str = r"a\nFORGED\u001b[2J\u009b0";

#[track_caller]
fn assert_escaped(text: &str) {
    assert!(text.contains(ESCAPED), "{text}");
    assert!(!text.contains(['\x1b', '\u{9b}']), "{text}");
    assert!(!text.contains("\nFORGED"), "{text}");
}

#[store_test(mongodb, sql)]
async fn control_characters_in_an_id_are_escaped() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    fixture.hook.respond_with(|_| Reply::status(400));
    let sidecar = fixture.start();
    fixture.insert(named_row(ID)).await;
    fixture.wait_listed_ids("--state dead", &[ID]).await;

    assert_escaped(&sidecar.wait_for_log("dead-lettered").await);
    assert_escaped(&sidecar.logs("").join("\n"));
    for command in [
        "list --state dead",
        "list --state dead --json",
        "replay --state dead --dry-run",
        &format!("show {ESCAPED}"),
    ] {
        assert_escaped(&fixture.run(command).await.stdout);
    }
    fixture.run(&["discard", ESCAPED]).await;
    fixture.wait_listed("--state dead", 0).await;
}
