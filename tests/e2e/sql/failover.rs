//! The relay follows the primary, and works around an outbox that it cannot read.

use test_support::{Fixture, Proxy, engine, insert_into, sql::SqlServer, store_test};

#[store_test(postgres, every_store)]
async fn relays_follow_a_switchover() {
    let primary = SqlServer::start(engine()).await;
    let mut by_name = Fixture::on_sql_server(&primary).await.with_default_table();
    let mut by_list = Fixture::on_sql_server(&primary).await.with_default_table();
    let standby = primary.standby().await;
    let [old, new] = [&primary, &standby].map(|server| server.port().unwrap());
    let proxy = Proxy::start(old).await;
    by_name.url = by_name.sql().url_via(proxy.port());
    let hosts = format!("@127.0.0.1:1,127.0.0.1:{new},");
    by_list.url = by_list.url.replace('@', &hosts) + "?target_session_attrs=read-write";
    let mut sidecars = Vec::new();
    for fixture in [&by_name, &by_list] {
        fixture.run("init").await;
        sidecars.push(fixture.clone().with_short_lease().start());
        fixture.insert_sql("before").await;
    }
    by_name.wait_finished().await;
    by_list.wait_finished().await;

    primary.switch_over_to(&standby).await;
    sidecars[0].wait_for_log("read-only").await;
    sidecars[0].wait_page("/readyz", 503, "").await;
    proxy.retarget(new);
    for (fixture, sidecar) in [&by_name, &by_list].into_iter().zip(&sidecars) {
        let database = fixture.sql().via(new);
        database.execute(&insert_into("outbox", "after")).await;
        fixture.wait_received("hook", &["after"]).await;
        sidecar.wait_page("/readyz", 200, "").await;
    }
}

/// The relay connects as an administrator, whom `read_only` does not stop.
#[store_test(mysql, mariadb, every_store)]
async fn demoted_server_is_not_written_to() {
    let server = SqlServer::start(engine()).await;
    let fixture = Fixture::on_sql_server(&server).await.with_default_table();
    fixture.run("init").await;
    let sidecar = fixture.clone().with_short_lease().start();
    sidecar.wait_page("/readyz", 200, "").await;
    fixture.execute("SET GLOBAL read_only = 1").await;
    sidecar.wait_for_log("read-only").await;
    sidecar.wait_page("/readyz", 503, "").await;
    fixture.insert_sql("waiting").await;
    assert_eq!(fixture.list_ids("--state backlog").await, ["waiting"]);
    fixture.execute("SET GLOBAL read_only = 0").await;
    fixture.wait_finished().await;
}

/// Creates two outboxes with a row each, and makes the binary's user unable to read the second.
/// Returns the statement that grants it access.
async fn hide_one_outbox(fixture: &mut Fixture) -> String {
    fixture.run("init outbox cups_outbox").await;
    fixture.insert_sql("pot").await;
    fixture.sibling("cups_outbox").insert_sql("cup").await;
    // MySQL has to list the table, so it gets a privilege that is of no use.
    let user = fixture.switch_user("REFERENCES").await;
    let grant = |table| format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {user}");
    for table in [
        "outbox",
        "outbox_deliveries",
        "outbox_meta",
        "cups_outbox_deliveries",
    ] {
        fixture.execute(&grant(table)).await;
    }
    grant("cups_outbox")
}

#[store_test(postgres, mysql, every_store)]
async fn unreadable_discovered_outbox_does_not_stop_the_others() {
    let mut fixture = Fixture::empty().await.with_default_table();
    let grant = hide_one_outbox(&mut fixture).await;
    let sidecar = fixture.start();
    fixture.wait_received("hook", &["pot"]).await;
    sidecar
        .wait_page(
            "/readyz",
            200,
            &format!("cannot attach {}.cups", fixture.name),
        )
        .await;
    fixture.run("status").await.line("it cannot be read");
    fixture.execute(&grant).await;
    fixture.wait_received("hook", &["cup"]).await;
}

#[store_test(postgres, mysql, every_store)]
async fn unreadable_declared_outbox_does_not_stop_the_others() {
    let mut fixture = Fixture::empty().await.with_default_table();
    let grant = hide_one_outbox(&mut fixture).await;
    for table in ["cups_outbox", "outbox"] {
        fixture.config += &fixture.sibling(table).declaration("");
    }
    let sidecar = fixture.start();
    fixture.wait_received("hook", &["pot"]).await;
    sidecar
        .wait_page(
            "/readyz",
            503,
            &format!("cannot attach {}.cups", fixture.name),
        )
        .await;
    fixture.execute(&grant).await;
    fixture.wait_received("hook", &["cup"]).await;
    sidecar.wait_page("/readyz", 200, "").await;
}
