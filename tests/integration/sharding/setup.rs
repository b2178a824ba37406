//! Sharding an outbox with `init --shard`, and the setups that are refused.

use bson::doc;
use mongodb::Namespace;
use rustix::process::Signal;
use test_support::{ReplicaSet, TIMEOUT, eventually, id, row, state};
use tokio::process::Command;

use crate::sharding::fixture::{Fixture, Hook, shared_cluster};

const UNORDERED: Hook = Hook::new("hook", "pots", "none");

#[tokio::test]
async fn init_shards_outboxes_and_key_counters() {
    let cluster = shared_cluster().await;
    let fixture = Fixture::new(cluster, &[UNORDERED, Hook::new("mail", "cups", "none")]).await;
    // Unlike an empty collection, this one needs the hashed index before it can be sharded.
    fixture.insert("cups", 3).await;

    for _ in 0..2 {
        let output = fixture.cli(&["init", "--shard", "--ordered"]).await;
        assert!(output.is_success, "{output:?}");
        for component in ["pots", "cups"] {
            let outbox = fixture.rows(component).namespace();
            let counters = Namespace::new(outbox.db.clone(), format!("{}_keys", outbox.coll));
            for collection in [outbox, counters] {
                let key = cluster.shard_key(&collection).await;
                assert_eq!(key, Some(doc! { "_id": "hashed" }), "{collection}");
            }
        }
    }
}

#[tokio::test]
async fn init_shard_fails_on_replica_set() {
    let mongo = ReplicaSet::start(1).await;
    let uri = mongo.uri().replace("/?", "/tea?");
    let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
    command.args(["init", "--shard", "--mongodb", &uri, "tea_pots_outbox"]);

    let output = command.output().await.unwrap();

    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{error}");
    assert!(error.contains("sharded cluster"), "{error}");
}

#[tokio::test]
async fn shard_key_must_be_id() {
    let cluster = shared_cluster().await;
    for key in [doc! { "lane": 1 }, doc! { "_id": 1, "lane": 1 }] {
        let fixture = Fixture::new(cluster, &[UNORDERED]).await;
        cluster.shard(&fixture.rows("pots").namespace(), key).await;
        assert_refused(&fixture, ["shard key", "_id"]).await;
    }
    for key in [doc! { "_id": 1 }, doc! { "_id": "hashed" }] {
        let fixture = Fixture::new(cluster, &[UNORDERED]).await;
        cluster.shard(&fixture.rows("pots").namespace(), key).await;
        let output = fixture.cli(&["check"]).await;
        assert!(output.is_success, "{output:?}");
        fixture.open("pots").await.unwrap().shutdown().await;
    }
}

#[tokio::test]
async fn running_relay_marks_no_row_under_unsupported_shard_key() {
    let cluster = shared_cluster().await;
    let fixture = Fixture::new(cluster, &[UNORDERED]).await;
    let (rows, sidecar) = (fixture.rows("pots"), fixture.spawn());
    let unpublished = async || {
        let count = rows.count_documents(doc! { "published": false }).await;
        count.unwrap()
    };
    fixture.insert("pots", 1).await;
    eventually(TIMEOUT * 2, "the first row is published", async || {
        unpublished().await == 0
    })
    .await;

    cluster.shard(&rows.namespace(), doc! { "lane": 1 }).await;

    let later = fixture.insert("pots", 1).await;
    fixture.wait_received(UNORDERED.name, &later).await;
    let line = sidecar.wait_for_log("recording results in").await;
    assert!(line.contains("shard key"), "{line}");
    assert_eq!(unpublished().await, 1);
    eventually(TIMEOUT, "/readyz names the shard key", async || {
        let (code, body) = sidecar.get("/readyz").await;
        let is_reported = code == 503 && body.contains("shard key");
        is_reported.then_some(()).ok_or(body)
    })
    .await;

    // After a repair, the id that the relay still holds can belong to a row that it never sent.
    let sent = rows.find_one(doc! { "published": false }).await.unwrap();
    let mut unsent = row(doc! { "_id": "unsent" });
    unsent.insert("_id", sent.unwrap().get("_id"));
    sidecar.signal(Signal::STOP);
    rows.drop().await.unwrap();
    rows.insert_one(unsent).await.unwrap();
    sidecar.signal(Signal::CONT);
    sidecar.stop().await;
    assert_eq!(unpublished().await, 1);
}

#[tokio::test]
async fn commands_change_no_row_under_unsupported_shard_key() {
    let cluster = shared_cluster().await;
    let fixture = Fixture::new(cluster, &[UNORDERED]).await;
    let (rows, dead) = (fixture.rows("pots"), row(doc! {}));
    cluster.shard(&rows.namespace(), doc! { "lane": 1 }).await;
    state::insert_dead(&rows, vec![dead.clone()], "hook/created").await;

    for command in ["discard", "replay"] {
        let output = fixture.cli(&[command, &id(&dead)]).await;
        assert!(!output.is_success, "{command}: {output:?}");
        assert!(output.text.contains("shard key"), "{command}: {output:?}");
        assert_eq!(state::dead(&rows).await.len(), 1);
    }
}

#[tokio::test]
async fn init_does_not_shard_an_outbox_with_a_commit_sink() {
    let cluster = shared_cluster().await;
    let fixture = Fixture::new(cluster, &[Hook::new("ledger", "pots", "commit")]).await;

    let output = fixture.cli(&["init", "--shard"]).await;

    assert!(!output.is_success, "{output:?}");
    assert!(output.text.contains("cannot be sharded"), "{output:?}");
    let outbox = fixture.rows("pots").namespace();
    assert_eq!(cluster.shard_key(&outbox).await, None);
}

#[tokio::test]
async fn check_warns_about_commit_order_across_shards() {
    let hooks = [Hook::new("ledger", "pots", "commit")];
    let fixture = Fixture::new(shared_cluster().await, &hooks).await;
    let output = fixture.cli(&["check"]).await;
    assert!(output.is_success, "{output:?}");
    assert!(output.text.contains("span shards"), "{output:?}");
}

#[tokio::test]
async fn commit_and_audit_order_refuse_sharded_outbox() {
    let cluster = shared_cluster().await;
    for order in ["commit", "audit"] {
        let fixture = Fixture::new(cluster, &[Hook::new("ledger", "pots", order)]).await;
        let outbox = fixture.rows("pots").namespace();
        cluster.shard(&outbox, doc! { "_id": "hashed" }).await;
        assert_refused(&fixture, ["is sharded", "ledger"]).await;
    }
}

/// Asserts that `check`, `run` and the library fail with an error that has all `phrases`.
async fn assert_refused(fixture: &Fixture, phrases: [&str; 2]) {
    let explains = |line: &str| phrases.iter().all(|phrase| line.contains(phrase));
    for command in ["check", "run"] {
        let output = fixture.cli(&[command]).await;
        assert!(!output.is_success, "{command}: {output:?}");
        assert!(output.text.lines().any(explains), "{command}: {output:?}");
    }
    let Err(error) = fixture.open("pots").await else {
        panic!("the library opened the outbox");
    };
    assert!(explains(&error.to_string()), "{error}");
}
