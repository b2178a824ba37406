//! An outbox has one name, which is derived once and then stored.

use bson::doc;
use serde_json::Value;
use test_support::{
    OUTBOX, TIMEOUT, eventually,
    features::restore::{
        apply_ddl, declare, empty_fixture, initialized, manifest, new_fixture, wait_names,
    },
    store_test,
};
use toa_outbox::{Component, Event};

use super::move_elsewhere;
use crate::common::Library;

const RENAME: &str = "init orders_outbox --name shop.sales";

#[store_test(mongodb, sql, every_store)]
async fn name_is_split_only_on_the_name_of_the_database() {
    let fixture = empty_fixture().await;
    let database = &fixture.name;
    let mut expected = Vec::new();
    for (outbox, name) in [
        ("order_items_outbox", "order_items"),
        (&format!("{database}_gift_cards_outbox"), "gift_cards"),
    ] {
        let ids = fixture.writable(outbox).await.write(1).await;
        expected.push((ids, format!("{database}.{name}.placed")));
    }

    let _sidecar = fixture.start();
    for (ids, name) in expected {
        assert_eq!(wait_names(&fixture, "all", &ids).await, [name]);
    }
}

#[store_test(mongodb, sql, every_store)]
async fn name_survives_a_restore_under_another_name() {
    let mut fixture = new_fixture().await;
    let event = format!("{}.orders.placed", fixture.name);
    fixture.add_sink("placed", &format!("events = ['{event}']"));
    let ids = fixture.write(40).await;

    move_elsewhere(&mut fixture).await;
    fixture.run("init --restored").await;
    let sidecar = fixture.start();
    for sink in ["placed", "all"] {
        assert_eq!(wait_names(&fixture, sink, &ids).await, [&*event]);
    }
    let notice = "using the stored component name";
    sidecar.wait_for_log(notice).await;
}

#[store_test(mongodb, sql, every_store)]
async fn outbox_created_after_a_restore_is_named_like_the_others() {
    let mut fixture = initialized("--name a.b").await.sibling("refunds_outbox");
    let old = fixture.name.clone();
    move_elsewhere(&mut fixture).await;
    fixture.run("init --restored").await;
    let new = fixture.name.clone();
    fixture.add_sink("old", &format!("events = ['{old}.*']"));
    fixture.add_sink("new", &format!("events = ['{new}.*']"));
    apply_ddl(&fixture, &fixture.outbox).await;
    let (ids, _sidecar) = (fixture.write(20).await, fixture.start());
    for sink in ["all", "old"] {
        let expected = format!("{old}.refunds.placed");
        assert_eq!(wait_names(&fixture, sink, &ids).await, [expected]);
    }
    fixture.wait_published().await;
    assert_eq!(fixture.distinct("new"), 0);
}

#[store_test(mongodb, sql, every_store)]
async fn declaration_under_another_name_is_refused() {
    let mut fixture = new_fixture().await;
    let ids = fixture.write(2).await;
    declare(&mut fixture, "shop.sales");
    fixture.config += &format!("outbox = '{OUTBOX}'\n");
    let mut library = Library::on(&fixture);
    library.component = Component::new("shop", "sales").outbox(OUTBOX);
    let open = || {
        let builder = library.builder();
        builder.consume("billing", "*", async |_| Ok(())).open()
    };

    let stored = async || (fixture.rows().await, fixture.store.registry().await);
    let before = stored().await;
    for command in ["run", "check", "init"] {
        let output = fixture.try_run(command).await;
        assert_ne!(output.code, Some(0), "{command}: {output:#?}");
        assert!(output.text().contains(RENAME), "{command}: {output:#?}");
    }
    let error = open().await.err().unwrap().to_string();
    assert!(error.contains(RENAME), "{error}");
    assert_eq!(stored().await, before);

    fixture.run(RENAME).await;
    let sidecar = fixture.start();
    let names = wait_names(&fixture, "all", &ids).await;
    assert_eq!(names, ["shop.sales.placed"]);
    fixture.run("check").await;
    assert!(sidecar.stop().await.success());
    open().await.unwrap().shutdown().await;
}

#[store_test(mongodb, sql, every_store)]
async fn rename_is_refused_until_sinks_select_both_names() {
    let fixture = new_fixture().await;
    let former = fixture.exchange("placed");
    let new = "shop.sales.placed";
    // Leaves the sink registered with `events`, and asserts that a backlog arrives as `name`.
    let deploy = async |events: &[&str], backlog: Vec<String>, name: &str| {
        let options = format!("events = {events:?}");
        let fixture = fixture.clone().with_sink("placed", &options);
        let sidecar = fixture.start();
        for sink in ["all", "placed"] {
            assert_eq!(wait_names(&fixture, sink, &backlog).await, [name]);
        }
        fixture.wait_published().await;
        assert!(sidecar.stop().await.success());
    };
    deploy(&[&former], fixture.write(1).await, &former).await;

    let backlog = fixture.write(2).await;
    let before = manifest(&fixture).await;
    let refused = fixture.try_run(RENAME).await.assert_code(2);
    for text in ["sink placed", "select both names"] {
        assert!(refused.stderr.contains(text), "{refused:?}");
    }
    assert_eq!(manifest(&fixture).await, before);
    deploy(&[&former, new], backlog, &former).await;

    let backlog = fixture.write(2).await;
    fixture.run(RENAME).await;
    // Without the option, `init` keeps the name.
    let output = fixture.run(&["init", OUTBOX]).await;
    output.line("its name is shop.sales");
    deploy(&[&former, new], backlog, new).await;
}

