//! Each mistake in the setup of a SQL store gets one error, with the cause and without secrets.

use test_support::{Fixture, SqlUser, engine, sql::Engine, store_test};

async fn assert_all_fail(fixture: &Fixture, commands: &[&str], cause: &str) {
    let runs = commands.iter().map(async |command| {
        let output = fixture.assert_fails(*command, cause).await;
        assert!(!output.contains(SqlUser::PASSWORD), "{command}: {output}");
    });
    futures::future::join_all(runs).await;
}

#[store_test(sql, every_store)]
async fn missing_table_suggests_init() {
    let mut fixture = Fixture::empty().await.with_default_table();
    assert_all_fail(&fixture, &["run", "status", "list"], "toa-outbox init").await;
    fixture = fixture.sibling("events").with("AUTO_MIGRATE", false);
    fixture.declare("");
    assert_all_fail(&fixture, &["run", "check"], "toa-outbox init").await;
    assert!(fixture.sql().rows("events").await.is_err());
}

#[store_test(sql, every_store)]
async fn missing_column_is_named() {
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    fixture
        .execute("ALTER TABLE outbox DROP COLUMN digest")
        .await;
    fixture.declare("");
    assert_all_fail(&fixture, &["run", "check", "init"], "digest").await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn missing_schema_is_named() {
    let fixture = Fixture::empty().await.with_default_table().init().await;
    let commands = [
        "run --schema typo",
        "status --schema typo",
        "check --schema typo",
    ];
    assert_all_fail(&fixture, &commands, "typo").await;
    assert_all_fail(&fixture, &["init typo.outbox"], "typo").await;
}

#[store_test(postgres, every_store)]
async fn forgotten_schema_is_suggested() {
    let fixture = Fixture::empty().await.with_default_table();
    fixture.execute("CREATE SCHEMA events").await;
    fixture.run("init --schema events").await;
    assert_all_fail(&fixture, &["run", "status", "check"], "--schema events").await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn missing_privilege_is_reported() {
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    fixture.insert_sql("first").await;
    fixture.switch_user("SELECT").await;
    assert_eq!(fixture.list_ids("--state all").await, ["first"]);
    assert_all_fail(&fixture, &["run", "init other_outbox"], "denied").await;
    // `check` reports each table.
    for table in [".outbox: ", ".outbox_meta: "] {
        let cause = format!("privileges on {}{table}", fixture.name);
        assert_all_fail(&fixture, &["check"], &cause).await;
    }
    assert_eq!(fixture.distinct("hook"), 0);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn relay_needs_no_ddl_privilege() {
    let mut fixture = Fixture::empty().await.with_default_table();
    fixture.run("init --ordered").await;
    fixture.switch_user("SELECT, INSERT, UPDATE, DELETE").await;
    fixture.insert_sql("first").await;
    let _sidecar = fixture.clone().with_short_lease().start();
    fixture.wait_finished().await;
    for command in ["check", "config", "status"] {
        let output = format!("{:?}", fixture.run(command).await);
        assert!(!output.contains(SqlUser::PASSWORD), "{output}");
    }
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn wrong_password_is_reported() {
    let cause = match engine() {
        Engine::Postgres => "authentication failed",
        _ => "Access denied",
    };
    let mut fixture = Fixture::empty().await.with_default_table().init().await;
    fixture.switch_user("SELECT").await;
    fixture.url = fixture.url.replace('@', "-typo@");
    assert_all_fail(&fixture, &["run", "check", "status", "init"], cause).await;
}

#[store_test(sql, every_store)]
async fn unreachable_store_is_reported() {
    let mut fixture = Fixture::empty().await.with_default_table();
    if engine() == Engine::Sqlite {
        fixture.url = "sqlite:/missing/outbox.db".into();
        let commands = ["run", "check", "status", "init"];
        return assert_all_fail(&fixture, &commands, "/missing/outbox.db").await;
    }
    let password = format!(":{}@", SqlUser::PASSWORD);
    fixture.url = fixture.sql().url_via(1).replace('@', &password);
    // The relay keeps retrying, because the server may still be starting.
    let sidecar = fixture.start();
    assert_all_fail(&fixture, &["check", "status", "init"], "refused").await;
    sidecar.wait_for_log("refused").await;
    assert_eq!(sidecar.logs(SqlUser::PASSWORD), [""; 0]);
}
