//! Runs `tests/examples`: the recipes for migration tools and frameworks, and the example services.

use std::path::Path;

use test_support::{Fixture, features::clients::assert_succeeds_with, shared_rabbit, store_test};

use crate::clients::assert_succeeds;

/// Relative to `packages`.
const TESTS: &str = "../tests/examples";

async fn assert_tests_pass(args: &[&str], env: &[(&str, &str)]) {
    let fixture = Fixture::empty().await;
    let libraries = Path::new(test_support::PROJECT).join(".servers/examples/python");
    let common = [
        ("TOA_OUTBOX_STORE", fixture.url.as_str()),
        ("PYTHONPATH", libraries.to_str().unwrap()),
    ];
    let command = [&["python3", "-m", "unittest"], args].concat();
    assert_succeeds_with(TESTS, &command, &[&common, env].concat()).await;
}

#[store_test(sqlite, postgres, mysql, third_party)]
async fn migration_recipes_work() {
    assert_tests_pass(&["discover", "-s", "migration_tools", "-t", "."], &[]).await;
}

/// Flyway, golang-migrate, goose and Liquibase.
#[store_test(sql, third_party)]
async fn sql_file_recipes_work() {
    assert_tests_pass(&["migration_tools.sql_files"], &[]).await;
}

#[store_test(mongodb, nightly)]
async fn nestjs_example_delivers_to_both_consumers() {
    assert_succeeds(TESTS, &["node", "--test", "nestjs.test.js"]).await;
}

/// Needs `make packages`.
#[store_test(postgres, third_party)]
async fn services_run_from_the_packages() {
    let packages = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/packages");
    let broker = shared_rabbit().await.create_vhost().await;
    let env = [("PACKAGES", packages), ("TOA_OUTBOX_AMQP", &broker)];
    assert_tests_pass(&["test_services"], &env).await;
}

/// Runs `examples/frameworks`. The messages are the same on every store.
#[store_test(sqlite, nightly)]
async fn rabbitmq_frameworks_receive_events() {
    let broker = shared_rabbit().await.create_vhost().await;
    let command = ["python3", "-m", "unittest", "frameworks.test_consumers"];
    assert_succeeds_with(TESTS, &command, &[("TOA_OUTBOX_AMQP", &broker)]).await;
}