#[store_test(mongodb, sql)]
async fn declaration_under_the_former_name_creates_no_outbox() {
    let mut fixture = initialized("--name shop.orders").await;
    fixture.run(RENAME).await;
    let tables = fixture.store.tables().await;

    declare(&mut fixture, "shop.orders");
    for command in ["run", "status", "init"] {
        let refused = fixture.try_run(command).await.assert_code(2);
        assert!(
            refused.text().contains("renamed to shop.sales"),
            "{refused:?}"
        );
    }
    assert_eq!(fixture.store.tables().await, tables);
}

#[store_test(mongodb, sql)]
async fn shared_name_is_an_issue() {
    let fixture = initialized("--name shop.sales").await;
    fixture.run("init sales_outbox --name shop.sales").await;
    let check = fixture.run("check").await;
    check.line("its name is shop.sales, like that of orders_outbox");
    check.line("ok: shop.sales (orders_outbox): ");
}

#[store_test(mongodb, sql)]
async fn outbox_is_shown_and_selected_by_its_name() {
    let fixture = initialized("--name shop.sales").await;
    let ids = fixture.write(1).await;
    fixture.register("gone/*").await;
    // Removal is suggested only while an instance is alive, as one without a timestamp is.
    let epoch = doc! { "number": 1_i64, "nonce": "x" };
    let member =
        doc! { "id": "a.1", "heartbeat": 0, "ackedEpoch": &epoch, "routes": [], "lease": 1 };
    let group = doc! { "_id": "other", "protocol": 1, "epoch": epoch, "members": [member] };
    fixture.store.insert_groups(vec![group]).await;

    let remove = "sinks remove gone --outbox shop.sales --yes";
    let show = format!("show {} --outbox shop.sales", ids[0]);
    let dry_run = format!("{remove} --dry-run");
    for command in [
        "status",
        "check",
        "list --outbox shop.sales",
        &show,
        &dry_run,
    ] {
        let output = fixture.try_run(command).await.stdout;
        // Privileges belong to the table.
        let mut lines = output.lines().filter(|line| !line.contains("writers"));
        assert!(output.contains("shop.sales"), "{command}: {output}");
        assert!(!lines.any(|it| it.contains(OUTBOX)), "{command}: {output}");
    }
    fixture.try_run("check").await.line(remove);
    let output = fixture.run("init shop.sales").await;
    output.line("orders_outbox: ready");

    // A shared name must not widen a change, even if only one outbox was examined.
    fixture.run("init sales_outbox --name shop.sales").await;
    for command in [remove, "discard --outbox shop.sales --state backlog"] {
        let refused = fixture.try_run(command).await.assert_code(2);
        let tables = "orders_outbox, sales_outbox";
        assert!(refused.stderr.contains(tables), "{refused:?}");
    }
    let remove = "sinks remove gone --outbox orders_outbox --yes";
    fixture
        .try_run("check --outbox orders_outbox")
        .await
        .line(remove);
    let removed = fixture.run(remove).await;
    removed.line("gone of shop.sales (orders_outbox): removed");
}

