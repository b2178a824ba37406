//! An outbox's name is derived once, and then stored.

use serde_json::Value;
use test_support::{TIMEOUT, eventually, store_test};
use toa_outbox::{Component, Event, Outbox, Settings, SqlOutbox};

use super::fixture::{Fixture, OUTBOX, Store};

#[store_test(mongodb, sql)]
#[tokio::test]
async fn name_survives_a_restore_under_another_name() {
    let mut fixture = Fixture::new().await;
    let event = format!("{}.orders.placed", fixture.name);
    fixture.add_sink("placed", &format!("events = ['{event}']"));
    let ids = fixture.insert(OUTBOX, 40).await;

    fixture.restore_elsewhere().await;
    let sidecar = fixture.start();
    for sink in ["placed", "all"] {
        assert_eq!(fixture.wait_received(sink, &ids).await, [&*event]);
    }
    sidecar
        .wait_for_log("using the stored component name")
        .await;
}

/// Follows "Only the outbox" in `docs/operations/backup.md`.
#[store_test(postgres)]
#[tokio::test]
async fn table_is_moved_without_its_functions() {
    let (source, mut target) = (Fixture::empty().await, Fixture::empty().await);
    source.run(&["init", OUTBOX, "--ordered"]).await;
    let insert = |id| {
        format!(
            "INSERT INTO {OUTBOX} (event_id, name, msg_key, content_type, payload_bytes) \
             VALUES ('{id}', 'placed', 'key', 'a/b', '\\x00')"
        )
    };
    source.sql().execute(&insert("before")).await;

    let dump = tempfile::NamedTempFile::new().unwrap();
    for (fixture, tool, argument) in [
        (&source, "pg_dump", format!("--table={OUTBOX}")),
        (&target, "psql", "--no-psqlrc".into()),
    ] {
        let mut command = fixture.sql().postgres_tool(tool);
        command.arg(argument).arg("--file").arg(dump.path());
        let output = command.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    target.add_sink("keyed", "order = 'key'");
    let adopt = ["init", OUTBOX, "--ordered", "--name", "shop.orders"];
    target.run(&adopt).await;
    target.sql().execute(&insert("after")).await;

    let _sidecar = target.start();
    let received = eventually(TIMEOUT, "both rows arrive", async || {
        let mut requests = target.hook.requests();
        requests.retain(|it| it.request_line.contains("/keyed"));
        let ids = Vec::from_iter(requests.iter().map(|it| it.header("toa-row").to_owned()));
        (ids.len() >= 2).then_some(ids)
    });
    assert_eq!(received.await, ["before", "after"]);
    let second = format!("SELECT seq FROM {OUTBOX} WHERE event_id = 'after'");
    assert_eq!(target.sql().count(&second).await, 2);
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn outbox_created_after_a_restore_is_named_like_the_others() {
    const NEW: &str = "refunds_outbox";
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", OUTBOX, "--name", "a.b"]).await;
    let old = fixture.name.clone();
    fixture.restore_elsewhere().await;
    let new = fixture.name.clone();
    fixture.add_sink("old", &format!("events = ['{old}.*']"));
    fixture.add_sink("new", &format!("events = ['{new}.*']"));
    if let Store::Sql(database) = &fixture.store {
        let ddl = fixture.run(&["init", NEW, "--print"]).await.stdout;
        database.execute(&ddl).await;
    }
    let (ids, _sidecar) = (fixture.insert(NEW, 20).await, fixture.start());
    for (sink, namespace) in [("all", &old), ("old", &old), ("new", &new)] {
        let expected = format!("{namespace}.refunds.placed");
        assert_eq!(fixture.wait_received(sink, &ids).await, [expected]);
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn rename_keeps_registered_patterns_matching() {
    let mut fixture = Fixture::new().await;
    let former = format!("{}.orders.placed", fixture.name);
    fixture.add_sink("former", &format!("events = ['{former}']"));
    fixture.add_sink("new", "events = ['shop.sales.*']");
    fixture.run(&["init", OUTBOX, "--name", "shop.sales"]).await;
    // Without the option, `init` keeps the name.
    fixture
        .run(&["init", OUTBOX])
        .await
        .line("its name is shop.sales");

    let (ids, _sidecar) = (fixture.insert(OUTBOX, 1).await, fixture.start());
    for (sink, name) in [
        ("all", "shop.sales.placed"),
        ("new", "shop.sales.placed"),
        ("former", &former),
    ] {
        assert_eq!(fixture.wait_received(sink, &ids).await, [name]);
    }
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn shared_name_is_an_issue() {
    let fixture = Fixture::empty().await;
    for outbox in [OUTBOX, "sales_outbox"] {
        fixture.run(&["init", outbox, "--name", "shop.sales"]).await;
    }
    let check = fixture.run(&["check"]).await;
    check.line("its name is shop.sales, like that of orders_outbox");
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn empty_outbox_counts_as_served_by_a_discovering_relay() {
    let fixture = Fixture::new().await;
    let (ids, _sidecar) = (fixture.insert(OUTBOX, 1).await, fixture.start());
    fixture.wait_received("all", &ids).await;
    fixture.run(&["init", "refunds_outbox"]).await;
    let status = eventually(TIMEOUT, "the sink is healthy", async || {
        let status = fixture.run(&["status", "--json"]).await;
        let is_healthy = |it: &Value| it["outbox"] == OUTBOX && it["state"] == "healthy";
        status.json().iter().any(is_healthy).then_some(status)
    })
    .await;
    assert!(!status.stdout.contains("no_relay"), "{status:?}");
}

#[store_test(sqlite)]
#[tokio::test]
async fn invalid_name_changes_nothing() {
    let fixture = Fixture::empty().await;
    for name in ["orders", "shop.", "shop.*", "a b.c", "a.b'"] {
        fixture
            .try_run(&["init", "--name", name])
            .await
            .assert_code(2);
    }
    let two = ["init", "a_outbox", "b_outbox", "--name", "shop.orders"];
    fixture.try_run(&two).await.assert_code(2);
    assert!(fixture.collections().await.is_empty());
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn declared_component_finds_its_outbox() {
    let mut fixture = Fixture::empty().await;
    fixture
        .run(&["init", "sales_outbox", "--name", "shop.sales"])
        .await;
    // This one has no stored name, so only the discovery rule finds it.
    if let Store::Sql(database) = &fixture.store {
        database
            .execute(&fixture.run(&["init", OUTBOX, "--print"]).await.stdout)
            .await;
    }
    let derived = format!("{}.orders", fixture.name);
    let mut expected = Vec::new();
    for (outbox, component) in [("sales_outbox", "shop.sales"), (OUTBOX, &derived)] {
        expected.push((
            fixture.insert(outbox, 2).await,
            format!("{component}.placed"),
        ));
        fixture.declare(component);
    }

    let _sidecar = fixture.start();
    for (ids, name) in expected {
        assert_eq!(fixture.wait_received("all", &ids).await, [name]);
    }
    fixture.run(&["init"]).await;
    let mut outboxes = fixture.collections().await;
    outboxes.retain(|name| name.ends_with("_outbox"));
    assert_eq!(Vec::from_iter(outboxes), [OUTBOX, "sales_outbox"]);
    let listed = [
        "list",
        "--json",
        "--component",
        "shop.sales",
        "--state",
        "delivered",
    ];
    eventually(TIMEOUT, "commands find the outbox", async || {
        fixture.run(&listed).await.json().len() == 2
    })
    .await;
}

#[store_test(mongodb, sqlite)]
#[tokio::test]
async fn library_finds_its_outbox() {
    let fixture = Fixture::empty().await;
    fixture.run(&["init", OUTBOX, "--name", "shop.sales"]).await;
    let (component, event) = (Component::new("shop", "sales"), Event::named("placed", 1));
    match &fixture.store {
        Store::Mongo(database) => {
            let builder = Outbox::builder(database, component, Settings::default());
            let builder = builder.consume("billing", "shop.sales.*", async |_| Ok(()));
            let outbox = builder.open().await.unwrap();
            let emit = outbox.transaction(async |tx| tx.emit(event.clone()).await);
            emit.await.unwrap();
        }
        Store::Sql(_) => {
            let pool = sqlx::SqlitePool::connect(&fixture.url).await.unwrap();
            let outbox = SqlOutbox::writer(&pool, component, Settings::default());
            let (outbox, mut tx) = (outbox.await.unwrap(), pool.begin().await.unwrap());
            outbox.emit(&mut tx, event).await.unwrap();
            tx.commit().await.unwrap();
        }
    }
    assert_eq!(fixture.rows(OUTBOX).await.len(), 1);
}

#[store_test(postgres)]
#[tokio::test]
async fn schemas_have_different_default_names() {
    let mut fixture = Fixture::empty().await;
    fixture
        .sql()
        .execute("CREATE SCHEMA eu; CREATE SCHEMA us")
        .await;
    let url = fixture.url.clone();
    // The second schema is not configured, but it is the connection's current one.
    for (schema, option) in [("eu", "schema=eu"), ("us", "options=-csearch_path%3Dus")] {
        let separator = if url.contains('?') { '&' } else { '?' };
        fixture.url = format!("{url}{separator}{option}");
        fixture.run(&["init"]).await;
        let ids = fixture.insert(&format!("{schema}.outbox"), 1).await;
        let _sidecar = fixture.start();
        let expected = format!("{schema}.outbox.placed");
        assert_eq!(fixture.wait_received("all", &ids).await, [expected]);
    }
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn declared_component_follows_a_renamed_outbox() {
    let mut fixture = Fixture::empty().await;
    fixture.declare("shop.orders");
    fixture.run(&["init"]).await;
    let ids = fixture.insert("shop_orders_outbox", 2).await;
    fixture.rename("shop_orders_outbox", OUTBOX).await;

    fixture
        .run(&["init", OUTBOX, "--name", "shop.orders"])
        .await;
    let _sidecar = fixture.start();
    assert_eq!(
        fixture.wait_received("all", &ids).await,
        ["shop.orders.placed"]
    );
    assert!(!fixture.collections().await.contains("shop_orders_outbox"));
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn renamed_outbox_waits_for_its_name() {
    const RENAMED: &str = "sales_outbox";
    let mut fixture = Fixture::new().await;
    let name = format!("{}.orders", fixture.name);
    fixture.add_sink("orders", &format!("events = ['{name}.*']"));
    fixture.run(&["init", "other_outbox"]).await;
    let ids = fixture.insert(OUTBOX, 4).await;
    fixture.rename(OUTBOX, RENAMED).await;

    let sidecar = fixture.start();
    sidecar.wait_for_log("skipping outbox sales_outbox").await;
    let refused = fixture.try_run(&["init", RENAMED]).await.assert_code(1);
    assert!(refused.stderr.contains(&name), "{refused:?}");
    fixture.run(&["init", RENAMED, "--name", &name]).await;
    for sink in ["orders", "all"] {
        assert_eq!(
            fixture.wait_received(sink, &ids).await,
            [format!("{name}.placed")]
        );
    }
}

#[store_test(mongodb)]
#[tokio::test]
async fn manifest_of_a_missing_outbox_is_ignored() {
    let mut fixture = Fixture::empty().await;
    let name = fixture.name.clone();
    let default = format!("{name}_orders_outbox");
    fixture.declare(&format!("{name}.orders"));
    fixture.run(&["init"]).await;
    let ids = fixture.insert(&default, 3).await;
    fixture.rename(&default, OUTBOX).await;

    let _sidecar = fixture.start();
    fixture.wait_received("all", &ids).await;
}

#[store_test(sqlite)]
#[tokio::test]
async fn name_need_not_be_a_valid_table_name() {
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", "--name", "My-Shop.orders"]).await;
    fixture.declare("My-Shop.orders");
    let (ids, _sidecar) = (fixture.insert("outbox", 1).await, fixture.start());
    assert_eq!(
        fixture.wait_received("all", &ids).await,
        ["My-Shop.orders.placed"]
    );

    fixture.declare("My-Shop.other");
    fixture.try_run(&["init"]).await.assert_code(2);
}
