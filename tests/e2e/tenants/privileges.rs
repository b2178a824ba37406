//! The privileges that `docs/stores` lists for tenants are sufficient.

use std::fs;

use bson::doc;
use test_support::{
    Fixture, Reply, Sidecar, TIMEOUT, eventually,
    features::{
        auth_mongo::PASSWORD,
        clients::assert_succeeds_with,
        setup::{admin_uri, shared_auth_mongo},
    },
    sql::Engine,
    store_test, unique,
};

use super::assert_delivers;

const MONGODB_PAGE: &str = include_str!("../../../docs/stores/mongodb.md");
const ENDPOINTS_PAGE: &str = include_str!("../../../docs/guides/customer-webhooks.md");
const POSTGRES_PAGE: &str = include_str!("../../../docs/stores/postgresql.md");

/// Returns the first code block of `page` that contains `text`.
fn block(page: &'static str, text: &str) -> &'static str {
    let mut blocks = page.split("```").skip(1).step_by(2);
    let block = blocks.find(|block| block.contains(text)).expect(text);
    let (_language, code) = block.split_once('\n').expect("several lines");
    code
}

/// Makes a home of `database`. Its sweep is so rare that only a hint finds a new tenant's rows.
fn into_home(database: Fixture) -> Fixture {
    let home = database.with_tenants().with_sink("hook", "");
    home.with("INTERVAL", "1m")
}

/// Creates a user with the documented role, and returns `admin` with that user's URL.
async fn mongodb_relay(admin: &Fixture) -> Fixture {
    let name = unique("relay");
    let role = block(MONGODB_PAGE, "role: 'toaOutboxTenants'")
        .replace("toaOutboxTenants", &name)
        .replace("endpoints = []", "endpoints = ['webhook_endpoints']")
        .replace("'app'", &format!("'{}'", admin.name));
    let script = admin.dir().join("role.js");
    fs::write(&script, role).expect("a script");

    let url = admin.url.replace(&admin.name, "admin");
    let script = script.to_str().expect("a UTF-8 path");
    let command = ["node", "mongosh.js", &url, script];
    assert_succeeds_with("../tests/support/scripts", &command, &[]).await;

    let create = doc! { "createUser": &name, "pwd": PASSWORD, "roles": [&name] };
    let database = admin.mongo().client().database("admin");
    database.run_command(create).await.expect("a user");

    let mut relay = admin.clone();
    relay.url = admin.url.replace("admin:", &format!("{name}:"));
    relay
}

/// Runs the documented statements that contain `text`, for `user` and the tenant `suffix`.
async fn grant(admin: &Fixture, text: &str, user: &str, suffix: &str) {
    let statements = block(POSTGRES_PAGE, text)
        .replace("app_relay", user)
        .replace("app_owner", "CURRENT_USER")
        .replace("tenant_acme", &format!("\"{}\"", admin.tenant_name(suffix)));
    admin.execute(&statements).await;
}

/// Runs an operator's commands on the tenant `suffix`, and then stops `sidecar`. Asserts that the
/// database has denied nothing.
async fn assert_nothing_is_denied(relay: &Fixture, suffix: &str, sidecar: Sidecar) {
    let tenant = relay.tenant(suffix);
    let mut log = String::new();
    for (fixture, command) in [
        (relay, "status"),
        (&tenant, "status"),
        (relay, "check"),
        (&tenant, "check"),
        (&tenant, "replay --sink hook --state delivered"),
        (&tenant, "sinks pause hook"),
        (relay, "sinks pause hook"),
    ] {
        log += &fixture.run(command).await.text();
    }

    log += &sidecar.logs("").join("\n");
    assert!(sidecar.stop().await.success());
    for denial in ["authorized", "permission denied", "not recorded"] {
        assert!(!log.contains(denial), "{log}");
    }
}

#[store_test(mongodb)]
async fn documented_role_covers_present_and_later_tenants() {
    let uri = admin_uri(shared_auth_mongo().await);
    let admin = into_home(Fixture::on_mongo(&uri).await);
    let present = admin.create_tenant("present").await;
    present.write(3).await;

    let relay = mongodb_relay(&admin).await;
    let sidecar = relay.start().ready().await;
    present.wait_published().await;

    let later = admin.create_tenant("later").await;
    assert_delivers(&later, 3).await;
    eventually(TIMEOUT, "the relay indexes the new outbox", async || {
        let indexes = later.collection().list_index_names().await.unwrap();
        indexes.iter().any(|name| name == "toa_outbox_due")
    })
    .await;

    assert_nothing_is_denied(&relay, "later", sidecar).await;
}

#[store_test(postgres)]
async fn documented_grants_cover_present_and_later_tenants() {
    let admin = into_home(Fixture::empty().await).with("SCHEMA", "app");
    admin.execute("CREATE SCHEMA app").await;
    let present = admin.create_tenant("present").await;
    present.write(3).await;
    admin.run("init").await;

    let user = admin.create_user(&[]).await;
    grant(&admin, "app.outbox_meta", &user.name, "present").await;
    grant(&admin, "tenant_acme", &user.name, "present").await;
    let mut relay = admin.clone();
    relay.url = user.url;
    let sidecar = relay.start().ready().await;
    present.wait_published().await;

    let granted = admin.create_tenant("granted").await;
    grant(&admin, "tenant_acme", &user.name, "granted").await;
    assert_delivers(&granted, 3).await;

    grant(&admin, "DEFAULT PRIVILEGES", &user.name, "default").await;
    assert_delivers(&admin.create_tenant("default").await, 3).await;

    assert_nothing_is_denied(&relay, "granted", sidecar).await;

    let sequence = format!("\"{}\".orders_outbox_id_seq", admin.tenant_name("granted"));
    admin
        .execute(&format!("REVOKE ALL ON {sequence} FROM {}", user.name))
        .await;
    relay
        .try_run("check")
        .await
        .line("may not read the id sequence of 1 outbox");
}

#[store_test(mongodb, postgres)]
async fn documented_privileges_cover_endpoints() {
    let (tenant, relay) = if Engine::current().is_none() {
        let admin = Fixture::on_mongo(&admin_uri(shared_auth_mongo().await)).await;
        let admin = admin.with_tenants().with_endpoints("");
        (admin.create_tenant("a").await, mongodb_relay(&admin).await)
    } else {
        let admin = Fixture::empty().await.with_tenants().with("SCHEMA", "app");
        admin.execute("CREATE SCHEMA app").await;
        let tenant = admin.create_tenant("a").await;
        let mut admin = admin.with_endpoints("");
        admin.config = admin.config.replace(&admin.component(), "app.orders");
        admin.run("init").await;

        let user = admin.create_user(&[]).await;
        grant(&admin, "app.outbox_meta", &user.name, "a").await;
        grant(&admin, "tenant_acme", &user.name, "a").await;
        let grants = block(ENDPOINTS_PAGE, "GRANT").replace("app_relay", &user.name);
        tenant.execute(&grants).await;
        admin.url = user.url;
        (tenant, admin)
    };
    let relay = relay.with_sink("app", "events = ['*.disabled']");
    let name = relay.tenant_name("a");
    tenant.save_endpoint(&tenant.endpoint("gone", &name)).await;
    relay.hook.respond_with(|request| {
        let is_gone = request.request_line.contains("/gone");
        Reply::status(if is_gone { 410 } else { 204 })
    });

    let sidecar = relay.start().ready().await;
    tenant.write(1).await;
    relay.wait_distinct("app", 1).await;
    sidecar.wait_for_log("endpoint disabled").await;
    tenant.fanout().wait_dead(1).await;

    let output = relay.tenant("a").try_run("check").await.text();
    assert!(
        !output.contains("authorized") && !output.contains("denied"),
        "{output}"
    );
}
