//! The commands, for one tenant and for all.

use test_support::{Fixture, Reply, TIMEOUT, TestConsumer, eventually, store_test};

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

#[store_test(mongodb, postgres)]
async fn resume_for_all_counts_the_tenants_and_sends_a_canary() {
    let home = home().await;
    let tenants = [home.create_tenant("a").await, home.create_tenant("b").await];
    home.run("init").await;
    let pause = home.run("sinks pause hook --json").await.json().remove(0);
    let _sidecar = home.start().ready().await;
    for tenant in &tenants {
        tenant.write(3).await;
    }

    let resume = format!(
        "sinks resume hook --circuit {}",
        pause["circuit"].as_str().unwrap()
    );
    tenants[0]
        .assert_fails(&resume, "paused for all tenants")
        .await;
    home.assert_fails(&format!("{resume} --max-rows 5"), "at least 6 rows")
        .await;

    home.hook.respond_with(|_| Reply::status(400));
    home.assert_fails(&format!("{resume} --canary"), "is now a dead letter")
        .await;
    home.hook.respond_with(|_| Reply::status(204));
    home.run(&format!("{resume} --canary")).await;
    home.wait_distinct("hook", 5).await;
}

#[store_test(mongodb, postgres)]
async fn suggested_commands_select_the_tenant() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.hook.respond_with(|_| Reply::status(400));
    let _sidecar = home.start().ready().await;
    let id = tenant.qualify(&tenant.write(1).await).remove(0);
    tenant.wait_dead(1).await;
    home.run(&["show", &id]).await.line("hook/placed: dead");

    let selection = format!("--tenant {}", home.tenant_name("a"));
    let status = tenant.run("status").await;
    assert!(status.line("`toa-outbox replay").contains(&selection));

    tenant.run("sinks pause hook").await.line(&selection);
    let status = tenant.run("status").await.stdout;
    let resume = status
        .split('`')
        .find(|it| it.contains("sinks resume"))
        .unwrap();
    home.run(resume.strip_prefix("toa-outbox ").unwrap())
        .await
        .line("resumed");
}

#[store_test(mongodb, postgres)]
async fn check_names_the_tenants_with_a_problem() {
    let home = home().await;
    home.run("init").await;
    home.try_run("check").await.line("tenants: none exists");
    home.assert_fails("tail", "pass --tenant").await;

    let tenant = home.create_tenant("a").await;
    let _sidecar = home.start().ready().await;
    assert_delivers(&tenant, 1).await;
    let check = home.run("check").await;
    check.line("tenants: found 1");
    assert!(!check.stdout.contains("no outbox"), "{}", check.stdout);

    tenant.run("check").await;
    tenant.run("sinks pause hook").await;
    home.run("check")
        .await
        .line(&format!("tenant {}: ", home.tenant_name("a")));
}

#[store_test(mongodb, postgres)]
async fn narrow_previews_what_the_tenants_lose() {
    let home = home().await;
    let tenant = home.create_tenant("a").await;
    home.start().ready().await.stop().await;

    let mut narrower = home.clone();
    narrower.config = narrower.sink("hook", "events = ['*.wanted']");
    let _sidecar = narrower.start().ready().await;
    tenant.write(3).await;

    let expected = format!("{}: hook of ", home.tenant_name("a"));
    eventually(TIMEOUT, "the preview has the tenant's rows", async || {
        let preview = narrower.try_run("sinks narrow hook --dry-run").await.stdout;
        let is_listed = preview.contains(&expected) && preview.contains("3 backlog rows");
        is_listed.then_some(()).ok_or(preview)
    })
    .await;
    tenant
        .assert_fails("sinks narrow hook", "all tenants share it")
        .await;
}

#[store_test(mongodb, postgres)]
async fn messages_wait_for_a_consumer_until_one_comes_or_is_forgotten() {
    let home = Fixture::empty().await.with_tenants().with_broker().await;
    let tenants = [home.create_tenant("a").await, home.create_tenant("b").await];
    let sidecar = home.start().ready().await;
    for tenant in &tenants {
        tenant.emit("wanted", 2).await;
        tenant.emit("unwanted", 1).await;
        tenant
            .wait_listed("--state skipped --reason unroutable", 3)
            .await;
    }
    wait_tenants(&sidecar, 2, 0).await;

    let exchange = format!("{}.orders.unwanted", home.name);
    let forget = format!("sinks forget amqp {exchange}");
    tenants[0]
        .assert_fails(&forget, "all tenants share it")
        .await;
    home.run(&forget).await;

    let consumer = TestConsumer::bind(home.amqp(), &format!("{}.orders.wanted", home.name)).await;
    consumer.wait_for(4, TIMEOUT).await;
    for tenant in &tenants {
        tenant
            .wait_listed(&format!("--state skipped --exchange {exchange}"), 0)
            .await;
    }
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
