//! Runs the scenarios in `features/*.feature`.
//!
//! Each scenario gets a separate database, exchanges and broker proxy, so scenarios can run
//! concurrently. The environment variable `SCENARIO` filters them by a regex on the name.
//!
//! The consumer reads from RabbitMQ, or else is a sink in this process, so that no server is
//! needed. A scenario always runs, unless it has one of these tags:
//!
//! - `@rabbitmq`: only with RabbitMQ.
//! - `@mongodb`: only on MongoDB. A comment above the tag gives the reason.
//! - `@sql`: only on SQL stores.
//! - `@concurrent-relays`: not on SQLite, which allows one relay per file.
//! - `@own-servers`: not in the `core` test, whose servers may be anyone's. On MongoDB, the
//!   scenario needs a standalone server or a fast TTL monitor.

mod amqp;
mod change;
mod columns;
mod concurrent;
mod consumer;
mod declare;
mod deliveries;
mod entity;
mod instance;
mod json;
mod received;
mod retention;
mod row;
mod seed;
mod service;
mod settings;
mod sinks;
mod sql_instance;
mod store;
mod subscribe;
mod transaction;
mod world;

use std::{cell::Cell, env};

use cucumber::{World, codegen::Regex, writer::Stats};
use test_support::{run_isolated, sql::Engine, store_test};

use world::TestWorld;

/// Maximum number of scenarios that run at once.
///
/// Scenarios share one database server. Those that write a thousand rows or more would slow down
/// the others, so they are tagged `@serial`, which makes Cucumber run them alone.
const CONCURRENCY: usize = 4;

thread_local! {
    /// Cucumber passes no arguments to a new world, but runs every scenario on the test's thread.
    static HAS_RABBITMQ: Cell<bool> = const { Cell::new(false) };
}

/// Selects scenarios by the tag `@own-servers`.
#[derive(Clone, Copy)]
enum Selection {
    All,
    StockServers,
    OwnServers,
}

impl Selection {
    fn includes(self, tags: &[&str]) -> bool {
        let needs_own_servers = tags.contains(&"own-servers");
        match self {
            Self::All => true,
            Self::StockServers => !needs_own_servers,
            Self::OwnServers => needs_own_servers,
        }
    }
}

#[store_test(sqlite, workers = 2)]
async fn without_broker() {
    run_scenarios(Selection::All).await;
}

#[store_test(mongodb, core, workers = 2)]
async fn with_rabbitmq() {
    HAS_RABBITMQ.set(true);
    run_scenarios(Selection::StockServers).await;
}

#[store_test(mongodb, workers = 2)]
async fn with_own_servers() {
    HAS_RABBITMQ.set(true);
    run_scenarios(Selection::OwnServers).await;
}

#[store_test(sql, main_stores, nightly, workers = 2)]
async fn sql_with_rabbitmq() {
    HAS_RABBITMQ.set(true);
    run_scenarios(Selection::All).await;
}

async fn run_scenarios(selection: Selection) {
    // Cucumber silences the panic hook, which under `cargo test` all other tests share.
    if env::var_os("NEXTEST").is_none() && !run_isolated() {
        return;
    }
    let filter = Regex::new(&env::var("SCENARIO").unwrap_or_default());
    let filter = filter.expect("SCENARIO should be a regex");
    let features = concat!(env!("CARGO_MANIFEST_DIR"), "/features");
    let results = TestWorld::cucumber()
        .max_concurrent_scenarios(CONCURRENCY)
        .fail_on_skipped()
        // Otherwise Cucumber parses the arguments of the test harness.
        .with_default_cli()
        .filter_run(features, move |feature, rule, scenario| {
            let rule_tags = rule.iter().flat_map(|rule| &rule.tags);
            let tags = feature.tags.iter().chain(rule_tags).chain(&scenario.tags);
            let tags: Vec<_> = tags.map(String::as_str).collect();

            selection.includes(&tags)
                && tags.iter().copied().all(allows_run)
                && filter.is_match(&scenario.name)
        })
        .await;
    assert!(!results.execution_has_failed(), "see the steps marked ✘");
    assert!(results.passed_steps() > 0, "no scenario ran");
}

/// Returns `true` if `tag` allows a scenario to run in this test.
fn allows_run(tag: &str) -> bool {
    match tag {
        "rabbitmq" => HAS_RABBITMQ.get(),
        "mongodb" => Engine::current().is_none(),
        "sql" => Engine::current().is_some(),
        "concurrent-relays" => Engine::current() != Some(Engine::Sqlite),
        _ => true,
    }
}
