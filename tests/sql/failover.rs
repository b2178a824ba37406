//! The relay follows the primary, and waits for a database that is unavailable.

use test_support::{Proxy, sql::SqlServer, store_test};

use crate::{
    errors::switch_user,
    fixture::{Fixture, engine, insert_into, wait_page},
};

const LISTEN: (&str, &str) = ("LISTEN", "127.0.0.1:0");

#[store_test(postgres)]
#[tokio::test]
async fn relays_follow_a_switchover() {
    let primary = SqlServer::start(engine()).await;
    let mut by_name = Fixture::with_database(primary.fresh_database().await).await;
    let mut by_list = Fixture::with_database(primary.fresh_database().await).await;
    let standby = primary.standby().await;
    let [old, new] = [&primary, &standby].map(|server| server.port().unwrap());
    let proxy = Proxy::start(old).await;
    by_name.url = by_name.database.url_via(proxy.port());
    let hosts = format!("@127.0.0.1:1,127.0.0.1:{new},");
    by_list.url = by_list.url.replace('@', &hosts) + "?target_session_attrs=read-write";
    let mut sidecars = Vec::new();
    for fixture in [&by_name, &by_list] {
        fixture.run(&["init"]).await;
        sidecars.push(fixture.start_with(&[LISTEN]));
        fixture.insert("before").await;
    }
    by_name.wait_drained().await;
    by_list.wait_drained().await;

    primary.switch_over_to(&standby).await;
    wait_page(&sidecars[0], "/readyz", 503, "read-only").await;
    proxy.retarget(new);
    for (fixture, sidecar) in [&by_name, &by_list].into_iter().zip(&sidecars) {
        let database = fixture.database.via(new);
        database.execute(&insert_into("outbox", "after")).await;
        fixture.wait_received("hook", "after").await;
        wait_page(sidecar, "/readyz", 200, "").await;
    }
}

/// The relay connects as an administrator, whom `read_only` does not stop.
#[store_test(mysql, mariadb)]
#[tokio::test]
async fn demoted_server_is_not_written_to() {
    let server = SqlServer::start(engine()).await;
    let fixture = Fixture::with_database(server.fresh_database().await).await;
    fixture.run(&["init"]).await;
    let sidecar = fixture.start_with(&[LISTEN]);
    wait_page(&sidecar, "/readyz", 200, "").await;
    fixture.database.execute("SET GLOBAL read_only = 1").await;
    wait_page(&sidecar, "/readyz", 503, "read-only").await;
    fixture.insert("waiting").await;
    assert_eq!(fixture.list("--state outstanding").await, ["waiting"]);
    fixture.database.execute("SET GLOBAL read_only = 0").await;
    fixture.wait_drained().await;
}

#[store_test(postgres, mysql)]
#[tokio::test]
async fn relay_waits_for_the_database_at_startup() {
    let mut fixture = Fixture::new().await;
    let proxy = Proxy::start(SqlServer::shared(engine()).await.port().unwrap()).await;
    fixture.url = fixture.database.url_via(proxy.port());
    fixture.insert("first").await;
    proxy.disconnect();
    let (sidecar, stopped) = (fixture.start_with(&[LISTEN]), fixture.start());
    for sidecar in [&sidecar, &stopped] {
        sidecar.wait_for_log("waiting for the database").await;
    }
    wait_page(&sidecar, "/readyz", 503, "unreachable").await;
    wait_page(&sidecar, "/livez", 200, "").await;
    assert!(stopped.stop().await.success());
    proxy.restore();
    fixture.wait_drained().await;
}

/// Creates two outboxes with a row each, and makes the binary's user unable to read the second.
/// Returns the statement that grants it access.
async fn hide_one_outbox(fixture: &mut Fixture) -> String {
    fixture.run(&["init", "outbox", "cups_outbox"]).await;
    fixture.insert("pot").await;
    let database = fixture.database.clone();
    database.execute(&insert_into("cups_outbox", "cup")).await;
    // MySQL has to list the table, so it gets a privilege that is of no use.
    let user = switch_user(fixture, "REFERENCES").await;
    let grant = |table| format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {user}");
    for table in [
        "outbox",
        "outbox_deliveries",
        "outbox_meta",
        "cups_outbox_deliveries",
    ] {
        database.execute(&grant(table)).await;
    }
    grant("cups_outbox")
}

#[store_test(postgres, mysql)]
#[tokio::test]
async fn unreadable_discovered_outbox_does_not_stop_the_others() {
    let mut fixture = Fixture::empty().await;
    let grant = hide_one_outbox(&mut fixture).await;
    let sidecar = fixture.start_with(&[LISTEN, ("INTERVAL", "1s")]);
    fixture.wait_received("hook", "pot").await;
    wait_page(&sidecar, "/readyz", 200, "cannot attach cups_outbox").await;
    fixture.run(&["status"]).await.line("it cannot be read");
    fixture.database.execute(&grant).await;
    fixture.wait_received("hook", "cup").await;
}

#[store_test(postgres, mysql)]
#[tokio::test]
async fn unreadable_declared_outbox_does_not_stop_the_others() {
    let mut fixture = Fixture::empty().await;
    let grant = hide_one_outbox(&mut fixture).await;
    for (name, table) in [("cups", "cups_outbox"), ("pots", "outbox")] {
        fixture.config +=
            &format!("[[component]]\nnamespace = 'tea'\nname = '{name}'\noutbox = '{table}'\n");
    }
    let sidecar = fixture.start_with(&[LISTEN, ("INTERVAL", "1s")]);
    fixture.wait_received("hook", "pot").await;
    wait_page(&sidecar, "/readyz", 503, "cannot attach cups_outbox").await;
    fixture.database.execute(&grant).await;
    fixture.wait_received("hook", "cup").await;
    wait_page(&sidecar, "/readyz", 200, "").await;
}
