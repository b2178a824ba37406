//! Instances with different configurations: a route loses no rows while the only instance that
//! serves it is down.

use std::{collections::BTreeSet, time::Duration};

use bson::Document;
use rustix::process::Signal;
use test_support::{
    Fixture, TIMEOUT, eventually,
    features::registry::{new_fixture, stop, write_changes},
    now_millis, store_test,
};
use tokio::time::{sleep, timeout};

use super::start_serving;

const CREATED: &str = "labels = ['created']";
const CREATED_AND_SYNC: &str = "labels = ['created', 'sync']";

/// Counts the instances that hold a lease.
async fn live_instances(fixture: &Fixture) -> usize {
    let groups = fixture.store.groups().await;
    let members = groups
        .iter()
        .flat_map(|it| it.get_array("members").unwrap());
    let instance = |member: &Document| {
        let age = now_millis() - member.get_datetime("heartbeatAt").ok()?.timestamp_millis();
        let (instance, _) = member.get_str("id").ok()?.rsplit_once('.')?;
        (age < member.get_i64("lease").ok()?).then(|| instance.to_owned())
    };
    BTreeSet::from_iter(members.filter_map(|member| instance(member.as_document()?))).len()
}

/// Waits until only one instance holds a lease, then writes ten rows.
async fn write_after_member_loss(fixture: &Fixture) {
    eventually(TIMEOUT, "one sidecar is left", async || {
        live_instances(fixture).await == 1
    })
    .await;
    for _ in 0..10 {
        write_changes(fixture, "created", 1).await;
        // Spread the writes out, so that they outlast any cached view of the lost member's routes.
        sleep(Duration::from_millis(250)).await;
    }
}

#[store_test(mongodb)]
async fn label_loses_nothing_while_its_instance_is_down() {
    let fixture = new_fixture().await.with_short_lease().with_broker().await;
    let created = fixture.consumer("created").await;
    let sync = fixture.consumer("sync").await;
    let old = start_serving(&fixture, &fixture.declaration(CREATED)).await;
    let new = start_serving(&fixture, &fixture.declaration(CREATED_AND_SYNC)).await;
    write_changes(&fixture, "created", 5).await;
    sync.wait_for(5, TIMEOUT).await;
    new.kill();
    write_after_member_loss(&fixture).await;
    created.wait_for(15, TIMEOUT).await;
    let new = fixture.start_with(&fixture.declaration(CREATED_AND_SYNC));
    sync.wait_for(15, TIMEOUT).await;
    fixture.wait_published().await;
    stop(old).await;
    stop(new).await;
}

/// One instance serves only the broker, the other only the webhook.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn sinks_lose_nothing_while_their_instance_is_down() {
    let fixture = new_fixture().await.with_short_lease();
    let with_broker = fixture.clone().with_broker().await;
    let created = with_broker.consumer("created").await;
    let sink = fixture.sink("hook", "events = ['*.created']");
    let start_broker = || start_serving(&with_broker, "");
    let start_hook = || start_serving(&fixture, &sink);
    write_changes(&fixture, "created", 1).await;
    let (broker, hook) = (start_broker().await, start_hook().await);
    write_changes(&fixture, "created", 9).await;
    created.wait_for(10, TIMEOUT).await;
    fixture.wait_distinct("hook", 9).await;
    let baseline = fixture.distinct("hook");

    broker.kill();
    write_after_member_loss(&fixture).await;
    fixture.wait_distinct("hook", baseline + 10).await;
    let broker = start_broker().await;
    created.wait_for(20, TIMEOUT).await;

    hook.kill();
    write_after_member_loss(&fixture).await;
    created.wait_for(30, TIMEOUT).await;
    let hook = start_hook().await;
    fixture.wait_distinct("hook", baseline + 20).await;
    fixture.wait_published().await;
    stop(broker).await;
    stop(hook).await;
}

/// While the new instance is down, the old one may either skip the unknown label or wait for it.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn ordered_sink_keeps_label_while_instance_is_down() {
    let fixture = new_fixture().await.with_short_lease();
    let [old_config, new_config] = ["'*.created'", "'*.created', '*.updated'"]
        .map(|events| fixture.sink("hook", &format!("events = [{events}]\norder = 'commit'")));
    write_changes(&fixture, "created", 1).await;
    let old = fixture.start_with(&old_config);
    fixture.wait_distinct("hook", 1).await;
    start_serving(&fixture, &new_config).await.kill();
    write_changes(&fixture, "updated", 10).await;
    write_after_member_loss(&fixture).await;
    // Give the old instance time to move its cursor past these rows. It is not required to.
    let _ = timeout(Duration::from_secs(5), fixture.wait_distinct("hook", 11)).await;
    let new = start_serving(&fixture, &new_config).await;
    stop(old).await;
    fixture.wait_distinct("hook", 21).await;
    fixture.wait_published().await;
    stop(new).await;
}

#[store_test(mongodb)]
async fn orphaned_label_is_reported() {
    let mut fixture = new_fixture().await.with_broker().await;
    let created = fixture.consumer("created").await;
    let _sync = fixture.consumer("sync").await;
    let new = fixture.start_with(&fixture.declaration(CREATED_AND_SYNC));
    write_changes(&fixture, "created", 1).await;
    fixture.wait_published().await;
    stop(new).await;
    fixture.declare(CREATED);
    let old = start_serving(&fixture, &fixture.config).await;
    let ids = write_changes(&fixture, "created", 1).await;
    created.wait_for(2, TIMEOUT).await;
    fixture.settings.remove("AMQP");
    let check = fixture.try_run("check").await;
    let line = check.line("no instance serves events sync");
    assert!(line.contains("`toa-outbox sinks narrow amqp`"), "{line}");
    let shown = fixture.run(&["show", &ids[0]]).await;
    let note = shown.line("no instance serves this event");
    let mut timelines = shown.stdout.split("\n\n");
    let timeline = timelines.find(|it| it.contains(note)).unwrap();
    assert!(timeline.contains("/sync: "), "{timeline}");
    stop(old).await;
}

/// The registry is deleted, or restored from an old backup, while the webhooks' only instance is
/// down.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn offline_sink_survives_registry_loss() {
    let mut fixture = new_fixture().await.with_short_lease();
    let with_broker = fixture.clone().with_broker().await;
    let created = with_broker.consumer("created").await;
    write_changes(&fixture, "created", 1).await;
    let broker = with_broker.start();
    created.wait_for(1, TIMEOUT).await;
    let backup = fixture.store.registry().await;
    fixture.add_sink("hook", "events = ['*.created']");
    let options = "events = ['*.created']\norder = 'commit'\nstart = 'now'";
    fixture.add_sink("log", options);
    for (backup, written) in [(Vec::new(), 11), (backup, 21)] {
        let sidecar = start_serving(&fixture, &fixture.config).await;
        let before = ["hook", "log"].map(|name| (name, fixture.distinct(name)));
        sidecar.kill();
        // Let the remaining instance refresh its registry snapshot, so that it knows the webhooks.
        sleep(Duration::from_secs(5)).await;
        // Otherwise the instance could restore a deleted document before the backup inserts it.
        broker.signal(Signal::STOP);
        fixture.store.restore_registry(backup).await;
        broker.signal(Signal::CONT);
        write_after_member_loss(&fixture).await;
        created.wait_for(written, TIMEOUT).await;
        let sidecar = fixture.start();
        for (name, count) in before {
            fixture.wait_distinct(name, count + 10).await;
        }
        fixture.wait_published().await;
        stop(sidecar).await;
    }
    stop(broker).await;
}
