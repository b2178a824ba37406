//! Setting endpoints up, and listing and replaying their deliveries.

use std::fs;

use bson::doc;
use test_support::{
    Fixture, Reply, SECRET, TIMEOUT, eventually, features::clients::assert_succeeds_with,
    store_test,
};

use super::{answer, register, shop};

#[store_test(mongodb, sql, every_store)]
async fn deliveries_are_listed_and_replayed_by_endpoint() {
    let shop = shop("max_attempts = 1").await;
    for id in ["a", "ab", "a:b"] {
        register(&shop, id, "acme").await;
    }
    let _sidecar = shop.start().ready().await;
    let first = shop.emit_for("acme", "placed", 2).await;
    shop.wait_listed("--endpoint a --state delivered", 2).await;
    answer(&shop, "a", Reply::status(500));
    shop.emit_for("acme", "paid", 1).await;
    shop.fanout().wait_dead(1).await;
    shop.wait_listed("--endpoint a:b --state delivered", 3)
        .await;

    let own = shop.list_ids("--endpoint a").await;
    assert_eq!(own.len(), 3);
    assert_eq!(shop.list_ids("--endpoint a --newest").await[0], own[2]);
    assert_eq!(
        shop.list_ids("--endpoint a --state dead --event paid")
            .await,
        own[2..]
    );
    assert!(shop.list("--endpoint ab --state dead").await.is_empty());
    let foreign = format!("list --endpoint ab {}", own[0]);
    shop.assert_fails(&foreign, "no rows match").await;

    shop.hook.respond_with(|_| Reply::status(204));
    let foreign = shop
        .try_run(&format!("replay --endpoint ab {}", own[0]))
        .await;
    assert_ne!(foreign.code, Some(0), "{foreign:#?}");
    shop.run(&format!("replay --endpoint a {}", own[0])).await;

    let again = eventually(TIMEOUT, "the row is sent again", async || {
        shop.requests("a").get(2).cloned()
    })
    .await;
    assert_eq!(again.header("toa-delivery"), "replay");
    assert!(
        first
            .iter()
            .any(|id| again.header("webhook-id").ends_with(id))
    );
    assert_eq!(
        (shop.received("a").len(), shop.received("ab").len()),
        (3, 3)
    );
}

#[store_test(mongodb, postgres)]
async fn replay_of_an_event_reaches_the_endpoints_of_today() {
    let shop = shop("").await;
    let _sidecar = shop.start().ready().await;
    let ids = shop.emit_for("acme", "placed", 1).await;
    shop.wait_published().await;

    register(&shop, "late", "acme").await;
    shop.run(&format!("replay {}", ids[0])).await;
    shop.wait_received("late", &ids).await;
}

#[store_test(sql, every_store)]
async fn printed_statements_create_the_tables() {
    let shop = Fixture::empty().await.with_endpoints("");
    let printed = shop.run("init --print --json orders_outbox").await.json();
    for statement in printed[0]["statements"].as_array().unwrap() {
        shop.execute(statement.as_str().unwrap()).await;
    }
    register(&shop, "a", "acme").await;

    let _sidecar = shop.start().ready().await;
    shop.wait_received("a", &shop.emit_for("acme", "placed", 1).await)
        .await;
}

#[store_test(postgres, sqlite)]
async fn events_wait_for_the_tables() {
    let shop = Fixture::new().await.with_endpoints("");
    let sidecar = shop.start().ready().await;
    shop.emit_for("acme", "placed", 1).await;
    sidecar.wait_for_log("run `toa-outbox init`").await;
    assert_eq!(shop.unpublished().await, 1);

    shop.run(&["init", &shop.outbox]).await;
    shop.wait_published().await;
}

/// The other relay may be a replica from before the sink, or that of another team.
#[store_test(mongodb, postgres)]
async fn relay_without_the_sink_leaves_its_rows_alone() {
    let shop = shop("").await;
    register(&shop, "a", "acme").await;
    answer(&shop, "a", Reply::status(503));
    let sidecar = shop.start().ready().await;
    shop.emit_for("acme", "placed", 1).await;
    shop.wait_published().await;
    sidecar.stop().await;

    let _other = shop.start_with(&shop.sink("all", "")).ready().await;
    shop.wait_received("all", &shop.emit_for("acme", "placed", 1).await)
        .await;
    assert_eq!(shop.received("all").len(), 1);
    let fanout = shop.fanout();
    assert_eq!(
        fanout.store.count(&fanout.outbox, doc! {}, "1 = 1").await,
        1
    );
    assert_eq!(fanout.unpublished().await, 1);
}

#[store_test(mongodb, sqlite)]
async fn retention_of_another_outbox_leaves_that_of_the_deliveries() {
    let shop = shop("").await;
    shop.run("init webhook_endpoints_toa_fanout --retention 30d")
        .await;
    shop.run(&["init", &shop.outbox, "--retention", "1h"]).await;

    let output = shop.run("init webhook_endpoints_toa_fanout").await.text();
    assert!(output.contains("kept for 30 days"), "{output}");
}

