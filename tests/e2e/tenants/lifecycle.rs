//! Tenants that appear, sleep, wake, move between instances and disappear.

use bson::doc;
use test_support::{
    EVENT, OUTBOX, TIMEOUT, event, eventually, features::seeded::scheduled, now_millis, store_test,
    with,
};

use super::{assert_delivers, home, wait_tenants};

#[store_test(mongodb, postgres)]
async fn tenants_publish_under_the_name_of_the_home() {
    let home = home().await.with_default_timers();
    let mut tenants = Vec::new();
    for name in ["a", "b"] {
        let tenant = home.create_tenant(name).await;
        tenant
            .insert(with(event(EVENT, 1), doc! { "_id": "paid-1001" }))
            .await;
        tenants.push(tenant);
    }

    let _sidecar = home.start().ready().await;
    for tenant in &tenants {
        tenant.wait_published().await;
    }

    let mut received: Vec<_> = home
        .requests("hook")
        .into_iter()
        .map(|request| {
            format!(
                "{} {}",
                request.header("toa-tenant"),
                request.header("webhook-id")
            )
        })
        .collect();
    received.sort();
    let expected = ["a", "b"].map(|name| {
        let tenant = home.tenant_name(name);
        format!("{tenant} {}.orders/{EVENT}/{tenant}/paid-1001", home.name)
    });
    assert_eq!(received, expected);
}

/// The sweep comes only every twelve minutes, so it cannot be what finds the rows.
#[store_test(mongodb, postgres)]
async fn new_tenant_is_woken_by_its_first_row() {
    let home = home().await.with("INTERVAL", "1m");
    let _sidecar = home.start().ready().await;
    assert_delivers(&home.create_tenant("first").await, 3).await;
    assert_delivers(&home.create_tenant("second").await, 3).await;
}

/// The poll for the second row finds only the first, which is not marked yet. The next full poll
/// would come after an hour.
#[store_test(mongodb)]
async fn row_of_a_writer_whose_clock_is_ahead_needs_no_full_poll() {
    let home = home().await.with("INTERVAL", "1h");
    let _sidecar = home.start().ready().await;
    let tenant = home.create_tenant("a").await;
    assert_delivers(&tenant, 1).await;

    for lead_ms in [0, 1000] {
        let row = with(event(EVENT, 1), doc! { "pending": now_millis() + lead_ms });
        let id = tenant.insert(row).await;
        home.wait_received("hook", &tenant.qualify(&[id])).await;
    }
}

#[store_test(mongodb)]
async fn sweep_does_not_warn_about_the_indexes_of_a_new_tenant() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    tenant.write(1).await;

    let sidecar = home.start().ready().await;
    tenant.wait_published().await;
    assert_eq!(sidecar.logs("index is missing"), [""; 0]);
}

#[store_test(mongodb, postgres)]
async fn tenant_sleeps_and_wakes_without_duplicates() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;

    for _ in 0..2 {
        assert_delivers(&tenant, 20).await;
        wait_tenants(&sidecar, 1, 0).await;
    }
    assert_eq!(home.received("hook").len(), 40);
    assert!(sidecar.stop().await.success());
}

#[store_test(mongodb, postgres)]
async fn sleeping_tenant_wakes_for_a_scheduled_row() {
    let home = home().await.with("INTERVAL", 200);
    let tenant = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&tenant, 1).await;

    let due_at = now_millis() + 20_000;
    let id = tenant.insert(scheduled("reminder", 20)).await;
    wait_tenants(&sidecar, 1, 0).await;
    home.wait_received("hook", &tenant.qualify(&[id])).await;
    assert!(now_millis() >= due_at);
}

#[store_test(mongodb, postgres)]
async fn excluded_tenant_is_left_alone() {
    let home = home().await;
    let patterns = format!("{} !{}", home.tenant_name("*"), home.tenant_name("test*"));
    let excluded = home.create_tenant("test1").await;
    let included = home.create_tenant("a").await;
    let sidecar = home.with("TENANTS", patterns).start().ready().await;

    excluded.write(1).await;
    assert_delivers(&included, 1).await;
    wait_tenants(&sidecar, 1, 0).await;
    assert_eq!(excluded.unpublished().await, 1);
}

#[store_test(mongodb, postgres)]
async fn dropped_tenant_is_forgotten_and_not_recreated() {
    let home = home().await;
    let (kept, dropped) = (home.create_tenant("a").await, home.create_tenant("b").await);
    let sidecar = home.start().ready().await;
    assert_delivers(&kept, 1).await;
    assert_delivers(&dropped, 1).await;

    home.drop_tenant("b").await;
    wait_tenants(&sidecar, 1, 0).await;
    assert_eq!(home.run("status --json").await.json()[0]["tenants"], 1);

    assert_delivers(&home.create_tenant("b").await, 1).await;
}

/// With these timers, the relay of the former database is still running when the rows arrive.
#[store_test(mongodb)]
async fn recreated_tenant_gets_a_retention() {
    let home = home().await.with_default_timers();
    let tenant = home.create_tenant("a").await;
    let _sidecar = home.start().ready().await;
    assert_delivers(&tenant, 1).await;

    home.drop_tenant("a").await;
    assert_delivers(&tenant, 3).await;
    let manifest = eventually(TIMEOUT, "the outbox has a manifest", async || {
        let record = tenant.store.record(&doc! { "outbox": OUTBOX }).await;
        record.filter(|record| record.contains_key("adopted"))
    })
    .await;
    assert_eq!(manifest.get("adopted"), Some(&true.into()));
}

#[store_test(mongodb, postgres)]
async fn instances_share_the_tenants_and_take_over() {
    const TENANTS: u32 = 12;
    let home = home().await.with_short_lease();
    let mut tenants = Vec::new();
    for index in 0..TENANTS {
        tenants.push(home.create_tenant(&index.to_string()).await);
    }
    let (first, second) = (home.start().ready().await, home.start().ready().await);
    for tenant in &tenants {
        assert_delivers(tenant, 5).await;
    }
    eventually(TIMEOUT, "both instances are members", async || {
        home.run("status --json").await.json()[0]["sinks"][0]["instances"] == 2
    })
    .await;

    first.kill();
    for tenant in &tenants {
        assert_delivers(tenant, 5).await;
    }
    wait_tenants(&second, TENANTS, 0).await;
    second.wait_page("/readyz", 200, "128 of 128").await;
}

#[store_test(mongodb, postgres)]
async fn home_delivers_its_own_events_without_a_tenant() {
    let home = home().await.init().await;
    let _sidecar = home.start().ready().await;
    home.wait_received("hook", &home.write(1).await).await;
    assert!(!home.requests("hook")[0].headers.contains_key("toa-tenant"));
}
