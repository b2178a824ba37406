//! Runs `tests/examples`: the recipes for migration tools, and the example services.

use std::path::Path;

use test_support::{
    servers,
    sql::{Engine, SqlServer},
};

use crate::clients::assert_succeeds_with;

/// Relative to `packages`.
const TESTS: &str = "../tests/examples";

async fn assert_tests_pass(engine: Engine, args: &[&str], env: &[(&str, &str)]) {
    let database = SqlServer::shared(engine).await.fresh_database().await;
    let libraries = Path::new(env!("CARGO_MANIFEST_DIR")).join(".servers/examples/python");
    let common = [
        ("TOA_OUTBOX_STORE", database.url.as_str()),
        ("PYTHONPATH", libraries.to_str().unwrap()),
    ];
    let command = [&["python3", "-m", "unittest"], args].concat();
    assert_succeeds_with(TESTS, &command, &[&common, env].concat()).await;
}

async fn assert_recipes_work(engine: Engine) {
    assert_tests_pass(
        engine,
        &["discover", "-s", "migration_tools", "-t", "."],
        &[],
    )
    .await;
}

#[tokio::test]
#[ignore = "needs the migration tools"]
async fn migration_recipes_work_on_postgres() {
    assert_recipes_work(Engine::Postgres).await;
}

#[tokio::test]
#[ignore = "needs the migration tools"]
async fn migration_recipes_work_on_mysql() {
    assert_recipes_work(Engine::MySql).await;
}

#[tokio::test]
#[ignore = "needs the migration tools"]
async fn migration_recipes_work_on_sqlite() {
    assert_recipes_work(Engine::Sqlite).await;
}

#[tokio::test]
#[ignore = "needs `make packages`"]
async fn services_run_from_the_packages() {
    let packages = concat!(env!("CARGO_MANIFEST_DIR"), "/target/packages");
    let broker = servers().await.rabbit.create_vhost().await;
    let env = [("PACKAGES", packages), ("TOA_OUTBOX_AMQP", &broker)];
    assert_tests_pass(Engine::Postgres, &["test_services"], &env).await;
}
