//! Messages that a stream can never keep are rejected, and those that it can are not.

use serde_json::{Value, json};
use test_support::{
    Fixture,
    features::sinks::wait_status,
    nats::{Nats, Options},
    store_test,
};

use super::{STREAM, SUBJECTS, event, payloads, with_sink};

const LIMIT: usize = 5000;

async fn insert(fixture: &Fixture, payloads: &[Value]) {
    let rows = payloads.iter().map(|it| event("placed", it.clone()));
    fixture.insert_all(rows.collect()).await;
}

fn text(len: usize) -> Value {
    json!("x".repeat(len))
}

/// Asserts that of three messages in commit order, only the second is rejected, because of `limit`.
/// Its body alone would fit in [`LIMIT`].
async fn assert_rejected(nats: &Nats, mut stream: Value, limit: &str) {
    stream["subjects"] = json!(SUBJECTS);
    nats.create_stream_with(STREAM, stream.clone()).await;
    let fixture = with_sink(nats, "order = 'commit'").await;
    insert(&fixture, &[json!(1), text(LIMIT - 50), json!(3)]).await;
    let sidecar = fixture.start();
    let dead = fixture.wait_dead(1).await;
    assert!(dead[0].error.contains(limit), "{stream}: {dead:?}");
    assert_eq!(payloads(&nats.wait_for(STREAM, 2).await), [1, 3]);
    assert!(sidecar.stop().await.success());
    nats.api(&format!("STREAM.DELETE.{STREAM}"), Value::Null)
        .await;
}

async fn assert_max_bytes_rejects(nats: &Nats, discard: &str) {
    for storage in ["file", "memory"] {
        let stream = json!({ "max_bytes": LIMIT, "discard": discard, "storage": storage });
        assert_rejected(nats, stream, "`max_bytes`").await;
    }
}

#[store_test(mongodb, sqlite, nightly)]
async fn message_larger_than_its_stream_does_not_block_commit_order() {
    let nats = Nats::start().await;
    assert_max_bytes_rejects(&nats, "new").await;
    assert_rejected(&nats, json!({ "max_msg_size": LIMIT }), "10054").await;
}

#[store_test(sqlite, nightly)]
async fn message_larger_than_its_stream_does_not_erase_it() {
    assert_max_bytes_rejects(&Nats::start().await, "old").await;
}

#[store_test(sqlite, nightly)]
async fn message_larger_than_its_replicated_stream_is_rejected() {
    let nats = Nats::cluster().await;
    assert_max_bytes_rejects(&nats, "old").await;
    let stream = json!({ "max_bytes": LIMIT, "discard": "new", "retention": "workqueue" });
    assert_rejected(&nats, stream, "`max_bytes`").await;
}

#[store_test(sqlite, nightly)]
async fn message_larger_than_its_account_is_rejected() {
    let limits = format!("{{ max_file: {LIMIT}, max_mem: {LIMIT} }}");
    let account = format!("{{ jetstream: {limits}, users: [{{ user: me, password: x }}] }}");
    let nats = Nats::start_with(Options {
        config: format!("accounts {{ shop: {account} }}\nno_auth_user: me"),
        ..Options::default()
    })
    .await;
    assert_rejected(&nats, json!({}), "`max_storage`").await;
    assert_rejected(&nats, json!({ "storage": "memory" }), "`max_memory`").await;
}

#[store_test(sqlite, nightly)]
async fn limit_is_exact_and_changes_are_noticed() {
    let nats = Nats::start().await;
    for (storage, discard) in [("file", "old"), ("memory", "old"), ("file", "new")] {
        let stream = json!({ "subjects": SUBJECTS, "storage": storage, "discard": discard });
        nats.create_stream_with(STREAM, stream).await;
        let fixture = with_sink(&nats, "order = 'commit'").await;
        let _sidecar = fixture.start();
        insert(&fixture, &[text(0)]).await;
        nats.wait_for(STREAM, 1).await;
        let overhead = nats.stream_info(STREAM).await["state"]["bytes"].take();
        let limit = overhead.as_u64().unwrap() + LIMIT as u64 + u64::from(discard == "new");
        nats.api(&format!("STREAM.PURGE.{STREAM}"), Value::Null)
            .await;
        nats.update_stream(STREAM, json!({ "max_bytes": limit }))
            .await;
        insert(&fixture, &[text(LIMIT + 1), text(LIMIT)]).await;
        fixture.wait_dead(1).await;
        assert_eq!(payloads(&nats.wait_for(STREAM, 1).await), [text(LIMIT)]);

        nats.update_stream(STREAM, json!({ "max_bytes": -1 })).await;
        insert(&fixture, &[text(LIMIT + 1)]).await;
        nats.wait_for(STREAM, 2).await;
        nats.api(&format!("STREAM.DELETE.{STREAM}"), Value::Null)
            .await;
    }
}

#[store_test(sqlite, nightly)]
async fn unordered_batch_is_checked_against_a_stream_created_later() {
    let nats = Nats::start().await;
    let fixture = with_sink(&nats, "").await;
    insert(&fixture, &[json!(1), text(LIMIT), json!(1)]).await;
    let _sidecar = fixture.start();
    wait_status(&fixture, &["no stream covers"]).await;
    let stream = json!({ "subjects": SUBJECTS, "max_bytes": LIMIT });
    nats.create_stream_with(STREAM, stream).await;
    wait_status(&fixture, &["too large for stream orders"]).await;
    fixture.wait_listed("--state delivered", 2).await;
    assert_eq!(payloads(&nats.read(STREAM).await), [1, 1]);
}

#[store_test(sqlite, nightly)]
async fn user_who_cannot_read_the_limits_is_told_what_to_allow() {
    let relay = "{ user: relay, password: x, permissions: { publish: 'shop.>' } }";
    let nats = Nats::start_with(Options {
        config: format!("authorization {{ users: [{{ user: test, password: x }}, {relay}] }}"),
        login: json!({ "user": "test", "pass": "x" }),
        ..Options::default()
    })
    .await;
    let stream = json!({ "subjects": SUBJECTS, "max_bytes": LIMIT, "discard": "new" });
    nats.create_stream_with(STREAM, stream).await;
    let fixture = with_sink(
        &nats,
        "order = 'commit'\nusername = 'relay'\npassword = 'x'",
    )
    .await;
    let output = fixture.run("check").await;
    assert!(
        output
            .stdout
            .contains("cannot reject a message that is larger"),
        "{output:#?}"
    );

    insert(&fixture, &[json!(1), text(LIMIT), json!(3)]).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log("cannot read the limits").await;
    wait_status(&fixture, &["cannot read the limits"]).await;
    let remedy = ["maximum bytes", "$JS.API.STREAM.LIST", "`max_msg_size`"];
    wait_status(&fixture, &remedy).await;
    nats.update_stream(STREAM, json!({ "max_msg_size": LIMIT / 2 }))
        .await;
    fixture.wait_dead(1).await;
    assert_eq!(payloads(&nats.wait_for(STREAM, 2).await), [1, 3]);
}
