//! Row data cannot forge log lines or control a terminal.

use test_support::{Reply, WebhookServer, sql::Engine, store_test};

use crate::sidecar::any_store::AnyStore;

const ID: &str = "a\nFORGED\x1b[2J\u{9b}";
const ESCAPED: &str = r"a\nFORGED\u001b[2J\u009b0";

#[track_caller]
fn assert_escaped(text: &str) {
    assert!(text.contains(ESCAPED), "{text}");
    assert!(!text.contains(['\x1b', '\u{9b}']), "{text}");
    assert!(!text.contains("\nFORGED"), "{text}");
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn control_characters_in_an_id_are_escaped() {
    let hook = WebhookServer::start().await;
    hook.respond_with(|_| Reply::status(400));
    let mut store = AnyStore::new(Engine::current()).await;
    let url = hook.url("/");
    store.config += &format!("[[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\n");
    let sidecar = store.start();
    store.write(ID, 1).await;
    let rows = store.wait_listed("--state dead", 1).await;
    assert_eq!(rows[0]["id"], format!("{ID}0"));

    assert_escaped(&sidecar.wait_for_log("dead-lettered").await);
    assert_escaped(&sidecar.logs("").join("\n"));
    for command in [
        "list --state dead".to_owned(),
        "list --state dead --json".into(),
        "replay --state dead --dry-run".into(),
        format!("show {ESCAPED}"),
    ] {
        assert_escaped(&store.run(&command).await.assert_code(0).stdout);
    }
    let discard = format!("discard {ESCAPED}");
    store.run(&discard).await.assert_code(0);
    store.wait_listed("--state dead", 0).await;
}
