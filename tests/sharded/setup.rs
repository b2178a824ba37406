//! Sharding an outbox with `init --shard`, and the setups that are refused.

use bson::doc;
use mongodb::Namespace;
use tokio::process::Command;

use crate::{
    fixture::{Fixture, Hook, shared_cluster},
    support::ReplicaSet,
};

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
    let first = fixture.insert("pots", 1).await;
    fixture.wait_received(UNORDERED.name, &first).await;

    cluster.shard(&rows.namespace(), doc! { "lane": 1 }).await;

    let later = fixture.insert("pots", 1).await;
    fixture.wait_received(UNORDERED.name, &later).await;
    let line = sidecar.wait_for_log("row update failed").await;
    assert!(line.contains("shard key"), "{line}");
    let unpublished = rows.count_documents(doc! { "published": false }).await;
    assert!(unpublished.unwrap() > 0);
    let (code, body) = sidecar.get("/readyz").await;
    assert!(code == 503 && body.contains("shard key"), "{body}");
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