#[store_test(mongodb, sql)]
async fn empty_outbox_counts_as_served_by_a_discovering_relay() {
    let fixture = new_fixture().await;
    let (ids, _sidecar) = (fixture.write(1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    fixture.run("init refunds_outbox").await;
    let status = eventually(TIMEOUT, "the sink is healthy", async || {
        let status = fixture.run("status --json").await;
        let is_healthy = |it: &Value| it["outbox"] == OUTBOX && it["state"] == "healthy";
        status.json().iter().any(is_healthy).then_some(status)
    })
    .await;
    assert!(!status.stdout.contains("no_relay"), "{status:?}");
}

#[store_test(mongodb, sql)]
async fn invalid_name_changes_nothing() {
    let fixture = empty_fixture().await;
    for name in ["orders", "shop.", "shop.*", "a b.c", "a.b'"] {
        let output = fixture.try_run(&["init", "--name", name]);
        output.await.assert_code(2);
    }
    let two = "init a_outbox b_outbox --name shop.orders";
    fixture.try_run(two).await.assert_code(2);
    assert!(fixture.store.tables().await.is_empty());
}

#[store_test(mongodb, sql, every_store)]
async fn declared_component_finds_its_outbox() {
    let mut fixture = empty_fixture().await;
    fixture.run("init sales_outbox --name shop.sales").await;
    // This one has no stored name, so only the discovery rule finds it.
    apply_ddl(&fixture, OUTBOX).await;
    let (derived, mut expected) = (fixture.component(), Vec::new());
    for (outbox, component) in [("sales_outbox", "shop.sales"), (OUTBOX, &derived)] {
        let ids = fixture.sibling(outbox).write(2).await;
        expected.push((ids, format!("{component}.placed")));
        declare(&mut fixture, component);
    }

    let _sidecar = fixture.start();
    for (ids, name) in expected {
        assert_eq!(wait_names(&fixture, "all", &ids).await, [name]);
    }
    fixture.run("init").await;
    let mut outboxes = fixture.store.tables().await;
    outboxes.retain(|name| name.ends_with("_outbox"));
    assert_eq!(Vec::from_iter(outboxes), [OUTBOX, "sales_outbox"]);
    let delivered = "--outbox shop.sales --state delivered";
    fixture.wait_listed(delivered, 2).await;
}

#[store_test(mongodb, sql, every_store)]
async fn library_finds_its_outbox() {
    let fixture = initialized("--name shop.sales").await;
    let mut library = Library::on(&fixture);
    library.component = Component::new("shop", "sales");
    library.settings.events = [("TOA_EVENTS_SHOP_SALES".into(), Vec::new())].into();
    let mut builder = library.builder();
    // On MongoDB, a service writes no rows while there is no sink.
    if fixture.store.is_mongo() {
        builder = builder.consume("billing", "shop.sales.*", async |_| Ok(()));
    }
    let (service, event) = (builder.open().await.unwrap(), Event::named("placed", 1));
    service.commit(vec![event]).await.unwrap();
    assert_eq!(fixture.rows().await.len(), 1);
}

#[store_test(postgres, every_store)]
async fn schemas_have_different_default_names() {
    // Each schema has its own membership groups, which the fixture does not create.
    let base = empty_fixture().await.with_short_lease();
    let schemas = "CREATE SCHEMA eu; CREATE SCHEMA us";
    base.sql().execute(schemas).await;
    // The second schema is not configured, but it is the connection's current one.
    for (schema, option) in [("eu", "schema=eu"), ("us", "options=-csearch_path%3Dus")] {
        let mut fixture = base.sibling(&format!("{schema}.outbox"));
        let separator = if base.url.contains('?') { '&' } else { '?' };
        fixture.url += &format!("{separator}{option}");
        fixture.run("init").await;
        let (ids, _sidecar) = (fixture.write(1).await, fixture.start());
        let expected = format!("{schema}.outbox.placed");
        assert_eq!(wait_names(&fixture, "all", &ids).await, [expected]);
    }
}

#[store_test(mongodb, sql, every_store)]
async fn declared_component_follows_a_renamed_outbox() {
    let mut fixture = empty_fixture().await.named("shop.orders");
    declare(&mut fixture, "shop.orders");
    fixture.run("init").await;
    let ids = fixture.write(2).await;
    fixture.rename(OUTBOX).await;

    fixture.run("init orders_outbox --name shop.orders").await;
    let _sidecar = fixture.start();
    let names = wait_names(&fixture, "all", &ids).await;
    assert_eq!(names, ["shop.orders.placed"]);
    assert!(!fixture.store.tables().await.contains(&fixture.outbox));
}

#[store_test(mongodb, sql, every_store)]
async fn renamed_outbox_waits_for_its_name() {
    const RENAMED: &str = "sales_outbox";
    let mut fixture = new_fixture().await;
    let name = fixture.component();
    fixture.add_sink("orders", &format!("events = ['{name}.*']"));
    fixture.run("init other_outbox").await;
    let ids = fixture.write(4).await;
    fixture.rename(RENAMED).await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("skipping outbox sales_outbox").await;
    let refused = fixture.try_run(&["init", RENAMED]).await.assert_code(1);
    assert!(refused.stderr.contains(&name), "{refused:?}");
    fixture.run(&["init", RENAMED, "--name", &name]).await;
    for sink in ["orders", "all"] {
        let names = wait_names(&fixture, sink, &ids).await;
        assert_eq!(names, [format!("{name}.placed")]);
    }
}

#[store_test(mongodb, sql, every_store)]
async fn manifest_of_a_missing_outbox_is_ignored() {
    let mut fixture = empty_fixture().await;
    let component = fixture.component();
    declare(&mut fixture, &component);
    fixture.run("init").await;
    let default = fixture.sibling(&format!("{}_orders_outbox", fixture.name));
    let ids = default.write(3).await;
    default.rename(OUTBOX).await;

    let _sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
}

#[store_test(sql)]
async fn name_need_not_be_a_valid_table_name() {
    let mut fixture = empty_fixture().await.sibling("outbox");
    fixture.run("init --name My-Shop.orders").await;
    declare(&mut fixture, "My-Shop.orders");
    let (ids, _sidecar) = (fixture.write(1).await, fixture.start());
    let names = wait_names(&fixture, "all", &ids).await;
    assert_eq!(names, ["My-Shop.orders.placed"]);

    declare(&mut fixture, "My-Shop.other");
    fixture.try_run("init").await.assert_code(2);
}
