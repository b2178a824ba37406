//! Runs the scenarios in `features/*.feature`.
//!
//! Each scenario gets a separate database, exchanges and broker proxy, so scenarios can run
//! concurrently. `cargo test --test scenarios -- 'retention'` filters them by a regex on the name.
//!
//! `STORE` selects the store: `sqlite` (the default), `mongodb`, `postgres`, `mysql` or `mariadb`.
//! With `BROKER=rabbitmq` the consumer reads from RabbitMQ. By default it is a sink in this process,
//! so that no server is needed. A scenario always runs, unless it has one of these tags:
//!
//! - `@rabbitmq`: only with RabbitMQ.
//! - `@mongodb`: only on MongoDB. A comment above the tag gives the reason.
//! - `@sql`: only on SQL stores.
//! - `@concurrent-relays`: not on SQLite, which allows one relay per file.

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
mod sql_store;
mod store;
mod subscribe;
mod transaction;
mod world;

use cucumber::{World, cli, parser, runner, tag::Ext, writer, writer::Stats};
use test_support::sql::Engine;

use world::{TestWorld, has_rabbitmq};

type Options = cli::Opts<parser::basic::Cli, runner::basic::Cli, writer::basic::Cli>;

/// Maximum number of scenarios that run at once.
///
/// Scenarios share one database server. Those that write a thousand rows or more would slow down
/// the others, so they are tagged `@serial`, which makes Cucumber run them alone.
const CONCURRENCY: usize = 4;

#[tokio::main]
async fn main() {
    // Set `RUST_LOG=toa_outbox=debug` to see the relay's log.
    tracing_subscriber::fmt()
        .with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "off".into()))
        .with_writer(std::io::stderr)
        .init();
    let engine = match std::env::var("STORE").as_deref().unwrap_or("sqlite") {
        "mongodb" => None,
        name => Some(Engine::from_name(name).expect("STORE should name a store")),
    };
    // Cucumber runs every scenario on this thread.
    Engine::set_current(engine);
    let mut options = options();
    // Cucumber ignores the filter closure if the command line has a filter, so apply both here.
    let (name_filter, tag_filter) = (options.re_filter.take(), options.tags_filter.take());
    let features = concat!(env!("CARGO_MANIFEST_DIR"), "/features");
    let results = TestWorld::cucumber()
        .max_concurrent_scenarios(CONCURRENCY)
        .fail_on_skipped()
        .with_cli(options)
        .filter_run(features, move |feature, rule, scenario| {
            let rule_tags = rule.iter().flat_map(|rule| &rule.tags);
            let tags = feature.tags.iter().chain(rule_tags).chain(&scenario.tags);
            tags.clone().all(|tag| runs_on(tag, engine))
                && tag_filter.as_ref().is_none_or(|filter| filter.eval(tags))
                && name_filter
                    .as_ref()
                    .is_none_or(|filter| filter.is_match(&scenario.name))
        })
        .await;
    // The test servers stop when this process exits.
    std::process::exit(results.execution_has_failed().into());
}

/// Returns `true` if `tag` allows a scenario to run on `engine`, where `None` is MongoDB.
fn runs_on(tag: &str, engine: Option<Engine>) -> bool {
    match tag {
        "rabbitmq" => has_rabbitmq(),
        "mongodb" => engine.is_none(),
        "sql" => engine.is_some(),
        "concurrent-relays" => engine != Some(Engine::Sqlite),
        _ => true,
    }
}

/// Translates `cargo test` arguments for Cucumber: a leading positional argument becomes a name
/// filter, and libtest flags are ignored.
fn options() -> Options {
    let libtest_flags = [
        "--nocapture",
        "--no-capture",
        "--quiet",
        "-q",
        "--include-ignored",
    ];
    let mut args: Vec<String> = std::env::args()
        .filter(|arg| !libtest_flags.contains(&arg.as_str()))
        .collect();
    if args.get(1).is_some_and(|word| !word.starts_with('-')) {
        args.insert(1, "--name".into());
    }
    <Options as cli::Parser>::parse_from(args)
}
