//! A release leaves alone what a newer one has written.

use bson::{Document, doc};
use test_support::{TIMEOUT, eventually, store_test};

use super::fixture::{Fixture, OUTBOX};

const UPGRADE: &str = "upgrade toa-outbox";

fn newer_manifest() -> Document {
    doc! { "version": 3, "minVersion": 2, "retention": { "rows": 5 } }
}

/// Asserts that relays and commands fail, and change neither rows nor the registry.
async fn assert_refused(fixture: &mut Fixture) {
    let id = fixture.insert(OUTBOX, 1).await.remove(0);
    let before = (fixture.rows(OUTBOX).await, fixture.registry().await);
    fixture.add_sink("added", "start = 'now'");
    for is_declared in [false, true] {
        if is_declared {
            fixture.declare(&format!("{}.orders", fixture.name));
            fixture.config += &format!("outbox = '{OUTBOX}'\n");
        }
        let (discard, replay) = (
            ["discard", &id, "--sink", "all"],
            ["replay", "--state", "dead"],
        );
        for args in [
            &["run"][..],
            &["check"],
            &["init", OUTBOX],
            &discard,
            &replay,
        ] {
            let output = fixture.try_run(args).await;
            assert_ne!(output.code, Some(0), "{args:?}: {output:#?}");
            let text = output.stdout + &output.stderr;
            assert!(text.contains(UPGRADE), "{args:?}: {text}");
            assert!(!text.contains("delete"), "{args:?}: {text}");
        }
    }
    assert_eq!(
        (fixture.rows(OUTBOX).await, fixture.registry().await),
        before
    );
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn newer_format_is_left_unchanged() {
    let mut fixture = Fixture::new().await;
    fixture
        .edit_record("outbox", OUTBOX, newer_manifest())
        .await;
    assert_refused(&mut fixture).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn unknown_order_is_a_newer_format() {
    let mut fixture = Fixture::new().await;
    let (ids, sidecar) = (fixture.insert(OUTBOX, 1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    assert!(sidecar.stop().await.success());
    fixture
        .edit_record("sink", "all", doc! { "order": "causal" })
        .await;
    assert_refused(&mut fixture).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn running_relay_stops_serving_only_the_migrated_outbox() {
    const OTHER: &str = "other_outbox";
    let fixture = Fixture::new().await;
    fixture.run(&["init", OTHER]).await;
    // A compatible migration: this release goes on, and keeps what it does not know.
    let compatible = doc! { "version": 2, "minVersion": 1, "shards": 4 };
    fixture
        .edit_record("outbox", OTHER, compatible.clone())
        .await;
    let sidecar = fixture.start_with(&[("LISTEN", "127.0.0.1:0")]);
    let ids = fixture.insert(OUTBOX, 1).await;
    fixture.wait_received("all", &ids).await;

    fixture
        .edit_record("outbox", OUTBOX, newer_manifest())
        .await;
    sidecar.wait_for_log("stopped serving the outbox").await;
    eventually(TIMEOUT, "the instance is not ready", async || {
        let (status, body) = sidecar.get("/readyz").await;
        status == 503 && body.contains(UPGRADE)
    })
    .await;
    eventually(TIMEOUT, "the metrics report the error", async || {
        let (_, metrics) = sidecar.get("/metrics").await;
        metrics.contains(r#"toa_outbox_issues{kind="skipped",severity="error"} 1"#)
    })
    .await;
    let listed = fixture.run(&["list"]).await;
    assert!(listed.stderr.contains(UPGRADE), "{listed:?}");
    let held = fixture.insert(OUTBOX, 1).await.remove(0);
    let rows = fixture.rows(OUTBOX).await;
    fixture
        .wait_received("all", &fixture.insert(OTHER, 1).await)
        .await;
    fixture.run(&["init", OTHER]).await;

    assert_eq!(fixture.received_as("all", &held), None);
    assert_eq!(fixture.rows(OUTBOX).await.last(), rows.last());
    let record = fixture.record("outbox", OTHER).await.unwrap();
    for (field, value) in compatible {
        assert_eq!(record.get(&field), Some(&value), "{field}");
    }
}
