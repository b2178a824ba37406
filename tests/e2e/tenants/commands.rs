//! The commands, for one tenant and for all.

use test_support::{Fixture, Reply, TIMEOUT, eventually, store_test};

use super::{assert_delivers, home, isolation::wait_problem, wait_tenants};

#[store_test(mongodb, postgres)]
async fn status_sums_up_and_lists_the_worst_first() {
    let home = home().await;
    home.start().ready().await.stop().await;
    home.create_tenant("b").await.write(3).await;
    home.create_tenant("a").await.init().await;

    let status = home.run("status --json").await.json();
    assert_eq!(
        (&status[0]["tenants"], &status[0]["total"]["backlog"]),
        (&2.into(), &3.into())
    );
    assert_eq!(status[1]["tenant"], home.tenant_name("b"));

    let text = home.run("status").await;
    text.line("no instance runs it");
    text.line(&home.tenant_name("b"));
    home.assert_fails("list", "pass --tenant").await;
    home.tenant("c")
        .assert_fails("list", "does not exist")
        .await;
    assert_eq!(home.tenant("b").list("").await.len(), 3);
}

#[store_test(mongodb, postgres)]
async fn sleeping_tenant_is_healthy() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    let sidecar = home.start().ready().await;
    assert_delivers(&tenant, 1).await;
    wait_tenants(&sidecar, 1, 0).await;

    let status = tenant.run("status --json").await;
    assert!(
        status.stdout.contains(r#""state":"healthy""#),
        "{}",
        status.stdout
    );
    assert!(!status.stdout.contains(r#"{"cause""#), "{}", status.stdout);
}

#[store_test(mongodb, postgres)]
async fn replay_wakes_a_sleeping_tenant() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.hook.respond_with(|_| Reply::status(400));
    let sidecar = home.start().ready().await;
    let ids = tenant.qualify(&tenant.write(2).await);
    tenant.wait_dead(2).await;
    wait_tenants(&sidecar, 1, 0).await;

    home.hook.respond_with(|_| Reply::status(204));
    tenant.run("replay --sink hook").await;
    home.wait_received("hook", &ids).await;
}

#[store_test(mongodb, postgres)]
async fn pause_of_one_tenant_holds_back_no_other() {
    let home = home().await;
    let (paused, other) = (
        home.create_tenant("a").await.init().await,
        home.create_tenant("b").await,
    );
    let sidecar = home.start().ready().await;

    let pause = paused.run("sinks pause hook --json").await.json().remove(0);
    let ids = paused.qualify(&paused.write(3).await);
    assert_delivers(&other, 3).await;
    wait_tenants(&sidecar, 1, 1).await;
    wait_problem(&home, "a", "paused").await;
    assert_eq!(home.distinct("hook"), 3);

    let circuit = pause["circuit"].as_str().unwrap();
    paused
        .run(&["sinks", "resume", "hook", "--circuit", circuit])
        .await;
    home.wait_received("hook", &ids).await;
}

#[store_test(mongodb, postgres)]
async fn pause_in_the_home_applies_to_all_tenants() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.start().ready().await.stop().await;
    let pause = home.run("sinks pause hook --json").await.json().remove(0);
    let ids = tenant.qualify(&tenant.write(3).await);

    let sidecar = home.start();
    wait_tenants(&sidecar, 0, 1).await;
    eventually(TIMEOUT, "the tenant shows the pause", async || {
        tenant
            .run("status --json")
            .await
            .stdout
            .contains(r#""state":"paused""#)
    })
    .await;
    assert_eq!(home.distinct("hook"), 0);

    let circuit = pause["circuit"].as_str().unwrap();
    home.run(&["sinks", "resume", "hook", "--circuit", circuit])
        .await;
    home.wait_received("hook", &ids).await;
}

#[store_test(mongodb, postgres)]
async fn init_upgrades_every_tenant_and_creates_no_outbox() {
    let home = home().await;
    for name in ["a", "b"] {
        home.create_tenant(name).await.write(1).await;
    }

    let results = home.run("init --json").await.json();
    assert_eq!(results.len(), 2);
    assert!(results.iter().all(|it| it["outboxes"] == 1), "{results:?}");
    assert!(!home.store.tables().await.contains("outbox"));
}

#[store_test(mysql, sqlite)]
async fn other_stores_refuse_tenants() {
    let home = Fixture::new().await.with_tenants().with_sink("hook", "");
    home.assert_fails("run", "`tenants` is not supported on")
        .await;
}

#[store_test(mongodb)]
async fn commit_order_is_refused() {
    let home = Fixture::empty()
        .await
        .with_tenants()
        .with_sink("hook", "order = 'commit'");
    home.assert_fails("run", "use key order").await;
}