#[store_test(mongodb, postgres)]
async fn sink_for_notices_is_healthy_before_the_first() {
    let shop = shop("").await;
    let shop = shop.with_sink("app", "events = ['*.webhook_endpoints.disabled']");
    shop.emit_for("acme", "placed", 1).await;
    let _sidecar = shop.start().ready().await;

    eventually(TIMEOUT, "every sink is healthy", async || {
        let output = shop.try_run("status").await.text();
        output.contains("No issues").then_some(()).ok_or(output)
    })
    .await;
}

#[store_test(postgres, mysql)]
async fn check_needs_each_privilege_on_the_endpoints() {
    let admin = shop("").await;
    let mut relay = admin.clone();
    let user = relay.switch_user("SELECT, UPDATE, DELETE").await;
    let grant = async |table: &str| {
        admin
            .execute(&format!("GRANT INSERT ON {table} TO {user}"))
            .await;
    };
    for outbox in [
        &admin.outbox,
        "webhook_endpoints_toa_fanout",
        "webhook_endpoints_outbox",
    ] {
        grant(&format!("{outbox}_deliveries")).await;
    }
    grant("outbox_meta").await;

    for outbox in ["webhook_endpoints_toa_fanout", "webhook_endpoints_outbox"] {
        let output = relay.try_run("check").await.assert_code(1);
        assert!(output.line("denied").contains(outbox), "{output:?}");
        grant(outbox).await;
    }
    relay.run("check").await;
}

#[store_test(postgres)]
async fn check_reports_secrets_that_anyone_can_read() {
    let shop = shop("").await;
    shop.execute("GRANT SELECT ON webhook_endpoints TO PUBLIC")
        .await;
    shop.assert_fails(
        "check",
        "REVOKE ALL ON public.webhook_endpoints FROM PUBLIC",
    )
    .await;
}

#[store_test(sql, every_store)]
async fn table_of_the_application_may_have_numbers_and_arrays() {
    let shop = Fixture::empty().await.with_endpoints("");
    let statements = format!(
        "CREATE TABLE webhook_endpoints (id bigint PRIMARY KEY, tenant integer, url text, \
         secrets text, events text, enabled boolean, revision integer); \
         INSERT INTO webhook_endpoints VALUES (7, 42, '{}', '{{{SECRET}}}', '[\"{}.*\"]', true, 1)",
        shop.hook.url("/7"),
        shop.component(),
    );
    shop.execute(&statements).await;
    let shop = shop.init().await;
    shop.emit_for("acme", "placed", 1).await;
    let ids = shop.emit_for("42", "placed", 1).await;

    let _sidecar = shop.start().ready().await;
    shop.wait_received("7", &ids).await;
    shop.wait_published().await;
    assert_eq!(shop.received("7").len(), 1);
}

#[store_test(mongodb, sql, every_store)]
async fn documented_erasure_leaves_nothing_of_a_customer() {
    let shop = shop("").await;
    let _sidecar = shop.start().ready().await;
    answer(&shop, "ep_1", Reply::status(410));
    for (id, tenant) in [("ep_1", "acme"), ("ep_2", "globex")] {
        register(&shop, id, tenant).await;
        shop.emit_for(tenant, "placed", 1).await;
    }
    // The event, its dead letter and the notice.
    shop.wait_listed("--where headers.toa-tenant=acme", 3).await;
    shop.wait_listed("--where headers.toa-tenant=globex", 2)
        .await;

    let page = include_str!("../../../docs/guides/customer-webhooks.md");
    let (_, section) = page.split_once("## Erase a customer").unwrap();
    let block = |language| {
        section
            .split("```")
            .find_map(|it| it.strip_prefix(language))
            .unwrap()
    };
    if shop.store.is_mongo() {
        let script = shop.dir().join("erase.js");
        fs::write(&script, block("js\n")).unwrap();
        let command = ["node", "mongosh.js", &shop.url, script.to_str().unwrap()];
        assert_succeeds_with("../tests/support/scripts", &command, &[]).await;
    } else {
        let mut script = block("sql\n").replace("FROM outbox ", "FROM orders_outbox ");
        if shop.url.starts_with("mysql") {
            let header = r#"json_value(headers, '$."toa-tenant"')"#;
            assert!(section.contains(header));
            script = script.replace("headers ->> 'toa-tenant'", header);
        }
        shop.execute(&script).await;
    }

    assert!(
        shop.list("--where headers.toa-tenant=acme")
            .await
            .is_empty()
    );
    assert_eq!(
        shop.list("--where headers.toa-tenant=globex").await.len(),
        2
    );
}
