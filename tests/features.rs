//! Runs the scenarios in `features/*.feature` against real servers.
//!
//! Each scenario gets a separate database, exchanges and broker proxy, so scenarios can run
//! concurrently. `cargo test --test features -- 'standalone'` filters them by a regex on the name.

#[path = "support/mod.rs"]
mod support;

mod steps {
    mod amqp;
    mod change;
    mod concurrent;
    mod consumer;
    mod declare;
    mod deliveries;
    mod entity;
    mod json;
    mod received;
    mod retention;
    mod row;
    mod seed;
    mod service;
    mod settings;
    mod sinks;
    mod subscribe;
    mod transaction;
    pub mod world;
}

use cucumber::{World, cli, parser, runner, writer, writer::Stats};
use steps::world::TestWorld;

type Options = cli::Opts<parser::basic::Cli, runner::basic::Cli, writer::basic::Cli>;

/// Maximum number of scenarios that run at once.
///
/// Scenarios share one MongoDB server. Those that write a thousand rows or more would slow down
/// the others, so they are tagged `@serial`, which makes Cucumber run them alone.
const CONCURRENCY: usize = 4;

#[tokio::main]
async fn main() {
    // Set `RUST_LOG=toa_outbox=debug` to see the relay's log.
    tracing_subscriber::fmt()
        .with_env_filter(std::env::var("RUST_LOG").unwrap_or_else(|_| "off".into()))
        .with_writer(std::io::stderr)
        .init();
    let results = TestWorld::cucumber()
        .max_concurrent_scenarios(CONCURRENCY)
        .fail_on_skipped()
        .with_cli(options())
        .run(concat!(env!("CARGO_MANIFEST_DIR"), "/features"))
        .await;
    // The test servers stop when this process exits.
    std::process::exit(results.execution_has_failed().into());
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
