//! One tenant's trouble delays only itself, and is named.

use test_support::{Fixture, Reply, TIMEOUT, eventually, store_test};

use super::{assert_delivers, home};

/// Waits until `status` names the tenant with a problem that contains `text`.
pub(super) async fn wait_problem(home: &Fixture, suffix: &str, text: &str) {
    eventually(TIMEOUT, text, async || {
        let worst = home.run("status --json").await.json().remove(1);
        let has_problem = worst["problem"]
            .as_str()
            .is_some_and(|it| it.contains(text));
        let is_named = has_problem && worst["tenant"] == home.tenant_name(suffix);
        is_named.then_some(()).ok_or(worst.to_string())
    })
    .await;
}

#[store_test(postgres)]
async fn locked_tenants_delay_no_other() {
    let home = home().await;
    let healthy = home.create_tenant("healthy").await;
    let mut locks = Vec::new();
    for name in ["a", "b", "c"] {
        let tenant = home.create_tenant(name).await;
        tenant.write(1).await;
        let mut transaction = tenant.sql().pool.begin().await.unwrap();
        let lock = sqlx::query("LOCK orders_outbox, outbox_meta");
        lock.execute(&mut *transaction).await.unwrap();
        locks.push((tenant, transaction));
    }

    let sidecar = home.start().ready().await;
    assert_delivers(&healthy, 20).await;
    sidecar
        .wait_page("/readyz", 200, &home.tenant_name("a"))
        .await;
    wait_problem(&home, "a", "lock").await;

    for (tenant, transaction) in locks {
        transaction.rollback().await.unwrap();
        tenant.wait_published().await;
    }
}

#[store_test(mongodb, postgres)]
async fn failing_events_of_one_tenant_hold_back_no_other() {
    let home = home().await;
    let (bad, good) = (
        home.create_tenant("bad").await,
        home.create_tenant("good").await,
    );
    home.hook.respond_with(|request| {
        let is_bad = request.header("toa-tenant").ends_with("-bad");
        Reply::status(if is_bad { 500 } else { 204 })
    });
    let _sidecar = home.start().ready().await;

    bad.write(50).await;
    eventually(TIMEOUT, "the tenant fails", async || {
        home.hook.requests_with_status(500).len() >= 5
    })
    .await;
    assert_delivers(&good, 50).await;
    assert_eq!(bad.unpublished().await, 50);
}

#[store_test(mongodb, postgres)]
async fn dead_letter_is_logged_with_its_tenant_and_reported() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.hook.respond_with(|_| Reply::status(422));
    let sidecar = home.start().ready().await;
    tenant.write(1).await;

    let name = home.tenant_name("a");
    let line = sidecar.wait_for_log("message dead-lettered").await;
    assert!(line.contains(&format!("--tenant {name}")), "{line}");
    assert!(line.contains(&format!("tenant=\"{name}\"")), "{line}");

    assert!(sidecar.stop().await.success());
    let check = home.run("check").await;
    check.line("1 dead letter");
    check.line("no instance runs it");
}

#[store_test(postgres)]
async fn tenant_with_an_altered_table_is_named() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    tenant.write(1).await;
    tenant
        .execute("ALTER TABLE orders_outbox RENAME COLUMN payload TO body")
        .await;

    let _sidecar = home.start().ready().await;
    wait_problem(&home, "a", "payload").await;
    tenant.try_run("status").await.line("lacks payload");
}

#[store_test(mongodb)]
async fn tenant_with_its_own_sidecar_is_refused_until_that_stops() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    let name = home.tenant_name("a");
    let mut single = tenant.clone().with("DATABASE", &name);
    single.settings.remove("TENANTS");
    tenant.pause("hook").await;
    let ids = tenant.qualify(&tenant.write(5).await);
    let own = single.start().ready().await;
    own.wait_page("/readyz", 200, "128 of 128").await;

    let _sidecar = home.start().ready().await;
    wait_problem(&home, "a", "serves it as a single database").await;

    assert!(own.stop().await.success());
    tenant.resume("hook").await;
    home.wait_received("hook", &ids).await;
    assert_eq!(home.received("hook").len(), ids.len());

    single.assert_fails("run", "it is a tenant of").await;
}
