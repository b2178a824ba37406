//! A release leaves alone what a newer one has written.

use bson::{Document, doc};
use test_support::{
    Fixture, OUTBOX,
    features::restore::{manifest, new_fixture},
    store_test,
};

const UPGRADE: &str = "upgrade toa-outbox";

/// Sets `fields` in a record of the registry, as a newer release would.
async fn set_fields(fixture: &Fixture, id: Document, fields: &Document) {
    assert!(fixture.store.record(&id).await.is_some(), "{id}");
    let edit = |record: &mut Document| record.extend(fields.clone());
    fixture.store.edit_record(&id, &edit).await;
}

async fn migrate_incompatibly(fixture: &Fixture) {
    let newer = doc! { "version": 1001, "minVersion": 1000, "retention": { "rows": 5 } };
    set_fields(fixture, doc! { "outbox": OUTBOX }, &newer).await;
}

/// Asserts that relays and commands fail, and change neither rows nor the registry.
async fn assert_refused(mut fixture: Fixture) {
    let id = fixture.write(1).await.remove(0);
    let before = (fixture.rows().await, fixture.store.registry().await);
    fixture.add_sink("added", "order = 'commit'\nstart = 'now'");
    let (init, discard) = (format!("init {OUTBOX}"), format!("discard {id} --sink all"));
    for is_declared in [false, true] {
        if is_declared {
            fixture.declare("");
        }
        for args in ["run", "check", &init, &discard, "replay --state dead"] {
            let output = fixture.try_run(args).await;
            assert_ne!(output.code, Some(0), "{args}: {output:#?}");
            let text = output.text();
            assert!(text.contains(UPGRADE), "{args}: {text}");
            assert!(!text.contains("delete"), "{args}: {text}");
        }
    }
    let after = (fixture.rows().await, fixture.store.registry().await);
    assert_eq!(after, before);
}

#[store_test(mongodb, sql, every_store)]
async fn newer_format_is_left_unchanged() {
    let fixture = new_fixture().await;
    migrate_incompatibly(&fixture).await;
    assert_refused(fixture).await;
}

#[store_test(mongodb, sql)]
async fn unknown_order_is_a_newer_format() {
    let fixture = new_fixture().await;
    let (ids, sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    assert!(sidecar.stop().await.success());
    let id = doc! { "collection": null, "sink": "all" };
    set_fields(&fixture, id, &doc! { "order": "causal" }).await;
    assert_refused(fixture).await;
}

#[store_test(mongodb, sql)]
async fn running_relay_stops_serving_only_the_migrated_outbox() {
    let fixture = new_fixture().await;
    let other = fixture.sibling("other_outbox").init().await;
    // A compatible migration: this release goes on, and keeps what it does not know.
    let compatible = doc! { "version": 1000, "minVersion": 1, "shards": 4 };
    set_fields(&other, doc! { "outbox": &other.outbox }, &compatible).await;
    let sidecar = fixture.start();
    fixture.wait_received("all", &fixture.write(1).await).await;

    migrate_incompatibly(&fixture).await;
    sidecar.wait_for_log("stopped serving the outbox").await;
    sidecar.wait_page("/readyz", 503, "checking formats").await;
    sidecar.wait_for_log(UPGRADE).await;
    let metric = r#"toa_outbox_issues{kind="skipped",severity="error"} 1"#;
    sidecar.wait_page("/metrics", 200, metric).await;
    let listed = fixture.run("list").await;
    assert!(listed.stderr.contains(UPGRADE), "{listed:?}");
    let held = fixture.write(1).await.remove(0);
    let row = fixture.row(&held).await;
    fixture.wait_received("all", &other.write(1).await).await;
    let other = other.init().await;

    assert!(!fixture.received("all").contains(&held));
    assert_eq!(fixture.row(&held).await, row);
    let record = manifest(&other).await.unwrap();
    for (field, value) in compatible {
        assert_eq!(record.get(&field), Some(&value), "{field}");
    }
}
