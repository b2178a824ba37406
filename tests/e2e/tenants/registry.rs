//! The sinks that tenants inherit from their home, and copies of tenants.

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::Client;
use test_support::{Fixture, OUTBOX, Store, TIMEOUT, eventually, store_test};

use super::{assert_delivers, home, isolation::wait_problem, wait_tenants};

/// Gives the tenant `to` the contents of `from`, which no longer exists on PostgreSQL afterwards.
async fn copy(home: &Fixture, from: &str, to: &str) {
    let (from, to) = (home.tenant_name(from), home.tenant_name(to));
    let Store::Mongo(database) = &home.store else {
        return home
            .execute(&format!("ALTER SCHEMA \"{from}\" RENAME TO \"{to}\""))
            .await;
    };

    for name in [OUTBOX, "outbox_sinks"] {
        copy_collection(database.client(), name, &from, &to).await;
    }
}

async fn copy_collection(client: &Client, name: &str, from: &str, to: &str) {
    let source = client.database(from).collection::<Document>(name);
    let cursor = source.find(doc! {}).await.unwrap();
    let documents: Vec<_> = cursor.try_collect().await.unwrap();

    let target = client.database(to).collection::<Document>(name);
    target.insert_many(documents).await.unwrap();
}

#[store_test(mongodb, postgres)]
async fn older_instance_keeps_rows_for_a_sink_that_it_lacks() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    let _older = home.start().ready().await;
    assert_delivers(&tenant, 1).await;

    let newer = home.clone().with_sink("late", "");
    newer.start().ready().await.stop().await;
    let ids = tenant.qualify(&tenant.write(10).await);
    home.wait_received("hook", &ids).await;
    tenant.wait_recorded("hook").await;
    assert_eq!(tenant.count_outstanding_for("late").await, 10);

    let _newer = newer.start();
    home.wait_received("late", &ids).await;
    tenant.wait_published().await;
}

/// Relays cancel the deliveries of a removed sink after 45 seconds.
#[store_test(mongodb, postgres, nightly)]
async fn removed_sink_releases_the_rows_of_every_tenant() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.clone()
        .with_sink("old", "")
        .start()
        .ready()
        .await
        .stop()
        .await;
    let sidecar = home.start().ready().await;
    tenant.write(3).await;
    tenant.wait_recorded("hook").await;

    home.assert_fails("sinks remove old", "at least 3 rows")
        .await;
    tenant
        .assert_fails("sinks remove old", "all tenants share it")
        .await;
    home.run("sinks remove old --yes").await;
    eventually(TIMEOUT * 2, "the rows finish", async || {
        tenant.unpublished().await == 0
    })
    .await;
    wait_tenants(&sidecar, 1, 0).await;
}

#[store_test(mongodb, postgres)]
async fn copy_without_unfinished_rows_becomes_a_tenant() {
    let home = home().await;
    let template = home.create_tenant("template").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&template, 2).await;
    sidecar.stop().await;

    copy(&home, "template", "new").await;
    let _sidecar = home.start().ready().await;
    let new = home.tenant("new");
    eventually(TIMEOUT, "the copy is accepted", async || {
        let manifest = new.store.record(&doc! { "outbox": OUTBOX }).await.unwrap();
        manifest.get_str("database").unwrap().ends_with("-new")
    })
    .await;

    assert_delivers(&new, 1).await;
    assert_eq!(home.received("hook").len(), 3);
    let component = format!("{}.orders", home.name);
    assert_eq!(home.requests("hook")[2].header("toa-component"), component);
}

#[store_test(mongodb, postgres)]
async fn copy_with_unfinished_rows_waits_for_init() {
    let home = home().await;
    let original = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&original, 1).await;
    sidecar.stop().await;
    let ids = original.write(2).await;

    copy(&home, "a", "restored").await;
    let sidecar = home.start().ready().await;
    wait_problem(&home, "restored", "init --restored").await;
    let line = sidecar.wait_for_log("cannot serve a tenant").await;
    assert!(line.contains("`toa-outbox --tenant "), "{line}");
    let restored = home.tenant("restored");
    assert_eq!(restored.unpublished().await, 2);

    restored.run("init --restored").await;
    home.wait_received("hook", &restored.qualify(&ids)).await;
}

#[store_test(mongodb)]
async fn rows_that_are_copied_before_their_manifest_are_not_sent() {
    let home = home().await;
    let original = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&original, 1).await;
    original.run("sinks pause hook").await;
    wait_problem(&home, "a", "paused").await;
    sidecar.stop().await;
    original.write(2).await;

    let sidecar = home.start().ready().await;
    let (from, to) = (home.tenant_name("a"), home.tenant_name("copy"));
    copy_collection(home.mongo().client(), OUTBOX, &from, &to).await;
    sidecar.wait_for_log("wait for the end of a restore").await;

    copy_collection(home.mongo().client(), "outbox_sinks", &from, &to).await;
    eventually(TIMEOUT, "the copy needs a decision", async || {
        home.run("status").await.stdout.contains("init --restored")
    })
    .await;
    assert_eq!(home.received("hook").len(), 1);
}

