//! Each setup mistake gets one error, which names the cause and contains no secret.

use test_support::{sql::Engine, store_test, unique};

use crate::fixture::{Fixture, component, engine};

pub const PASSWORD: &str = "correct-horse";

/// Makes the binary connect as a new user that has only `privileges` on the existing tables.
/// Returns its name.
pub async fn switch_user(fixture: &mut Fixture, privileges: &str) -> String {
    let user = unique("relay");
    let (identified, tables) = match engine() {
        Engine::Postgres => ("PASSWORD", "ALL TABLES IN SCHEMA public"),
        _ => ("IDENTIFIED BY", "*"),
    };
    let statements = format!(
        "CREATE USER {user} {identified} '{PASSWORD}'; GRANT {privileges} ON {tables} TO {user}"
    );
    fixture.database.execute(&statements).await;
    fixture.url = with_user(&fixture.url, &user);
    user
}

fn with_user(url: &str, user: &str) -> String {
    let (scheme, _) = url.split_once("://").unwrap();
    let (_, address) = url.split_once('@').unwrap();
    format!("{scheme}://{user}:{PASSWORD}@{address}")
}

async fn assert_all_fail(fixture: &Fixture, commands: &[&str], cause: &str) {
    let runs = commands.iter().map(async |command| {
        let args: Vec<_> = command.split(' ').collect();
        let output = fixture.assert_fails(&args, cause).await;
        assert!(!output.contains(PASSWORD), "{command}: {output}");
    });
    futures::future::join_all(runs).await;
}

#[store_test(sql)]
#[tokio::test]
async fn missing_table_suggests_init() {
    let mut fixture = Fixture::empty().await;
    assert_all_fail(&fixture, &["run", "status", "list"], "toa-outbox init").await;
    fixture.config = format!(
        "auto_migrate = false\n{}{}",
        fixture.config,
        component("events")
    );
    assert_all_fail(&fixture, &["run", "check"], "toa-outbox init").await;
    assert!(fixture.database.rows("events").await.is_err());
}

#[store_test(sql)]
#[tokio::test]
async fn missing_column_is_named() {
    let mut fixture = Fixture::new().await;
    fixture
        .database
        .execute("ALTER TABLE outbox DROP COLUMN digest")
        .await;
    fixture.config += &component("outbox");
    assert_all_fail(&fixture, &["run", "check", "init"], "digest").await;
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn missing_schema_is_named() {
    let fixture = Fixture::new().await;
    assert_all_fail(
        &fixture,
        &[
            "run --schema typo",
            "status --schema typo",
            "check --schema typo",
            "init typo.outbox",
        ],
        "typo",
    )
    .await;
}

#[store_test(postgres)]
#[tokio::test]
async fn forgotten_schema_is_suggested() {
    let fixture = Fixture::empty().await;
    fixture.database.execute("CREATE SCHEMA events").await;
    fixture.run(&["init", "--schema", "events"]).await;
    assert_all_fail(&fixture, &["run", "status", "check"], "--schema events").await;
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn missing_privilege_is_reported() {
    let mut fixture = Fixture::new().await;
    fixture.insert("first").await;
    switch_user(&mut fixture, "SELECT").await;
    assert_eq!(fixture.list("--state all").await, ["first"]);
    assert_all_fail(&fixture, &["run", "init other_outbox"], "denied").await;
    // `check` reports each table.
    for table in [".outbox: ", ".outbox_meta: "] {
        assert_all_fail(
            &fixture,
            &["check"],
            &format!("privileges on {}{table}", fixture.database.name),
        )
        .await;
    }
    assert_eq!(fixture.distinct("hook"), 0);
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn relay_needs_no_ddl_privilege() {
    let mut fixture = Fixture::empty().await;
    fixture.run(&["init", "--ordered"]).await;
    switch_user(&mut fixture, "SELECT, INSERT, UPDATE, DELETE").await;
    fixture.insert("first").await;
    let _sidecar = fixture.start();
    fixture.wait_drained().await;
    for command in ["check", "config", "status"] {
        let output = format!("{:?}", fixture.run(&[command]).await);
        assert!(!output.contains(PASSWORD), "{output}");
    }
}

#[store_test(postgres, mysql, mariadb)]
#[tokio::test]
async fn wrong_password_is_reported() {
    let cause = match engine() {
        Engine::Postgres => "authentication failed",
        _ => "Access denied",
    };
    let mut fixture = Fixture::new().await;
    switch_user(&mut fixture, "SELECT").await;
    fixture.url = fixture.url.replace('@', "-typo@");
    assert_all_fail(&fixture, &["run", "check", "status", "init"], cause).await;
}

#[store_test(sql)]
#[tokio::test]
async fn unreachable_store_is_reported() {
    let mut fixture = Fixture::empty().await;
    if engine() == Engine::Sqlite {
        fixture.url = "sqlite:/missing/outbox.db".into();
        assert_all_fail(
            &fixture,
            &["run", "check", "status", "init"],
            "/missing/outbox.db",
        )
        .await;
        return;
    }
    fixture.url = with_user(&fixture.database.url_via(1), "relay");
    // The relay keeps retrying, because the server may still be starting.
    let sidecar = fixture.start();
    assert_all_fail(&fixture, &["check", "status", "init"], "refused").await;
    sidecar.wait_for_log("refused").await;
    assert_eq!(sidecar.logs(PASSWORD), [""; 0]);
}