#[store_test(mongodb)]
async fn rows_that_are_copied_after_their_manifest_are_not_sent() {
    let home = home().await;
    let original = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&original, 1).await;
    sidecar.stop().await;
    let ids = original.qualify(&original.write(2).await);

    let client = home.mongo().client();
    let copies = ["absent", "empty"].map(|suffix| home.tenant_name(suffix));
    let from = home.tenant_name("a");
    for to in &copies {
        copy_collection(client, "outbox_sinks", &from, to).await;
    }
    let empty = client.database(&copies[1]);
    empty.create_collection(OUTBOX).await.unwrap();

    // The original is left out, so that its rows stay unfinished.
    let only_copies = home.clone().with("TENANTS", copies.join(" "));
    let sidecar = only_copies.start().ready().await;
    for to in &copies {
        let waits = format!("{to}: its rows wait for the end of a restore");
        sidecar.wait_for_log(&waits).await;
        copy_collection(client, OUTBOX, &from, to).await;
    }
    sidecar.stop().await;

    let _sidecar = home.start().ready().await;
    home.wait_received("hook", &ids).await;
    let status = home.run("status").await.stdout;
    assert!(status.contains("2 with a problem"), "{status}");
    assert_eq!(home.received("hook").len(), 3);
}

/// A template that no relay serves has only unfinished rows, as a new tenant has.
#[store_test(mongodb)]
async fn unfinished_rows_that_are_copied_just_before_their_manifest_are_not_sent() {
    let home = home().await.with_default_timers();
    let template = home.tenant("template").init().await;
    template.write(2).await;
    let (from, to) = (home.tenant_name("template"), home.tenant_name("copy"));
    let only_copy = home.clone().with("TENANTS", &to);
    let sidecar = only_copy.start().ready().await;
    wait_tenants(&sidecar, 0, 0).await;

    copy_collection(home.mongo().client(), OUTBOX, &from, &to).await;
    wait_tenants(&sidecar, 0, 1).await;
    copy_collection(home.mongo().client(), "outbox_sinks", &from, &to).await;

    wait_problem(&only_copy, "copy", "init --restored").await;
    assert_eq!(home.tenant("copy").unpublished().await, 2);
    assert!(home.received("hook").is_empty());
}

/// `mongorestore` and `pg_restore` create each table first, and its indexes last.
#[store_test(mongodb, postgres)]
async fn unfinished_rows_wait_while_their_table_lacks_its_indexes() {
    let home = home().await;
    let tenant = home.create_tenant("a").await.init().await;
    let ids = tenant.qualify(&tenant.write(2).await);
    if let Store::Mongo(database) = &tenant.store {
        let collection = |name| database.collection::<Document>(name);
        collection("outbox_sinks").drop().await.unwrap();
        collection(OUTBOX).drop_indexes().await.unwrap();
    } else {
        tenant.execute("DELETE FROM outbox_meta").await;
        tenant.execute("DROP INDEX orders_outbox_by_event").await;
    }

    let sidecar = home.start().ready().await;
    sidecar.wait_for_log("wait for the end of a restore").await;
    assert!(home.received("hook").is_empty());

    tenant.run("init").await;
    home.wait_received("hook", &ids).await;
}

/// A bulk load can stall for longer than it takes the relay to look.
#[store_test(mongodb)]
async fn large_copy_without_indexes_is_not_taken_as_finished() {
    let home = home().await;
    let original = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&original, 100).await;
    sidecar.stop().await;
    copy(&home, "a", "new").await;

    let sidecar = home.start().ready().await;
    sidecar.wait_for_log("wait for the end of a restore").await;

    let new = home.tenant("new");
    new.run("init --copied-at now").await;
    assert_delivers(&new, 1).await;
}

#[store_test(mongodb, postgres)]
async fn copy_keeps_the_names_of_the_home() {
    let home = home().await;
    let original = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&original, 1).await;
    sidecar.stop().await;
    original.write(2).await;
    copy(&home, "a", "new").await;

    home.assert_fails("init --copied-at now", "needs a decision")
        .await;
    let new = home.tenant("new");
    let accepted = new.run("init --copied-at now").await.stdout;
    assert!(!accepted.contains("its name is"), "{accepted}");

    let name = format!("its name is {}.orders,", home.name);
    new.run("init").await.line(&name);
}

#[store_test(postgres)]
async fn one_command_restores_the_tenants_of_a_renamed_database() {
    let home = home().await;
    let tenants = [home.create_tenant("a").await, home.create_tenant("b").await];
    let mut ids = Vec::new();
    for tenant in &tenants {
        ids.extend(tenant.qualify(&tenant.write(2).await));
        let former = format!("former.{}", tenant.settings["TENANT"]);
        let rename = |manifest: &mut Document| drop(manifest.insert("database", &former));
        tenant
            .store
            .edit_record(&doc! { "outbox": OUTBOX }, &rename)
            .await;
    }
    let _sidecar = home.start().ready().await;
    eventually(TIMEOUT, "both tenants wait", async || {
        home.run("status").await.stdout.contains("2 with a problem")
    })
    .await;

    home.run("init --restored").await;
    home.wait_received("hook", &ids).await;
}
